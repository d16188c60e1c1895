//! Converts the keys of an ordinary cluster into the data of an active-active site, while clients use them.
//!
//! A key is converted by giving it atoms. That happens in the background, or before a client changes the key. The
//! updates carry no values, because replicas already have them. Until the conversion is complete, the shard must not
//! exchange slots with other shards or sites, since they only receive atoms.

use std::borrow::Cow;
use std::collections::BTreeSet;

use kv_crdt::lifetime::Record;
use kv_crdt::note::Note;
use kv_crdt::{Content, Kind, Place};
use kv_types::slot::{SLOT_COUNT, Slot};

use super::Site;
use super::copy::removal;
use super::key::Key;
use super::stored::{Name, is_dump, is_primary_only, kind_of};
use crate::command::row::Merge;
use crate::command::{CommandError, CommandResult, Ctx};
use crate::keyspace::{Keyspace, Layer};
use crate::transfer::CHUNK;
use crate::value::ValueRef;

/// Maximum number of elements per update.
const MAX_ELEMENTS: usize = 256;

/// The approximate memory that an element's atom needs in the keyspace and in the replication stream, without the
/// element's name.
const ATOM_BYTES: usize = 128;

/// A write does not wait for the conversion of a collection with more elements than this.
const MAX_AWAITED: usize = 200_000;

/// The position of the background conversion.
#[derive(Debug, Default)]
pub(super) struct Conversion {
    db: usize,
    slot: Slot,
    cursor: u64,
    /// The keys to convert next, last first. Each has its database and the scan cursor of its elements.
    found: Vec<(usize, Vec<u8>, u64)>,
}

impl Conversion {
    /// Finds the next few keys. Returns false at the end of the keyspace.
    fn scan(&mut self, keyspace: &Keyspace) -> bool {
        while self.db < keyspace.databases() {
            let next = (self.slot < SLOT_COUNT).then(|| keyspace.next_occupied_slot(self.db, self.slot));
            let Some(slot) = next.flatten() else {
                (self.db, self.slot, self.cursor) = (self.db + 1, 0, 0);
                continue;
            };
            let (db, cursor) = (self.db, if slot == self.slot { self.cursor } else { 0 });
            self.cursor =
                keyspace.scan_slot_entries(db, slot, cursor, |it| self.found.push((db, it.key.to_vec(), 0)));
            self.slot = slot + Slot::from(self.cursor == 0);
            return true;
        }
        false
    }
}

/// Whether some keys may have no atoms yet.
#[inline]
#[must_use]
pub fn is_converting(keyspace: &Keyspace) -> bool {
    keyspace.active().is_some_and(|active| active.is_converting)
}

/// The number of a key's elements that have no atom. A whole value counts as one element.
fn unconverted(keyspace: &Keyspace, name: Name<'_>) -> usize {
    let Some(value) = name.entry(keyspace, Layer::Keys).map(|entry| entry.value) else { return 0 };
    let mut header = name.header(keyspace).0;
    match header.elements_of(kind_of(value)).copied() {
        Some(converted) => value.elements().saturating_sub(converted),
        None => usize::from(!header.whole.is_live()),
    }
}

/// Returns the names of the next batch of a collection's elements, and advances the scan cursor.
fn next_elements(value: ValueRef<'_>, cursor: &mut u64) -> Vec<Vec<u8>> {
    let count = (CHUNK / (1 + value.memory() / value.elements().max(1))).clamp(1, MAX_ELEMENTS);
    let mut names = Vec::new();
    *cursor = match value {
        ValueRef::Hash(hash) => hash.scan(*cursor, count, |field, _| names.push(field.to_vec())),
        ValueRef::Set(set) => set.scan(*cursor, count, |member| names.push(member.to_vec())),
        ValueRef::ZSet(set) => set.scan(*cursor, count, |_, member| names.push(member.to_vec())),
        _ => 0,
    };
    names.sort_unstable();
    names.dedup();
    names
}

impl Site {
    /// Converts the next key, or the next batch of its elements. Returns false when all keys have been converted.
    #[doc(hidden)]
    pub fn continue_conversion(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let Some((db, key, mut cursor)) = self.conversion.found.pop() else {
            return self.conversion.scan(ctx.keyspace);
        };
        let name = Name { db, key: &key };
        if unconverted(ctx.keyspace, name) > 0 {
            self.convert_batch(ctx, name, &mut cursor);
        }
        if unconverted(ctx.keyspace, name) > 0 {
            self.conversion.found.push((db, key, cursor));
        }
        true
    }

    /// Makes the background conversion start over. Must be called if the node may have lost writes.
    #[doc(hidden)]
    pub fn restart_conversion(&mut self) {
        self.conversion = Conversion::default();
    }

    /// Converts the keys that a command is about to change, unless the command can only delete or overwrite them.
    /// Returns the databases and names of those that still have no atoms.
    ///
    /// # Errors
    /// If there is not enough memory for the atoms, or a key is too large to convert immediately.
    pub(super) fn prepare_unconverted<'k>(
        &mut self,
        ctx: &mut Ctx<'_>,
        merge: Merge,
        names: &[Name<'k>],
    ) -> Result<BTreeSet<(usize, &'k [u8])>, CommandError> {
        let mut skipped = BTreeSet::new();
        if !is_converting(ctx.keyspace) {
            return Ok(skipped);
        }
        for &name in names {
            let Some(entry) = name.entry(ctx.keyspace, Layer::Keys) else { continue };
            if entry.is_expired(ctx.now) {
                self.remove_expired(ctx, name, false);
            } else if !matches!(merge, Merge::Whole | Merge::Set) {
                self.convert(ctx, name)?;
            } else if name.header(ctx.keyspace).0.kinds().next().is_none() {
                skipped.insert((name.db, name.key));
            }
        }
        Ok(skipped)
    }

    fn convert(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>) -> CommandResult {
        let Some(value) = name.entry(ctx.keyspace, Layer::Keys).map(|entry| entry.value) else {
            return Ok(());
        };
        let (count, mut cursor) = (unconverted(ctx.keyspace, name), 0);
        if count > 0 && kind_of(value) != Kind::Whole && value.elements() > MAX_AWAITED {
            let found = &mut self.conversion.found;
            if !found.iter().any(|(db, key, _)| (*db, key.as_slice()) == (name.db, name.key)) {
                found.push((name.db, name.key.to_vec(), 0));
            }
            return Err(CommandError::text(
                "TRYAGAIN This large key is being converted for active-active replication",
            ));
        }
        if count > 0 && kind_of(value) != Kind::Whole {
            let average = value.memory() / value.elements().max(1);
            let name_bytes = if kind_of(value) == Kind::Hash { average.min(ATOM_BYTES) } else { average };
            ctx.reply.ensure(count.saturating_mul(ATOM_BYTES + 3 * name_bytes))?;
        }
        while unconverted(ctx.keyspace, name) > 0 {
            self.convert_batch(ctx, name, &mut cursor);
        }
        Ok(())
    }

    fn convert_batch(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>, cursor: &mut u64) {
        let (mut key, site) = (Key::for_upkeep(ctx, name), self.id);
        key.note = Some(Note::Converted);
        self.emit(ctx, &mut key, |keyspace, key, dots, delta, _| {
            let Some(entry) = name.entry(keyspace, Layer::Keys) else { return };
            let (kind, expire_at, mut records) =
                (kind_of(entry.value), entry.expire_at, removal(Place::EXPIRY, []));
            if is_primary_only(entry.value) {
                dots.link(site, expire_at, None, &mut records);
            } else if kind != Kind::Whole && key.kind.is_none() {
                let creation = dots.next();
                records.adds.push(Record::Creation { since: creation.time }.atom(creation, expire_at));
                let ttl = (expire_at != 0)
                    .then(|| Record::Ttl { since: creation.time }.atom(dots.next(), expire_at));
                records.adds.extend(ttl);
            }
            delta.changes.extend(Some(records).filter(|it| !it.adds.is_empty()));
            if kind == Kind::Whole {
                let value =
                    Content::Value { bytes: Cow::default(), is_dump: is_dump(entry.value), expire_at };
                delta.changes.extend(dots.write(&key.header.whole, Place::WHOLE, Some(value)));
            }
            let mut names = next_elements(entry.value, cursor);
            // A creation record without an element would look like the remainder of an expired key.
            while names.is_empty() && *cursor != 0 {
                names = next_elements(entry.value, cursor);
            }
            for place in names.into_iter().map(|element| Place::new(kind, element)) {
                let register = name.element(keyspace, &place);
                if !register.is_live() {
                    delta.changes.extend(dots.write(&register, place, Some(Content::value(Cow::default()))));
                }
            }
        });
        key.close(ctx.keyspace);
    }

    /// Makes replicas delete a key that had no atoms, and has been deleted or overwritten here.
    #[cold]
    pub(super) fn remove_unconverted(&mut self, keyspace: &mut Keyspace, key: &Key<'_>) {
        self.note_eviction(keyspace, key.name, &key.header);
    }
}
