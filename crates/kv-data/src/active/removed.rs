//! Creates the counter resets for a large deleted collection in the background.
//!
//! Deleting a counter requires a reset for the increments of each other writer. If a collection has many
//! counters, the deleting command only moves their atoms to [`Layer::Removed`]. Until an element's reset has
//! been written, a concurrent increment shows its writer's full subtotal.

use kv_crdt::{Atom, Change, Content, Place, Reset};
use kv_types::slot::SlotSet;

use super::Site;
use super::copy::{batch_size, removal};
use super::key::Key;
use super::stored::{Name, parse};
use crate::command::Ctx;
use crate::keyspace::{Keyspace, Layer};

/// A command writes the resets for at most this many counters itself.
pub(super) const MAX_COUNTERS: usize = 1024;

/// The database and key of the collection in progress, and the scan cursor.
pub(super) type Cursor = (usize, Vec<u8>, u64);

fn first(keyspace: &Keyspace) -> Option<Cursor> {
    (0..keyspace.databases()).find_map(|db| {
        let stored = keyspace.stored(Layer::Removed, db);
        let entry = keyspace.iter_slot(stored, keyspace.next_occupied_slot(stored, 0)?).next()?;
        Some((db, entry.key.to_vec(), 0))
    })
}

impl Site {
    /// Writes the next batch of resets. Returns false if there was nothing to do.
    #[doc(hidden)]
    pub fn reset_removed(&mut self, ctx: &mut Ctx<'_>, slots: &SlotSet) -> bool {
        let Some((db, key, cursor)) = self.removed.take().or_else(|| first(ctx.keyspace)) else {
            return false;
        };
        let (name, slot) = (Name { db, key: &key }, ctx.keyspace.groups().slot(&key));
        let (origin, mut resets) = (super::origin(ctx.keyspace), Vec::new());
        let next =
            name.hash(ctx.keyspace, Layer::Removed).filter(|_| slots.contains(slot)).map_or(0, |hash| {
                hash.scan(cursor, batch_size(ctx.keyspace, name, Layer::Removed), |field, atoms| {
                    let Some((place, register)) = parse(field, atoms) else { return };
                    for atom in register.atoms().iter().filter(|atom| Some(atom.dot.origin) != origin) {
                        let reset =
                            atom.count().map(|it| Reset { of: atom.dot, run: it.run, total: it.total });
                        resets
                            .extend(reset.map(|reset| (Place::new(place.kind, place.name.to_vec()), reset)));
                    }
                })
            });
        let mut open = Key::open(ctx.keyspace, name, slot, ctx.now);
        self.emit(ctx, &mut open, |_, _, dots, delta, _| {
            for (place, reset) in resets {
                let atom = Atom { dot: dots.next(), content: Content::Reset(Box::new(reset)) };
                delta.changes.push(Change { adds: [atom].into(), ..removal(place, []) });
            }
        });
        open.close(ctx.keyspace);
        if next == 0 {
            name.remove(ctx.keyspace, Layer::Removed);
        } else {
            self.removed = Some((db, key, next));
        }
        true
    }

    /// Discards the deleted collections on a replica, whose master writes the resets.
    #[doc(hidden)]
    pub fn discard_removed(&mut self, keyspace: &mut Keyspace) {
        self.removed = None;
        while let Some((db, key, _)) = first(keyspace) {
            Name { db, key: &key }.remove(keyspace, Layer::Removed);
        }
    }
}
