//! Handles requests from cross-site replicators on the master of an active-active site. See
//! [`kv_crdt::protocol`].

use std::time::{Duration, Instant};

use kv_crdt::chunk::Chunk;
use kv_crdt::protocol::{COMMAND, Omission, Progress, State};
use kv_crdt::{Admission, Context, Reader, SlotCopy, Update, Wire};
use kv_data::active::{self, Receiver, Site, Target};
use kv_types::digest::digest;
use kv_types::slot::{Slot, SlotSet};

use super::merges::{MESSAGE_BYTES, needs_chunks};
use super::reader::Purpose;
use crate::command::{Args, CommandError, CommandResult, Ctx, change_libraries};
use crate::keyspace::Keyspace;
use crate::memory::budget;
use crate::resp::encode;
use crate::server::write_log::Log;
use crate::server::{Cause, Pauses, Refusal, Routing, Server};
use crate::warning;

/// Size and time limits after which no more slots are added to a reply. Small containers scale the size down.
const COPY_BYTES: usize = 1024 * 1024;
const COPY_TIME: Duration = Duration::from_millis(2);

/// A slot copy larger than this is sent in its own reply, so that the replicator can tell which slot failed
/// to transfer.
const LONG_COPY: usize = 16 * COPY_BYTES;

/// The number of times that a master holds a slot copy or chunk in memory while it sends or merges it.
const COPIES: usize = 3;

/// Number of updates whose keys are prefetched into the CPU caches in one batch. The keys are assumed to be
/// in database 0.
const WARMED: usize = 32;

fn term(log: &Log, routing: &Routing) -> Result<String, Refusal> {
    let config = routing.config().ok_or(Refusal::NotMaster)?;
    Ok(digest(format!("{} {} {}", log.history().replid, config.epoch, config.slots).as_bytes()))
}

/// Whether the shard can exchange data with other sites.
fn takes_part(keyspace: &Keyspace) -> bool {
    keyspace.is_active() && !active::is_converting(keyspace)
}

/// `SITESYNC CONTEXTS`. Also returns the slot to continue from, unless this is the last page.
pub(crate) fn context_page(keyspace: &Keyspace, own: &SlotSet, first: u64) -> (Option<Slot>, Vec<u8>) {
    let (mut next, mut out) = (None, Vec::new());
    let slots = own.iter().filter(|slot| u64::from(*slot) >= first);
    for (slot, context) in contexts(keyspace, slots).filter(|(_, context)| !context.is_empty()) {
        if out.len() >= budget::buffer_size(COPY_BYTES) {
            next = Some(slot);
            break;
        }
        encode(&mut out, &[COMMAND.as_bytes(), b"", &Update::Context(slot, context).encode()]);
    }
    (next, out)
}

fn contexts(keyspace: &Keyspace, slots: impl Iterator<Item = Slot>) -> impl Iterator<Item = (Slot, Context)> {
    slots.map(|slot| (slot, active::context(keyspace, slot)))
}

/// `SITESYNC COPY`. Slots for which the other site is up to date count as covered, but are not copied.
///
/// For `COPYSMALL`, the slots that need a chunked merge are skipped and added to `large`.
pub(crate) fn copy_slots(
    keyspace: &Keyspace,
    own: &SlotSet,
    wanted: &[u8],
    mut large: Option<&mut SlotSet>,
) -> Result<(SlotSet, Vec<u8>), CommandError> {
    let (began, mut covered, mut out) = (Instant::now(), SlotSet::default(), Vec::new());
    let needs_chunks = needs_chunks(keyspace);
    for (slot, base) in Vec::<(Slot, Context)>::decode(wanted)? {
        if !own.contains(slot) {
            return Err(moved());
        }
        if needs_chunks(slot) && !base.covers_all(&active::context(keyspace, slot)) {
            if let Some(large) = &mut large {
                large.insert(slot);
                continue;
            }
            // Only sites with an earlier release request such a slot in one piece.
            budget::check(COPIES * active::copy_size(keyspace, slot, &base), 0)?;
        }
        let before = out.len();
        active::copy(keyspace, slot, base).into_iter().for_each(|copy| copy.write(&mut out));
        if out.len() - before > LONG_COPY && !covered.is_empty() {
            out.truncate(before);
            break;
        }
        covered.insert(slot);
        if out.len() >= budget::buffer_size(COPY_BYTES) || began.elapsed() >= COPY_TIME {
            break;
        }
    }
    Ok((covered, out))
}

fn check_slot(pauses: &Pauses, routing: &Routing, slot: Slot) -> CommandResult {
    let is_own = routing.config().is_some_and(|config| config.slots.contains(slot));
    if is_own && !pauses.blocks_slot(slot) && !routing.is_in_transit(slot) { Ok(()) } else { Err(moved()) }
}

/// Requests from another site's replicator.
impl Server {
    /// `STATE`, used by both local and remote replicators.
    pub(crate) fn active_state(&mut self) -> Result<State, CommandError> {
        let (status, term) = (self.site_status()?, term(&self.log, &self.routing)?);
        let (sites, readers) = (&self.replication.active, &self.replication.reader.peers);
        Ok(State {
            status,
            peers: sites.peers.clone(),
            is_active: takes_part(&self.keyspace),
            awaits_peers: sites.writer.awaits_peers,
            may_evict: self.tunables.eviction_policy.is_some(),
            term,
            origin: active::origin(&self.keyspace),
            kept: readers.iter().map(|(peer, wanted)| (peer.clone(), wanted.kept)).collect(),
            conflicts: active::conflicts_total(&self.keyspace),
        })
    }

    /// Returns the state if `peer` is allowed to read from this site.
    pub(crate) fn state_for(&mut self, peer: &str) -> Result<State, CommandError> {
        if !self.replication.active.peers.iter().any(|known| known == peer) {
            return Err(CommandError::text(
                "NOPEER spec.sites.peers of this cluster does not list that site",
            ));
        }
        self.active_state()
    }

    /// `SITESYNC UPDATES`.
    pub(crate) fn updates_for(
        &mut self,
        peer: &str,
        from: (&str, u64),
        kept: u64,
        omission: Option<Omission>,
    ) -> Result<(State, Vec<u8>), CommandError> {
        let state = self.state_for(peer)?;
        let mut bytes = self.replication.reader.read_for_peer(
            &self.keyspace,
            peer,
            (self.log.history(), &state.status.head),
            from,
            kept,
            self.clock.instant,
        );
        if let Some(omission) = omission.filter(|_| !bytes.is_empty()) {
            self.replication.reader.omit(
                &self.log.history().backlog,
                peer,
                (from.1, &mut bytes),
                &omission,
            )?;
        }
        Ok((state, bytes))
    }
}

pub(super) fn moved() -> CommandError {
    CommandError::text("TRYAGAIN these slots are being migrated")
}

/// Requests from this site's own replicator.
impl Server {
    /// Fails unless this master may append to its stream now and is still in the term that the replicator
    /// expects.
    fn check_term(&mut self, term: &str) -> CommandResult {
        self.stream_head(Purpose::Site)?;
        self.routing.check_groups_agreed(&self.keyspace)?;
        if self::term(&self.log, &self.routing)? != term {
            return Err(CommandError::text("STALE this shard's master or slots have changed"));
        }
        if !takes_part(&self.keyspace) {
            return Err(CommandError::text(
                "ERR this shard's keys have not been converted for active-active replication",
            ));
        }
        if !self.may_originate() || self.unmanaged.neighbours.may_be_replaced() {
            return Err(CommandError::text("TRYAGAIN writes are temporarily paused"));
        }
        self.storage
            .disk_error(&self.log, &self.tunables)
            .map_or(Ok(()), |why| Err(CommandError::text(format!("MISCONF {why}"))))
    }

    /// `KV SITE UPDATE`, with alternating keys and updates. Returns the slots that are behind.
    ///
    /// When memory is full, the node skips the slots that would grow, reports them as behind and applies the
    /// rest, so deletions still get through. For `KV SITE PREFIX` (`stops`), nothing is applied after the first
    /// update whose slot is behind.
    pub(crate) fn take_peer_updates(
        &mut self,
        term: &str,
        words: &[&[u8]],
        stops: bool,
    ) -> Result<SlotSet, CommandError> {
        self.check_term(term)?;
        let (pairs, []) = words.as_chunks::<2>() else { return Err(CommandError::Syntax) };
        let slots = pairs.iter().map(|[_, update]| Update::slot(update).ok_or(kv_crdt::Malformed));
        let slots = slots.collect::<Result<Vec<_>, _>>()?;
        slots.iter().try_for_each(|slot| check_slot(&self.pauses, &self.routing, *slot))?;
        let mut growing = SlotSet::default();
        if self.is_full_for_sites() {
            for ([key, update], slot) in pairs.iter().zip(&slots) {
                if active::grows(update) && active::admit(&self.keyspace, key, update)? != Admission::Known {
                    growing.insert(*slot);
                }
            }
        }
        let (mut behind, mut outcome) = (growing.clone(), Ok(()));
        self.atomically(|server| {
            outcome = pairs.iter().zip(slots).enumerate().try_for_each(|(at, ([key, update], slot))| {
                if at % WARMED == 0 {
                    server.keyspace.warm(0, pairs.iter().skip(at).take(WARMED).map(|[key, _]| *key));
                }
                if growing.contains(slot) || (stops && !behind.is_empty()) {
                    return Ok(());
                }
                let is_behind = match active::receive(server, key, update) {
                    Ok(admission) => admission == Admission::Behind,
                    Err(why) => {
                        // Only a malformed update fails the whole request.
                        active::admit(&server.keyspace, key, update)?;
                        warning!("Failed to apply a write from another site, so its slot will be merged again: {why}");
                        true
                    }
                };
                if is_behind {
                    behind.insert(slot);
                }
                Ok(())
            });
        });
        self.keyspace.forget();
        outcome.map(|()| behind)
    }

    /// `KV SITE WANTED`.
    pub(crate) fn wanted(&mut self, term: &str, slots: &SlotSet) -> Result<Vec<u8>, CommandError> {
        self.check_term(term)?;
        slots.iter().try_for_each(|slot| check_slot(&self.pauses, &self.routing, slot))?;
        Ok(contexts(&self.keyspace, slots.iter()).collect::<Vec<_>>().encode())
    }

    /// `KV SITE MERGE`. Each slot is one transaction.
    pub(crate) fn merge_copies(&mut self, term: &str, copies: &[u8]) -> CommandResult {
        self.check_term(term)?;
        check_copy_memory(copies)?;
        let mut rest = Reader(copies);
        while !rest.0.is_empty() {
            let copy: SlotCopy<'_> = rest.read()?;
            check_slot(&self.pauses, &self.routing, copy.slot)?;
            if self.is_full_for_sites() && active::grows_by_merge(&self.keyspace, &copy) {
                return Err(no_memory(copy.slot, copies.len(), 0));
            }
            self.replication.active.merges.drop_receiver(copy.slot);
            if !copy.fits(&active::context(&self.keyspace, copy.slot)) {
                return Err(CommandError::text(
                    "STALE this shard has lost writes since the copy was requested",
                ));
            }
            let outcome = self.atomically(|server| active::receive_copy(server, &copy));
            self.replication.active.merged_slots += u64::from(outcome?);
        }
        Ok(())
    }

    /// `KV SITE HEARD`. Returns [`Site::uncertain_merge_ms`].
    pub(crate) fn note_heard(&mut self, term: &str, progress: Progress) -> Result<Option<u64>, CommandError> {
        self.check_term(term)?;
        self.replication.active.peers_progress.update(progress, self.clock);
        self.review_upgrade();
        self.mark_caught_up();
        Ok(self.replication.active.writer.uncertain_merge_ms)
    }

    /// `KV SITE FUNCTIONS`.
    pub(crate) fn take_functions(&mut self, term: &str, payload: &[u8]) -> CommandResult {
        self.check_term(term)?;
        if self.replication.active.writer.is_primary() {
            return Err(CommandError::text(
                "ERR this site is the primary, so its functions cannot be replaced by another site's",
            ));
        }
        let words: [&[u8]; 4] = [b"FUNCTION", b"RESTORE", payload, b"FLUSH"];
        change_libraries(&mut self.functions, Args::new(&words), None)?;
        self.stats.dirty += 1;
        self.replicate(Cause::Client, 0, &words);
        Ok(())
    }
}

fn check_copy_memory(copy: &[u8]) -> CommandResult {
    if copy.len() > 2 * COPY_BYTES {
        budget::check_incoming(COPIES * copy.len(), 0)?;
    }
    Ok(())
}

fn no_memory(slot: Slot, needed: usize, available: u64) -> CommandError {
    CommandError::text(format!(
        "OOM merging slot {slot} needs at least {needed} more bytes, but only {available} are available"
    ))
}

/// The local replicator's requests for chunked merges.
impl Server {
    /// `KV SITE LARGE`.
    pub(crate) fn large_slots(&mut self, term: &str, slots: &SlotSet) -> Result<SlotSet, CommandError> {
        self.check_term(term)?;
        let needs_chunks = needs_chunks(&self.keyspace);
        Ok(slots.iter().filter(|slot| needs_chunks(*slot)).collect())
    }

    /// `KV SITE BEGIN`.
    pub(crate) fn begin_merge(&mut self, term: &str, id: u64, slot: Slot) -> CommandResult {
        self.check_term(term)?;
        self.check_merged_slot(slot)?;
        let can_stage = super::active::are_replicas_upgraded(&self.clients);
        self.replication.active.merges.enter_term(term);
        self.put_receiver(id, slot, Receiver::new(slot, can_stage));
        Ok(())
    }

    /// `KV SITE REQUEST`.
    pub(crate) fn request_chunk(&mut self, term: &str, id: u64) -> Result<Vec<u8>, CommandError> {
        let (slot, mut receiver) = self.take_receiver(term, id)?;
        let request = receiver.request(&self.keyspace, budget::buffer_size(MESSAGE_BYTES));
        self.put_receiver(id, slot, receiver);
        Ok(request.encode())
    }

    /// `KV SITE CHUNK`. Returns whether the merge is complete.
    pub(crate) fn merge_chunk(&mut self, term: &str, id: u64, chunk: &[u8]) -> Result<bool, CommandError> {
        if chunk.is_empty() {
            _ = self.replication.active.merges.take_receiver(id);
            return Ok(false);
        }
        let (slot, mut receiver) = self.take_receiver(term, id)?;
        self.check_merged_slot(slot)?;
        check_copy_memory(chunk)?;
        let chunk = Chunk::decode(chunk)?;
        let outcome = self.atomically(|server| receiver.merge(server, &chunk));
        match outcome {
            Ok(true) => self.replication.active.merged_slots += u64::from(chunk.sequence > 0),
            Ok(false) => self.put_receiver(id, slot, receiver),
            Err(_) => {}
        }
        outcome
    }

    fn check_merged_slot(&self, slot: Slot) -> CommandResult {
        check_slot(&self.pauses, &self.routing, slot)?;
        // The target of a slot migration does not receive staged values.
        if self.shard.moves.is_exporting_slot(slot) { Err(moved()) } else { Ok(()) }
    }

    fn take_receiver(&mut self, term: &str, id: u64) -> Result<(Slot, Receiver), CommandError> {
        self.check_term(term)?;
        self.replication.active.merges.enter_term(term);
        self.replication.active.merges.take_receiver(id)
    }

    fn put_receiver(&mut self, id: u64, slot: Slot, receiver: Receiver) {
        self.replication.active.merges.put_receiver(id, slot, receiver, self.clock.instant);
    }
}

/// Applies other sites' data.
impl Target for Server {
    fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    fn apply(&mut self, key: &[u8], update: &[u8]) -> CommandResult {
        let failed = |why| CommandError::text(format!("ERR the other site's data cannot be applied: {why}"));
        self.take_update(Cause::Client, key, update).map_err(failed)
    }

    fn site(&self) -> (&Site, u64) {
        (&self.replication.active.writer, self.clock.unix_ms)
    }

    fn write(&mut self, work: &mut dyn FnMut(&mut Site, &mut Ctx<'_>)) {
        self.upkeep(|site, ctx, _| work(site, ctx));
    }

    fn note_eviction(&mut self, db: usize, key: &[u8]) {
        Server::note_eviction(self, db, key);
    }

    fn check_memory(&mut self, slot: Slot, bytes: usize) -> CommandResult {
        let available = match self.storage.memory_limit(&self.tunables) {
            _ if self.is_full_for_sites() => 0,
            Some(limit) if self.tunables.eviction_policy.is_none() => {
                self.storage.compaction.limit_for_sites(limit).saturating_sub(self.footprint().counted())
            }
            _ => u64::MAX,
        };
        if bytes as u64 > available { Err(no_memory(slot, bytes, available)) } else { Ok(()) }
    }
}
