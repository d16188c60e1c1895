//! Reads each shard's replication stream from its current master.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_client::Master;
use kv_protocol::backup::stream::Head;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::{Recording, snapshots};
use crate::error::Result;
use crate::time::now_ms;

/// Poll interval when a master has no more confirmed data.
const POLL: Duration = Duration::from_millis(100);

/// How often to poll a master while reading is paused. Otherwise the master would forget the reader after a few minutes
/// and discard the retained stream.
const REMINDER: Duration = Duration::from_secs(10);

/// Maximum number of concurrent snapshots.
const SNAPSHOTS: usize = 3;

/// How long a shard must be absent from the map before it is considered removed. A single node's map may be
/// stale.
const GONE: Duration = Duration::from_secs(15);

/// Maintains a stream task and a snapshot task for each shard. Never returns.
pub(super) async fn keep(recording: &Arc<Recording>) {
    let (mut tasks, turns) = (JoinSet::new(), Arc::new(Semaphore::new(SNAPSHOTS)));
    let mut known: BTreeMap<u16, (Instant, Vec<AbortHandle>)> =
        recording.shared().recorder.shards().map(|shard| (shard, (Instant::now(), Vec::new()))).collect();
    loop {
        let shards = recording.nodes.shards();
        for &shard in &shards {
            let (seen, handles) = known.entry(shard).or_insert_with(|| (Instant::now(), Vec::new()));
            *seen = Instant::now();
            if handles.is_empty() {
                handles.push(tasks.spawn(follow(Arc::clone(recording), shard)));
                handles.push(tasks.spawn(snapshots::keep(Arc::clone(recording), shard, Arc::clone(&turns))));
            }
        }
        for (shard, (_, handles)) in
            known.extract_if(.., |_, (seen, _)| !shards.is_empty() && seen.elapsed() > GONE)
        {
            handles.iter().for_each(AbortHandle::abort);
            recording.shared().recorder.forget(shard);
            recording.state.forget(|part| part.ends_with(&format!("shard {shard}")));
        }
        while tasks.try_join_next().is_some() {}
        sleep(POLL).await;
    }
}

async fn follow(recording: Arc<Recording>, shard: u16) {
    let (mut master, part) = (Master::new(shard), format!("shard {shard}"));
    let mut requested_at = Instant::now();
    loop {
        let has_room = recording.shared().recorder.unsealed_bytes() < recording.budget.stream_buffer();
        let mut has_more = false;
        if recording.nodes.config(shard).is_err() {
            recording.state.forget(|other| other.ends_with(&part));
        } else if has_room || requested_at.elapsed() >= REMINDER {
            requested_at = Instant::now();
            has_more =
                recording.state.note(&part, read(&recording, &mut master, has_room).await) == Some(true);
        }
        if !has_more {
            sleep(POLL).await;
        }
    }
}

/// Reads the next piece of the stream and returns whether more confirmed data is available. If `has_room` is
/// false, the data is discarded and requested again later.
async fn read(recording: &Recording, master: &mut Master, has_room: bool) -> Result<bool> {
    let shard = master.shard;
    let mut command = recording.nodes.command("READ", shard);
    let offset = {
        let shared = recording.shared();
        let (replid, offset, stored) = shared.recorder.position(shard).unwrap_or(("?", 0, 0));
        command.arg(replid).arg(offset).arg(stored);
        offset
    };
    let take = |connection: &kv_client::Connection, reply: kv_wire::Reply| {
        if !has_room {
            return Ok(false);
        }
        let value = reply.value();
        let (head, bytes): (Head, _) = (connection.parse(value.at(0).bytes())?, value.at(1).bytes());
        let has_more = !bytes.is_empty() && offset + (bytes.len() as u64) < head.confirmed;
        let has_gap = recording.shared().recorder.read(shard, head, bytes);
        if has_gap {
            tracing::warn!(
                "the stream of shard {shard} has a gap; recovery points resume after its next snapshot"
            );
            recording.shared().gap_ms = Some(now_ms());
            recording.publish(|_| {});
        }
        Ok(has_more)
    };
    Ok(master.call(&recording.nodes, &command, take).await?)
}
