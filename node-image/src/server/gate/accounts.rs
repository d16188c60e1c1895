//! Cluster-wide ACL users. Each node stores a copy of the user table and authenticates clients against it.
//! The operator synchronises the copies (`KV USERS`), so a user created on one node appears on all of them.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_core::users::{DEFAULT, Full, Table};

use crate::acl::{self, UserError, Users};
use crate::config::Config;
use crate::persist::users as file;
use crate::server::Server;

/// Delay before the full table is written, after a change was logged or a write failed.
const DELAY: Duration = Duration::from_secs(1);

/// The cluster-wide user table. Always empty on an unmanaged node.
#[derive(Debug, Default)]
pub struct Accounts {
    table: Table,
    digest: OnceCell<String>,
    /// When the full table is due to be written, if it has changed.
    write_at: Option<Instant>,
    /// Whether there is a change that is in neither the file nor the log.
    unwritten: bool,
}

/// Why a user cannot be shared with the other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShareError {
    /// The table is full.
    #[error(transparent)]
    Full(#[from] Full),
    /// The user's rules are not valid UTF-8.
    #[error("the ACL rules of a cluster user must be UTF-8")]
    Binary,
}

impl Accounts {
    /// On a managed node, loads the table and adds its users to the configured ones.
    pub(in crate::server) fn open(config: &Config, users: &mut Users) -> Self {
        if !config.is_managed() {
            return Self::default();
        }
        if config.settings.bool("kv-await-users") {
            define(users, DEFAULT, "off");
        }
        let table = file::read(&config.dir());
        for (name, rules) in table.rules() {
            define(users, name, rules);
        }
        Self { table, write_at: file::has_log(&config.dir()).then(Instant::now), ..Self::default() }
    }

    /// Whether the table defines the `default` user, which then overrides `requirepass`.
    pub(crate) fn have_default(&self) -> bool {
        self.table.rules_of(DEFAULT).is_some()
    }

    /// Whether the current table has been persisted.
    pub(crate) fn are_written(&self) -> bool {
        !self.unwritten
    }

    /// The digest of the table.
    pub(crate) fn digest(&self) -> &str {
        self.digest.get_or_init(|| self.table.digest())
    }

    /// The table.
    pub(crate) const fn table(&self) -> &Table {
        &self.table
    }
}

/// Builds a user from the rules in a table. `acl-pubsub-default` is ignored, since it may differ between
/// nodes.
fn read(name: &str, rules: &str) -> Result<acl::User, UserError> {
    let words: Vec<_> = rules.split(' ').filter(|word| !word.is_empty()).map(str::as_bytes).collect();
    Users::create(name, &words, false)
}

fn define(users: &mut Users, name: &str, rules: &str) {
    match read(name, rules) {
        Ok(user) => users.put(user),
        Err(error) => {
            crate::warning!(
                "User {name} was left unchanged because this node does not support its new rules: {error}"
            );
        }
    }
}

impl Server {
    /// Merges and applies the newer entries from `table`.
    pub(crate) fn merge_users(&mut self, table: Table) {
        let before = self.accounts.table.clone();
        self.accounts.table.merge(table);
        if self.accounts.table == before {
            return;
        }
        for (name, rules) in self.accounts.table.changes(&before) {
            match rules {
                Some(rules) => define(&mut self.users, &name, &rules),
                None => _ = self.users.remove(&name),
            }
        }
        self.renew_rights(None);
        (self.accounts.digest, self.accounts.unwritten) = (OnceCell::new(), true);
        self.write_users();
    }

    /// Validates the users' rules and returns the errors by user name.
    pub(crate) fn check_users(table: &Table) -> BTreeMap<String, String> {
        let wrong = |(name, rules)| Some((str::to_owned(name), read(name, rules).err()?.to_string()));
        table.rules().filter_map(wrong).collect()
    }

    /// Adds or replaces a user and records the change for the other nodes. Call [`Server::renew_rights`]
    /// afterwards to update the user's clients. Fails without changing anything if the user cannot be shared.
    pub(crate) fn put_user(&mut self, user: acl::User) -> Result<(), ShareError> {
        if self.routing.is_managed() {
            let rules = String::from_utf8(user.definition()).map_err(|_| ShareError::Binary)?;
            self.accounts.table.change(user.name(), Some(rules), self.clock.unix_ms)?;
            self.keep_user(user.name());
        }
        self.users.put(user);
        Ok(())
    }

    /// Deletes users and records the change for the other nodes. Returns how many existed. Call
    /// [`Server::renew_rights`] afterwards to update their clients.
    pub(crate) fn delete_users<'a>(&mut self, names: impl Iterator<Item = &'a str>) -> usize {
        let mut deleted = 0;
        for name in names {
            deleted += usize::from(self.users.remove(name));
            if self.accounts.table.rules_of(name).is_some() {
                // A deletion needs no space in the table, so it cannot fail.
                let _ = self.accounts.table.change(name, None, self.clock.unix_ms);
                self.keep_user(name);
            }
        }
        deleted
    }

    /// Whether any client might be authenticated as this user. If not, changing the user does not require
    /// [`Server::renew_rights`].
    pub(crate) fn is_user_in_use(&self, name: &[u8]) -> bool {
        name == DEFAULT.as_bytes() || self.users.get(name).is_some_and(|user| Arc::strong_count(user) > 1)
    }

    /// Appends a change to one user to the log. The cost is independent of the number of users.
    fn keep_user(&mut self, name: &str) {
        let accounts = &mut self.accounts;
        accounts.digest = OnceCell::new();
        // On failure, fall back to writing the full table, which reports the error.
        accounts.unwritten |= file::append(&self.config.dir(), &accounts.table.only(name)).is_err();
        let delay = if accounts.unwritten { Duration::ZERO } else { DELAY };
        accounts.write_at.get_or_insert(self.clock.instant + delay);
    }

    /// Called periodically to write the table when it is due.
    pub(in crate::server) fn tend_users(&mut self) {
        if self.accounts.write_at.is_some_and(|at| at <= self.clock.instant) {
            self.write_users();
        }
    }

    /// Writes the whole table if it has changed.
    pub(in crate::server) fn write_users(&mut self) {
        if self.accounts.write_at.is_none() && self.accounts.are_written() {
            return;
        }
        let now = self.clock.instant;
        let written = file::write(&self.config.dir(), &self.accounts.table);
        self.accounts.write_at = written.is_err().then(|| now + DELAY);
        self.accounts.unwritten &= written.is_err();
        if let Err(error) = written {
            crate::warning!(
                "Cannot write the users: {error}. The latest changes may be missing after a restart"
            );
        }
    }
}
