//! Uploads a snapshot of a shard whenever one is needed. The data is streamed from a node's memory to the
//! store without a temporary file.

mod reader;

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_archive::Progress;
use kv_client::{Connection, TIMEOUT};
use kv_protocol::backup::recorder::Begun;
use kv_protocol::backup::stream::SnapshotStart;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::reader::Reader;
use super::Recording;
use crate::error::{Error, Result};

/// Number of concurrent part uploads per snapshot.
const UPLOADS: usize = 3;

/// How long to try replicas before falling back to the master.
const REPLICAS_FIRST: Duration = Duration::from_secs(5);

const POLL: Duration = Duration::from_millis(100);

/// Maximum retry delay.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// Uploads snapshots of a shard as needed. `turns` limits the number of concurrent snapshots. Never returns.
pub(super) async fn keep(recording: Arc<Recording>, shard: u16, turns: Arc<Semaphore>) {
    let (start, upload) = (format!("snapshot start of shard {shard}"), format!("snapshot of shard {shard}"));
    let mut pause = POLL;
    loop {
        sleep(pause).await;
        // A node serves one snapshot at a time, so a process that is shutting down would abort its successor's.
        if !recording.shared().recorder.needs_snapshot(shard) || recording.state.is_stopping() {
            pause = POLL;
            continue;
        }
        let _turn = turns.acquire().await;
        let taken = match recording.state.note(&start, begin(&recording, shard).await) {
            Some((connection, begun)) => {
                recording.state.note(&upload, take(&recording, shard, connection, begun).await)
            }
            None => None,
        };
        pause = match taken {
            Some(()) => POLL,
            None => (pause * 2).clamp(Duration::from_secs(1), LONGEST_PAUSE),
        };
    }
}

async fn take(recording: &Recording, shard: u16, connection: Connection, mut begun: Begun) -> Result<()> {
    if let Err(error) = transfer(recording, shard, &connection, &mut begun).await {
        cancel(recording, shard, &connection, &begun.snapshot.id).await;
        // If this fails, retention eventually deletes the leftovers.
        let _ = recording.archive.delete_snapshot(&begun.snapshot).await;
        return Err(error);
    }
    recording.shared().recorder.end_snapshot(begun);
    Ok(())
}

/// Starts a snapshot on an in-sync replica, falling back to the master.
async fn begin(recording: &Recording, shard: u16) -> Result<(Connection, Begun)> {
    let began = Instant::now();
    loop {
        let config = recording.nodes.config(shard)?;
        let down = recording.nodes.map().map(|map| map.down.clone()).unwrap_or_default();
        let members = config.members.iter().map(|member| member.id);
        let replicas: Vec<_> = members.filter(|id| *id != config.master && !down.contains(id)).collect();
        let is_late = replicas.is_empty() || began.elapsed() >= REPLICAS_FIRST;
        let id = fastrand::choice(replicas).filter(|_| !is_late).unwrap_or(config.master);
        let outcome = match recording.nodes.connect(&config, id).await {
            Ok(connection) => begin_at(recording, shard, connection).await,
            Err(error) => Err(error.into()),
        };
        if outcome.is_ok() || is_late {
            return outcome;
        }
        sleep(2 * POLL).await;
    }
}

async fn begin_at(recording: &Recording, shard: u16, connection: Connection) -> Result<(Connection, Begun)> {
    let start: SnapshotStart = connection.query(&recording.nodes.command("SNAPSHOT", shard)).await?;
    let (id, total_bytes) = (start.id.clone(), start.memory.max(1));
    let begun = recording.shared().recorder.begin_snapshot(shard, start);
    let Some(begun) = begun else {
        cancel(recording, shard, &connection, &id).await;
        return Err(connection.failed("the node is lagging behind its shard's replication stream").into());
    };
    recording.state.facts().snapshots.insert(shard, Progress { done_bytes: 0, total_bytes });
    Ok((connection, begun))
}

async fn cancel(recording: &Recording, shard: u16, connection: &Connection, id: &str) {
    // If this request is lost, the node abandons the snapshot after a short timeout.
    let _ = connection.call(recording.nodes.command("CANCEL", shard).arg(id), TIMEOUT).await;
}

async fn transfer(
    recording: &Recording,
    shard: u16,
    connection: &Connection,
    begun: &mut Begun,
) -> Result<()> {
    let snapshot = &mut begun.snapshot;
    let mut next = recording.nodes.command("NEXT", shard);
    next.arg(&snapshot.id);
    let mut reader = Reader::new(connection, next);
    let (mut uploads, mut is_last) = (JoinSet::<Result<()>>::new(), false);
    while !is_last {
        let permit = reader.wait_for(Arc::clone(&recording.parts).acquire_owned()).await?;
        let bytes;
        let size = recording.budget.part().min(recording.archive.store.upload_size());
        (bytes, is_last) = reader.part(size).await?;
        snapshot.bytes += bytes.len() as u64;
        let (archive, of, part) = (recording.archive.clone(), snapshot.clone(), snapshot.parts);
        snapshot.parts += 1;
        uploads.spawn(async move {
            let _permit = permit;
            archive.put_part(&of, part, bytes).await
        });
        while uploads.len() >= UPLOADS || (is_last && !uploads.is_empty()) {
            reader.wait_for(uploads.join_next()).await?.transpose().map_err(Error::from)?.transpose()?;
        }
        if let Some(progress) = recording.state.facts().snapshots.get_mut(&shard) {
            progress.done_bytes = snapshot.bytes;
            progress.total_bytes = if is_last { snapshot.bytes } else { progress.total_bytes };
        }
    }
    Ok(())
}
