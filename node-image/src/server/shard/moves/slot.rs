//! Copies one slot while clients write to it.
//!
//! The slot is first scanned in each database, and small keys are sent right away. Large keys and keys
//! modified during the scan are queued and then sent one by one. After the scan, the target has the current
//! value of every key that is neither queued nor being sent, so changes to those keys are forwarded.
//!
//! A write that cannot be forwarded restarts the transfer of its key. If that keeps happening, writes to the slot
//! are paused until the rest of it has been sent, which guarantees that the copy terminates.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::PathBuf;

use kv_data::command::row::{Access, KeyFlags};
use kv_data::resp::Shortfall;
use kv_data::transfer::{Batch, Large, Sent, any_time, in_database, push_removal};
use kv_types::slot::Slot;

use super::databases::{other_database, push_change};
use super::throttle::BufferLimits;
use crate::command::{Args, CommandSpec, table};
use crate::keyspace::tier::{ReadAhead, Unreadable};
use crate::keyspace::{Entry, Keyspace, Stored};
use crate::memory::budget;
use crate::resp::encode;
use crate::warning;

/// The scan defers values larger than this many bytes.
const SMALL: usize = 16 * 1024;

/// The size above which the scan defers cold values, which are prefetched. Also the number of bytes to prefetch at a
/// time.
const SMALL_ON_DISK: usize = 256 * 1024;
const READ_AHEAD: usize = 2 * 1024 * 1024;

/// Keys that change during the scan are sent before it ends once their names use this much memory.
const MANY_CHANGED: usize = 256 * 1024;

/// Memory per queued key, in addition to its name.
const NAME_OVERHEAD: usize = 64;

/// Maximum number of keys whose restarts are counted.
const MAX_COUNTED: usize = 10_000;

/// Number of times a key's transfer may restart before writes to its slot are paused.
const MAX_RESTARTS: usize = 3;

/// Number of large-value transfers allowed on top of the attempts for values found by the scan. This bounds
/// the copy if a value keeps being renamed.
const MAX_NEW_LARGE: usize = 100;

/// Maximum number of key bytes to log.
const LOGGED_KEY: usize = 128;

/// A database and a key.
type Name = (usize, Box<[u8]>);

/// Why a slot cannot be sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    #[error(
        "OOM: sending key \"{}\" needs {} bytes, but only {} are available: raise the memory limit",
        .0, .1.needed, .1.available
    )]
    Memory(String, Shortfall),
}

/// A slot that is being sent.
#[derive(Debug, Default)]
pub(super) struct SlotCopy {
    /// The database being scanned, and the scan cursor.
    db: usize,
    cursor: u64,
    scanned: bool,
    /// Prefetched cold values for the next `steps_ahead` scan steps.
    ahead: ReadAhead,
    steps_ahead: usize,
    /// The current large value was loaded from disk in order to send it.
    was_cold: bool,
    /// Keys that must be sent, or sent again.
    unsent: BTreeSet<Name>,
    /// Number of keys deferred by the scan.
    left_out: usize,
    /// The last key taken from `unsent`. Keys are processed round-robin, so that a frequently changing key
    /// cannot starve the others.
    last: Name,
    large: Option<Large>,
    /// Number of large-value transfers started.
    large_begun: usize,
    /// Keys whose transfer was restarted by a write, up to [`MAX_COUNTED`] entries.
    restarts: BTreeMap<Name, Restarts>,
    /// Keys that have changed during the scan, and the memory for their names.
    changed: BTreeSet<Name>,
    changed_bytes: usize,
    /// Whether writes keep restarting transfers.
    is_endless: bool,
    /// Whether the buffers have exceeded their limit and have not been drained since.
    is_congested: bool,
    limits: BufferLimits,
    /// The directory for the temporary files of large values.
    directory: Option<PathBuf>,
    pub(super) failure: Option<CopyError>,
}

/// Number of times a key's transfer was restarted, and the last command responsible.
#[derive(Debug, Default)]
struct Restarts {
    count: usize,
    command: &'static str,
}

impl SlotCopy {
    pub(super) fn new(limits: BufferLimits, directory: PathBuf) -> Self {
        Self { limits, directory: Some(directory), ..Self::default() }
    }

    /// Whether writes to the slot must wait for the copy.
    pub(super) fn pauses_writes(&self) -> bool {
        self.is_endless || self.is_congested
    }

    /// The memory that concurrent writes have caused the copy to use.
    pub(super) fn buffered(&self) -> usize {
        self.changed_bytes + self.large().map_or(0, |large| large.kept() + large.copied())
    }

    /// The large value that is being sent.
    pub(super) fn large(&self) -> Option<&Large> {
        self.large.as_ref()
    }

    /// Whether the next step is waiting for disk reads.
    pub(super) fn awaits_disk(&self) -> bool {
        self.ahead.waits()
    }

    /// Sends the next keys, or part of a key. Returns the number of keys that the scan found, or `None` once
    /// the whole slot has been sent. Any keys left in `batch` must be flushed before sending anything except
    /// more keys from the same slot.
    pub(super) fn step(
        &mut self,
        keyspace: &mut Keyspace,
        slot: Slot,
        batch: &mut Batch,
        out: &mut Vec<u8>,
    ) -> Option<u64> {
        self.is_congested &= self.large.is_some() || self.changed_bytes > MANY_CHANGED;
        if !self.scanned {
            self.send_changed(keyspace, batch, out);
            if self.steps_ahead == 0 && keyspace.slot_cold_bytes(self.db, slot) > 0 {
                self.read_ahead(keyspace, slot);
                batch.end(out);
                return Some(0);
            }
            return Some(self.scan(keyspace, slot, batch, out));
        }
        if let Some(large) = &mut self.large {
            let db = large.db();
            let sent = batch.in_database(db, out, |batch, out| {
                let sent = large.step(keyspace, out);
                let whole = keyspace.peek_entry(any_time(db), large.key()).filter(|_| sent == Sent::All);
                whole.into_iter().for_each(|entry| batch.add_usage(out, &entry));
                sent
            });
            match sent {
                Sent::Part => {}
                Sent::Lost => {
                    self.failure =
                        large.shortfall().map(|shortfall| CopyError::Memory(logged(large.key()), shortfall));
                    self.give_up(keyspace);
                }
                Sent::Unreadable(error) => batch.failure = Some(error),
                Sent::All => self.large = None,
            }
        } else {
            let later = self.unsent.range((Bound::Excluded(&self.last), Bound::Unbounded));
            self.last = later.chain(self.unsent.first()).next()?.clone();
            if let Some(command) = self.count_turn().filter(|_| !self.is_endless) {
                warning!(
                    "The transfer of key \"{}\" keeps restarting because of {command}: pausing writes to slot \
                     {slot} until it has been sent",
                    logged(&self.last.1)
                );
                self.is_endless = true;
            }
            self.unsent.remove(&self.last);
            self.failure = self.begin_key(keyspace, batch, out).err();
        }
        if self.large.is_none() && std::mem::take(&mut self.was_cold) {
            keyspace.spill_key(self.last.0, &self.last.1, false);
        }
        batch.end(out);
        Some(0)
    }

    /// Sends the key `last`, or starts sending it in chunks.
    fn begin_key(
        &mut self,
        keyspace: &mut Keyspace,
        batch: &mut Batch,
        out: &mut Vec<u8>,
    ) -> Result<(), CopyError> {
        let (db, key) = &self.last;
        if keyspace.peek_entry(any_time(*db), key).is_some_and(|entry| entry.is_cold()) {
            check_copy(keyspace, &self.last)?;
            self.was_cold = keyspace.load_value(any_time(*db), key)? == Some(true);
        }
        let Some(large) = in_database(*db, out, |out| Large::begin(keyspace, *db, key, out)) else {
            return check_copy(keyspace, &self.last).map(|()| send_whole(keyspace, &self.last, batch, out));
        };
        self.large_begun += 1;
        self.large = Some(match &self.directory {
            Some(directory) => large.bounded(directory, budget::check_incoming),
            None => large,
        });
        Ok(())
    }

    /// Sends some of the keys that have changed during the scan, if there are many. A later change queues a key
    /// again.
    fn send_changed(&mut self, keyspace: &Keyspace, batch: &mut Batch, out: &mut Vec<u8>) {
        let enough = out.len() + SMALL;
        while self.changed_bytes > MANY_CHANGED
            && out.len() < enough
            && let Some(name) = self.changed.pop_first()
        {
            self.changed_bytes -= name.1.len() + NAME_OVERHEAD;
            if keyspace.peek_entry(any_time(name.0), &name.1).is_none_or(|entry| is_small(&entry)) {
                send_whole(keyspace, &name, batch, out);
            } else {
                self.left_out += usize::from(self.unsent.insert(name));
            }
        }
    }

    /// Starts prefetching the small cold values that the scan will reach next.
    fn read_ahead(&mut self, keyspace: &Keyspace, slot: Slot) {
        const MAX_STEPS: usize = 256;
        let (mut records, mut bytes, mut cursor) = (Vec::new(), 0, self.cursor);
        let max = budget::buffer_size(READ_AHEAD);
        while self.steps_ahead == 0 || (cursor != 0 && bytes < max && self.steps_ahead < MAX_STEPS) {
            cursor = keyspace.scan_slot_entries(self.db, slot, cursor, |entry| {
                let small =
                    entry.stub().map(|stub| stub.locator).filter(|locator| locator.size() <= SMALL_ON_DISK);
                bytes += small.map_or(0, |locator| locator.size());
                records.extend(small);
            });
            self.steps_ahead += 1;
        }
        self.ahead = ReadAhead::start(keyspace, records);
    }

    /// Counts an attempt to send the key `last`. If the copy might never finish, returns the command
    /// responsible. Keys are processed round-robin, so all keys unaffected by writes have been sent by then.
    fn count_turn(&mut self) -> Option<&'static str> {
        let is_endless = self.large_begun > (MAX_RESTARTS + 1) * self.left_out + MAX_NEW_LARGE;
        let Some(restarts) = self.restarts.get_mut(&self.last) else { return is_endless.then_some("writes") };
        restarts.count += 1;
        (is_endless || restarts.count > MAX_RESTARTS).then_some(restarts.command)
    }

    fn scan(&mut self, keyspace: &Keyspace, slot: Slot, batch: &mut Batch, out: &mut Vec<u8>) -> u64 {
        let (db, mut found) = (self.db, 0);
        self.cursor = batch.in_database(db, out, |batch, out| {
            keyspace.scan_slot_entries(db, slot, self.cursor, |entry| {
                found += 1;
                if is_small(&entry) {
                    let added = self.ahead.with_resident(keyspace, &entry, |entry| batch.add(out, entry));
                    batch.failure = batch.failure.take().or(added.err());
                } else {
                    self.left_out += usize::from(self.unsent.insert((db, entry.key.into())));
                }
            })
        });
        self.steps_ahead = if self.cursor == 0 { 0 } else { self.steps_ahead.saturating_sub(1) };
        if self.cursor == 0 {
            match (db + 1..keyspace.databases()).find(|db| keyspace.slot_len(*db, slot) > 0) {
                Some(next) => self.db = next,
                None => self.scanned = true,
            }
        }
        if self.scanned {
            self.unsent.append(&mut self.changed);
            self.changed_bytes = 0;
            batch.end(out);
        }
        found
    }

    /// Stops sending the large value, if there is one. Its key is sent again later.
    pub(super) fn give_up(&mut self, keyspace: &mut Keyspace) {
        if let Some(mut large) = self.large.take() {
            large.release(keyspace);
            self.unsent.insert((large.db(), large.key().into()));
        }
    }

    /// Handles a command that has just modified keys in this slot in database `db`.
    pub(super) fn pass(
        &mut self,
        keyspace: &mut Keyspace,
        db: usize,
        keys: &[&[u8]],
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) {
        let Some(spec) = table::lookup(args.at(0)) else { return };
        match other_database(db, spec, args) {
            Some(other) => self.pass_across(keyspace, (db, other), spec, args, out),
            None => in_database(db, out, |out| self.pass_within(keyspace, (db, keys), spec, args, out)),
        }
        if let Some(key) = keys.iter().find(|key| self.is_sending(db, key))
            && self
                .large()
                .is_some_and(|large| large.copied() > self.limits.fail || large.shortfall().is_some())
        {
            self.resend(keyspace, db, key, spec.full_name);
        }
        self.is_congested |= self.buffered() > self.limits.pause;
    }

    /// Handles a flush of one or all databases. The caller must forward the flush.
    pub(super) fn flush(&mut self, keyspace: &mut Keyspace, only: Option<usize>) {
        let survives = |db: usize| only.is_some_and(|only| only != db);
        if self.large().is_some_and(|large| !survives(large.db())) {
            self.give_up(keyspace);
        }
        self.unsent.retain(|(db, _)| survives(*db));
    }

    /// Remembers that a key must be sent, or sent again.
    fn queue(&mut self, db: usize, key: &[u8]) {
        if self.scanned {
            self.unsent.insert((db, key.into()));
        } else if self.changed.insert((db, key.into())) {
            self.changed_bytes += key.len() + NAME_OVERHEAD;
        }
    }

    /// Handles a `MOVE` or `COPY` from one database to another.
    fn pass_across(
        &mut self,
        keyspace: &mut Keyspace,
        (db, other): (usize, usize),
        spec: &CommandSpec,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) {
        let mut keys = table::details(spec).keys(spec.keys, args).map(|(at, access)| (args.at(at), access));
        let Some((from, access)) = keys.next() else { return };
        let to = keys.next().map_or(from, |(to, _)| to);
        if self.has_arrived(db, from) && self.has_arrived(other, to) {
            return push_change(out, db, args);
        }
        self.resend(keyspace, other, to, spec.full_name);
        if access.changes() {
            self.resend(keyspace, db, from, spec.full_name);
        }
    }

    /// Handles a command whose keys are all in one database.
    fn pass_within(
        &mut self,
        keyspace: &mut Keyspace,
        (db, keys): (usize, &[&[u8]]),
        spec: &'static CommandSpec,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) {
        let (details, command) = (table::details(spec), spec.full_name);
        let accesses = || details.keys(spec.keys, args);
        if details.reads_by_pattern(args)
            && (!self.scanned || self.large.is_some() || !self.unsent.is_empty())
        {
            keys.last().into_iter().for_each(|key| self.resend(keyspace, db, key, command));
        } else if keys.iter().all(|key| self.has_arrived(db, key)) {
            encode(out, args.all());
        } else if let Some(key) = keys.first().filter(|first| keys.iter().all(|key| key == *first)) {
            let replaces =
                |(_, access): (usize, Access)| access.flags.intersects(KeyFlags::OW | KeyFlags::RM);
            if self.is_sending(db, key)
                && (accesses().any(replaces) || keyspace.peek_entry(any_time(db), key).is_none())
            {
                self.resend(keyspace, db, key, command);
            } else {
                self.pass_one(db, key, args.all(), out);
            }
        } else if let Some(at) = destination(accesses())
            && accesses().all(|(other, _)| other == at || self.has_arrived(db, args.at(other)))
        {
            let key = args.at(at);
            if self.is_sending(db, key) {
                self.give_up(keyspace);
            }
            self.unsent.remove(&(db, key.into()));
            push_removal(out, key);
            encode(out, args.all());
        } else if self.pass_per_key(keyspace, db, spec, args, out).is_none() {
            let changed =
                accesses().filter(|(_, access)| access.changes() || !access.flags.contains(KeyFlags::RO));
            changed.for_each(|(at, _)| self.resend(keyspace, db, args.at(at), command));
        }
    }

    /// Whether the target has the value of a key, or will have it before the next command that is sent.
    fn has_arrived(&self, db: usize, key: &[u8]) -> bool {
        self.scanned && !self.unsent.contains(&(db, key.into())) && !self.is_sending(db, key)
    }

    fn is_sending(&self, db: usize, key: &[u8]) -> bool {
        self.large().is_some_and(|large| large.db() == db && large.key() == key)
    }

    /// Handles a change that depends on no other key.
    fn pass_one(&mut self, db: usize, key: &[u8], args: &[&[u8]], out: &mut Vec<u8>) {
        if self.has_arrived(db, key) {
            encode(out, args);
        } else if let Some(large) = self.large.as_mut().filter(|large| large.db() == db && large.key() == key)
        {
            large.keep(args);
        } else {
            self.queue(db, key);
        }
    }

    /// Splits a command into one change per key, so that a busy queue need not be resent. Returns `None` if
    /// its command table entry defines no such split.
    fn pass_per_key(
        &mut self,
        keyspace: &Keyspace,
        db: usize,
        spec: &CommandSpec,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let changes = spec.keys.indices(args).map(|at| {
            let value = match keyspace.peek_entry(any_time(db), args.at(at)) {
                Some(entry) => Some(entry.value.resident()?),
                None => None,
            };
            Some((args.at(at), (table::details(spec).per_key)(args, at, value)?))
        });
        for (key, words) in changes.collect::<Option<Vec<_>>>()? {
            self.pass_one(db, key, &words.iter().map(AsRef::as_ref).collect::<Vec<_>>(), out);
        }
        Some(())
    }

    /// Restarts the transfer of a key because of `command`.
    fn resend(&mut self, keyspace: &mut Keyspace, db: usize, key: &[u8], command: &'static str) {
        if self.is_sending(db, key) {
            self.give_up(keyspace);
        }
        self.queue(db, key);
        if self.scanned && self.restarts.len() < MAX_COUNTED {
            self.restarts.entry((db, key.into())).or_default().command = command;
        }
    }
}

/// Argument index of the destination key, which the command overwrites with a result computed from its other
/// keys.
fn destination(keys: impl Iterator<Item = (usize, Access)>) -> Option<usize> {
    let mut overwritten = keys.filter(|(_, access)| access.flags.contains(KeyFlags::OW));
    overwritten.next().filter(|_| overwritten.next().is_none()).map(|(at, _)| at)
}

/// Whether a value is sent right away during the scan.
fn is_small(entry: &Entry<'_>) -> bool {
    match entry.value {
        Stored::Resident(value) => value.memory() <= SMALL && !value.is_chunked(),
        Stored::Cold(stub) => stub.locator.size() <= SMALL_ON_DISK,
    }
}

fn logged(key: &[u8]) -> String {
    key.get(..LOGGED_KEY).unwrap_or(key).escape_ascii().to_string()
}

/// Checks that there is memory for a copy of a key's value.
fn check_copy(keyspace: &Keyspace, (db, key): &Name) -> Result<(), CopyError> {
    let bytes = match keyspace
        .peek_entry(any_time(*db), key)
        .filter(|entry| !is_small(entry))
        .map(|entry| entry.value)
    {
        None => return Ok(()),
        Some(Stored::Resident(value)) => value.memory(),
        // The record and the decoded value.
        Some(Stored::Cold(stub)) => 2 * stub.locator.size(),
    };
    if bytes <= budget::LARGE_REQUEST {
        // Refusing ordinary values would keep a full node from ever giving away its data.
        return Ok(());
    }
    budget::check_incoming(bytes, 0).map_err(|shortfall| CopyError::Memory(logged(key), shortfall))
}

/// Sends a key's current value in a single step, or a deletion if the key no longer exists.
fn send_whole(keyspace: &Keyspace, (db, key): &Name, batch: &mut Batch, out: &mut Vec<u8>) {
    batch.in_database(*db, out, |batch, out| match keyspace.peek_entry(any_time(*db), key) {
        Some(entry) => {
            let added = keyspace.with_resident(&entry, |entry| batch.add(out, entry));
            batch.failure = batch.failure.take().or(added.err());
        }
        None => push_removal(out, key),
    });
}

#[cfg(test)]
mod tests;
