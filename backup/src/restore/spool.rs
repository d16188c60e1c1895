//! Downloads the replication streams needed for a recovery point into scratch files, one per shard.

use futures::{StreamExt, stream};
use kv_core::backup::catalog::{Cut, Replay};
use kv_core::users::Table;
use tokio::task::block_in_place;

use super::commands::Commands;
use super::find::Found;
use super::scratch::{Scratch, ScratchWriter};
use crate::archive::{Archive, READERS, Segment};
use crate::error::{Error, Result};

/// Returns the stream of each of `cuts`, in order, and the cluster's ACL users at the recovery point.
pub(super) async fn fetch(found: &Found, cuts: &[Cut], scratch: &Scratch) -> Result<(Vec<Commands>, Table)> {
    let Found { archive, moment, .. } = found;
    let mut streams = Vec::new();
    for cut in cuts {
        streams.push((Replay::new(cut), scratch.create()?));
    }
    let (mut users, most) = (None, scratch.budget.batch() / (2 * READERS));
    let prefetch = |number| {
        let archive = archive.clone();
        tokio::spawn(async move { archive.prefetch_segment(number, most).await })
    };
    let mut segments = stream::iter(moment.first_segment()..=found.segment).map(prefetch).buffered(READERS);
    while let Some(prefetched) = segments.next().await.transpose()?.transpose()? {
        let mut segment = archive.open_segment(prefetched).await?;
        block_in_place(|| distribute(archive, &segment, &mut streams))?;
        let counts = |(time_ms, _): &(u64, Table)| users.is_none() || *time_ms <= moment.time_ms;
        users = segment.index.users.take().filter(counts).map(|(_, table)| table).or(users);
    }
    let mut spools = Vec::new();
    for ((replay, writer), cut) in streams.into_iter().zip(cuts) {
        let (name, missing) =
            (format!("the stream of shard {} in {}", cut.shard, archive.url()), replay.missing());
        if !missing.is_empty() {
            return Err(Error::damaged(&name, format!("data is missing from offset {}", missing.start)));
        }
        spools.push(Commands::new(writer.finish()?, name, &cut.snapshot)?);
    }
    Ok((spools, users.unwrap_or_default()))
}

fn distribute(archive: &Archive, segment: &Segment, streams: &mut [(Replay, ScratchWriter)]) -> Result<()> {
    let (mut rest, number) = (segment.bytes(), segment.index.number);
    let short =
        || Error::damaged(&archive.url(), format!("segment {number} is shorter than its indexed length"));
    for chunk in &segment.index.chunks {
        let bytes = rest.split_off(..chunk.length as usize).ok_or_else(short)?;
        for (replay, spool) in streams.iter_mut() {
            if let Some(range) = replay.take(number, chunk) {
                spool.write(bytes.get(range.start as usize..range.end as usize).ok_or_else(short)?)?;
            }
        }
    }
    Ok(())
}
