//! Downloads the replication streams needed for a recovery point into scratch files, one per shard.

use kv_protocol::backup::catalog::{Chunk, Cut, Replay};
use kv_protocol::users::Table;
use serde::Deserialize;
use tokio::task::block_in_place;

use super::commands::Commands;
use super::find::Found;
use super::scratch::Scratch;
use crate::archive::Archive;
use crate::archive::log::LogReader;
use crate::budget::Budget;
use crate::error::{Error, Result};

/// Larger segments are processed outside of the async runtime.
const SMALL_SEGMENT: usize = 64 * 1024;

/// The fields of a segment's index that a replay needs. Skipping the others saves most of the parsing time.
#[derive(Deserialize)]
struct Writes {
    chunks: Vec<Chunk>,
    users: Option<(u64, Table)>,
}

/// What the log says about a recovery point, apart from the streams.
#[derive(Default)]
pub(super) struct Summary {
    pub users: Table,
    /// Set if a segment was skipped.
    pub warning: Option<String>,
}

/// Stream data that cannot be read.
pub(super) struct Hole {
    /// The first segment that may have the data.
    pub segment: u64,
    pub error: Error,
}

struct Stream {
    replay: Replay,
    /// The position in `unreadable` of the first unreadable segment since this stream's last data.
    suspect: Option<usize>,
}

/// Returns the stream of each of `cuts`, in order. Reports the downloaded bytes to `count`.
pub(super) async fn fetch(
    found: &Found,
    cuts: &[Cut],
    scratch: &Scratch,
    mut count: impl FnMut(u64),
) -> Result<(Vec<Commands>, Summary)> {
    let mut writers = cuts.iter().map(|_| scratch.create()).collect::<Result<Vec<_>>>()?;
    let write = |stream: usize, bytes: &[u8]| {
        count(bytes.len() as u64);
        writers.get_mut(stream).map_or(Ok(()), |writer| writer.write(bytes))
    };
    let summary = scan(found, cuts, scratch.budget, write).await?.map_err(|hole| hole.error)?;
    let mut spools = Vec::new();
    for (writer, cut) in writers.into_iter().zip(cuts) {
        spools.push(Commands::new(writer.finish()?, stream_name(&found.archive, cut), &cut.snapshot)?);
    }
    Ok((spools, summary))
}

fn stream_name(archive: &Archive, cut: &Cut) -> String {
    format!("the stream of shard {} in {}", cut.shard, archive.url())
}

/// Passes the stream of each of `cuts` to `write`, with the index of the cut. Stream offsets reveal whether an
/// unreadable segment had any of that data, and the segment is skipped if it had none.
pub(super) async fn scan(
    found: &Found,
    cuts: &[Cut],
    budget: Budget,
    mut write: impl FnMut(usize, &[u8]) -> Result<()>,
) -> Result<std::result::Result<Summary, Hole>> {
    let Found { archive, moment, .. } = found;
    let range = moment.first_segment()..=found.segment;
    let mut reader = LogReader::new(archive, range.clone(), archive.log_objects(range).await?, budget);
    let mut streams: Vec<_> =
        cuts.iter().map(|cut| Stream { replay: Replay::new(cut), suspect: None }).collect();
    let (mut users, mut unreadable) = (None, Vec::new());
    while let Some((number, content)) = reader.next().await? {
        let content = match content {
            Ok(content) => content,
            Err(error) => {
                let mut is_first = false;
                for stream in streams.iter_mut().filter(|stream| stream.suspect.is_none()) {
                    (stream.suspect, is_first) = (Some(unreadable.len()), true);
                }
                unreadable.extend(is_first.then_some(Hole { segment: number, error }));
                continue;
            }
        };
        let (writes, bytes): (Writes, _) = archive.split_segment(number, &content)?;
        let mut work = || distribute(archive, (number, &writes.chunks, bytes), &mut streams, &mut write);
        if bytes.len() > SMALL_SEGMENT { block_in_place(work) } else { work() }?;
        let counts = |(time_ms, _): &(u64, Table)| users.is_none() || *time_ms <= moment.time_ms;
        users = writes.users.filter(counts).map(|(_, table)| table).or(users);
    }
    let incomplete = streams.iter().zip(cuts).filter(|(stream, _)| !stream.replay.missing().is_empty());
    if let Some((stream, cut)) = incomplete.min_by_key(|(stream, _)| stream.suspect.unwrap_or(usize::MAX)) {
        return Ok(Err(stream.suspect.map(|at| unreadable.swap_remove(at)).unwrap_or_else(|| {
            let why = format!("data is missing from offset {}", stream.replay.missing().start);
            Hole { segment: found.segment, error: Error::damaged(&stream_name(archive, cut), why) }
        })));
    }
    let warning = unreadable.first().map(|hole| {
        let lost = if users.is_some() {
            "any change to ACL users in it is lost"
        } else {
            "no ACL users are restored"
        };
        let url = archive.segment_url(hole.segment);
        format!("{url} is missing or unreadable; it has no writes that are needed, but {lost}")
    });
    Ok(Ok(Summary { users: users.unwrap_or_default(), warning }))
}

fn distribute(
    archive: &Archive,
    (number, chunks, mut rest): (u64, &[Chunk], &[u8]),
    streams: &mut [Stream],
    write: &mut impl FnMut(usize, &[u8]) -> Result<()>,
) -> Result<()> {
    let short = || Error::damaged(&archive.segment_url(number), "it is shorter than its indexed length");
    for chunk in chunks {
        let bytes = rest.split_off(..chunk.length as usize).ok_or_else(short)?;
        for (index, stream) in streams.iter_mut().enumerate() {
            if let Some(range) = stream.replay.take(number, chunk) {
                write(index, bytes.get(range.start as usize..range.end as usize).ok_or_else(short)?)?;
                stream.suspect = None;
            }
        }
    }
    Ok(())
}
