//! Sends batches of any size to a standby master, and deletes its old keys, with requests of bounded size.
//!
//! | request, in addition to those in [`kv_protocol::sites`] | effect |
//! |---|---|
//! | `KV SITE STAGE uid shard id offset bytes` | Buffers a part of a batch's commands |
//! | `KV SITE COMMIT uid shard batch id length` | Like `APPLY`, with the buffered commands |
//! | `KV SITE PURGE uid shard batch db keep last` | One step of [`purge`]. Replies whether it deleted keys |

use std::time::{Duration, Instant};

use kv_protocol::sites::{Batch, PIECE, Position, SizedBatch, Status};
use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::local::{LocalMaster, json};

/// The largest batch for a node whose release lacks `KV SITE STAGE`.
const MAX_UNSTAGED: usize = 60 << 20;

/// How long a batch is retried if giving up would waste a copy.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

impl Error {
    fn is_refusal(&self, prefix: &str) -> bool {
        matches!(self, Self::Node { why, .. } if why.starts_with(prefix))
    }

    /// Whether the node's release lacks the request.
    pub(super) fn is_unsupported(&self) -> bool {
        self.is_refusal("ERR syntax error")
    }

    /// Whether the node cannot hold a batch in memory, although it may have room for the data.
    pub(super) fn is_too_large(&self) -> bool {
        self.is_refusal("TOOLARGE")
    }

    pub(super) fn is_out_of_memory(&self) -> bool {
        self.problem().reason == "NoRoomForData"
    }
}

/// The commands of one batch. The master buffers (stages) all but the last part.
pub(super) struct Upload {
    id: u64,
    staged: usize,
    buffer: Vec<u8>,
    is_unsupported: bool,
    /// See [`SizedBatch::size`].
    pub size: Option<u64>,
}

impl Default for Upload {
    fn default() -> Self {
        Self {
            id: fastrand::u64(..1 << 63),
            staged: 0,
            buffer: Vec::new(),
            is_unsupported: false,
            size: None,
        }
    }
}

impl Upload {
    pub(super) fn len(&self) -> usize {
        self.staged + self.buffer.len()
    }

    /// Appends bytes, which need not end with a command.
    pub(super) async fn write(&mut self, master: &mut LocalMaster, bytes: &[u8]) -> Result<()> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() > 2 * PIECE { self.flush(master).await } else { Ok(()) }
    }

    /// Sends the buffered bytes to the master, if it supports that.
    pub(super) async fn flush(&mut self, master: &mut LocalMaster) -> Result<()> {
        if self.is_unsupported && self.buffer.len() > MAX_UNSTAGED {
            let why = format!(
                "TOOLARGE its release accepts at most {MAX_UNSTAGED} bytes at once; update spec.image"
            );
            return Err(Error::Node { node: "a master of this site".to_owned(), why });
        }
        if !self.is_unsupported && !self.buffer.is_empty() {
            let mut command = master.command("STAGE");
            command.arg(self.id).arg(self.staged).bytes(&self.buffer);
            // A failure wastes the earlier parts, so use the timeout of a large batch.
            match master.offer(&command, MAX_UNSTAGED, |_, _| Ok(())).await {
                Ok(()) => self.staged += std::mem::take(&mut self.buffer).len(),
                Err(error) if error.is_unsupported() => self.is_unsupported = true,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Like [`LocalMaster::apply`]. Can be repeated after a failure.
    pub(super) async fn apply(&mut self, master: &mut LocalMaster, batch: &Batch) -> Result<()> {
        let batch = &SizedBatch { batch: batch.clone(), size: self.size };
        if self.staged == 0 {
            return master.apply(batch, &self.buffer).await;
        }
        self.flush(master).await?;
        let mut command = master.command("COMMIT");
        command.bytes(&json(batch)).arg(self.id).arg(self.staged);
        master.offer(&command, self.staged, |_, _| Ok(())).await
    }

    /// Applies the batch despite write pauses, timeouts and failovers, as long as it still follows on from the
    /// shard's state. `retries` decides for each error whether to continue.
    pub(super) async fn apply_with_retries(
        &mut self,
        master: &mut LocalMaster,
        batch: &Batch,
        retries: impl Fn(&Error) -> bool,
    ) -> Result<()> {
        let (began, mut applied) = (Instant::now(), batch.from.clone());
        applied.set(&batch.slots, batch.to.clone());
        loop {
            let Err(error) = self.apply(master, batch).await else { return Ok(()) };
            // A full master discards the staged parts.
            if !retries(&error)
                || (self.staged > 0 && error.is_out_of_memory())
                || began.elapsed() > RETRY_TIMEOUT
            {
                return Err(error);
            }
            sleep(Duration::from_millis(100)).await;
            let Ok(status) = master.status::<Status>().await else { continue };
            if applied != batch.from
                && status.record.is_some_and(|record| record.places.of(&batch.slots) == applied)
            {
                return Ok(());
            }
            if error.is_refusal("ERR") {
                return Err(error);
            }
        }
    }
}

/// Applies a batch that deletes the keys of its slots in one or all databases. The slots, which must have a common
/// position, keep that position until the last key is deleted. An interrupted flush is therefore repeated.
pub(super) async fn flush_slots(master: &mut LocalMaster, batch: &Batch, db: Option<usize>) -> Result<()> {
    let to = batch.from.iter().next().map(|place| place.position.clone()).unwrap_or_default();
    purge(master, &mut Batch { to, ..batch.clone() }, (db, 0), Some(&batch.to)).await
}

/// Deletes the keys of the batch's slots in one or all databases, in steps, until at most `keep` are left. Each
/// step moves the slots to `batch.to`, and updates `batch.from`. At the end, the slots move to `last`, if given.
pub(super) async fn purge(
    master: &mut LocalMaster,
    batch: &mut Batch,
    (db, keep): (Option<usize>, u64),
    last: Option<&Position>,
) -> Result<()> {
    let mut progress = Instant::now();
    loop {
        let mut command = master.command("PURGE");
        command.bytes(&json(batch)).bytes(&json(&db)).arg(keep).bytes(&json(&last));
        match master.offer(&command, MAX_UNSTAGED, |node, reply| node.parse(reply.value().bytes())).await {
            Ok(true) => {
                batch.from.set(&batch.slots, batch.to.clone());
                progress = Instant::now();
            }
            Err(error) if error.is_refusal("TRYAGAIN") && progress.elapsed() < RETRY_TIMEOUT => {}
            outcome => return outcome.map(drop),
        }
    }
}
