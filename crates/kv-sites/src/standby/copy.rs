//! Copies slots to the standby site from a snapshot of their shard at the primary site.
//!
//! The snapshot is first downloaded to the scratch directory. Once it is complete and confirmed, it replaces
//! the old keys, a few slots per transaction. The standby thus keeps serving its old data in the meantime,
//! and if the primary is lost, each slot has either its old or its new contents. Only large slots take
//! several transactions, during which the nodes do not serve them.

use std::io::{BufReader, Seek, Write};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use kv_protocol::backup::stream::SnapshotStart;
use kv_protocol::sites::{Batch, Hindrance, PIECE, Places, Position, Sizes, Status};
use kv_types::slot::{Slot, SlotSet};
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::sleep;

use super::follow::Follower;
use super::slot_spool::{SlotSpool, parts};
use super::upload::{Upload, purge};
use crate::Link;
use crate::error::{Error, Result};
use crate::local::LocalMaster;
use crate::problems::Component;

/// Approximate number of old keys deleted per transaction, unless a single slot has more. Old keys may far
/// outnumber the new ones.
const OLD_KEYS: u64 = 2000;

/// Slots with more old keys than this are first emptied in steps, and are incomplete in the meantime.
const MAX_OLD_KEYS: u64 = 20_000;

/// A slot larger than this is written in several transactions, and is incomplete until the last one.
const LARGE: u64 = 4 << 20;

/// Timeout for the source's replicas to confirm the snapshot's offset.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(15);

/// Number of standby shards that one copy writes to concurrently.
const WRITERS: usize = 4;

/// Groups slots into transactions of at most `max_slots`. Large slots come last, each by itself and in order of
/// size, so that the slots that shrink make room for them.
fn transactions(spool: &SlotSpool, slots: &SlotSet, max_slots: u64) -> Vec<Vec<Slot>> {
    let (mut large, small): (Vec<_>, Vec<_>) = slots.iter().partition(|slot| spool.bytes(*slot) > LARGE);
    let (mut all, mut bytes) = (Vec::<Vec<Slot>>::new(), 0);
    for slot in small {
        match all.last_mut().filter(|last| bytes < PIECE as u64 && (last.len() as u64) < max_slots) {
            Some(last) => last.push(slot),
            None => {
                all.push(vec![slot]);
                bytes = 0;
            }
        }
        bytes += spool.bytes(slot);
    }
    large.sort_by_key(|slot| spool.bytes(*slot));
    all.extend(large.into_iter().map(|slot| vec![slot]));
    all
}

/// Writes slots to one shard of the standby.
struct Writer<'a> {
    link: &'a Link,
    master: &'a mut LocalMaster,
    spool: &'a SlotSpool,
    /// The slot sizes at the primary, which let a full shard accept the slots that shrink.
    sizes: Option<&'a Sizes>,
    /// Template with the fields common to all batches.
    model: &'a Batch,
    /// The shard's current replication positions.
    places: Places,
    /// Whether slots may have too many old keys for one transaction.
    purges: bool,
}

impl Writer<'_> {
    /// Slots that do not fit are tried again at the end, because other slots may have shrunk by then.
    async fn write(mut self, transactions: Vec<Vec<Slot>>) -> Result<()> {
        let mut deferred = Vec::new();
        for slots in transactions {
            match self.replace(&slots, false).await {
                Err(error) if error.is_out_of_memory() && self.is_complete(&slots) => deferred.push(slots),
                outcome => outcome?,
            }
        }
        for slots in deferred {
            self.replace(&slots, true).await?;
        }
        Ok(())
    }

    /// Whether this copy has not left the slots incomplete.
    fn is_complete(&self, slots: &[Slot]) -> bool {
        let places = self.places.of(&slots.iter().copied().collect());
        places.iter().all(|place| place.position.parts == 0 || place.position.offset != self.model.to.offset)
    }

    async fn replace(&mut self, slots: &[Slot], is_last_attempt: bool) -> Result<()> {
        let (spool, scratch) = (self.spool, &self.link.scratch);
        let mut batch = Batch { slots: slots.iter().copied().collect(), ..self.model.clone() };
        (batch.from, batch.to.parts) = (self.places.of(&batch.slots), 1);
        if self.purges {
            match purge(self.master, &mut batch, (None, MAX_OLD_KEYS), None).await {
                Err(error) if error.is_unsupported() => self.purges = false,
                outcome => outcome?,
            }
            batch.from.iter().for_each(|place| self.places.set(&place.slots, place.position.clone()));
        }
        batch.replaces = true;
        let mut upload = Upload::default();
        for &slot in slots {
            for run in spool.runs(slot) {
                if spool.bytes(slot) > LARGE && upload.len() >= PIECE {
                    batch.to.parts += 1;
                    self.send(&mut batch, std::mem::take(&mut upload), is_last_attempt).await?;
                }
                for part in parts(&spool.file, run.map_err(Error::file(scratch))?) {
                    upload.write(self.master, &part.map_err(Error::file(scratch))?).await?;
                }
            }
        }
        batch.to.parts = 0;
        self.send(&mut batch, upload, is_last_attempt).await
    }

    /// Applies a batch, and prepares it for the next part of the same slots.
    async fn send(&mut self, batch: &mut Batch, mut upload: Upload, is_last_attempt: bool) -> Result<()> {
        let (problems, component) = (&self.link.problems, Component::Copy(batch.to.shard));
        let awaits_memory = is_last_attempt || !batch.replaces;
        let retries = |error: &Error| {
            if error.is_out_of_memory() && awaits_memory {
                problems.note(component, Some(error));
            }
            !error.is_too_large() && (awaits_memory || !error.is_out_of_memory())
        };
        upload.size = self.sizes.filter(|_| batch.replaces).map(|sizes| sizes.of(&batch.slots));
        upload.apply_with_retries(self.master, batch, retries).await?;
        self.places.set(&batch.slots, batch.to.clone());
        (batch.from, batch.replaces) = (self.places.of(&batch.slots), false);
        Ok(())
    }
}

impl Follower {
    /// Copies slots. `kept` is the offset from which other slots are still replicating, if there are any.
    pub(super) async fn copy(&mut self, slots: &SlotSet, kept: Option<u64>) -> Result<()> {
        let (before, standby) =
            (self.source.master.status::<Status>().await?, self.query_targets(slots).await?);
        self.check_restarts(&before, &standby).await?;
        let sizes = self.source.master.sizes().await?;
        let (scratch, began) = (self.link.scratch.clone(), Instant::now());
        let start = self.source.master.begin_snapshot(slots).await?;
        self.source.start_spooling(before.clone(), kept.unwrap_or(start.offset), start.memory);
        let mut snapshot = tempfile::tempfile_in(&scratch).map_err(Error::file(&scratch))?;
        loop {
            let (is_last, bytes) = self.source.master.next_of_snapshot(&start.id).await?;
            block_in_place(|| snapshot.write_all(&bytes)).map_err(Error::file(&scratch))?;
            if is_last {
                break;
            }
            // Polling too fast yields small pieces, each of which costs the node an event loop iteration.
            if bytes.len() < PIECE / 8 {
                sleep(Duration::from_millis(1)).await;
            }
        }
        let source = self.confirm(&before, &start).await?;
        let places = |master: &Status| {
            master.record.as_ref().map(|record| record.places.of(slots)).unwrap_or_default()
        };
        if standby.iter().any(|master| places(master).iter().any(|place| source.has_lost(&place.position))) {
            return Err(Hindrance::PrimaryLostData(source.shard).into());
        }
        let (groups, folder) = (source.groups.clone(), scratch.clone());
        let convert = move || {
            snapshot.rewind()?;
            SlotSpool::new(BufReader::with_capacity(PIECE, zstd::Decoder::new(snapshot)?), &groups, &folder)
        };
        let spool = &spawn_blocking(convert).await?.map_err(Error::file(&scratch))?;

        let (link, _writing) = (&*self.link, self.link.writing_copies.read().await);
        let to = source.position(start.offset, start.db);
        let model = Batch { epoch: self.stage.epoch, groups: source.groups, to, ..Batch::default() };
        let mut writers = Vec::new();
        for (shard, master) in &mut self.targets {
            if let Some(status) = standby.iter().find(|status| status.shard == *shard) {
                let (slots, places) = (status.slots.clone().intersection(slots), places(status));
                let max_slots = OLD_KEYS * status.slots.len() as u64 / status.keys.max(1);
                let (sizes, purges) = (sizes.as_ref(), status.keys > MAX_OLD_KEYS);
                let writer = Writer { link, master, spool, sizes, model: &model, places, purges };
                writers.push(writer.write(transactions(spool, &slots, max_slots)));
            }
        }
        let outcomes: Vec<_> = stream::iter(writers).buffer_unordered(WRITERS).collect().await;
        outcomes.into_iter().collect::<Result<()>>()?;
        self.link.copied_slots.fetch_add(slots.len() as u64, Ordering::Relaxed);
        tracing::info!(
            "sites: {} slots of shard {} were copied in {:.1?}",
            slots.len(),
            source.shard,
            began.elapsed()
        );
        Ok(())
    }

    /// Fails, and records the loss, if a copy would discard data that the primary lost while it was not observed.
    async fn check_restarts(&mut self, source: &Status, standby: &[Status]) -> Result<()> {
        let restarts = self.source.master.restarts().await?;
        let Some(loss) = standby.iter().find_map(|master| restarts.loss(source, master)) else {
            return Ok(());
        };
        for master in self.targets.values_mut() {
            master.note_loss(self.stage.epoch, &loss).await?;
        }
        Err(Hindrance::PrimaryLostData(loss.shard).into())
    }

    /// Waits until everything in the snapshot would survive a failover, then returns the source's state.
    async fn confirm(&mut self, before: &Status, start: &SnapshotStart) -> Result<Status> {
        let position = Position { replid: start.replid.clone(), ..before.position(start.offset, start.db) };
        let began = Instant::now();
        while began.elapsed() < CONFIRM_TIMEOUT {
            let now = self.source.status().await?;
            if self.is_source(&now) && now.continues(&position) && now.head.confirmed >= start.offset {
                return Ok(now);
            }
            if !self.is_source(&now) || self.source.is_interrupted() || now.head.confirmed >= start.offset {
                break;
            }
            sleep(Duration::from_millis(10)).await;
        }
        Err(self.link.peer.unreachable(format_args!(
            "shard {} cannot resume replication from its snapshot; if this persists, raise \
             repl-backlog-size at that site",
            before.shard
        )))
    }
}
