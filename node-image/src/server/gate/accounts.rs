//! Cluster-wide ACL users. Each node stores a copy of the user table and authenticates clients against it.
//! The operator synchronises the copies (`KV USERS`), so a user created on one node appears on all of them.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_protocol::users::{DEFAULT, Full, Table};

use crate::acl::{self, UserError, Users};
use crate::config::Config;
use crate::persist::users as file;
use crate::server::{Clients, Clock, Routing};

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
    /// Validates the users' rules and returns the errors by user name.
    pub(crate) fn check_users(table: &Table) -> BTreeMap<String, String> {
        let wrong = |(name, rules)| Some((str::to_owned(name), read(name, rules).err()?.to_string()));
        table.rules().filter_map(wrong).collect()
    }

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

    /// The cluster-wide user table.
    pub(crate) const fn table(&self) -> &Table {
        &self.table
    }

    /// Merges and applies the newer entries from `table`.
    pub(crate) fn merge(
        &mut self,
        clients: &mut Clients,
        users: &mut Users,
        config: &Config,
        table: Table,
        now: Instant,
    ) {
        let before = self.table.clone();
        self.table.merge(table);
        if self.table == before {
            return;
        }
        for (name, rules) in self.table.changes(&before) {
            match rules {
                Some(rules) => define(users, &name, &rules),
                None => _ = users.remove(&name),
            }
        }
        clients.refresh_permissions(users, None);
        (self.digest, self.unwritten) = (OnceCell::new(), true);
        self.save(config, now);
    }

    /// Adds or replaces a user and records the change for the other nodes. Call `Clients::refresh_permissions`
    /// afterwards to update the user's clients. Fails without changing anything if the user cannot be shared.
    pub(crate) fn put(
        &mut self,
        users: &mut Users,
        config: &Config,
        routing: &Routing,
        user: acl::User,
        clock: Clock,
    ) -> Result<(), ShareError> {
        if routing.is_managed() {
            let rules = String::from_utf8(user.definition()).map_err(|_| ShareError::Binary)?;
            self.table.change(user.name(), Some(rules), clock.unix_ms)?;
            self.persist_change(config, user.name(), clock.instant);
        }
        users.put(user);
        Ok(())
    }

    /// Deletes users and records the change for the other nodes. Returns how many existed. Call
    /// `Clients::refresh_permissions` afterwards to update their clients.
    pub(crate) fn delete<'a>(
        &mut self,
        users: &mut Users,
        config: &Config,
        names: impl Iterator<Item = &'a str>,
        clock: Clock,
    ) -> usize {
        let mut deleted = 0;
        for name in names {
            deleted += usize::from(users.remove(name));
            if self.table.rules_of(name).is_some() {
                // A deletion needs no space in the table, so it cannot fail.
                let _ = self.table.change(name, None, clock.unix_ms);
                self.persist_change(config, name, clock.instant);
            }
        }
        deleted
    }

    /// Appends a change to one user to the log. The cost is independent of the number of users.
    fn persist_change(&mut self, config: &Config, name: &str, now: Instant) {
        self.digest = OnceCell::new();
        // On failure, fall back to writing the full table, which reports the error.
        self.unwritten |= file::append(&config.dir(), &self.table.only(name)).is_err();
        let delay = if self.unwritten { Duration::ZERO } else { DELAY };
        self.write_at.get_or_insert(now + delay);
    }

    /// Called periodically to write the table when it is due.
    pub(in crate::server) fn save_if_due(&mut self, config: &Config, now: Instant) {
        if self.write_at.is_some_and(|at| at <= now) {
            self.save(config, now);
        }
    }

    /// Writes the whole table if it has changed.
    pub(in crate::server) fn save(&mut self, config: &Config, now: Instant) {
        if self.write_at.is_none() && self.are_written() {
            return;
        }
        let written = file::write(&config.dir(), &self.table);
        self.write_at = written.is_err().then(|| now + DELAY);
        self.unwritten &= written.is_err();
        if let Err(error) = written {
            crate::warning!(
                "Cannot save ACL users: {error}. The latest changes may be missing after a restart"
            );
        }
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

impl Users {
    /// Whether any client might be authenticated as this user. If not, changing the user does not require
    /// `Clients::refresh_permissions`.
    pub(crate) fn is_in_use(&self, name: &[u8]) -> bool {
        name == DEFAULT.as_bytes() || self.get(name).is_some_and(|user| Arc::strong_count(user) > 1)
    }
}
