//! Background cleanup of expired keys and of reset records, which track removed increments. Each removal is
//! replicated as an ordinary write, so the sites converge regardless of when it runs.

use kv_crdt::chunk::pending_update;
use kv_crdt::deferred::DeferredRemoval;
use kv_crdt::note::Note;
use kv_crdt::{Atom, Context, Dot, Kind, Place, Register, Update, Wire};
use kv_types::slot::{Slot, SlotSet};

use super::copy::{Walk, removal};
use super::eviction::evicted;
use super::key::Key;
use super::removal::awaits_elements;
use super::stored::Name;
use super::{Site, Updates, context, deferred, is_upgraded, pending, remainder, staging};
use crate::command::Ctx;
use crate::keyspace::{ExpiryMode, ExpirySearch, Keyspace, Layer};

/// How long an orphaned TTL is kept at most, in milliseconds.
const ORPHAN_MS: u64 = 24 * 3600 * 1000;

/// The position at which the scan of a layer resumes.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    slot: Slot,
    walk: Option<Walk>,
}

impl Cursor {
    /// Scans about `budget` keys or elements in `slots`, and returns the database, key and location of each register
    /// that satisfies `wanted`. Stops early at the end of a full pass.
    fn find(
        &mut self,
        keyspace: &Keyspace,
        layer: Layer,
        slots: &SlotSet,
        budget: usize,
        wanted: impl Fn(Name<'_>, &Register<'_>) -> bool,
    ) -> Vec<(usize, Vec<u8>, Place<'static>)> {
        let mut found = Vec::new();
        let used: Vec<_> = (0..keyspace.databases())
            .map(|db| keyspace.stored(layer, db))
            .filter(|db| keyspace.len(*db) > 0)
            .collect();
        let mut spent = 0;
        while spent < budget {
            spent += 1;
            let Some(walk) = &mut self.walk else {
                let next = used.iter().filter_map(|db| keyspace.next_occupied_slot(*db, self.slot)).min();
                (self.slot, self.walk) = (next.unwrap_or(0), next.map(|_| Walk::only(keyspace, layer)));
                if next.is_none() {
                    break;
                }
                continue;
            };
            let show = |_, name: Name<'_>, place: Place<'_>, register: Register<'_>| {
                spent += usize::from(place.kind != Kind::Expiry);
                if wanted(name, &register) {
                    found.push((name.db, name.key.to_vec(), Place::new(place.kind, place.name.into_owned())));
                }
            };
            if !slots.contains(self.slot) || !walk.step(keyspace, self.slot, show) {
                (self.slot, self.walk) = (self.slot + 1, None);
            }
        }
        found
    }
}

impl Site {
    /// Like [`Keyspace::expire_cycle`], but limited to keys in `slots` that expired before the Unix time
    /// `before_ms`.
    pub fn expire(
        &mut self,
        ctx: &mut Ctx<'_>,
        slots: &SlotSet,
        before_ms: u64,
        budget: usize,
    ) -> ExpirySearch {
        ctx.keyspace.set_expiry_mode(ExpiryMode::Delete);
        let cutoff = before_ms.min(ctx.now);
        let mut found = ctx.keyspace.expire_cycle(cutoff, budget);
        ctx.keyspace.set_expiry_mode(ExpiryMode::Hide);
        for (db, key) in std::mem::take(&mut ctx.keyspace.active_mut().due) {
            let (slot, name) = (ctx.keyspace.groups().slot(&key), Name { db, key: &key });
            if slots.contains(slot)
                && !remainder::review(ctx.keyspace, (slot, name), cutoff, self.is_catching_up)
            {
                self.remove_expired(ctx, name, false);
            } else {
                found.expired = found.expired.saturating_sub(1);
            }
        }
        found
    }

    /// Removes a batch of [spent](kv_crdt::Register::spent_resets) reset records and returns the number
    /// removed.
    pub fn sweep_resets(
        &mut self,
        ctx: &mut Ctx<'_>,
        slots: &SlotSet,
        before_ms: u64,
        budget: usize,
    ) -> usize {
        let origin = super::origin(ctx.keyspace);
        let is_old = |_: Name<'_>, resets: &Register<'_>| {
            let is_own = |atom: &Atom<'_>| atom.reset().is_some_and(|reset| Some(reset.of.origin) == origin);
            resets.atoms().iter().any(|atom| {
                atom.dot.unix_ms() < before_ms || is_own(atom) || DeferredRemoval::of(atom).is_some()
            })
        };
        let found = self.resets.find(ctx.keyspace, Layer::Resets, slots, budget, is_old);
        found
            .into_iter()
            .map(|(db, key, place)| self.forget(ctx, Name { db, key: &key }, place, before_ms))
            .sum()
    }

    /// Removes a batch of orphaned TTLs, whose keys have no other atoms, and returns the number removed. A TTL is
    /// kept until it has elapsed, because the key may still be alive at another site. If the key may have been
    /// evicted locally, the TTL is evicted too.
    pub fn sweep_expiries(&mut self, ctx: &mut Ctx<'_>, slots: &SlotSet, budget: usize) -> usize {
        let (keyspace, heard, now) = (&*ctx.keyspace, self.heard_ms, self.now(ctx.now));
        let has_evicted =
            |keyspace: &Keyspace, key: &[u8]| evicted(keyspace, keyspace.groups().slot(key)).is_some();
        let is_spent = |name: Name<'_>, expiry: &Register<'_>| {
            if name.entry(keyspace, Layer::Keys).is_some() || awaits_elements(keyspace, name, now.clock) {
                return false;
            }
            let time = kv_crdt::expiry(&Register::default(), expiry);
            if !is_upgraded(keyspace) {
                return time < heard || (time > now.clock && has_evicted(keyspace, name.key));
            }
            let is_old = |atom: &Atom<'_>| atom.dot.unix_ms().saturating_add(ORPHAN_MS) < heard;
            (1..now.cutoff).contains(&time)
                || (!self.is_catching_up
                    && (has_evicted(keyspace, name.key) || expiry.atoms().iter().all(is_old)))
        };
        let found = self.expiries.find(keyspace, Layer::Headers, slots, budget, is_spent);
        for (db, key, _) in &found {
            let name = Name { db: *db, key };
            if has_evicted(ctx.keyspace, key) {
                let header = name.header(ctx.keyspace).0;
                self.note_eviction(ctx.keyspace, name, &header);
            } else {
                self.remove_expired(ctx, name, false);
            }
        }
        found.len()
    }

    /// Removes a batch of values that have lost a conflict, and returns the number of registers that had any. This is
    /// needed if the master that wrote the winner has been replaced.
    #[doc(hidden)]
    pub fn sweep_losers(&mut self, ctx: &mut Ctx<'_>, slots: &SlotSet, budget: usize) -> usize {
        if self.is_catching_up || !is_upgraded(ctx.keyspace) {
            return 0;
        }
        let (keyspace, [of_keys, of_elements]) = (&*ctx.keyspace, &mut self.losers);
        let has_losers = |register: &Register<'_>| {
            register.values().nth(1).is_some() && register.values().all(|atom| !atom.is_dump())
        };
        let mut found = of_keys.find(keyspace, Layer::Headers, slots, budget, |name, _| {
            let whole = name.header(keyspace).0.whole;
            has_losers(&whole) || (whole.values().nth(1).is_some() && name.is_last_writer_wins(keyspace))
        });
        found.iter_mut().for_each(|(_, _, place)| *place = Place::WHOLE);
        found.extend(of_elements.find(keyspace, Layer::Elements, slots, budget, |_, it| has_losers(it)));
        for (db, key, place) in &found {
            self.free_losers(ctx, Name { db: *db, key }, std::slice::from_ref(place), |_| true);
        }
        found.len()
    }

    /// Returns the updates that end an interrupted merge that no site has resumed. The slot may now be the only
    /// one with the merged changes, so its context gets a new dot, which makes the other sites merge from it.
    #[doc(hidden)]
    pub fn abandon_merge(&self, ctx: &mut Ctx<'_>, slot: Slot, is_owned: bool) -> Updates {
        let (mut own, mut out) = (context(ctx.keyspace, slot), Updates::default());
        staging::discard(ctx.keyspace, slot, &mut out);
        if is_owned && !own.covers_all(&pending(ctx.keyspace, slot)) {
            let active = ctx.keyspace.active_mut();
            let origin = active.writer(self.prefix, ctx.random);
            own.add(active.clock.next(origin, ctx.now));
            out.push(b"", |out| Update::Context(slot, own).write(out));
        }
        out.push(b"", |out| out.extend(pending_update(slot, &Context::default())));
        out
    }

    fn forget(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>, place: Place<'_>, before_ms: u64) -> usize {
        let mut key = Key::open(ctx.keyspace, name, ctx.keyspace.groups().slot(name.key), ctx.now);
        let register = if place.kind == Kind::Whole {
            key.header.whole.clone()
        } else {
            name.element(ctx.keyspace, &place)
        };
        let origin = ctx.keyspace.active_mut().writer(self.prefix, ctx.random);
        let (context, mut count) = (context(ctx.keyspace, key.slot), 0);
        key.is_done = true;
        key.note = is_upgraded(ctx.keyspace).then_some(Note::Cleanup);
        for (dot, record) in deferred::stored(ctx.keyspace, name, &place) {
            if context.covers(dot) && context.covers(record.last) {
                // Repeat the removal for the nodes of earlier releases, which do not enforce the record.
                self.emit(ctx, &mut key, |keyspace, _, _, delta, _| {
                    let place = Place::new(place.kind, place.name.to_vec());
                    deferred::carry_out(keyspace, name, (place.clone(), record), delta);
                    delta.changes.push(removal(place, [dot]));
                });
                count += 1;
            }
        }
        // If the context does not cover a write even though all sites were heard from later, no site has it.
        let is_settled = |dot: &Dot| {
            let is_record = |atom: &Atom<'_>| atom.dot == *dot && DeferredRemoval::of(atom).is_some();
            (context.covers(*dot) && !register.atoms().iter().any(is_record))
                || dot.unix_ms() < self.heard_ms.min(before_ms)
        };
        // This site's run of increments may live on at other sites if it was evicted here.
        let last_evicted = evicted(ctx.keyspace, key.slot).map_or(0, |it| it.time_of(origin));
        let may_be_needed = |dot: &Dot| {
            let mut resets = register.atoms().iter().filter(|atom| atom.dot == *dot).filter_map(Atom::reset);
            dot.unix_ms() >= before_ms && resets.any(|reset| reset.of.time <= last_evicted)
        };
        let spent = register.spent_resets(origin, before_ms);
        let removes: Vec<_> = spent.filter(|dot| is_settled(dot) && !may_be_needed(dot)).collect();
        count += removes.len();
        if !removes.is_empty() {
            self.emit(ctx, &mut key, |_, _, dots, delta, _| {
                dots.is_cleanup = true;
                delta.changes.push(removal(place, removes));
            });
        }
        if count > 0 {
            key.close(ctx.keyspace);
        }
        count
    }
}
