//! A client's pub/sub subscriptions.

use std::collections::BTreeSet;
use std::sync::Arc;

/// Memory overhead per subscription, excluding its name.
pub(super) const OVERHEAD: usize = 64;

/// The kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// A channel.
    Channel,
    /// All channels whose names match a pattern.
    Pattern,
    /// A shard channel, served by the shard that owns its slot.
    Shard,
}

impl Scope {
    pub(super) fn subscribed(self) -> &'static [u8] {
        match self {
            Self::Channel => b"subscribe",
            Self::Pattern => b"psubscribe",
            Self::Shard => b"ssubscribe",
        }
    }

    pub(super) fn unsubscribed(self) -> &'static [u8] {
        match self {
            Self::Channel => b"unsubscribe",
            Self::Pattern => b"punsubscribe",
            Self::Shard => b"sunsubscribe",
        }
    }
}

/// The subscriptions of one client.
#[derive(Debug, Default)]
pub struct Subscriptions {
    channels: BTreeSet<Arc<[u8]>>,
    patterns: BTreeSet<Arc<[u8]>>,
    shards: BTreeSet<Arc<[u8]>>,
    pub(super) bytes: usize,
}

impl Subscriptions {
    /// The subscribed channels or patterns in `scope`.
    #[must_use]
    pub fn of(&self, scope: Scope) -> &BTreeSet<Arc<[u8]>> {
        match scope {
            Scope::Channel => &self.channels,
            Scope::Pattern => &self.patterns,
            Scope::Shard => &self.shards,
        }
    }

    pub(super) fn of_mut(&mut self, scope: Scope) -> &mut BTreeSet<Arc<[u8]>> {
        match scope {
            Scope::Channel => &mut self.channels,
            Scope::Pattern => &mut self.patterns,
            Scope::Shard => &mut self.shards,
        }
    }

    /// Whether the client has no subscriptions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.patterns.is_empty() && self.shards.is_empty()
    }

    /// Memory used by the subscriptions, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The subscription count reported to the client after each change.
    pub(super) fn count(&self, scope: Scope) -> usize {
        match scope {
            Scope::Channel | Scope::Pattern => self.channels.len() + self.patterns.len(),
            Scope::Shard => self.shards.len(),
        }
    }

    pub(super) fn add(&mut self, scope: Scope, name: &[u8]) -> Option<Arc<[u8]>> {
        if self.of(scope).contains(name) {
            return None;
        }
        let name: Arc<[u8]> = name.into();
        self.bytes += name.len() + OVERHEAD;
        self.of_mut(scope).insert(Arc::clone(&name));
        Some(name)
    }

    pub(super) fn remove(&mut self, scope: Scope, name: &[u8]) -> bool {
        let removed = self.of_mut(scope).remove(name);
        if removed {
            self.bytes = self.bytes.saturating_sub(name.len() + OVERHEAD);
        }
        removed
    }
}
