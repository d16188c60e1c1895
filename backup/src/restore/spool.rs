//! Downloads the streams needed for a recovery point into anonymous temporary files, one per shard, so that
//! each segment is fetched only once.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use futures::{StreamExt, stream};
use kv_core::backup::catalog::Replay;
use kv_core::users::Table;
use kv_data::command::Args;
use kv_data::resp::{Limits, Parsed, Request, RequestParser};
use tokio::task::block_in_place;

use super::find::Found;
use crate::archive::{READERS, Segment};
use crate::envelope::LEVEL;
use crate::error::{Error, Result};

/// Download concurrency is reduced after a segment larger than this.
const LARGE: usize = 2 << 20;

/// One shard's stream, from its snapshot to the recovery point.
pub(super) struct Spool {
    file: File,
    /// The file's directory and a description of the stream, for error messages.
    folder: PathBuf,
    pub name: String,
}

/// Returns one spooled stream per shard of the recovery point, in order, and the cluster's ACL users at that time.
pub(super) async fn fetch(found: &Found, folder: &Path) -> Result<(Vec<Spool>, Table)> {
    let Found { archive, moment, .. } = found;
    let mut streams = Vec::new();
    for cut in &moment.cuts {
        let encoder = tempfile::tempfile_in(folder).and_then(|file| zstd::Encoder::new(file, LEVEL));
        streams.push((Replay::new(cut), encoder.map_err(Error::file(folder))?));
    }
    let (mut users, mut next, mut readers) = (None, moment.first_segment(), 2);
    while next <= found.segment {
        let numbers = next..=found.segment.min(next + 2 * readers as u64 - 1);
        next = numbers.end() + 1;
        let mut segments = stream::iter(numbers).map(|number| archive.segment(number)).buffered(readers);
        let mut largest = 0;
        while let Some(mut segment) = segments.next().await.transpose()? {
            largest = largest.max(segment.bytes().len());
            block_in_place(|| distribute(&segment, &mut streams)).map_err(Error::file(folder))?;
            let counts = |(time_ms, _): &(u64, Table)| users.is_none() || *time_ms <= moment.time_ms;
            users = segment.index.users.take().filter(counts).map(|(_, table)| table).or(users);
        }
        readers = if largest > LARGE { 2 } else { (readers * 2).min(READERS) };
    }
    let mut spools = Vec::new();
    for ((replay, encoder), cut) in streams.into_iter().zip(&moment.cuts) {
        let (name, missing) =
            (format!("the stream of shard {} in {}", cut.shard, archive.url()), replay.missing());
        if !missing.is_empty() {
            return Err(Error::damaged(&name, format!("data is missing from offset {}", missing.start)));
        }
        spools.push(Spool {
            file: encoder.finish().map_err(Error::file(folder))?,
            folder: folder.to_owned(),
            name,
        });
    }
    Ok((spools, users.unwrap_or_default()))
}

fn distribute(segment: &Segment, streams: &mut [(Replay, impl Write)]) -> io::Result<()> {
    let mut rest = segment.bytes();
    for chunk in &segment.index.chunks {
        let short = || {
            io::Error::other(format!("segment {} is shorter than its indexed length", segment.index.number))
        };
        let bytes = rest.split_off(..chunk.length as usize).ok_or_else(short)?;
        for (replay, spool) in streams.iter_mut() {
            if let Some(range) = replay.take(segment.index.number, chunk) {
                spool.write_all(bytes.get(range.start as usize..range.end as usize).ok_or_else(short)?)?;
            }
        }
    }
    Ok(())
}

impl Spool {
    /// Calls `show` for each command, starting from the beginning.
    pub(super) fn each_command(&mut self, mut show: impl FnMut(Args<'_>) -> Result<()>) -> Result<()> {
        const READ: u64 = 256 * 1024;
        self.file.rewind().map_err(Error::file(&self.folder))?;
        let mut input = zstd::Decoder::new(&self.file).map_err(Error::file(&self.folder))?;
        let (mut parser, mut request) = (RequestParser::default(), Request::default());
        let (mut buffer, mut start, limits) = (Vec::new(), 0, Limits::trusted(u32::MAX as usize));
        loop {
            let parsed = parser.parse(&buffer, start, &limits, &mut request);
            if parsed.map_err(|error| Error::damaged(&self.name, error))? == Parsed::Complete {
                let words: Vec<&[u8]> =
                    request.args.iter().filter_map(|word| buffer.get(word.clone())).collect();
                if !words.is_empty() {
                    show(Args::new(&words))?;
                }
                start = request.end;
                continue;
            }
            buffer.drain(..start);
            parser.dropped(std::mem::take(&mut start), &mut request);
            if input.by_ref().take(READ).read_to_end(&mut buffer).map_err(Error::file(&self.folder))? == 0 {
                return if buffer.is_empty() {
                    Ok(())
                } else {
                    Err(Error::damaged(&self.name, "the stream ends in the middle of a command"))
                };
            }
        }
    }
}
