//! Copies one slot while clients write to it.
//!
//! The slot is first scanned in each database, and small keys are sent right away. Large keys and keys
//! modified during the scan are queued and then sent one by one. After the scan, the target has the current
//! value of every key that is neither queued nor being sent, so changes to those keys are forwarded.
//!
//! A write that cannot be forwarded restarts the transfer of its key. If that keeps happening, the rest of
//! the slot is sent in a single step, which guarantees that the copy terminates.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use kv_core::slot::Slot;
use kv_data::command::row::{Access, KeyFlags};
use kv_data::transfer::{Batch, Large, Sent, any_time, in_database, push_removal};

use super::databases::{other_database, push_change};
use super::export::MOST;
use crate::command::{Args, CommandSpec, table};
use crate::keyspace::tier::ReadAhead;
use crate::keyspace::{Keyspace, Stored};
use crate::resp::encode;
use crate::warning;

/// The scan defers values larger than this many bytes.
const SMALL: usize = 16 * 1024;

/// The size above which the scan defers cold values, which are prefetched. Also the number of bytes to prefetch at a
/// time.
const SMALL_ON_DISK: usize = 256 * 1024;
const READ_AHEAD: usize = 2 * 1024 * 1024;

/// Maximum number of keys that may change while a slot is being copied. Beyond that, the copy starts over.
const MOST_CHANGED: usize = 100_000;

/// Number of times a key's transfer may restart before the rest of its slot is sent in a single step.
const MOST_RESTARTS: usize = 3;

/// Number of large-value transfers allowed on top of the attempts for values found by the scan. This bounds
/// the copy if a value keeps being renamed.
const MOST_NEW_LARGE: usize = 100;

/// Maximum number of key bytes to log.
const LOGGED_KEY: usize = 128;

/// A database and a key.
type Name = (usize, Box<[u8]>);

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
    /// Keys whose transfer was restarted by a write, up to [`MOST_CHANGED`] entries.
    restarts: BTreeMap<Name, Restarts>,
}

/// Number of times a key's transfer was restarted, and the last command responsible.
#[derive(Debug, Default)]
struct Restarts {
    count: usize,
    command: &'static str,
}

impl SlotCopy {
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
        if !self.scanned {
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
                Sent::Lost => self.give_up(keyspace),
                Sent::Unreadable(error) => batch.failure = Some(error),
                Sent::All => self.large = None,
            }
        } else {
            let later = self.unsent.range((Bound::Excluded(&self.last), Bound::Unbounded));
            self.last = later.chain(self.unsent.first()).next()?.clone();
            let blamed = self.count_turn().filter(|_| !needs_steps(keyspace, &self.last));
            let (db, key) = &self.last;
            if let Some(command) = blamed {
                let key = key.get(..LOGGED_KEY).unwrap_or(key).escape_ascii();
                warning!(
                    "The transfer of key \"{key}\" keeps restarting because of {command}: sending the rest \
                     of slot {slot} in one step"
                );
                let rest = self.unsent.extract_if(.., |name| !needs_steps(keyspace, name));
                rest.for_each(|name| send_whole(keyspace, &name, batch, out));
            } else {
                self.unsent.remove(&self.last);
                match keyspace.load_value(any_time(*db), key) {
                    Ok(loaded) => self.was_cold = loaded == Some(true),
                    Err(error) => {
                        batch.failure = Some(error);
                        return Some(0);
                    }
                }
                self.large = in_database(*db, out, |out| Large::begin(keyspace, *db, key, out));
                match self.large {
                    Some(_) => self.large_begun += 1,
                    None => send_whole(keyspace, &self.last, batch, out),
                }
            }
        }
        if self.large.is_none() && std::mem::take(&mut self.was_cold) {
            keyspace.spill_key(self.last.0, &self.last.1, false);
        }
        batch.end(out);
        Some(0)
    }

    /// Starts prefetching the small cold values that the scan will reach next.
    fn read_ahead(&mut self, keyspace: &Keyspace, slot: Slot) {
        const MOST_STEPS: usize = 256;
        let (mut records, mut bytes, mut cursor) = (Vec::new(), 0, self.cursor);
        while self.steps_ahead == 0 || (cursor != 0 && bytes < READ_AHEAD && self.steps_ahead < MOST_STEPS) {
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
        let is_endless = self.large_begun > (MOST_RESTARTS + 1) * self.left_out + MOST_NEW_LARGE;
        let Some(restarts) = self.restarts.get_mut(&self.last) else { return is_endless.then_some("writes") };
        restarts.count += 1;
        (is_endless || restarts.count > MOST_RESTARTS).then_some(restarts.command)
    }

    fn scan(&mut self, keyspace: &Keyspace, slot: Slot, batch: &mut Batch, out: &mut Vec<u8>) -> u64 {
        let (db, mut found) = (self.db, 0);
        self.cursor = batch.in_database(db, out, |batch, out| {
            keyspace.scan_slot_entries(db, slot, self.cursor, |entry| {
                found += 1;
                let is_small = match entry.value {
                    Stored::Resident(value) => value.memory() <= SMALL && !value.is_chunked(),
                    Stored::Cold(stub) => stub.locator.size() <= SMALL_ON_DISK,
                };
                if is_small {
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
            && self.large().is_some_and(|large| large.copied() > MOST)
        {
            self.resend(keyspace, db, key, spec.full_name);
        }
        if self.unsent.len() > MOST_CHANGED + self.left_out {
            // Keys that still exist will be resent. Deleted keys must be removed from the target now, because
            // it would not otherwise learn of their deletion.
            self.give_up(keyspace);
            self.unsent.iter().for_each(|(db, key)| in_database(*db, out, |out| push_removal(out, key)));
            *self = Self::default();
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
        if details.reads_by_pattern(args) && (self.large.is_some() || !self.unsent.is_empty()) {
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
            self.unsent.insert((db, key.into()));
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
        self.unsent.insert((db, key.into()));
        if self.scanned && self.restarts.len() < MOST_CHANGED {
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

/// Whether a value might not fit in memory and must therefore never be sent in a single step.
fn needs_steps(keyspace: &Keyspace, (db, key): &Name) -> bool {
    const MOST_AT_ONCE: usize = 8 << 20;
    keyspace
        .peek_entry(any_time(*db), key)
        .and_then(|entry| entry.value.resident())
        .is_some_and(|value| value.is_chunked() && value.memory() > MOST_AT_ONCE)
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
