//! Directives that clients have set through a proxy. They apply to all nodes of the cluster, including nodes
//! added later.
//!
//! Each change gets a higher timestamp than the previous one. Tables are merged per directive with
//! last-writer-wins, so all nodes converge regardless of the order in which they receive changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The latest value of each directive that a client has set for the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedDirectives(BTreeMap<String, Stamped>);

/// A timestamped value. Ties are broken by value, so that all nodes pick the same one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Stamped {
    /// Unix time in milliseconds, adjusted to be greater than the previous timestamp.
    stamp: u64,
    /// `None` is a tombstone, which keeps an older table from resurrecting the value.
    value: Option<String>,
}

impl SharedDirectives {
    /// Records that a client has set a directive.
    pub fn set(&mut self, name: &str, value: &str, now_ms: u64) {
        let stamp = self.0.get(name).map_or(now_ms, |before| now_ms.max(before.stamp.saturating_add(1)));
        self.0.insert(name.to_owned(), Stamped { stamp, value: Some(value.to_owned()) });
    }

    /// Unsets a directive if it is set. All nodes that unset the same value produce the same timestamp.
    pub fn unset(&mut self, name: &str) {
        if let Some(entry) = self.0.get_mut(name).filter(|entry| entry.value.is_some()) {
            *entry = Stamped { stamp: entry.stamp.saturating_add(1), value: None };
        }
    }

    /// Merges the newer entries of `other` into this table, and returns them.
    pub fn merge(&mut self, other: Self) -> Self {
        let mut newer = other.0;
        newer.retain(|name, new| self.0.get(name).is_none_or(|old| *old < *new));
        self.0.extend(newer.clone());
        Self(newer)
    }

    /// The value of a directive.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.value.as_deref()
    }

    /// The names and values, in order of the names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().filter_map(|(name, stamped)| Some((name.as_str(), stamped.value.as_deref()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_later_change_counts_in_any_order_also_if_a_clock_is_behind() {
        let (mut ahead, mut behind) = (SharedDirectives::default(), SharedDirectives::default());
        ahead.set("timeout", "1", 5000);
        ahead.set("hz", "20", 5000);
        behind.merge(ahead.clone());
        behind.set("timeout", "0", 10);
        assert_eq!(behind.merge(ahead.clone()), SharedDirectives::default());
        assert_eq!(ahead.merge(behind.clone()).iter().collect::<Vec<_>>(), [("timeout", "0")]);
        assert_eq!(ahead, behind);
    }

    #[test]
    fn an_ended_value_does_not_come_back_but_a_new_one_counts() {
        let mut old = SharedDirectives::default();
        old.set("maxclients", "1", 5000);
        let mut ended = old.clone();
        ended.unset("maxclients");
        ended.merge(old.clone());
        old.merge(ended.clone());
        assert_eq!([ended.get("maxclients"), old.get("maxclients")], [None, None]);
        old.set("maxclients", "2", 10);
        ended.merge(old);
        assert_eq!(ended.get("maxclients"), Some("2"));
    }
}
