//! Decides what another site's writes mean for a key that expires here, or has expired there.
//!
//! Each site expires keys by its own clock, and replicates the removal. No site waits for another.

use kv_crdt::lifetime::{Record, expire_at, outlives, written};
use kv_crdt::note::Note;
use kv_crdt::{Atom, Clear, Context, Delta, Dot, Kind, Merge, Place, Register, SlotCopy};

use super::Site;
use super::key::Key;
use super::stored::{Header, Name};
use crate::command::Ctx;
use crate::keyspace::Layer;

/// Another site's expiration is accepted this long before the key expires by the local clock, in milliseconds.
/// A site whose clock is further ahead must [delay](Site::expiry_delay_ms) its expirations.
pub const TOLERATED_SKEW_MS: u64 = 5000;

/// What must happen to a key before another site's changes are applied to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Preparation {
    Expire,
    /// See [`super::rescue`].
    Rescue,
}

/// The local Unix time, and the time before which keys are removed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Now {
    pub clock: u64,
    pub cutoff: u64,
}

/// The dots of the atoms that only a removal of the whole key removes.
fn bases(header: &Header) -> impl Iterator<Item = Dot> {
    let creations = header.lifetime().creations().map(|(dot, _)| dot);
    creations.chain(header.whole.winner().map(|atom| atom.dot))
}

/// Whether the key was created by an earlier release, so that no atom shows whether a removal affects it. This is not
/// true for what has arrived of a key after this site expired it, which only a site with the whole key may rescue.
fn has_unknown_start(header: &Header) -> bool {
    header.lifetime().since() == 0
}

/// Prepares a key for a write from another site.
pub(super) fn before_delta(header: &Header, delta: &Delta<'_>, now: Now) -> Option<Preparation> {
    header.kinds().next()?;
    let (lifetime, local) = (header.lifetime(), header.lifetime().expiry());
    let is_due = (1..now.cutoff).contains(&local);
    let Some(Note::Expired(remote)) = delta.note() else {
        // A write that was made after the expiration creates a new key.
        return (is_due && delta.span.as_ref()?.last.unix_ms() > local).then_some(Preparation::Expire);
    };
    let is_extended = outlives(local, remote);
    if is_due || (!is_extended && local <= now.clock + TOLERATED_SKEW_MS) {
        return Some(Preparation::Expire);
    }
    let removes = |dot: Dot| {
        delta.clear.as_ref().is_some_and(|clear| clear.seen.covers(dot))
            || delta.changes.iter().any(|change| change.removes.contains(&dot))
    };
    let is_hit = bases(header).any(removes) || has_unknown_start(header);
    // With clock skew, a key can be created at a hybrid time that is later than its expiry time.
    let was_alive = |(atom, since): (&Atom<'_>, u64)| {
        since <= Dot::last_time_at(remote)
            || bases(header).any(|base| removes(base) && base.time == since && base < atom.dot)
    };
    (is_hit && (!is_extended || lifetime.ttl_writes().any(was_alive))).then_some(Preparation::Rescue)
}

/// Prepares a key for merging `copy`.
pub(super) fn before_merge(
    (name, header): (Name<'_>, &Header),
    (copy, merge): (&SlotCopy<'_>, &Merge<'_>),
    now: Now,
) -> Option<Preparation> {
    header.kinds().next()?;
    let (lifetime, local) = (header.lifetime(), header.lifetime().expiry());
    if (1..now.cutoff).contains(&local) {
        return Some(Preparation::Expire);
    }
    let lacking = bases(header).filter(|dot| copy.lacks(*dot)).min();
    let (time, is_certain) = merge.expired(name.db, name.key, lacking.map_or(0, |dot| dot.time))?;
    if lacking.is_none() && !(is_certain && has_unknown_start(header)) {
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
        let of_key = copy
            .missing
            .iter()
            .filter(|it| it.place.kind == Kind::Expiry && (it.db, &*it.key) == (name.db, name.key));
        of_key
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

/// Finds a newly arrived TTL that had elapsed before the write at the hybrid time `latest`, which was made
/// without knowing of that TTL.
pub(super) fn ended_before(
    header: &Header,
    is_new: impl Fn(Dot) -> bool,
    latest: u64,
    now: Now,
) -> Option<Ended> {
    let lifetime = header.lifetime();
    let is_ttl = |atom: &&Atom<'_>| matches!(Record::of(atom), Some(Record::Ttl { .. }));
    let atoms = header.expiry.atoms().iter().filter(is_ttl).chain(header.whole.values());
    let ended = atoms.filter(|atom| is_new(atom.dot)).filter_map(|atom| {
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

    /// Removes the atoms of a key that have [`Ended`]. Clients here never saw them expire, so there is no event.
    pub(super) fn remove_ended(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>, (time, end): Ended) {
        let mut key = Key::open(ctx.keyspace, name, ctx.keyspace.groups().slot(name.key), ctx.now);
        key.note = Some(Note::Expired(time));
        self.emit(ctx, &mut key, |keyspace, key, dots, delta, _| {
            let capped = |dot: &Dot| Dot { time: dot.time.min(end), ..*dot };
            let seen: Context = key.header.all_dots().last_dots().iter().map(capped).collect();
            let has_ended = |atom: &Atom<'_>| atom.dot.time <= end;
            let counts = |_: Kind, register: &Register<'_>| {
                register.atoms().iter().any(|atom| atom.count().is_some() && has_ended(atom))
            };
            let mut places = vec![Place::WHOLE];
            if key.header.counters > 0 {
                places.extend(name.places(keyspace, Layer::Elements, counts));
            }
            for place in places {
                let mut register = name.register(keyspace, &place);
                register.retain(|atom| atom.reset().is_some() || has_ended(atom));
                delta.changes.extend(dots.write(&register, place, None));
            }
            delta.clear = Some(Clear { seen, spared: None });
        });
        key.close(ctx.keyspace);
    }
}
