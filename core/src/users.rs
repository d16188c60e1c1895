//! The users of a cluster: the table of them that each node keeps, how two tables are merged, and how the users of a spec
//! get into a table.
//!
//! Whoever changes a user gives it a stamp above the one before. Where two tables meet, the newer stamp counts for each
//! user, so all nodes reach the same users in whatever order they hear of changes. A table has the hashes of passwords, not
//! the passwords.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::control::digest;

/// The user of clients that name none. It cannot be deleted.
pub const DEFAULT: &str = "default";

/// The most users that clients can make.
pub const MOST_USERS: usize = 10_000;

/// The most bytes that the names and rules of all users can have together.
pub const MOST_BYTES: usize = 4 << 20;

/// The most replaced passwords of a user that stay valid for a while.
const MOST_REPLACED: usize = 64;

/// The most deleted users that are remembered.
const MOST_DELETED: usize = 10_000;

/// For how long a deleted user is remembered, in milliseconds: a week.
const REMEMBERED_MS: u64 = 7 * DAY_MS;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// All users of a cluster, also those that were deleted a while ago.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Table {
    /// The users by name.
    users: BTreeMap<String, User>,
    /// Users that were deleted up to this stamp are no longer in the table.
    #[serde(skip_serializing_if = "is_zero")]
    forgotten: u64,
    #[serde(skip)]
    size: Size,
}

/// How many users exist, and the bytes of their names and rules; `None` if they are to be counted. It does not tell tables
/// apart.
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

/// A user, or what is left of one that was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct User {
    /// When the user was last changed, in milliseconds since 1970, but always above the stamp before.
    pub stamp: u64,
    /// Its rules, as they follow the name in an `aclfile`; `None` if the user was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules: Option<String>,
    /// What the spec gives to the user; `None` if others made it. It stays when somebody else changes the rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given: Option<Given>,
}

/// What the spec gives to a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Given {
    /// The rules without passwords.
    pub rules: String,
    /// The SHA-256 of each password in hex digits. For a password that was replaced, since when, in milliseconds since 1970.
    pub passwords: BTreeMap<String, Option<u64>>,
}

/// A user that the spec wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// Its name.
    pub name: String,
    /// Its rules without passwords; `None` to leave them as they are.
    pub rules: Option<String>,
    /// The SHA-256 of each password in hex digits; `None` to leave them as they are.
    pub passwords: Option<Vec<String>>,
}

/// Why a client cannot make or change a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    /// There are too many users.
    #[error("there are {MOST_USERS} users, and a cluster can have no more: delete some with ACL DELUSER")]
    Users,
    /// The rules are too long.
    #[error("the rules of all users together would be longer than {} MB: shorten some", MOST_BYTES >> 20)]
    Rules,
    /// Only the operator forgets deleted users.
    #[error("too many users were deleted since the operator last saw this node: try again when it runs")]
    Deleted,
}

impl User {
    /// Whether this state of a user counts, and not the other one. If both have the same stamp, all nodes choose the same
    /// one, and a deletion before anything else.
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

    /// These passwords instead of the present ones. Each replaced one stays until `grace_ms` after it was replaced.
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
        let replaced = replaced.into_iter().take(MOST_REPLACED).map(|(since, hash)| (hash, Some(since)));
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

    /// Tells tables apart. It is empty for an empty table, and the same in all releases.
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

    /// Takes over what is newer in another table.
    ///
    /// A table that was away for long, such as that of an old volume, may have users that were deleted and forgotten
    /// meanwhile. They do not return.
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

    /// Removes what another table has forgotten, and this one has not.
    fn drop_forgotten(&mut self, other: &Self) {
        if self.forgotten < other.forgotten {
            self.users.retain(|name, user| user.stamp > other.forgotten || other.users.contains_key(name));
        }
    }

    /// Notes what a client made of a user; `None` for deleted.
    ///
    /// # Errors
    /// If there are too many users, or their rules are too long. Then nothing changes.
    pub fn change(&mut self, name: &str, rules: Option<String>, now_ms: u64) -> Result<(), Full> {
        if let Some(rules) = &rules {
            if self.users.len() >= MOST_USERS + 2 * MOST_DELETED && !self.users.contains_key(name) {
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

    /// Makes the users of the spec what they should be, whatever others made of them, and deletes those that the spec no
    /// longer has. Replaced passwords stay valid for `grace_ms`. Users of others stay as they are.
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

    /// The users of the spec whose rules are not those that the spec gave them in the table `before`.
    #[must_use]
    pub fn given_since(&self, before: &Self) -> Self {
        let rules = |user: &User| user.given.as_ref().map(|given| given.rules.clone());
        let is_new = |(name, user): &(&String, &User)| {
            user.given.is_some() && before.users.get(*name).and_then(rules) != rules(user)
        };
        let users = self.users.iter().filter(is_new).map(|(name, user)| (name.clone(), user.clone()));
        Self { users: users.collect(), ..Self::default() }
    }

    /// The users that clients have made or deleted. Another site takes these over; its own spec gives it the others.
    #[must_use]
    pub fn of_clients(&self) -> Self {
        self.beside_spec_of(self)
    }

    /// The users other than `default` and those that the spec gives in the table `own`.
    #[must_use]
    pub fn beside_spec_of(&self, own: &Self) -> Self {
        let is_free =
            |name: &str| name != DEFAULT && own.users.get(name).is_none_or(|user| user.given.is_none());
        let users = self.users.iter().filter(|(name, _)| is_free(name));
        Self { users: users.map(|(name, user)| (name.clone(), user.clone())).collect(), ..Self::default() }
    }

    /// A table with only this user, also if it was deleted.
    #[must_use]
    pub fn only(&self, name: &str) -> Self {
        let user = self.users.get(name).map(|user| (name.to_owned(), user.clone()));
        Self { users: user.into_iter().collect(), ..Self::default() }
    }

    /// The users that are not as they were in the table `before`, with their rules; `None` for those that were deleted.
    #[must_use]
    pub fn changes(&self, before: &Self) -> Vec<(String, Option<String>)> {
        let names: BTreeSet<_> = self.users.keys().chain(before.users.keys()).collect();
        let changed = names.into_iter().filter(|name| self.rules_of(name) != before.rules_of(name));
        changed.map(|name| (name.clone(), self.rules_of(name).map(str::to_owned))).collect()
    }

    /// When the next replaced password ends, in milliseconds since 1970.
    #[must_use]
    pub fn next_end(&self, grace_ms: u64) -> Option<u64> {
        let given = self.users.values().filter_map(|user| user.given.as_ref());
        let replaced = given.flat_map(|given| given.passwords.values()).filter_map(|since| *since);
        replaced.min().map(|since| since.saturating_add(grace_ms))
    }

    /// Forgets users that were deleted long ago, or are too many. It forgets many at a time, since every node then needs the
    /// table again.
    pub fn forget(&mut self, now_ms: u64) {
        let deleted = self.users.values().filter(|user| user.rules.is_none() && user.given.is_none());
        let mut deleted: Vec<_> = deleted.map(|user| user.stamp).collect();
        deleted.sort_unstable();
        let older = |age_ms: u64| deleted.partition_point(|stamp| stamp.saturating_add(age_ms) < now_ms);
        let old = if older(REMEMBERED_MS + DAY_MS) > 0 { older(REMEMBERED_MS) } else { 0 };
        let surplus = if deleted.len() > MOST_DELETED { deleted.len() - MOST_DELETED / 2 } else { 0 };
        let last = old.max(surplus).checked_sub(1).and_then(|last| deleted.get(last));
        if let Some(&last) = last {
            self.forgotten = self.forgotten.max(last);
            self.users.retain(|_, user| user.rules.is_some() || user.given.is_some() || user.stamp > last);
        }
    }

    /// How many other users exist, and the bytes of their names and rules.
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
