//! The users that the nodes of a cluster share. Each node keeps the table of them, and lets in whom it names. The operator
//! exchanges the tables (`KV USERS`), so a user that a client makes at one node appears on all.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_core::users::{DEFAULT, Full, Table};

use crate::acl::{self, UserError, Users};
use crate::config::Config;
use crate::persist::users as file;
use crate::server::Server;

/// When the whole table is written after a change went into the log, or after writing it failed.
const DELAY: Duration = Duration::from_secs(1);

/// The table of users. It stays empty without an operator.
#[derive(Debug, Default)]
pub struct Accounts {
    table: Table,
    digest: OnceCell<String>,
    /// When the whole table is to be written, if it has changed.
    write_at: Option<Instant>,
    /// Whether a change is neither in the file nor in the log.
    unwritten: bool,
}

/// Why the other nodes cannot have a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShareError {
    /// The table has no room for it.
    #[error(transparent)]
    Full(#[from] Full),
    /// Its rules are no text.
    #[error("the rules of a user of a cluster must be UTF-8")]
    Binary,
}

impl Accounts {
    /// Reads the table of a managed node, and adds its users to those of the configuration.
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

    /// Whether the table says who the user `default` is. Then `requirepass` does not.
    pub(crate) fn have_default(&self) -> bool {
        self.table.rules_of(DEFAULT).is_some()
    }

    /// Whether the files have the present table.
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

/// The user that the rules of a table define. `acl-pubsub-default` does not count, since it may differ between nodes.
fn read(name: &str, rules: &str) -> Result<acl::User, UserError> {
    let words: Vec<_> = rules.split(' ').filter(|word| !word.is_empty()).map(str::as_bytes).collect();
    Users::create(name, &words, false)
}

fn define(users: &mut Users, name: &str, rules: &str) {
    match read(name, rules) {
        Ok(user) => users.put(user),
        Err(error) => {
            crate::warning!(
                "The user {name} stays as it was, since its new rules are not known here: {error}"
            );
        }
    }
}

impl Server {
    /// Takes over what is newer in a table, and applies it.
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

    /// Why a node cannot apply the rules of users, by their names.
    pub(crate) fn check_users(table: &Table) -> BTreeMap<String, String> {
        let wrong = |(name, rules)| Some((str::to_owned(name), read(name, rules).err()?.to_string()));
        table.rules().filter_map(wrong).collect()
    }

    /// Adds or replaces a user, and notes that for the other nodes. Its clients need [`Server::renew_rights`].
    /// Fails if the other nodes cannot have the user. Then nothing changes.
    pub(crate) fn put_user(&mut self, user: acl::User) -> Result<(), ShareError> {
        if self.routing.is_managed() {
            let rules = String::from_utf8(user.definition()).map_err(|_| ShareError::Binary)?;
            self.accounts.table.change(user.name(), Some(rules), self.clock.unix_ms)?;
            self.keep_user(user.name());
        }
        self.users.put(user);
        Ok(())
    }

    /// Deletes users, and notes that for the other nodes. Returns how many of them there were. Their clients need
    /// [`Server::renew_rights`].
    pub(crate) fn delete_users<'a>(&mut self, names: impl Iterator<Item = &'a str>) -> usize {
        let mut deleted = 0;
        for name in names {
            deleted += usize::from(self.users.remove(name));
            if self.accounts.table.rules_of(name).is_some() {
                // A deletion needs no room, so it cannot fail.
                let _ = self.accounts.table.change(name, None, self.clock.unix_ms);
                self.keep_user(name);
            }
        }
        deleted
    }

    /// Whether clients may be logged in as this user. Otherwise a change of it needs no [`Server::renew_rights`].
    pub(crate) fn is_user_in_use(&self, name: &[u8]) -> bool {
        name == DEFAULT.as_bytes() || self.users.get(name).is_some_and(|user| Arc::strong_count(user) > 1)
    }

    /// Writes the change of one user to the log, in a time that does not depend on the number of users.
    fn keep_user(&mut self, name: &str) {
        let accounts = &mut self.accounts;
        accounts.digest = OnceCell::new();
        // Writing the whole table tells what is wrong.
        accounts.unwritten |= file::append(&self.config.dir(), &accounts.table.only(name)).is_err();
        let delay = if accounts.unwritten { Duration::ZERO } else { DELAY };
        accounts.write_at.get_or_insert(self.clock.instant + delay);
    }

    /// Periodic work.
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
            crate::warning!("Cannot write the users: {error}. The next start may lack the latest changes");
        }
    }
}
