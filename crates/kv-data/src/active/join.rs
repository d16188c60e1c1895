//! Computes the changes that merge a [`SlotCopy`] into some or all registers of a slot.

use std::collections::{BTreeMap, BTreeSet};

use kv_crdt::deferred::DeferredRemoval;
use kv_crdt::{Absent, Change, Context, Dot, Malformed, Merge, Missing, Place, Register, SlotCopy};

use super::apply::check_payload;
use super::copy::removal;
use super::deferred;
use super::stored::Name;
use crate::command::CommandError;
use crate::keyspace::Keyspace;

/// One change per register, by database, key and place. A replaced atom is removed by the change that adds its
/// successor, so that the key never disappears and no false conflict is recorded.
type Changes = BTreeMap<(usize, Vec<u8>, Place<'static>), Change<'static>>;

pub(super) struct Join<'c> {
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
    pub(super) fn new(copy: &'c SlotCopy<'c>, own: &'c Context) -> Self {
        Self { copy, own, merge: Merge::new(copy, own), changes: Changes::new(), uncovered: BTreeSet::new() }
    }

    fn change(&mut self, name: Name<'_>, place: &Place<'_>) -> &mut Change<'static> {
        let place = Place::new(place.kind, place.name.to_vec());
        self.changes.entry((name.db, name.key.to_vec(), place.clone())).or_insert_with(|| removal(place, []))
    }

    /// Must be called for every local register that the copy describes.
    pub(super) fn visit(&mut self, name: Name<'_>, place: &Place<'_>, register: &Register<'_>) {
        for atom in register.atoms() {
            let is_needed = DeferredRemoval::of(atom).is_some_and(|removal| !self.own.covers(removal.last));
            if !is_needed && self.merge.removes(name.db, name.key, place.kind, atom) {
                self.change(name, place).removes.push(atom.dot);
            } else if !self.own.covers(atom.dot) {
                self.uncovered.insert(atom.dot);
            }
        }
    }

    /// `omitted` lists the atoms that the copy contains without their bytes.
    pub(super) fn finish(mut self, keyspace: &Keyspace, omitted: &[Dot]) -> Result<Joined, CommandError> {
        let copy = self.copy;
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
