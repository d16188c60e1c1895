//! Computes the changes that merge a [`SlotCopy`] into some or all registers of a slot.

use std::collections::{BTreeMap, BTreeSet};

use kv_crdt::deferred::DeferredRemoval;
use kv_crdt::lifetime::Record;
use kv_crdt::{
    Absent, Atom, Change, Context, Dot, Doubt, Kind, Malformed, Merge, Missing, Origin, Place, Register,
    SlotCopy,
};

use super::apply::check_payload;
use super::copy::removal;
use super::stored::Name;
use super::{deferred, is_upgraded};
use crate::command::CommandError;
use crate::keyspace::{Keyspace, Policy};

/// One change per register, by database, key and place. A replaced atom is removed by the change that adds its
/// successor, so that the key never disappears and no false conflict is recorded.
type Changes = BTreeMap<(usize, Vec<u8>, Place<'static>), Change<'static>>;

pub(super) struct Join<'c> {
    keyspace: &'c Keyspace,
    policy: Option<Policy>,
    /// The earliest creation record of each key among the copy's atoms, if the sender has evicted any key.
    created: BTreeMap<(usize, &'c [u8]), u64>,
    /// The keys and writers of the increments among the copy's atoms, under the same condition.
    counted: BTreeSet<(usize, &'c [u8], Origin)>,
    copy: &'c SlotCopy<'c>,
    own: &'c Context,
    merge: Merge<'c>,
    changes: Changes,
    /// The local atoms that the local context does not cover.
    uncovered: BTreeSet<Dot>,
}

pub(super) struct Joined {
    pub changes: Changes,
    pub learnt: Absent,
    /// Covers the local atoms that the sender lacks and that neither context covers. Comparing contexts would
    /// not reveal that difference.
    pub unshared: Context,
}

impl<'c> Join<'c> {
    /// `policy` is this site's eviction policy.
    pub(super) fn new(
        keyspace: &'c Keyspace,
        copy: &'c SlotCopy<'c>,
        own: &'c Context,
        policy: Option<Policy>,
    ) -> Self {
        let (mut created, mut counted) = (BTreeMap::new(), BTreeSet::new());
        for it in copy.missing.iter().filter(|_| !copy.absent.evicted.is_empty()) {
            if it.place.kind == Kind::Whole && it.atom.count().is_some() {
                counted.insert((it.db, &*it.key, it.atom.dot.origin));
            } else if it.place.kind == Kind::Expiry
                && let Some(Record::Creation { since }) = Record::of(&it.atom)
            {
                let earliest = created.entry((it.db, &*it.key)).or_insert(since);
                *earliest = since.min(*earliest);
            }
        }
        let (changes, uncovered) = Default::default();
        Self {
            keyspace,
            policy,
            created,
            counted,
            copy,
            own,
            merge: Merge::new(copy, own),
            changes,
            uncovered,
        }
    }

    /// Whether the merge removes a local atom.
    pub(super) fn removes(&mut self, name: Name<'_>, kind: Kind, atom: &Atom<'_>) -> bool {
        let (copy, is_upgraded) = (self.copy, is_upgraded(self.keyspace));
        if !copy.lacks(atom.dot) || !copy.absent.evicted.covers(atom.dot) {
            return copy.lacks(atom.dot);
        }
        let header = name.header(self.keyspace).0;
        if !is_upgraded && header.lifetime().creations().next().is_none() {
            return self.merge.removes(name.db, name.key, kind, atom);
        }
        // A site that has missed an evicted increment keeps the counter's value, so the value proves nothing about
        // increments. Only a later increment of the same writer does.
        let is_continued = || self.counted.contains(&(name.db, name.key, atom.dot.origin));
        let value = header.whole.winner().filter(|_| atom.count().is_none() || is_continued());
        let starts = header.lifetime().creations().chain(value.map(|atom| (atom.dot, 0)));
        let shared = starts.filter(|(dot, _)| copy.live.binary_search(dot).is_ok()).map(|(_, since)| since);
        let complete_since =
            shared.chain(self.created.get(&(name.db, name.key)).copied()).min().unwrap_or(u64::MAX);
        let is_spared = self.policy.is_some_and(|it| it.volatile) && header.lifetime().expiry() == 0;
        self.merge.removes_despite(
            Doubt { complete_since, may_evict: self.policy.is_some(), is_spared },
            (name.db, name.key),
            kind,
            atom,
        )
    }

    fn change(&mut self, name: Name<'_>, place: &Place<'_>) -> &mut Change<'static> {
        let place = Place::new(place.kind, place.name.to_vec());
        self.changes.entry((name.db, name.key.to_vec(), place.clone())).or_insert_with(|| removal(place, []))
    }

    /// Must be called for every local register that the copy describes.
    pub(super) fn visit(&mut self, name: Name<'_>, place: &Place<'_>, register: &Register<'_>) {
        for atom in register.atoms() {
            let is_needed = DeferredRemoval::of(atom).is_some_and(|removal| !self.own.covers(removal.last));
            if !is_needed && self.removes(name, place.kind, atom) {
                self.change(name, place).removes.push(atom.dot);
            } else if !self.own.covers(atom.dot) {
                self.uncovered.insert(atom.dot);
            }
        }
    }

    /// `omitted` lists the atoms that the copy contains without their bytes.
    pub(super) fn finish(mut self, omitted: &[Dot]) -> Result<Joined, CommandError> {
        let (keyspace, copy) = (self.keyspace, self.copy);
        for Missing { db, key, place, atom } in copy.adds(self.own) {
            let name = Name { db: *db, key };
            if *db >= keyspace.databases() || keyspace.groups().slot(key) != copy.slot {
                return Err(Malformed.into());
            }
            if !self.uncovered.remove(&atom.dot) && !deferred::is_removed(keyspace, name, place, atom) {
                if !omitted.contains(&atom.dot) {
                    check_payload(atom)?;
                }
                self.change(name, place).adds.push(atom.clone().into_owned());
            }
        }
        let is_unshared = |dot: &Dot| !copy.context.covers(*dot) && !copy.absent.evicted.covers(*dot);
        let unshared = self.uncovered.into_iter().filter(is_unshared).collect();
        Ok(Joined { changes: self.changes, learnt: self.merge.finish(), unshared })
    }
}
