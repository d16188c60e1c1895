//! Copies slots to the standby site from a snapshot of their shard at the primary site.
//!
//! The snapshot is first downloaded to the scratch directory. Once it is complete and confirmed, it replaces
//! the old keys, a few slots per transaction. The standby thus keeps serving its old data in the meantime,
//! and if the primary is lost, each slot has either its old or its new contents.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_core::backup::stream::SnapshotStart;
use kv_core::key_groups::KeyGroups;
use kv_core::sites::{Batch, Hindrance, PIECE, Places, Position, Status};
use kv_core::slot::{Slot, SlotSet};
use kv_data::rdb::{self, RdbErrorKind, payload};
use kv_data::resp::encode;
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::sleep;

use super::follow::Follower;
use crate::error::{Error, Result};
use crate::local::LocalMaster;

/// Approximate number of old keys deleted per transaction, unless a single slot has more. Old keys may far
/// outnumber the new ones.
const OLD_KEYS: u64 = 2000;

/// A slot larger than this is written in several transactions, and is incomplete until the last one.
const LARGE: u64 = 4 << 20;

/// Timeout for the source's replicas to confirm the snapshot's offset.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(15);

/// Commands in the spool for one slot and database.
struct Run {
    db: u64,
    start: u64,
    length: u64,
}

/// One `RESTORE` command per key in a snapshot, indexed by slot.
struct Spool {
    file: File,
    runs: BTreeMap<Slot, Vec<Run>>,
}

impl Spool {
    fn of(mut snapshot: File, groups: &KeyGroups, scratch: &Path) -> io::Result<Self> {
        snapshot.rewind()?;
        let mut out = BufWriter::with_capacity(PIECE, tempfile::tempfile_in(scratch)?);
        let (mut runs, mut end, mut command) = (BTreeMap::<Slot, Vec<Run>>::new(), 0, Vec::new());
        let input = BufReader::with_capacity(PIECE, zstd::Decoder::new(snapshot)?);
        let read = rdb::read_keys(input, |item| {
            let (time, payload) = (item.expire_at.to_string(), payload::dump(item.entry().value));
            command.clear();
            encode(&mut command, &[b"RESTORE", item.key, time.as_bytes(), &payload, b"ABSTTL"]);
            out.write_all(&command).map_err(RdbErrorKind::Io)?;
            let (of_slot, length) = (runs.entry(groups.slot(item.key)).or_default(), command.len() as u64);
            match of_slot.last_mut() {
                Some(run)
                    if run.db == item.db && run.start + run.length == end && run.length < PIECE as u64 =>
                {
                    run.length += length;
                }
                _ => of_slot.push(Run { db: item.db, start: end, length }),
            }
            end += length;
            Ok(())
        });
        read.map_err(io::Error::other)?;
        Ok(Self { file: out.into_inner().map_err(io::IntoInnerError::into_error)?, runs })
    }

    fn runs(&self, slot: Slot) -> &[Run] {
        self.runs.get(&slot).map_or(&[], Vec::as_slice)
    }

    fn append(&self, run: &Run, commands: &mut Vec<u8>) -> io::Result<()> {
        encode(commands, &[b"SELECT", run.db.to_string().as_bytes()]);
        let start = commands.len();
        commands.resize(start + run.length as usize, 0);
        block_in_place(|| self.file.read_exact_at(commands.get_mut(start..).unwrap_or_default(), run.start))
    }
}

/// Writes slots to one shard of the standby.
struct Writer<'a> {
    master: &'a mut LocalMaster,
    /// Template with the fields common to all batches.
    model: &'a Batch,
    /// The shard's current replication positions.
    places: Places,
    /// Maximum number of slots per batch.
    most_slots: u64,
    slots: SlotSet,
    commands: Vec<u8>,
    /// Number of parts of the current slot sent so far.
    parts: u32,
}

impl Writer<'_> {
    async fn write(mut self, spool: &Spool, slots: SlotSet, scratch: &Path) -> Result<()> {
        for slot in slots.iter() {
            let is_large = spool.runs(slot).iter().map(|run| run.length).sum::<u64>() > LARGE;
            if is_large {
                self.send(true).await?;
            }
            self.slots.insert(slot);
            for run in spool.runs(slot) {
                if is_large && self.commands.len() >= PIECE {
                    self.send(false).await?;
                }
                spool.append(run, &mut self.commands).map_err(Error::file(scratch))?;
            }
            if is_large || self.commands.len() >= PIECE || self.slots.len() as u64 >= self.most_slots {
                self.send(true).await?;
            }
        }
        self.send(true).await
    }

    async fn send(&mut self, is_whole: bool) -> Result<()> {
        if self.slots.is_empty() {
            return Ok(());
        }
        let replaces = self.parts == 0;
        self.parts = if is_whole { 0 } else { self.parts + 1 };
        let (slots, to) = (self.slots.clone(), Position { parts: self.parts, ..self.model.to.clone() });
        let batch = Batch { from: self.places.of(&slots), slots, to, replaces, ..self.model.clone() };
        self.master.apply(&batch, &std::mem::take(&mut self.commands)).await?;
        self.places.set(&batch.slots, batch.to);
        if is_whole {
            self.slots = SlotSet::default();
        }
        Ok(())
    }
}

impl Follower {
    /// Copies slots. `kept` is the offset from which other slots are still replicating, if there are any.
    pub(super) async fn copy(&mut self, slots: &SlotSet, kept: Option<u64>) -> Result<()> {
        let (before, standby) = (self.source.status::<Status>().await?, self.ask_targets(slots).await?);
        let (scratch, began) = (self.link.scratch.clone(), Instant::now());
        let start = self.source.begin_snapshot(slots).await?;
        let mut snapshot = tempfile::tempfile_in(&scratch).map_err(Error::file(&scratch))?;
        loop {
            let (is_last, bytes) = self.source.next_of_snapshot(&start.id).await?;
            block_in_place(|| snapshot.write_all(&bytes)).map_err(Error::file(&scratch))?;
            if is_last {
                break;
            }
            // Polling too fast yields small pieces, each of which costs the node an event loop iteration.
            if bytes.len() < PIECE / 8 {
                sleep(Duration::from_millis(1)).await;
            }
        }
        let source = self.confirm(&before, &start, kept).await?;
        let places = |master: &Status| {
            master.record.as_ref().map(|record| record.places.of(slots)).unwrap_or_default()
        };
        if standby.iter().any(|master| places(master).iter().any(|place| source.has_lost(&place.position))) {
            return Err(Hindrance::PrimaryLostData(source.shard).into());
        }
        let (groups, folder) = (source.groups.clone(), scratch.clone());
        let spool = spawn_blocking(move || Spool::of(snapshot, &groups, &folder))
            .await?
            .map_err(Error::file(&scratch))?;

        let to = source.position(start.offset, start.db);
        let model = Batch { epoch: self.stage.epoch, groups: source.groups, to, ..Batch::default() };
        let mut writers = Vec::new();
        for (shard, master) in &mut self.targets {
            if let Some(status) = standby.iter().find(|status| status.shard == *shard) {
                let (slots, places) = (status.slots.clone().intersection(slots), places(status));
                let writer = Writer {
                    master,
                    model: &model,
                    places,
                    most_slots: OLD_KEYS * status.slots.len() as u64 / status.keys.max(1),
                    slots: SlotSet::default(),
                    commands: Vec::new(),
                    parts: 0,
                };
                writers.push(writer.write(&spool, slots, &scratch));
            }
        }
        join_all(writers).await.into_iter().collect::<Result<()>>()?;
        self.link.copied_slots.fetch_add(slots.len() as u64, Ordering::Relaxed);
        tracing::info!(
            "sites: {} slots of shard {} were copied in {:.1?}",
            slots.len(),
            source.shard,
            began.elapsed()
        );
        Ok(())
    }

    /// Waits until everything in the snapshot would survive a failover, then returns the source's state.
    async fn confirm(&mut self, before: &Status, start: &SnapshotStart, kept: Option<u64>) -> Result<Status> {
        let position = Position { replid: start.replid.clone(), ..before.position(start.offset, start.db) };
        let began = Instant::now();
        while began.elapsed() < CONFIRM_TIMEOUT {
            let read = self
                .source
                .read::<Status>(None, (&start.replid, start.offset), kept.unwrap_or(start.offset), 0)
                .await?;
            match read.into_iter().next().filter(|(now, _)| self.is_source(now) && now.continues(&position)) {
                Some((now, _)) if now.head.confirmed >= start.offset => return Ok(now),
                Some(_) => sleep(Duration::from_millis(10)).await,
                None => break,
            }
        }
        Err(self.link.peer.unreachable(format_args!(
            "shard {} cannot resume replication from its snapshot; if this persists, raise \
             repl-backlog-size at that site",
            before.shard
        )))
    }
}
