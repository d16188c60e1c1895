//! What the keyspace of an active-active site has besides its keys. [`crate::active`] gives it its meaning.
//!
//! The atoms of a key are stored under the key's name in hidden databases, so snapshots, compaction and the count of memory cover them.
//! A key with a single atom needs none of that: its dot is in its entry.

use std::collections::VecDeque;

use kv_core::slot::Slot;
use kv_crdt::protocol::Conflict;
use kv_crdt::{Clock, Context, Dot, Origin};

use super::{ExpiryMode, Keyspace};

/// A set of databases. Each has as many as clients see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Layer {
    /// What clients see.
    #[default]
    Keys,
    /// A string for each key, with its atoms that belong to no element.
    Headers,
    /// A hash for each key, with the atoms of each element.
    Elements,
    /// A hash for each key, with the records of removed increments.
    Resets,
}

impl Layer {
    pub(crate) const ALL: [Self; 4] = [Self::Keys, Self::Headers, Self::Elements, Self::Resets];
}

/// The state of an active-active keyspace. It is dropped with the data, so that no context and no origin outlives its atoms.
#[derive(Debug, Default)]
pub(crate) struct Active {
    /// By slot. Those at the end that are empty are left out.
    contexts: Vec<Context>,
    /// The number of origins in all contexts.
    origins: usize,
    pub(crate) clock: Clock,
    /// `None` until the first write.
    pub(crate) origin: Option<Origin>,
    /// The latest last.
    pub(crate) conflicts: VecDeque<Conflict>,
    pub(crate) conflicts_total: u64,
    /// The keys that the search for expired ones has found.
    pub(crate) due: Vec<(usize, Box<[u8]>)>,
}

impl Active {
    pub(crate) fn context(&self, slot: Slot) -> Option<&Context> {
        self.contexts.get(usize::from(slot))
    }

    /// The contexts that are not empty.
    pub(crate) fn contexts(&self) -> impl Iterator<Item = (Slot, &Context)> {
        (0..).zip(&self.contexts).filter(|(_, context)| !context.is_empty())
    }

    #[inline]
    fn change_context(&mut self, slot: Slot, change: impl FnOnce(&mut Context)) {
        if self.contexts.len() <= usize::from(slot) {
            self.contexts.resize((usize::from(slot) + 1).next_power_of_two(), Context::default());
        }
        if let Some(context) = self.contexts.get_mut(usize::from(slot)) {
            self.origins -= context.last_dots().len();
            change(context);
            self.origins += context.last_dots().len();
        }
    }

    #[inline]
    pub(crate) fn add_dot(&mut self, slot: Slot, dot: Dot) {
        self.clock.observe(dot.time);
        let is_own = self.origin == Some(dot.origin);
        self.change_context(slot, |context| if is_own { context.add_own(dot) } else { context.add(dot) });
    }

    /// Replaces a context. A slot may come back from another shard without writes of this node, which then needs a new origin.
    pub(crate) fn set_context(&mut self, slot: Slot, new: Context) {
        let written = |origin| self.contexts.get(usize::from(slot)).map_or(0, |old| old.time_of(origin));
        self.origin.take_if(|origin| new.time_of(*origin) < written(*origin));
        self.clock.observe(new.latest());
        self.change_context(slot, |context| *context = new);
    }

    pub(super) fn memory(&self) -> usize {
        self.contexts.len() * size_of::<Context>() + self.origins * size_of::<Dot>()
    }
}

impl Keyspace {
    /// Whether this is the keyspace of an active-active site.
    #[inline(always)]
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.active.is_some()
    }

    /// Makes this the keyspace of an active-active site. It should be empty: no other site would get its keys.
    #[cold]
    pub fn activate(&mut self) {
        if self.active.is_none() {
            self.dbs.resize_with(self.databases * Layer::ALL.len(), || None);
            self.active = Some(Box::default());
        }
    }

    /// How many databases a snapshot has. Those after [`Keyspace::databases`] are hidden.
    #[must_use]
    pub fn stored_databases(&self) -> usize {
        self.dbs.len()
    }

    #[inline]
    pub(crate) fn active(&self) -> Option<&Active> {
        self.active.as_deref()
    }

    /// Activates the keyspace if need be: a replica learns of it from its stream.
    #[inline]
    pub(crate) fn active_mut(&mut self) -> &mut Active {
        if self.active.is_none() {
            self.activate();
        }
        self.active.get_or_insert_default()
    }

    /// The number under which a database is stored in a layer.
    #[inline]
    pub(crate) fn stored(&self, layer: Layer, db: usize) -> usize {
        layer as usize * self.databases + db
    }

    /// Bytes of a layer.
    pub(crate) fn layer_memory(&self, layer: Layer) -> usize {
        (0..self.databases).filter_map(|db| self.db(self.stored(layer, db))).map(|db| db.memory()).sum()
    }

    /// The entry of a key, also if it has expired.
    #[inline]
    pub(crate) fn stored_entry(&self, db: usize, key: &[u8]) -> Option<super::EntryRef<'_>> {
        self.db(db).filter(|db| db.len() > 0)?;
        self.locate(db, key).map(|(.., entry)| entry)
    }

    /// Gives the entry of a key a dot, or takes it away.
    pub(crate) fn set_dot(&mut self, db: usize, key: &[u8], dot: Option<Dot>) {
        if let Some((address, place, entry)) = self.locate(db, key)
            && entry.dot() != dot
            && let Some((db, seen)) = self.writable(db)
        {
            db.set_dot(seen, address, place, key, dot);
        }
    }

    /// Makes changes that count as no look-up, and for which expired keys exist. With `is_hidden` no watcher hears of them.
    pub(crate) fn aside<R>(&mut self, is_hidden: bool, change: impl FnOnce(&mut Self) -> R) -> R {
        let (lookups, touched) = (self.lookups, self.touched().len());
        let expiry = std::mem::replace(&mut self.expiry, ExpiryMode::Ignore);
        let result = change(self);
        (self.lookups, self.expiry) = (lookups, expiry);
        if is_hidden {
            self.watches.untouch(touched);
        }
        result
    }

    /// Whether the keys of a slot are arriving from another shard.
    pub(crate) fn is_arriving(&self, slot: Slot) -> bool {
        self.is_staged(slot)
    }
}
