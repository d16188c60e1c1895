//! Removes whole keys that have expired, or that a client has deleted or emptied.

use kv_crdt::deferred::DeferredRemoval;
use kv_crdt::lifetime::{Record, expire_at, rank};
use kv_crdt::note::Note;
use kv_crdt::{Absent, Cause, Dot, Kind, Place};

use super::eviction::evicted;
use super::key::Key;
use super::stored::{Name, parse};
use super::write::{MAX_ELEMENTS, clear_evicted};
use super::{Site, context, is_converting, is_upgraded};
use crate::command::{Args, CommandError, CommandResult, Ctx, Event, KeySpec};
use crate::keyspace::{At, ExpiryMode, Keyspace, Layer};

/// Whether a request deletes a key that has expired here. Another site may have extended the key's TTL.
pub(super) fn deletes_expired(keyspace: &Keyspace, key: &Key<'_>, args: Args<'_>) -> bool {
    let absent = || keyspace.active().and_then(|active| active.absent(key.slot));
    (args.is(0, "del") || args.is(0, "unlink") || crate::types::json::deletes_key(args))
        && (key.kind.is_none() || key.is_hidden(keyspace))
        && (key.kind.is_some() || !is_converting(keyspace))
        && absent().is_some_and(|it| it.expired_last(key.name.db, key.name.key).is_some())
}

/// Whether other sites may have elements of a key that this site evicted before a client created the key again.
fn may_be_incomplete(keyspace: &Keyspace, key: &Key<'_>) -> bool {
    is_upgraded(keyspace) && evicted(keyspace, key.slot).is_some() && key.kind != Some(Kind::Whole)
}

/// The hybrid time since which a collection has existed. Without a record of that, it is the time of the oldest element.
fn creation_time(keyspace: &Keyspace, key: &Key<'_>) -> u64 {
    let since = key.header.lifetime().since();
    if since != 0 {
        return since;
    }
    let places = key.name.places(keyspace, Layer::Elements, |_, _| true);
    let atoms = places.iter().flat_map(|place| key.name.element(keyspace, place).into_atoms());
    atoms.map(|atom| rank(&atom).time).min().unwrap_or(0)
}

/// Rejects a command that would read a collection and replace it while a chunked merge is still delivering it. The
/// command would delete elements that it has not seen. `written` are the keys that the command replaces.
pub(super) fn check_arrived(
    keyspace: &Keyspace,
    (keys, args): (KeySpec, Args<'_>),
    written: &[Name<'_>],
) -> CommandResult {
    let is = |names: &[&str]| names.iter().any(|name| args.is(0, name));
    if is(&["del", "unlink", "mset"]) {
        return Ok(());
    }
    let is_arriving = |name: &&Name<'_>| {
        !context(keyspace, keyspace.groups().slot(name.key)).covers_all(&name.header(keyspace).0.seen)
    };
    let is_read = |name: &Name<'_>| {
        (is(&["rename", "renamenx", "move"]) && args.at(1) == name.key)
            || keys.indices(args).filter(|index| args.at(*index) == name.key).count() > 1
    };
    match written.iter().filter(is_arriving).any(is_read) {
        true => Err(still_arriving()),
        false => Ok(()),
    }
}

pub(super) fn still_arriving() -> CommandError {
    CommandError::text("TRYAGAIN This key is still being copied from another site")
}

/// Whether a collection with a TTL is empty here while a chunked merge may deliver more of its elements. Until they
/// arrive or the merge ends, it is unknown whether a write adds to that collection or creates one without a TTL.
pub(super) fn awaits_elements(keyspace: &Keyspace, name: Name<'_>, now: u64) -> bool {
    let Some(active) = keyspace.active().filter(|active| !active.pending.is_empty()) else { return false };
    let slot = keyspace.groups().slot(name.key);
    if !active.pending.contains_key(&slot) || name.entry(keyspace, Layer::Keys).is_some() {
        return false;
    }
    let (header, context) = (name.header(keyspace).0, context(keyspace, slot));
    let has_removed_arrivals = || {
        name.hash(keyspace, Layer::Resets).is_some_and(|hash| {
            hash.iter().any(|(field, atoms)| {
                parse(&field, &atoms).is_some_and(|(_, register)| {
                    register.atoms().iter().filter_map(DeferredRemoval::of).any(|it| !context.covers(it.last))
                })
            })
        })
    };
    header.lifetime().expiry() > now
        && (header.lifetime().creations().any(|(dot, _)| !context.covers(dot)) || has_removed_arrivals())
}

impl Site {
    /// Removes a key that has a TTL, or an orphaned TTL. If `is_early`, other sites may have added elements before
    /// the expiry time. Sites that are not upgraded then need the TTL, so that those elements expire too.
    pub(super) fn remove_expired(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>, is_early: bool) {
        let mut key = Key::open(ctx.keyspace, name, ctx.keyspace.groups().slot(name.key), ctx.now);
        let (at, mode) = (At { db: name.db, now: u64::MAX }, ctx.keyspace.expiry_mode());
        ctx.keyspace.set_expiry_mode(ExpiryMode::Delete);
        ctx.keyspace.expire_if_due(at, name.key);
        ctx.keyspace.set_expiry_mode(mode);
        if name.entry(ctx.keyspace, Layer::Keys).is_none() {
            if key.kind.is_none() && is_converting(ctx.keyspace) {
                self.remove_unconverted(ctx.keyspace, &key);
            }
            key.is_done = true;
            let time = key.header.lifetime().expiry();
            key.note = is_upgraded(ctx.keyspace).then_some(if time == 0 {
                Note::Cleanup
            } else {
                Note::Expired(time)
            });
            if is_early && key.note.is_none() && key.header.expiry.is_live() {
                self.emit(ctx, &mut key, |keyspace, key, dots, delta, _| {
                    dots.clear(keyspace, key, Some(Kind::Expiry), delta);
                    delta.changes.extend(dots.write(&key.header.whole, Place::WHOLE, None));
                });
            } else {
                self.replace(ctx, &mut key, None);
            }
            key.close(ctx.keyspace);
        }
    }

    /// Deletes a key as `UNLINK` would.
    pub(super) fn delete(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>) {
        let (mut key, at) = (Key::for_upkeep(ctx, name), At { db: name.db, now: 0 });
        if ctx.keyspace.aside(false, |keyspace| keyspace.delete(at, name.key, true))
            && ctx.keyspace.notes_touched()
        {
            ctx.effects.note(name.db, name.key, Event::DEL);
        }
        self.replace(ctx, &mut key, None);
        key.close(ctx.keyspace);
    }

    /// Removes whatever has arrived of a key since it expired here, and tells the other sites that it is deleted.
    pub(super) fn delete_expired(&mut self, ctx: &mut Ctx<'_>, key: &mut Key<'_>) {
        let at = At { db: key.name.db, now: 0 };
        ctx.keyspace.aside(false, |keyspace| keyspace.delete(at, key.name.key, true));
        key.is_done = true;
        self.emit(ctx, key, |keyspace, key, dots, delta, _| {
            dots.clear(keyspace, key, None, delta);
            delta.clear.get_or_insert_default();
            clear_evicted(keyspace, delta);
            delta.changes.extend(dots.write(&key.header.whole, Place::WHOLE, None));
            delta.changes.extend(dots.write(&key.header.expiry, Place::EXPIRY, None));
        });
        key.close(ctx.keyspace);
    }

    /// Removes a collection whose last element a client has removed. If other sites may have more elements, the local
    /// ones are removed by name, because deleting the whole key would remove those too.
    pub(super) fn remove_emptied(&mut self, ctx: &mut Ctx<'_>, key: &mut Key<'_>) {
        let (lifetime, Name { db, key: name }) = (key.header.lifetime(), key.name);
        let absent = ctx.keyspace.active().and_then(|active| active.absent(key.slot));
        // All TTL writes of a revealed remainder belong to the key that has expired here.
        let is_remainder = lifetime.start().time == 0
            && lifetime.since() != 0
            && absent.is_some_and(|it| it.has_expired_after(lifetime.since(), db, name));
        let since = if is_remainder { u64::MAX } else { lifetime.since() };
        // If tombstones are missing, only a TTL write can reveal an earlier key, and that may not have arrived yet.
        let unsearched = absent.map_or(0, Absent::unsearched_until);
        let may_be_unknown = (unsearched > 0 && since > Dot::last_time_at(self.received_ms))
            || lifetime.records().any(|(atom, record)| {
                matches!(record, Record::Ttl { since: then } if (1..since.min(unsearched)).contains(&then))
                    && expire_at(atom).is_some_and(|time| !(1..ctx.now).contains(&time))
            });
        let has_evicted = evicted(ctx.keyspace, key.slot).is_some();
        let note = |is_evicted| {
            let created = creation_time(ctx.keyspace, key);
            if is_evicted { Note::EmptiedAfterEviction(created) } else { Note::Emptied(created) }
        };
        let note = match absent.and_then(|it| it.dropped_before(since, db, name)) {
            Some(cause) => Some(note(cause == Cause::Changed)),
            None if may_be_unknown => Some(note(has_evicted)),
            // A site without an eviction policy still has any key that this site evicted long ago.
            None => (unsearched > 0 && has_evicted && self.has_lossless_peer).then(|| note(false)),
        };
        // A chunked merge delivers elements in any order. The ones that have yet to arrive still need the TTL.
        let is_arriving = !context(ctx.keyspace, key.slot).covers_all(&key.header.seen);
        if note.is_some() && is_upgraded(ctx.keyspace) && !is_arriving {
            key.note = note;
        } else if !is_arriving && !may_be_incomplete(ctx.keyspace, key) {
            return self.replace(ctx, key, None);
        }
        let mut places = key.name.places(ctx.keyspace, Layer::Elements, |_, _| true);
        while !places.is_empty() {
            let batch = places.split_off(places.len().saturating_sub(MAX_ELEMENTS));
            self.emit(ctx, key, |keyspace, key, dots, delta, _| {
                for place in batch {
                    delta.changes.extend(dots.write(&key.name.element(keyspace, &place), place, None));
                }
                if places.is_empty() && !is_arriving {
                    let mut records = key.header.expiry.clone();
                    records.retain(
                        |atom| !matches!(Record::of(atom), Some(Record::Ttl { since: then }) if then < since),
                    );
                    delta.changes.extend(dots.write(&records, Place::EXPIRY, None));
                }
            });
        }
    }
}
