//! Tracks the [chunked merges](kv_crdt::chunk) that the master of an active-active site takes part in.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use kv_crdt::Wire;
use kv_crdt::chunk::Request;
use kv_data::active::{self, Receiver, Sender, interrupted};
use kv_data::transfer::CHUNK;
use kv_types::slot::{Slot, SlotSet};

use crate::command::CommandError;
use crate::keyspace::Keyspace;
use crate::memory::budget;
use crate::warning;

/// The approximate size of a request or chunk. Several transfer chunks are combined because of the latency
/// between sites.
pub(super) const MESSAGE_BYTES: usize = 4 * CHUNK;

/// A merge is dropped if no message arrives for this long, which is more than the replicator's timeout.
const TIMEOUT: Duration = Duration::from_secs(70);

/// An interrupted merge is abandoned if it does not start again within this time.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of merges that a master sends at the same time.
const MAX_SENDERS: usize = 64;

#[derive(Debug)]
struct Merge<T> {
    id: u64,
    state: T,
    used: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Merges {
    /// The term in which the merges began.
    term: String,
    /// By receiving site and slot.
    senders: BTreeMap<(String, Slot), Merge<Sender>>,
    receivers: BTreeMap<Slot, Merge<Receiver>>,
    /// When each interrupted merge was noticed.
    interrupted: BTreeMap<Slot, Instant>,
    /// The limit for the total [backlog](Sender::backlog) of all senders.
    max_backlog: usize,
}

/// Returns a function that tells whether a slot needs a chunked merge. Other slots are copied whole, which takes
/// fewer round trips.
pub(super) fn needs_chunks(keyspace: &Keyspace) -> impl Fn(Slot) -> bool {
    const MAX_KEYS: usize = 8192;
    const MAX_METADATA: usize = 256 << 10;
    let max_bytes = (keyspace.used_memory() / 1024).clamp(512 << 10, 4 << 20);
    let (sizes, unfinished) = (keyspace.slot_sizes(), active::unfinished_merges(keyspace));
    move |slot| {
        let visible: usize = sizes.databases(slot).map(|db| keyspace.slot_memory(db, slot)).sum();
        unfinished.contains(slot)
            || sizes.keys(slot) > MAX_KEYS
            || sizes.memory(slot) > max_bytes.min(visible + MAX_METADATA)
    }
}

impl Merges {
    /// Drops the merges of earlier terms, since the data may have changed without their knowledge.
    pub(super) fn enter_term(&mut self, term: &str) {
        if self.term != term {
            *self = Self { term: term.to_owned(), ..Self::default() };
        }
    }

    /// Drops all merges. Their replicators start them again.
    pub(super) fn abort_all(&mut self) {
        self.senders.clear();
        self.receivers.clear();
    }

    /// Must be called for every update that the master has applied.
    #[inline]
    pub(super) fn observe(&mut self, keyspace: &Keyspace, key: &[u8], update: &[u8]) {
        if !self.senders.is_empty() {
            self.notify_senders(keyspace, key, update);
        }
    }

    #[cold]
    fn notify_senders(&mut self, keyspace: &Keyspace, key: &[u8], update: &[u8]) {
        let mut left = self.max_backlog;
        self.senders.retain(|(peer, slot), merge| {
            merge.state.observe(keyspace, key, update);
            let fits = left.checked_sub(merge.state.backlog()).map(|rest| left = rest).is_some();
            if !fits {
                warning!(
                    "Site {peer} cannot keep up with the writes to slot {slot}, so its merge must restart"
                );
            }
            fits
        });
    }

    /// `SITESYNC CHUNK`.
    pub(crate) fn answer(
        &mut self,
        keyspace: &mut Keyspace,
        state: &kv_crdt::protocol::State,
        (peer, id): (&str, u64),
        request: &[u8],
        directory: PathBuf,
        now: Instant,
    ) -> Result<Vec<u8>, CommandError> {
        self.enter_term(&state.term);
        if request.is_empty() {
            self.senders.retain(|_, merge| merge.id != id);
            return Ok(Vec::new());
        }
        let request = Request::decode(request)?;
        let name = (peer.to_owned(), request.slot);
        let earlier = self.senders.remove(&name).filter(|merge| merge.id == id);
        if !state.status.slots.contains(request.slot) {
            return Err(super::peers::moved());
        }
        if self.senders.len() >= MAX_SENDERS {
            return Err(CommandError::text("TRYAGAIN too many merges are in progress"));
        }
        self.max_backlog =
            budget::process_limit().map_or(usize::MAX, |limit| limit / 16).clamp(4 << 20, 256 << 20);
        let mut sender = earlier.map_or_else(|| Sender::new(&request, directory), |merge| merge.state);
        let chunk =
            sender.answer(keyspace, request, budget::buffer_size(MESSAGE_BYTES), budget::check_incoming)?;
        self.senders.insert(name, Merge { id, state: sender, used: now });
        Ok(chunk)
    }

    /// Stores the state of an incoming merge. It replaces any other merge into the slot.
    pub(super) fn put_receiver(&mut self, id: u64, slot: Slot, state: Receiver, now: Instant) {
        self.receivers.insert(slot, Merge { id, state, used: now });
    }

    /// Removes an incoming merge, which therefore ends unless the caller puts it back.
    pub(super) fn take_receiver(&mut self, id: u64) -> Result<(Slot, Receiver), CommandError> {
        let found = self.receivers.extract_if(.., |_, merge| merge.id == id).next();
        found.map(|(slot, merge)| (slot, merge.state)).ok_or_else(interrupted)
    }

    pub(super) fn drop_receiver(&mut self, slot: Slot) {
        self.receivers.remove(&slot);
    }

    /// Drops idle merges. Returns those of the `unfinished` slots whose merges should be abandoned.
    pub(super) fn expire(&mut self, unfinished: &SlotSet, now: Instant) -> Vec<Slot> {
        self.senders.retain(|_, merge| now < merge.used + TIMEOUT);
        self.receivers.retain(|_, merge| now < merge.used + TIMEOUT);
        let idle = unfinished.iter().filter(|slot| !self.receivers.contains_key(slot));
        self.interrupted =
            idle.map(|slot| (slot, self.interrupted.get(&slot).copied().unwrap_or(now))).collect();
        let due = self.interrupted.iter().filter(|(_, since)| now >= **since + RESUME_TIMEOUT);
        due.map(|(slot, _)| *slot).collect()
    }
}
