//! Consumer groups. Each entry is delivered to one consumer in a group, and stays pending until that consumer
//! acknowledges it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{StreamId, tree_bytes};
use crate::value::compaction::{Mover, address};

/// Reference-counting overhead of a shared name, in bytes.
const SHARED: usize = 16;

/// A consumer group.
#[derive(Clone, Debug)]
pub struct Group {
    /// The last entry that was delivered.
    pub last: StreamId,
    /// Number of stream entries delivered or skipped, or `None` if unknown.
    pub read: Option<u64>,
    pending: BTreeMap<StreamId, Pending>,
    consumer_names: BTreeSet<Arc<[u8]>>,
    /// The consumers by the address of their shared name, so that a pending entry leads to its consumer in a time that
    /// does not depend on the length of the name.
    consumers: BTreeMap<usize, Consumer>,
    /// Total length of the consumer names, in bytes.
    names: usize,
    /// `None` if no entry is released.
    released: Option<Box<Released>>,
    /// `None` until a client reads with `CLAIM`, because other groups do not need the index.
    by_delivery: Option<Box<DeliveryIndex>>,
}

/// The delivery times and IDs of the pending entries that are not released.
#[derive(Clone, Debug)]
struct DeliveryIndex(BTreeSet<(u64, StreamId)>);

/// The pending entries that have no consumer, numbered in the order in which `XNACK` released them.
#[derive(Clone, Debug, Default)]
struct Released {
    positions: BTreeMap<StreamId, u64>,
    ids: BTreeMap<u64, StreamId>,
}

/// An entry that was delivered but not acknowledged.
#[derive(Clone, Debug)]
pub struct Pending {
    /// The name of the consumer that received the entry. Empty if the entry was released with `XNACK`.
    pub consumer: Arc<[u8]>,
    /// The time of the last delivery, in Unix milliseconds.
    pub delivered_at: u64,
    /// The delivery count.
    pub deliveries: u64,
}

/// A consumer in a group.
#[derive(Clone, Debug, Default)]
pub struct Consumer {
    /// When the consumer last asked for entries, in Unix milliseconds.
    pub seen_at: u64,
    /// When the consumer last received an entry. `None` if it never did, or if that is not known.
    pub active_at: Option<u64>,
    pending: BTreeSet<StreamId>,
}

impl Consumer {
    /// The entries that the consumer has not acknowledged.
    #[must_use]
    pub fn pending(&self) -> &BTreeSet<StreamId> {
        &self.pending
    }
}

impl Group {
    /// A group that receives the entries after `last`.
    #[must_use]
    pub fn new(last: StreamId, read: Option<u64>) -> Self {
        Self {
            last,
            read,
            pending: BTreeMap::new(),
            consumer_names: BTreeSet::new(),
            consumers: BTreeMap::new(),
            names: 0,
            released: None,
            by_delivery: None,
        }
    }

    /// The entries that were delivered but not acknowledged.
    #[must_use]
    pub fn pending(&self) -> &BTreeMap<StreamId, Pending> {
        &self.pending
    }

    /// Iterates over the consumers in name order.
    pub fn consumers(&self) -> impl ExactSizeIterator<Item = (&[u8], &Consumer)> {
        static MISSING: Consumer = Consumer { seen_at: 0, active_at: None, pending: BTreeSet::new() };
        self.consumer_names
            .iter()
            .map(|name| (&**name, self.consumers.get(&address(&**name)).unwrap_or(&MISSING)))
    }

    /// Looks up a consumer by name.
    #[must_use]
    pub fn consumer(&self, name: &[u8]) -> Option<&Consumer> {
        self.consumers.get(&address(&**self.consumer_names.get(name)?))
    }

    /// The group's own copy of a consumer's name, for [`Group::give_to`].
    #[doc(hidden)]
    pub fn shared_name(&self, name: &[u8]) -> Option<Arc<[u8]>> {
        self.consumer_names.get(name).cloned()
    }

    /// Records that a consumer asked for entries, and whether it received any. Returns whether the consumer is new.
    pub fn see(&mut self, name: &[u8], now: u64, got: bool) -> bool {
        let known = self.shared_name(name);
        let is_new = known.is_none();
        let name = known.unwrap_or_else(|| name.into());
        let consumer = self.consumers.entry(address(&*name)).or_default();
        consumer.seen_at = now;
        consumer.active_at = if got { Some(now) } else { consumer.active_at };
        if is_new {
            self.names += name.len();
            self.consumer_names.insert(name);
        }
        is_new
    }

    /// Assigns an entry to an existing consumer, taking it from its previous owner if necessary. Returns
    /// whether the consumer exists.
    pub fn give(&mut self, id: StreamId, name: &[u8], delivered_at: u64, deliveries: u64) -> bool {
        self.shared_name(name).is_some_and(|name| self.give_to(id, &name, delivered_at, deliveries))
    }

    /// Like [`Group::give`], for a name from [`Group::shared_name`].
    #[doc(hidden)]
    pub fn give_to(&mut self, id: StreamId, name: &Arc<[u8]>, delivered_at: u64, deliveries: u64) -> bool {
        let Some(consumer) = self.consumers.get_mut(&address(&**name)) else { return false };
        consumer.pending.insert(id);
        self.remove_released(id);
        let deliveries = deliveries.min(super::COUNT_MAX);
        let pending = Pending { consumer: Arc::clone(name), delivered_at, deliveries };
        let before = self.pending.insert(id, pending);
        if let Some(index) = &mut self.by_delivery {
            before.iter().for_each(|before| _ = index.0.remove(&(before.delivered_at, id)));
            index.0.insert((delivered_at, id));
        }
        if let Some(before) = before
            && !Arc::ptr_eq(&before.consumer, name)
            && let Some(consumer) = self.consumers.get_mut(&address(&*before.consumer))
        {
            consumer.pending.remove(&id);
        }
        true
    }

    /// Removes an entry from the pending list, because it was acknowledged or no longer exists. Returns
    /// whether it was pending.
    pub fn settle(&mut self, id: StreamId) -> bool {
        let Some(pending) = self.remove_pending(id) else { return false };
        self.remove_released(id);
        if let Some(consumer) = self.consumers.get_mut(&address(&*pending.consumer)) {
            consumer.pending.remove(&id);
        }
        true
    }

    /// Makes an entry pending without a consumer, as the last of the released entries.
    #[doc(hidden)]
    pub fn release(&mut self, id: StreamId, deliveries: u64) {
        self.settle(id);
        let deliveries = deliveries.min(super::COUNT_MAX);
        self.pending.insert(id, Pending { consumer: Arc::default(), delivered_at: 0, deliveries });
        let released = self.released.get_or_insert_default();
        let position = released.ids.last_key_value().map_or(0, |(last, _)| last + 1);
        released.positions.insert(id, position);
        released.ids.insert(position, id);
    }

    fn remove_pending(&mut self, id: StreamId) -> Option<Pending> {
        let pending = self.pending.remove(&id)?;
        if let Some(index) = &mut self.by_delivery {
            index.0.remove(&(pending.delivered_at, id));
        }
        Some(pending)
    }

    pub(super) fn index_deliveries(&mut self) {
        let delivered = self.pending.iter().filter(|(id, _)| !self.is_released(**id));
        let index = delivered.map(|(id, pending)| (pending.delivered_at, *id)).collect();
        self.by_delivery = Some(Box::new(DeliveryIndex(index)));
    }

    /// The memory that [`Stream::index_deliveries`](super::Stream::index_deliveries) needs, or `None` if the group is
    /// already indexed.
    #[doc(hidden)]
    pub fn missing_index_bytes(&self) -> Option<usize> {
        self.by_delivery.is_none().then(|| 2 * tree_bytes(self.pending.len(), size_of::<(u64, StreamId)>()))
    }

    /// Iterates over the delivery times and IDs of the entries that were last delivered at or after `time`, earliest
    /// first. Omits released entries. The group must be [indexed](super::Stream::index_deliveries).
    #[doc(hidden)]
    pub fn delivered_from(&self, time: u64) -> impl Iterator<Item = (u64, StreamId)> {
        debug_assert!(self.by_delivery.is_some(), "the group must be indexed");
        self.by_delivery.iter().flat_map(move |index| index.0.range((time, StreamId::MIN)..)).copied()
    }

    fn remove_released(&mut self, id: StreamId) {
        if let Some(released) = &mut self.released
            && let Some(position) = released.positions.remove(&id)
        {
            released.ids.remove(&position);
            self.released.take_if(|released| released.ids.is_empty());
        }
    }

    /// A number that orders the released entries. `None` if the entry is not released.
    #[doc(hidden)]
    pub fn release_position(&self, id: StreamId) -> Option<u64> {
        self.released.as_ref()?.positions.get(&id).copied()
    }

    #[doc(hidden)]
    pub fn is_released(&self, id: StreamId) -> bool {
        self.release_position(id).is_some()
    }

    /// Iterates in order over the released entries, starting at `position`.
    #[doc(hidden)]
    pub fn released_from(&self, position: u64) -> impl Iterator<Item = StreamId> {
        self.released.iter().flat_map(move |released| released.ids.range(position..)).map(|(_, id)| *id)
    }

    #[doc(hidden)]
    pub fn released_count(&self) -> usize {
        self.released.as_ref().map_or(0, |released| released.ids.len())
    }

    /// Removes a consumer and its pending entries. Returns the number of pending entries removed.
    pub fn remove(&mut self, name: &[u8]) -> Option<usize> {
        let consumer = self.consumers.remove(&address(&*self.consumer_names.take(name)?))?;
        self.names -= name.len();
        consumer.pending.iter().for_each(|id| _ = self.remove_pending(*id));
        Some(consumer.pending.len())
    }

    /// Approximate memory used in addition to the `Group` itself, in bytes.
    pub(super) fn memory(&self) -> usize {
        let (pending, consumers) = (self.pending.len(), self.consumers.len());
        let consumer = size_of::<Arc<[u8]>>() + size_of::<(usize, Consumer)>();
        // Each pending entry is in both the group's list and its consumer's list. A consumer's list takes at
        // least one B-tree leaf.
        let lists = tree_bytes(pending, size_of::<(StreamId, Pending)>())
            + tree_bytes(pending, size_of::<StreamId>())
            + 2 * tree_bytes(self.released_count(), size_of::<(StreamId, u64)>())
            + tree_bytes(
                self.by_delivery.as_ref().map_or(0, |index| index.0.len()),
                size_of::<(u64, StreamId)>(),
            )
            + pending.min(consumers).saturating_sub(1) * tree_bytes(1, size_of::<StreamId>());
        lists + tree_bytes(consumers, consumer) + consumers * SHARED + self.names
    }

    pub(super) fn compact(&mut self, mover: &mut Mover<'_>) {
        if mover.takes_tree(self.pending.len(), self.pending.keys().map(address)) {
            self.pending = self.pending.clone();
        }
        if let Some(index) = &mut self.by_delivery
            && mover.takes_tree(index.0.len(), index.0.iter().map(address))
        {
            index.0 = index.0.clone();
        }
        let lists = self.consumers.values().flat_map(|consumer| consumer.pending.iter().map(address));
        let len = self.consumers.len() + self.pending.len();
        if mover.takes_tree(len, self.consumers.keys().map(address).chain(lists)) {
            self.consumers = self.consumers.clone();
        }
        if mover.takes_tree(self.consumer_names.len(), self.consumer_names.iter().map(address)) {
            self.consumer_names = self.consumer_names.clone();
        }
    }
}
