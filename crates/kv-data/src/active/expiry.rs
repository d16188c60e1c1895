//! Decides what another site's writes mean for a key that expires here, or has expired there.
//!
//! Each site expires keys by its own clock, and replicates the removal. No site waits for another.

use kv_crdt::lifetime::{Record, expire_at, outlives, written};
use kv_crdt::note::Note;
use kv_crdt::{Atom, Cause, Clear, Context, Delta, Dot, Kind, Merge, Missing, Place, Register, SlotCopy};

use super::Site;
use super::key::{Key, tombstone};
use super::remainder::is_hidden;
use super::stored::{Header, Name};
use crate::command::Ctx;
use crate::keyspace::{Keyspace, Layer};

/// Another site's expiration is accepted this long before the key expires by the local clock, in milliseconds.
/// A site whose clock is further ahead must [delay](Site::expiry_delay_ms) its expirations.
pub const TOLERATED_SKEW_MS: u64 = 5000;

/// The expired part of a collection with at most this many elements is removed element by element.
const MAX_NAMED: usize = 64;

/// What must happen to a key before another site's changes are applied to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Preparation {
    Expire,
    /// See [`super::rescue`].
    Rescue,
    /// The key was rescued without knowing that a client had deleted it at this hybrid time.
    Delete(u64),
}

/// The local Unix time, and the time before which keys are removed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Now {
    pub clock: u64,
    pub cutoff: u64,
}

/// The dots of the atoms that only a removal of the whole key removes.
pub(super) fn bases(header: &Header) -> impl Iterator<Item = Dot> {
    let creations = header.lifetime().creations().map(|(dot, _)| dot);
    creations.chain(header.whole.winner().map(|atom| atom.dot))
}

/// Whether a key is visible although no atom shows whether a removal affects it. Such a key was created by an earlier
/// release, or has lost its creation record to a concurrent deletion or because it missed a write that another site evicted.
fn has_unknown_start(keyspace: &Keyspace, name: Name<'_>, header: &Header) -> bool {
    let lifetime = header.lifetime();
    let has_start = header.whole.winner().is_some() || lifetime.creations().any(|(_, since)| since != 0);
    // A remainder is not hidden once the tombstone of its expiration is gone, and must not replace the whole key.
    let may_be_remainder = || {
        let absent = keyspace.active().and_then(|active| active.absent(keyspace.groups().slot(name.key)));
        absent.is_some_and(|it| it.evicted.is_empty() && it.unsearched_until() > lifetime.since())
    };
    lifetime.since() == 0 || !(has_start || is_hidden(keyspace, name, header) || may_be_remainder())
}

/// Whether a rescue has put the key out of reach of a removal, which `removes` only older atoms.
fn has_escaped(header: &Header, removes: impl Fn(Dot) -> bool) -> bool {
    let lifetime = header.lifetime();
    lifetime.since() != 0 && lifetime.rescues().any(|dot| !removes(dot))
}

/// Whether `atom` resets increments that are part of the local value at `place`.
fn resets_counter(keyspace: &Keyspace, name: Name<'_>, place: &Place<'_>, atom: &Atom<'_>) -> bool {
    atom.reset().is_some_and(|reset| {
        let is_reset = |it: &Atom<'_>| {
            it.dot.origin == reset.of.origin && it.count().is_some_and(|count| count.run == reset.run)
        };
        name.register(keyspace, place).atoms().iter().any(is_reset)
    })
}

/// Prepares a key for a write from another site.
pub(super) fn before_delta(
    keyspace: &Keyspace,
    (name, header): (Name<'_>, &Header),
    delta: &Delta<'_>,
    now: Now,
) -> Option<Preparation> {
    let visible = header.kinds().next()?;
    let (lifetime, local) = (header.lifetime(), header.lifetime().expiry());
    let is_due = (1..now.cutoff).contains(&local);
    let removes = |dot: Dot| {
        delta.clear.as_ref().is_some_and(|clear| clear.seen.covers(dot))
            || delta.changes.iter().any(|change| change.removes.contains(&dot))
    };
    let Some(Note::Expired(remote)) = delta.note() else {
        let written = delta.span.as_ref()?.last;
        if is_due {
            // A write that was made after the expiration creates a new key.
            return (written.unix_ms() > local).then_some(Preparation::Expire);
        }
        let removes_whole = || delta.changes.iter().any(|change| change.place == Place::WHOLE);
        let is_deleted = || {
            tombstone(delta) == Some(Cause::Deleted)
                && delta.clear.as_ref().map_or_else(removes_whole, |clear| clear.spared.is_none())
                && written.time > lifetime.since()
        };
        return (has_escaped(header, removes) && is_deleted()).then_some(Preparation::Delete(written.time));
    };
    let is_extended = outlives(local, remote);
    // The cutoff allows for known skew. Otherwise, two sites with fast clocks would confirm each other's expirations
    // forever, while a third site keeps rescuing the key.
    if is_due || (!is_extended && local <= now.cutoff + TOLERATED_SKEW_MS) {
        return Some(Preparation::Expire);
    }
    // A site that had only part of the key has removed only elements or increments. A rescue rewrites only the
    // visible type, so the others must not cause one.
    let removes_part = || {
        let is_hit = |kind, register: &Register<'_>| {
            kind == visible && register.atoms().iter().any(|it| removes(it.dot))
        };
        let mut cursor = delta.clear.as_ref().map(|_| 0);
        is_hit(Kind::Whole, &header.whole)
            || delta.changes.iter().filter(|it| it.place.kind == visible).any(|it| {
                is_hit(visible, &name.element(keyspace, &it.place))
                    || it.adds.iter().any(|add| resets_counter(keyspace, name, &it.place, add))
            })
            || std::iter::from_fn(|| name.next_places(keyspace, &mut cursor, is_hit)).any(|it| !it.is_empty())
    };
    let is_hit = || {
        bases(header).any(removes)
            || has_unknown_start(keyspace, name, header)
            || (bases(header).next().is_some() && removes_part())
    };
    // With clock skew, a key can be created at a hybrid time that is later than its expiry time.
    let was_alive = |(atom, since): (&Atom<'_>, u64)| {
        expire_at(atom).is_some_and(|time| outlives(time, remote))
            && (since <= Dot::last_time_at(remote)
                || bases(header).any(|base| removes(base) && base.time == since && base < atom.dot))
    };
    ((!is_extended || lifetime.ttl_writes().any(was_alive)) && is_hit()).then_some(Preparation::Rescue)
}

/// The atoms of a slot copy that [`before_merge`] needs, sorted by key.
pub(super) struct Records<'a>(Vec<&'a Missing<'a>>);

impl<'a> Records<'a> {
    pub(super) fn of(copy: &'a SlotCopy<'a>) -> Self {
        let is_record = |it: &&Missing<'_>| it.place.kind == Kind::Expiry || it.atom.reset().is_some();
        let mut records = Vec::from_iter(copy.missing.iter().filter(is_record));
        records.sort_unstable_by_key(|it| (it.db, &*it.key));
        Self(records)
    }

    fn of_key(&self, name: Name<'_>) -> impl Iterator<Item = &&'a Missing<'a>> {
        let start = self.0.partition_point(|it| (it.db, &*it.key) < (name.db, name.key));
        self.0.iter().skip(start).take_while(move |it| (it.db, &*it.key) == (name.db, name.key))
    }
}

/// Prepares a key for merging `copy`.
pub(super) fn before_merge(
    keyspace: &Keyspace,
    (name, header): (Name<'_>, &Header),
    (copy, merge, records): (&SlotCopy<'_>, &Merge<'_>, &Records<'_>),
    now: Now,
) -> Option<Preparation> {
    let visible = header.kinds().next()?;
    let (lifetime, local) = (header.lifetime(), header.lifetime().expiry());
    if (1..now.cutoff).contains(&local) {
        return Some(Preparation::Expire);
    }
    if has_escaped(header, |_| false)
        && let Some(time) = merge.deletion_after(name.db, name.key, lifetime.since())
        && has_escaped(header, |dot| dot.time < time && copy.lacks(dot))
    {
        return Some(Preparation::Delete(time));
    }
    let lacking = bases(header).filter(|dot| copy.lacks(*dot)).min();
    let (time, is_certain) = merge.expired(name.db, name.key, lacking.map_or(0, |dot| dot.time))?;
    // A site that had only part of a counter has reset only the increments. Later resets were made by clients.
    let resets_part = || {
        let mut earlier =
            records.of_key(name).filter(|it| it.place.kind == visible && it.atom.dot.time <= time);
        bases(header).next().is_some()
            && earlier.any(|it| resets_counter(keyspace, name, &it.place, &it.atom))
    };
    if lacking.is_none() && !(is_certain && (has_unknown_start(keyspace, name, header) || resets_part())) {
        return None;
    }
    let is_overwritten = |ttl: &Atom<'_>| {
        header.whole.is_live()
            && !header.whole.has_counts()
            && merge.was_changed_after(name.db, name.key, written(ttl).time)
    };
    if lifetime.ttl_writes().next().is_some() && lifetime.ttl_writes().all(|(atom, _)| is_overwritten(atom)) {
        return None;
    }
    // The expiration has removed every TTL write that it knew of. The sender may have evicted or replaced
    // an unknown one since.
    let is_evicted = |dot| is_certain && merge.may_have_evicted_ttl(name.db, name.key, dot);
    let is_replaced = || {
        records
            .of_key(name)
            .filter(|it| it.place.kind == Kind::Expiry)
            .filter_map(|it| Record::of(&it.atom))
            .any(|it| matches!(it, Record::Ttl { since } if since <= time))
    };
    if lifetime.ttl_writes().any(|(atom, since)| {
        since <= time && (!copy.lacks(atom.dot) || is_evicted(atom.dot) || is_replaced())
    }) {
        return Some(Preparation::Rescue);
    }
    // If the key's own TTL had elapsed by the sender's clock, that clock is ahead.
    let preparation =
        if local <= now.clock + TOLERATED_SKEW_MS { Preparation::Expire } else { Preparation::Rescue };
    (is_certain && local != 0 && Dot::last_time_at(local) < time).then_some(preparation)
}

/// A key's data that expired before the rest was written: the expiry time, and the hybrid time of its last atom.
pub(super) type Ended = (u64, u64);

/// Finds a newly arrived TTL that had elapsed before the key was created again, or before the write at the hybrid time
/// `latest`, which was made without knowing of that TTL.
pub(super) fn ended_before(
    header: &Header,
    is_new: impl Fn(Dot) -> bool,
    latest: u64,
    now: Now,
) -> Option<Ended> {
    let lifetime = header.lifetime();
    let starts =
        lifetime.creations().map(|(_, since)| since).chain(lifetime.ttl_writes().map(|(_, since)| since));
    let latest = starts.fold(latest, u64::max);
    // A longer TTL of the same key may have arrived earlier, and may have elapsed too.
    let has_arrived = |start| lifetime.ttl_writes().any(|(atom, since)| since == start && is_new(atom.dot));
    let ttls = lifetime.records().filter_map(|(atom, record)| match record {
        Record::Ttl { since } if is_new(atom.dot) || (since != 0 && has_arrived(since)) => Some(atom),
        _ => None,
    });
    let ended = ttls.chain(header.whole.values().filter(|atom| is_new(atom.dot))).filter_map(|atom| {
        let time = expire_at(atom).filter(|time| (1..now.cutoff).contains(time))?;
        let end = Dot::last_time_at(time).max(atom.dot.time);
        let is_extended = lifetime.periods().any(|(since, until)| since <= end && outlives(until, time));
        (latest > end && !is_extended).then_some((time, end))
    });
    ended.max_by_key(|(_, end)| *end)
}

impl Site {
    pub(super) fn now(&self, clock: u64) -> Now {
        Now { clock, cutoff: clock.saturating_sub(self.expiry_delay_ms) }
    }

    /// Removes the atoms of a key that have [`Ended`]. Clients here never saw them expire, so there is no event. If only
    /// the elements that have just `arrived` can have ended, the others are not examined.
    pub(super) fn remove_ended(
        &mut self,
        ctx: &mut Ctx<'_>,
        name: Name<'_>,
        (time, end): Ended,
        arrived: Option<&[Place<'static>]>,
    ) {
        let mut key = Key::open(ctx.keyspace, name, ctx.keyspace.groups().slot(name.key), ctx.now);
        key.note = Some(Note::Expired(time));
        self.emit(ctx, &mut key, |keyspace, key, dots, delta, _| {
            let capped = |dot: &Dot| Dot { time: dot.time.min(end), ..*dot };
            let seen: Context = key.header.all_dots().last_dots().iter().map(capped).collect();
            let has_ended = |atom: &Atom<'_>| atom.dot.time <= end;
            // A clear makes the other sites scan their whole collection, and each late write needs its own removal.
            let is_small = arrived.is_some() || key.header.elements.iter().sum::<usize>() <= MAX_NAMED;
            let is_named = |_: Kind, register: &Register<'_>| {
                register.atoms().iter().any(|atom| (is_small || atom.count().is_some()) && has_ended(atom))
            };
            let mut places =
                Vec::from_iter([Place::WHOLE].into_iter().chain(is_small.then_some(Place::EXPIRY)));
            if let Some(arrived) = arrived {
                places.extend_from_slice(arrived);
            } else if is_small || key.header.counters > 0 {
                places.extend(name.places(keyspace, Layer::Elements, is_named));
            }
            for place in places {
                let mut register = name.register(keyspace, &place);
                register.retain(|atom| atom.reset().is_some() || has_ended(atom));
                delta.changes.extend(dots.write(&register, place, None));
            }
            delta.clear = (!is_small).then_some(Clear { seen, spared: None });
        });
        key.close(ctx.keyspace);
    }
}
