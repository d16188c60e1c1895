//! Sends a slot to another shard of the same site in bounded chunks.
//!
//! Clients cannot see the slot at the target, so a large value is built in place. Edits extend a placeholder
//! atom, and the last edit replaces the placeholder with the real atom.

use std::path::PathBuf;

use kv_crdt::chunk::{Location, reserved_dot};
use kv_crdt::{Atom, Change, Content, Delta, Dot, Edit, Kind, Place, Register, Update, Wire};
use kv_types::slot::Slot;

use super::Updates;
use super::copy::{Patch, Walk, removal, with_bytes};
use super::large::{ValueReader, is_being_read, large_value};
use super::stored::Name;
use crate::keyspace::{Keyspace, Layer};
use crate::transfer::{CHUNK, Large};

/// The placeholder, and a TTL atom that makes the target store the key's header before the value exists.
const VALUE: Dot = reserved_dot(1);
const EXPIRY: Dot = reserved_dot(2);

/// The progress of one slot's migration. The target must already have received [`Updates::push_slot`].
#[derive(Debug, Default)]
pub struct Migration {
    directory: PathBuf,
    walk: Walk,
    /// The registers that the walk has found but that have not been sent yet.
    found: Vec<(Layer, Location)>,
    /// The key with a large value that must be sent before the walk continues.
    large: Option<Location>,
    reader: Option<ValueReader>,
}

impl Migration {
    /// `directory` is for temporary files.
    #[must_use]
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, ..Self::default() }
    }

    /// Appends the next updates. Returns the number of new keys, or `None` when the slot has been sent.
    pub fn send(&mut self, keyspace: &mut Keyspace, slot: Slot, out: &mut Updates) -> Option<u64> {
        let Some(at) = self.large.clone() else { return self.send_small(keyspace, slot, out) };
        let (name, whole) = (Name::of(&at), Name::of(&at).header(keyspace).0.whole);
        let mut push = |changes: Vec<Change<'static>>, commands: Option<_>| {
            let edit = commands.map(|commands| Edit { base: VALUE, commands });
            let delta = Delta { changes: changes.into(), edit, ..Delta::local(slot, at.db) };
            out.push(&at.key, |out| delta.write_update(out));
        };
        let Some(reader) = &mut self.reader else {
            if is_being_read(keyspace, &at) {
                return Some(0);
            }
            self.reader = ValueReader::begin(keyspace, name, &self.directory, |_, _| Ok(()));
            if self.reader.is_some() {
                // The target may already have the value from a forwarded write.
                push(vec![removal(Place::WHOLE, whole.atoms().iter().map(|atom| atom.dot))], None);
                push(add_placeholder(), None);
            } else {
                push(
                    vec![addition(
                        Place::WHOLE,
                        with_bytes(keyspace, name, &Place::WHOLE, whole).map(Atom::into_owned),
                    )],
                    None,
                );
                self.large = None;
            }
            return Some(0);
        };
        match reader.step(keyspace) {
            Some(next) if next.is_last => {
                let (value, rivals): (Vec<_>, Vec<_>) =
                    whole.into_atoms().partition(|it| it.dot == reader.dot);
                let mut changes = remove_placeholder();
                changes.insert(0, addition(Place::WHOLE, value));
                push(changes, Some(next.commands));
                if !rivals.is_empty() {
                    push(vec![addition(Place::WHOLE, rivals)], None);
                }
                (self.large, self.reader) = (None, None);
            }
            Some(next) => push(Vec::new(), Some(next.commands)),
            None => {
                push(remove_placeholder(), None);
                self.reader = None;
            }
        }
        Some(0)
    }

    fn send_small(&mut self, keyspace: &Keyspace, slot: Slot, out: &mut Updates) -> Option<u64> {
        let mut keys = 0;
        if self.found.is_empty() {
            let has_more = self.walk.step(keyspace, slot, |layer, name, place, _| {
                keys += u64::from(layer == Layer::Keys);
                self.found.push((layer, Location::new(name.db, name.key, &place)));
            });
            has_more.then_some(())?;
        }
        let (mut patch, mut bytes) = (Patch::new(slot, out), 0);
        while bytes < CHUNK
            && let Some((layer, at)) = self.found.pop()
        {
            let (name, mut register) = (Name::of(&at), Register::default());
            match layer {
                Layer::Keys if large_value(keyspace, name).is_some() => {
                    self.large = Some(at);
                    break;
                }
                Layer::Keys => register = name.header(keyspace).0.whole,
                Layer::Headers => register = name.header(keyspace).0.expiry,
                _ => _ = name.load(keyspace, layer, &at.place, &mut register),
            }
            let place = if layer == Layer::Headers { &Place::EXPIRY } else { &at.place };
            let adds: Vec<_> = with_bytes(keyspace, name, place, register).map(Atom::into_owned).collect();
            bytes += at.size() + adds.iter().map(|atom| atom.bytes().len()).sum::<usize>();
            patch.add(name, place, Default::default(), adds.into());
        }
        patch.end();
        Some(keys)
    }

    /// Must be called before each update of the slot is forwarded. Appends the updates that must precede it.
    pub fn before_forwarding(&mut self, keyspace: &Keyspace, key: &[u8], update: &[u8], out: &mut Updates) {
        if let Some(reader) = self.reader.as_mut().filter(|reader| reader.at.key == key)
            && let Ok(Update::Delta(delta)) = Update::decode(update)
            && delta.db == reader.at.db
            && !reader.queue_edit(&delta)
            && delta.changes.iter().any(|change| change.place.kind == Kind::Whole)
        {
            let abort = Delta { changes: remove_placeholder().into(), ..Delta::local(delta.slot, delta.db) };
            out.push(key, |out| abort.write_update(out));
            self.reader = None;
            // If the update contains the key's only atom, the value does not have to be sent again.
            let whole = Name { db: delta.db, key }.header(keyspace).0.whole;
            let sent = delta.whole_value().filter(|_| delta.edit.is_none()).map(|atom| atom.dot);
            self.large.take_if(|_| whole.atoms().iter().all(|atom| Some(atom.dot) == sent));
        }
    }

    /// The large value that is being sent.
    #[must_use]
    pub fn large(&self) -> Option<&Large> {
        self.reader.as_ref().map(ValueReader::large)
    }
}

fn addition<'a>(place: Place<'a>, atoms: impl IntoIterator<Item = Atom<'a>>) -> Change<'a> {
    Change { adds: atoms.into_iter().collect(), ..removal(place, []) }
}

fn add_placeholder() -> Vec<Change<'static>> {
    // An empty payload creates no value, so the first command determines the type.
    let content = Content::Value { bytes: Vec::new().into(), is_dump: true, expire_at: 0 };
    vec![
        addition(Place::WHOLE, [Atom { dot: VALUE, content }]),
        addition(Place::EXPIRY, [Atom { dot: EXPIRY, content: Content::Expiry(0) }]),
    ]
}

fn remove_placeholder() -> Vec<Change<'static>> {
    vec![removal(Place::WHOLE, [VALUE]), removal(Place::EXPIRY, [EXPIRY])]
}
