//! A cluster's ACL users: the table that each node keeps, how two tables are merged, and how the spec's users
//! are applied.
//!
//! Every change gives a user a higher timestamp. Tables are merged per user with last-writer-wins, so all
//! nodes converge regardless of the order in which they receive changes. Tables contain only password hashes,
//! never passwords.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::control::digest;

/// The user for clients that do not specify one. It cannot be deleted.
pub const DEFAULT: &str = "default";

/// Maximum number of users that clients can create.
pub const MOST_USERS: usize = 10_000;

/// Maximum total size of all user names and rules, in bytes.
pub const MOST_BYTES: usize = 4 << 20;

/// Maximum number of old passwords per user that remain valid during the grace period.
const MAX_REPLACED: usize = 64;

/// Maximum number of tombstones for deleted users.
const MAX_DELETED: usize = 10_000;

/// How long a deleted user's tombstone is kept, in milliseconds (one week).
const REMEMBERED_MS: u64 = 7 * DAY_MS;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// All users of a cluster, including tombstones for recently deleted ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Table {
    /// The users by name.
    users: BTreeMap<String, User>,
    /// Tombstones up to this timestamp have been purged.
    #[serde(skip_serializing_if = "is_zero")]
    forgotten: u64,
    #[serde(skip)]
    size: Size,
}

/// Cached user count and total size of names and rules, or `None` if it must be recomputed. Ignored when
/// comparing tables.
#[derive(Clone, Copy, Debug, Default, Eq)]
struct Size(Option<(usize, usize)>);

impl PartialEq for Size {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

const fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// A user, or the tombstone of a deleted user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct User {
    /// Unix time of the last change in milliseconds, adjusted to be greater than the previous timestamp.
    pub stamp: u64,
    /// The user's ACL rules in `aclfile` syntax, without the name; `None` if the user was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules: Option<String>,
    /// The user's definition from the spec, or `None` if a client created it. Kept even if a client changes
    /// the rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given: Option<Given>,
}

/// A user's definition from the spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Given {
    /// The rules without passwords.
    pub rules: String,
    /// The hex-encoded SHA-256 of each password. Old passwords map to the Unix time in milliseconds at which
    /// they were replaced.
    pub passwords: BTreeMap<String, Option<u64>>,
}

/// A user as defined in the spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The user name.
    pub name: String,
    /// The user's ACL rules without passwords; `None` leaves the rules unchanged.
    pub rules: Option<String>,
    /// The hex-encoded SHA-256 of each password; `None` leaves the passwords unchanged.
    pub passwords: Option<Vec<String>>,
}

/// Why a client cannot create or change a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    /// There are too many users.
    #[error("the cluster has reached its limit of {MOST_USERS} users: delete some with ACL DELUSER")]
    Users,
    /// The rules are too long.
    #[error("the combined ACL rules of all users would exceed {} MB: shorten some", MOST_BYTES >> 20)]
    Rules,
    /// There are too many tombstones. Only the operator purges them.
    #[error(
        "too many users were deleted since the operator last saw this node: try again when the operator \
         is running"
    )]
    Deleted,
}

impl User {
    /// Whether this version of a user wins over `other`. Timestamp ties are broken deterministically, in
    /// favour of a deletion.
    fn outdoes(&self, other: &Self) -> bool {
        let rank = |user: &Self| (user.stamp, user.rules.is_none());
        let is_greater = || (&self.rules, &self.given) > (&other.rules, &other.given);
        rank(self) > rank(other) || (rank(self) == rank(other) && is_greater())
    }
}

impl Given {
    /// The rules of the user, with its passwords.
    fn rules(&self) -> String {
        let words = ["on", &self.rules].into_iter().filter(|word| !word.is_empty()).map(str::to_owned);
        let passwords = self.passwords.keys().map(|hash| format!("#{hash}"));
        words.chain(passwords).collect::<Vec<_>>().join(" ")
    }

    /// Returns the passwords after rotating to `valid`. Each old password remains valid for `grace_ms` after
    /// it was replaced.
    fn rotated(&self, valid: &[String], grace_ms: u64, now_ms: u64) -> BTreeMap<String, Option<u64>> {
        if valid.is_empty() {
            return BTreeMap::new();
        }
        let replaced = self.passwords.iter().filter(|(hash, _)| !valid.contains(hash));
        let mut replaced: Vec<_> = replaced
            .map(|(hash, since)| (since.unwrap_or(now_ms), hash.clone()))
            .filter(|(since, _)| since.saturating_add(grace_ms) > now_ms)
            .collect();
        replaced.sort_unstable_by(|one, other| other.cmp(one));
        let replaced = replaced.into_iter().take(MAX_REPLACED).map(|(since, hash)| (hash, Some(since)));
        valid.iter().map(|hash| (hash.clone(), None)).chain(replaced).collect()
    }

    /// The passwords that were not replaced.
    fn valid(&self) -> Vec<String> {
        self.passwords.iter().filter(|(_, since)| since.is_none()).map(|(hash, _)| hash.clone()).collect()
    }
}

impl Table {
    /// The users that exist, with their rules, in order of their names.
    pub fn rules(&self) -> impl Iterator<Item = (&str, &str)> {
        self.users.iter().filter_map(|(name, user)| Some((name.as_str(), user.rules.as_deref()?)))
    }

    /// The rules of a user; `None` if there is none with this name.
    #[must_use]
    pub fn rules_of(&self, name: &str) -> Option<&str> {
        self.users.get(name)?.rules.as_deref()
    }

    /// A digest for detecting differences between tables. Empty for an empty table, and stable across
    /// releases.
    #[must_use]
    pub fn digest(&self) -> String {
        if *self == Self::default() {
            return String::new();
        }
        let mut text = format!("{}\n", self.forgotten);
        for (name, user) in &self.users {
            let rules = user.rules.as_ref().map_or_else(|| "-".to_owned(), |rules| format!("+{rules}"));
            // Writing to a String cannot fail.
            let _ = writeln!(text, "{name}\0{}\0{rules}", user.stamp);
        }
        digest(text.as_bytes())
    }

    /// Merges the newer entries of `other` into this table.
    ///
    /// A long-outdated table, such as one from an old volume, may contain deleted users whose tombstones have
    /// since been purged. These users are not resurrected.
    pub fn merge(&mut self, mut other: Self) {
        self.size = Size(None);
        self.drop_forgotten(&other);
        other.drop_forgotten(self);
        self.forgotten = self.forgotten.max(other.forgotten);
        for (name, user) in other.users {
            match self.users.entry(name) {
                Entry::Occupied(mut present) if user.outdoes(present.get()) => _ = present.insert(user),
                Entry::Occupied(_) => {}
                Entry::Vacant(place) => _ = place.insert(user),
            }
        }
    }

    /// Removes users that `other` has already purged.
    fn drop_forgotten(&mut self, other: &Self) {
        if self.forgotten < other.forgotten {
            self.users.retain(|name, user| user.stamp > other.forgotten || other.users.contains_key(name));
        }
    }

    /// Records a client's change to a user. `rules` is `None` for a deletion.
    ///
    /// # Errors
    /// If there would be too many users, or their rules would be too long. The table is left unchanged.
    pub fn change(&mut self, name: &str, rules: Option<String>, now_ms: u64) -> Result<(), Full> {
        if let Some(rules) = &rules {
            if self.users.len() >= MOST_USERS + 2 * MAX_DELETED && !self.users.contains_key(name) {
                return Err(Full::Deleted);
            }
            let (others, bytes) = self.size_without(name);
            if others >= MOST_USERS {
                return Err(Full::Users);
            }
            if bytes + name.len() + rules.len() > MOST_BYTES {
                return Err(Full::Rules);
            }
        }
        let given = self.users.get(name).and_then(|user| user.given.clone());
        if self.rules_of(name) != rules.as_deref() {
            self.put(name, rules, given, now_ms);
        }
        Ok(())
    }

    /// Applies the spec's users, overriding any client changes to them, and deletes users that were removed
    /// from the spec. Replaced passwords remain valid for `grace_ms`. Users created by clients are left
    /// alone.
    pub fn give(&mut self, wanted: &[Wanted], grace_ms: u64, now_ms: u64) {
        let named: BTreeSet<_> = wanted.iter().map(|wanted| wanted.name.as_str()).collect();
        let gone = |(name, user): &(&String, &User)| user.given.is_some() && !named.contains(name.as_str());
        let gone: Vec<_> = self.users.iter().filter(gone).map(|(name, _)| name.clone()).collect();
        for name in gone {
            self.put(&name, None, None, now_ms);
        }
        for Wanted { name, rules, passwords } in wanted {
            let before = self.users.get(name);
            let had = before.and_then(|user| user.given.as_ref());
            let rules = rules.clone().or_else(|| had.map(|had| had.rules.clone()));
            let valid = passwords.clone().or_else(|| had.map(Given::valid));
            let (Some(rules), Some(valid)) = (rules, valid) else { continue };
            let passwords = had.unwrap_or(&Given::default()).rotated(&valid, grace_ms, now_ms);
            let given = Given { rules, passwords };
            let all = Some(given.rules());
            if before.is_none_or(|before| before.rules != all || before.given.as_ref() != Some(&given)) {
                self.put(name, all, Some(given), now_ms);
            }
        }
    }

    /// The spec-defined users whose rules in the spec have changed since the table `before`.
    #[must_use]
    pub fn given_since(&self, before: &Self) -> Self {
        let rules = |user: &User| user.given.as_ref().map(|given| given.rules.clone());
        let is_new = |(name, user): &(&String, &User)| {
            user.given.is_some() && before.users.get(*name).and_then(rules) != rules(user)
        };
        let users = self.users.iter().filter(is_new).map(|(name, user)| (name.clone(), user.clone()));
        Self { users: users.collect(), ..Self::default() }
    }

    /// The users created or deleted by clients. Only these are replicated to other sites, which get the rest
    /// from their own spec.
    #[must_use]
    pub fn of_clients(&self) -> Self {
        self.beside_spec_of(self)
    }

    /// All users except `default` and those that are spec-defined in the table `own`.
    #[must_use]
    pub fn beside_spec_of(&self, own: &Self) -> Self {
        let is_free =
            |name: &str| name != DEFAULT && own.users.get(name).is_none_or(|user| user.given.is_none());
        let users = self.users.iter().filter(|(name, _)| is_free(name));
        Self { users: users.map(|(name, user)| (name.clone(), user.clone())).collect(), ..Self::default() }
    }

    /// A table with only this user or its tombstone.
    #[must_use]
    pub fn only(&self, name: &str) -> Self {
        let user = self.users.get(name).map(|user| (name.to_owned(), user.clone()));
        Self { users: user.into_iter().collect(), ..Self::default() }
    }

    /// The users that have changed since the table `before`, with their new rules (`None` if deleted).
    #[must_use]
    pub fn changes(&self, before: &Self) -> Vec<(String, Option<String>)> {
        let names: BTreeSet<_> = self.users.keys().chain(before.users.keys()).collect();
        let changed = names.into_iter().filter(|name| self.rules_of(name) != before.rules_of(name));
        changed.map(|name| (name.clone(), self.rules_of(name).map(str::to_owned))).collect()
    }

    /// When the next replaced password expires, as Unix time in milliseconds.
    #[must_use]
    pub fn next_end(&self, grace_ms: u64) -> Option<u64> {
        let given = self.users.values().filter_map(|user| user.given.as_ref());
        let replaced = given.flat_map(|given| given.passwords.values()).filter_map(|since| *since);
        replaced.min().map(|since| since.saturating_add(grace_ms))
    }

    /// Purges tombstones that are too old or too many. Purges in batches, because the table must then be
    /// resent to every node.
    pub fn forget(&mut self, now_ms: u64) {
        let deleted = self.users.values().filter(|user| user.rules.is_none() && user.given.is_none());
        let mut deleted: Vec<_> = deleted.map(|user| user.stamp).collect();
        deleted.sort_unstable();
        let older = |age_ms: u64| deleted.partition_point(|stamp| stamp.saturating_add(age_ms) < now_ms);
        let old = if older(REMEMBERED_MS + DAY_MS) > 0 { older(REMEMBERED_MS) } else { 0 };
        let surplus = if deleted.len() > MAX_DELETED { deleted.len() - MAX_DELETED / 2 } else { 0 };
        let last = old.max(surplus).checked_sub(1).and_then(|last| deleted.get(last));
        if let Some(&last) = last {
            self.forgotten = self.forgotten.max(last);
            self.users.retain(|_, user| user.rules.is_some() || user.given.is_some() || user.stamp > last);
        }
    }

    /// Like [`Table::forget`], but keeps tombstones of any age, which another site may not have received yet.
    #[doc(hidden)]
    pub fn forget_surplus(&mut self) {
        self.forget(0);
    }

    /// The number of users other than `name`, and the total size of their names and rules.
    fn size_without(&mut self, name: &str) -> (usize, usize) {
        let add = |(users, bytes), (name, rules): (&str, &str)| (users + 1, bytes + name.len() + rules.len());
        let (users, bytes) = self.size.0.unwrap_or_else(|| self.rules().fold((0, 0), add));
        self.size = Size(Some((users, bytes)));
        self.rules_of(name).map_or((users, bytes), |rules| (users - 1, bytes - name.len() - rules.len()))
    }

    fn put(&mut self, name: &str, rules: Option<String>, given: Option<Given>, now_ms: u64) {
        let (users, bytes) = self.size_without(name);
        let with = |rules: &String| (users + 1, bytes + name.len() + rules.len());
        self.size = Size(Some(rules.as_ref().map_or((users, bytes), with)));
        let before = self.users.get(name).map_or(self.forgotten, |user| user.stamp.max(self.forgotten));
        let stamp = now_ms.max(before.saturating_add(1));
        self.users.insert(name.to_owned(), User { stamp, rules, given });
    }
}

#[cfg(test)]
mod tests;
