//! Corrects keys after the changes of other sites have been applied to them.

use std::collections::BTreeMap;

use kv_crdt::chunk::Staging;
use kv_crdt::lifetime::{Record, expire_at, rewritten_ttl, written};
use kv_crdt::note::Note;
use kv_crdt::{Atom, Delta, Dot, Kind, Place, Update, Wire};
use smallvec::SmallVec;

use super::copy::removal;
use super::eviction::evicted;
use super::expiry::{Ended, Now, bases, ended_before};
use super::incoming::Target;
use super::key::Key;
use super::stored::{Header, Name};
use super::{Site, is_upgraded};
use crate::command::Ctx;
use crate::keyspace::{Keyspace, Layer};

/// The keys that a write or a merge changes.
pub(super) struct Arrivals {
    keys: BTreeMap<(usize, Vec<u8>), Arrival>,
    now: Now,
    is_merge: bool,
    /// [`Active::rivals`](crate::keyspace::Active::rivals) before the changes.
    rivals: u64,
}

/// A key's state before the changes, and a summary of them.
#[derive(Default)]
struct Arrival {
    was_missing: bool,
    had_value: bool,
    had_creation: bool,
    /// The first of the key's [`bases`].
    base: Option<Dot>,
    /// The hybrid times of the key's start and of its latest atom, or 0 if the key was missing or had expired.
    start: u64,
    latest: u64,
    /// The key's expiry time, and the hybrid time of its latest TTL write, if it had one.
    ttl: Option<(u64, u64)>,
    /// The added key-level atoms.
    added: SmallVec<[Dot; 2]>,
    /// The hybrid time of the earliest added element or increment.
    oldest_part: Option<u64>,
    /// The elements that a write has changed, if its key has expired since.
    elements: Vec<Place<'static>>,
    /// The registers with an added value.
    places: Vec<Place<'static>>,
    /// For a write to part of a key: the key's expiry time at the writing site, and the write's hybrid time.
    expected: Option<(u64, u64)>,
}

fn rivals(keyspace: &Keyspace) -> u64 {
    keyspace.active().map_or(0, |active| active.rivals)
}

/// Whether a write only sets a string on a key that has no other atoms, which leaves nothing to correct.
fn is_plain(keyspace: &Keyspace, header: &Header, delta: &Delta<'_>) -> bool {
    let [change] = &*delta.changes else { return false };
    delta.whole_value().is_some_and(|value| {
        let is_latest = || evicted(keyspace, delta.slot).is_none_or(|it| it.latest() < value.dot.time);
        !value.is_dump() && (header.whole.is_live() || is_latest())
    }) && header.expiry.atoms().is_empty()
        && !header.has_elements()
        && header.whole.atoms().iter().all(|atom| change.removes.contains(&atom.dot))
}

/// Finds elements or increments that a merge has delivered after the rest of their key had expired here. Unlike a
/// streamed write, they do not say when they expire.
fn late_part(
    keyspace: &Keyspace,
    name: Name<'_>,
    header: &Header,
    arrival: &Arrival,
    now: Now,
) -> Option<Ended> {
    let (lifetime, oldest) = (header.lifetime(), arrival.oldest_part?);
    let absent = keyspace.active()?.absent(keyspace.groups().slot(name.key))?;
    let end = if header.whole.winner().is_some() || lifetime.creations().next().is_some() {
        // The key has been created again.
        let ttls = || {
            lifetime.records().filter_map(|(atom, record)| match record {
                Record::Ttl { since } if since <= oldest => Some((since, expire_at(atom)?)),
                _ => None,
            })
        };
        if oldest >= lifetime.since() || ttls().any(|(_, time)| !(1..now.cutoff).contains(&time)) {
            return None;
        }
        let last = if absent.has_expired_after(oldest, name.db, name.key) {
            u64::MAX
        } else {
            // The part was written after the local expiration, under an extended TTL that has elapsed too.
            let ends = ttls().filter(|(since, _)| *since != 0).map(|(_, time)| Dot::last_time_at(time));
            ends.max().filter(|end| *end >= oldest)?
        };
        last.min(lifetime.since() - 1)
    } else {
        let has_no_ttl =
            arrival.was_missing && header.kinds().next().is_some() && lifetime.periods().next().is_none();
        has_no_ttl.then(|| absent.expired_last(name.db, name.key))??
    };
    Some((Dot { time: end, origin: 0 }.unix_ms().saturating_sub(1), end))
}

impl Arrivals {
    pub(super) fn new(target: &dyn Target, is_merge: bool) -> Self {
        let (site, clock) = target.site();
        Self { keys: BTreeMap::new(), now: site.now(clock), is_merge, rivals: rivals(target.keyspace()) }
    }

    /// Like [`Arrivals::add`], for an encoded update.
    pub(super) fn add_update(&mut self, keyspace: &Keyspace, key: &[u8], update: &[u8]) {
        let delta = match (Update::decode(update), Staging::decode(update)) {
            (Ok(Update::Delta(delta)), _) if delta.pending().is_none() => delta,
            (_, Ok((_, Staging::Commit(_, delta)))) => *delta,
            _ => return,
        };
        let name = Name { db: delta.db, key };
        self.add(keyspace, name, &name.header(keyspace).0, &delta);
    }

    /// Must be called for every delta before any of them is applied.
    pub(super) fn add(&mut self, keyspace: &Keyspace, name: Name<'_>, header: &Header, delta: &Delta<'_>) {
        if !self.is_merge && is_plain(keyspace, header, delta) {
            return;
        }
        let arrival = self.keys.entry((name.db, name.key.to_vec())).or_insert_with(|| {
            let (lifetime, was_missing) = (header.lifetime(), header.kinds().next().is_none());
            let is_live = !was_missing && !(1..self.now.cutoff).contains(&lifetime.expiry());
            let (start, latest) =
                if is_live { (lifetime.since(), header.all_dots().latest()) } else { (0, 0) };
            let last_ttl = lifetime.ttl_writes().map(|(atom, _)| written(atom).time).max();
            let had_creation = lifetime.creations().next().is_some();
            Arrival {
                was_missing,
                had_value: header.whole.winner().is_some(),
                had_creation,
                base: bases(header).next(),
                start,
                latest,
                ttl: last_ttl.filter(|_| !was_missing).map(|time| (lifetime.expiry(), time)),
                ..Arrival::default()
            }
        });
        for change in &delta.changes {
            if matches!(change.place.kind, Kind::Whole | Kind::Expiry) {
                arrival.added.extend(change.adds.iter().map(|atom| atom.dot));
            }
            let is_element = !matches!(change.place.kind, Kind::Whole | Kind::Expiry);
            let parts =
                change.adds.iter().filter(|atom| atom.count().is_some() || (is_element && atom.is_value()));
            arrival.oldest_part = parts.map(|atom| atom.dot.time).chain(arrival.oldest_part).min();
            // A set member has no bytes to free.
            if !matches!(change.place.kind, Kind::Set | Kind::Expiry)
                && change.adds.iter().any(Atom::is_value)
            {
                arrival.places.push(Place::new(change.place.kind, change.place.name.to_vec()));
            }
        }
        let counts = delta.changes.iter().flat_map(|change| &change.adds).filter_map(Atom::count);
        let expected = match delta.note() {
            Some(Note::ExpiresAt(time)) => Some(time),
            _ => counts.map(|count| count.expire_at).find(|time| *time != 0),
        };
        arrival.expected = expected.zip(delta.span.as_ref().map(|span| span.last.time));
        if arrival.expected.is_some_and(|(time, _)| time < self.now.cutoff) {
            let places = delta.changes.iter().map(|change| &change.place);
            let elements = places.filter(|place| !matches!(place.kind, Kind::Whole | Kind::Expiry));
            arrival.elements.extend(elements.map(|place| Place::new(place.kind, place.name.to_vec())));
        }
    }

    /// Corrects the keys, after all deltas have been applied.
    pub(super) fn settle(self, target: &mut dyn Target) {
        let has_rivals = rivals(target.keyspace()) != self.rivals;
        for ((db, key), arrival) in &self.keys {
            let (name, mut is_evicted) = (Name { db: *db, key }, false);
            target.write(&mut |site, ctx| {
                is_evicted = self.evict_if_incomplete(site, ctx, name, arrival);
                if !is_evicted && is_upgraded(ctx.keyspace) {
                    site.discard_superseded(ctx, name, &arrival.added);
                    self.apply_ttl(site, ctx, name, arrival);
                    if has_rivals {
                        // The winner's site goes first: until it has seen a loser, deleting the key there would
                        // bring that value back.
                        let origin = super::origin(ctx.keyspace);
                        site.free_losers(ctx, name, &arrival.places, |winner| Some(winner.origin) == origin);
                    }
                }
            });
            if is_evicted {
                target.note_eviction(*db, key);
            }
        }
    }

    /// Evicts a key again if this site may have evicted the rest of it, or a value that wins against it. Returns
    /// whether a visible key was evicted.
    fn evict_if_incomplete(
        &self,
        site: &mut Site,
        ctx: &mut Ctx<'_>,
        name: Name<'_>,
        arrival: &Arrival,
    ) -> bool {
        let slot = ctx.keyspace.groups().slot(name.key);
        let Some(policy) = site.policy.filter(|_| evicted(ctx.keyspace, slot).is_some()) else {
            return false;
        };
        let header = name.header(ctx.keyspace).0;
        let absent = ctx.keyspace.active().and_then(|active| active.absent(slot));
        if let Some(value) = header.whole.winner() {
            let may_have_lost = !arrival.had_value
                && absent.is_some_and(|it| it.may_have_evicted_after(value.dot, name.db, name.key));
            return may_have_lost && site.evict_key(ctx.keyspace, policy, name.db, name.key);
        }
        let mut creations = header.lifetime().creations().peekable();
        let is_incomplete = match (header.kinds().next(), arrival.was_missing) {
            (None, _) => creations.peek().is_some(),
            (_, true) => {
                !creations.any(|(dot, since)| arrival.added.contains(&dot) && (since != 0 || self.is_merge))
            }
            (_, false) => self.is_merge && arrival.base.is_some() && creations.peek().is_none(),
        };
        // Elements that have survived a concurrent deletion are the whole key.
        let is_exempt = || {
            header.kinds().next().is_some() && absent.is_some_and(|it| it.was_deleted_last(name.db, name.key))
        };
        is_incomplete && !is_exempt() && is_upgraded(ctx.keyspace) && site.evict_remainder(ctx, name)
    }

    /// Separates data that has expired from later writes, and keeps the TTL of elements that outlive their key.
    fn apply_ttl(&self, site: &mut Site, ctx: &mut Ctx<'_>, name: Name<'_>, arrival: &Arrival) {
        let header = name.header(ctx.keyspace).0;
        let ended = ended_before(&header, |dot| arrival.added.contains(&dot), arrival.latest, self.now);
        let late = self.is_merge.then(|| late_part(ctx.keyspace, name, &header, arrival, self.now)).flatten();
        if let Some(ended) = ended.into_iter().chain(late).max_by_key(|(_, end)| *end) {
            return site.remove_ended(ctx, name, ended, None);
        }
        let (lifetime, has_ttl) = (header.lifetime(), header.lifetime().periods().next().is_some());
        if let Some((time, written)) = arrival.expected.filter(|(time, _)| *time < self.now.cutoff) {
            let end = Dot::last_time_at(time).max(written);
            let is_extended = lifetime.periods().any(|(since, _)| since <= end);
            if header.kinds().next().is_some()
                && ((arrival.was_missing && !is_extended) || arrival.start > end)
            {
                site.remove_ended(ctx, name, (time, end), Some(&arrival.elements));
            }
            return;
        }
        let ttl = arrival.ttl.or(arrival.expected.filter(|_| arrival.was_missing));
        let Some((time, then)) = ttl else { return };
        let is_collection = header.has_elements() && !header.whole.is_live();
        // Another site has replaced the TTL write, and evicted its own.
        let is_lost = self.is_merge
            && arrival.start != 0
            && arrival.base.is_some()
            && bases(&header).next() == arrival.base
            && lifetime.expiry() != time
            && lifetime.ttl_writes().all(|(atom, _)| !arrival.added.contains(&atom.dot))
            && header.kinds().next().is_some();
        // The elements have survived a concurrent deletion, which removed the TTL. The TTL keeps its time, so that it
        // does not apply to a key that was created after the deletion.
        let is_removed = time != 0 && !has_ttl && lifetime.start().time == 0;
        // Another site has evicted the key and created it again, which must not cancel the TTL here.
        let is_cancelled = !arrival.had_creation
            && arrival.start != 0
            && then < lifetime.start().time
            && header.expiry.atoms().iter().any(|atom| written(atom).time == then);
        // A counter falls back to the expiry time of its increments, which can be out of date after a merge.
        let is_stale_counter = self.is_merge && header.whole.has_counts() && lifetime.expiry() != time;
        if is_lost || (is_collection && (is_removed || is_cancelled)) || (is_stale_counter && is_removed) {
            let mut key = Key::open(ctx.keyspace, name, ctx.keyspace.groups().slot(name.key), ctx.now);
            site.emit(ctx, &mut key, |_, _, dots, delta, _| {
                let (dot, mut change) = (dots.next(), removal(Place::EXPIRY, []));
                let (since, written) = match (is_lost, is_removed) {
                    (true, _) => (arrival.start, then),
                    (_, true) => (0, then),
                    _ => (arrival.start, dot.time),
                };
                change.adds.push(rewritten_ttl(since, written, dot, time));
                delta.changes.push(change);
            });
            key.close(ctx.keyspace);
        }
    }
}

impl Site {
    /// Discards the non-mergeable values among `added` that a former primary derived from a value that this site
    /// has since changed or deleted.
    fn discard_superseded(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>, added: &[Dot]) {
        let (header, slot) = (name.header(ctx.keyspace).0, ctx.keyspace.groups().slot(name.key));
        // An owner record that may have been evicted proves nothing, unless another record has replaced it.
        let is_taken_over = header.lifetime().records().any(|(_, it)| it == Record::Owner { site: self.id });
        let is_removed =
            |owner| is_taken_over || evicted(ctx.keyspace, slot).is_none_or(|it| !it.covers(owner));
        let values = header.whole.values().filter(|atom| atom.is_dump() && added.contains(&atom.dot));
        let superseded: Vec<_> = values
            .map(|atom| atom.dot)
            .filter(|dot| header.lifetime().missing_owner(*dot).is_some_and(is_removed))
            .collect();
        if superseded.is_empty() || !self.is_primary() {
            return;
        }
        let mut key = Key::open(ctx.keyspace, name, slot, ctx.now);
        let is_last = header.whole.values().count() == superseded.len();
        if is_last {
            // With another value present, the conflict is already recorded.
            key.note_conflict(ctx.keyspace, None, false, false);
        }
        key.note = (!is_last).then_some(Note::Cleanup);
        self.emit(ctx, &mut key, |_, _, _, delta, _| {
            let is_link = |atom: &Atom<'_>| superseded.iter().any(|it| it.origin == atom.dot.origin);
            let records = header.expiry.atoms().iter().filter(|atom| is_last || is_link(atom));
            delta.changes.push(removal(Place::EXPIRY, records.map(|atom| atom.dot)));
            delta.changes.push(removal(Place::WHOLE, superseded));
        });
        key.close(ctx.keyspace);
    }

    /// Removes the values at `places` that have lost against a value that `is_due`. Primary-only values stay until the primary's next
    /// write, because the primary may yet discard the winner.
    pub(super) fn free_losers(
        &mut self,
        ctx: &mut Ctx<'_>,
        name: Name<'_>,
        places: &[Place<'static>],
        is_due: impl Fn(Dot) -> bool,
    ) {
        let mut key = Key::open(ctx.keyspace, name, ctx.keyspace.groups().slot(name.key), ctx.now);
        key.note = Some(Note::Cleanup);
        self.emit(ctx, &mut key, |keyspace, _, _, delta, _| {
            for place in places {
                let register = name.register(keyspace, place);
                let is_final = |atom: &Atom<'_>| !atom.is_dump() || name.is_last_writer_wins(keyspace);
                let Some(winner) = register.winner().filter(|atom| is_final(atom) && is_due(atom.dot)) else {
                    continue;
                };
                let losers = register.values().map(|atom| atom.dot).filter(|dot| *dot != winner.dot);
                delta
                    .changes
                    .extend(Some(removal(place.clone(), losers)).filter(|it| !it.removes.is_empty()));
            }
        });
        if name.entry(ctx.keyspace, Layer::Keys).is_some() {
            key.close(ctx.keyspace);
        }
    }
}
