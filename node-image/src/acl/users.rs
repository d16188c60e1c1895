//! The table of users.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kv_core::users::{DEFAULT, MOST_USERS};

use super::rule::{Problem, RuleError, has_space};
use super::{AclError, LineError, User};

/// The most bytes that `ACL SETUSER` lets the name and the rules of a user have.
const MOST_BYTES: usize = 256 << 10;

/// The longest name of a user that `ACL SETUSER` makes. A cluster remembers the names of deleted users, too.
const MOST_NAME: usize = 256;

/// Why a user cannot be created or changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    /// The name could not be read again from a file.
    #[error("Usernames can't contain spaces or null characters")]
    Name,
    /// The name belongs to the operator or to nodes, which are no ACL users.
    #[error("The name '{0}' is reserved for the operator and the nodes of a cluster")]
    Reserved(String),
    /// A rule is not valid.
    #[error("Error in the rule {0}")]
    Rule(#[from] RuleError),
    /// The name or the rules are too long.
    #[error("A user can have a name of {MOST_NAME} bytes and rules of {} kB at most", MOST_BYTES >> 10)]
    Long,
    /// There are too many users.
    #[error("There are {MOST_USERS} users, and there can be no more: delete some with ACL DELUSER")]
    Many,
}

impl UserError {
    /// The error without a word that is no rule. In a file, that may be a password without its `>`.
    pub(super) fn for_log(mut self) -> Self {
        if let Self::Rule(RuleError { rule, problem: Problem::Syntax }) = &mut self {
            "...".clone_into(rule);
        }
        self
    }
}

/// All users that are people and programs. The operator and nodes have a separate password.
///
/// Clients hold the [`User`] that they are. After a change the server gives them the new one.
#[derive(Clone, Debug)]
pub struct Users {
    default: Arc<User>,
    others: BTreeMap<String, Arc<User>>,
    /// Whether new users may use all channels (`acl-pubsub-default`).
    channels: bool,
}

impl Users {
    /// Only the user `default`, with this password. An empty one means that no password is needed.
    #[must_use]
    pub fn with_password(password: &str) -> Self {
        Self { default: Arc::new(User::default_with(password)), others: BTreeMap::new(), channels: false }
    }

    /// Reads the users of a file. `channels` says whether new users may use all channels (`acl-pubsub-default`). If the
    /// file does not define the user `default`, its password is `password`.
    ///
    /// # Errors
    /// The first line that is not valid.
    pub fn of_file(
        text: impl AsRef<[u8]>,
        file: &str,
        channels: bool,
        password: &str,
    ) -> Result<Self, AclError> {
        let mut users = Self { channels, ..Self::with_password(password) };
        let mut names = BTreeSet::new();
        let text = kv_tls::decoded(text.as_ref());
        let end = if text.contains(&b'\n') { b'\n' } else { b'\r' };
        for (line, number) in text.split(|byte| *byte == end).zip(1..) {
            // Each of several joined files may have a byte order mark.
            let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
            let words = line.split(|byte| *byte == b' ').map(<[u8]>::trim_ascii);
            let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
            let added = match words.as_slice() {
                [] => Ok(()),
                [word, ..] if word.starts_with(b"#") => Ok(()),
                [b"user", name, rules @ ..] => users.add(&mut names, name, rules),
                _ => Err(LineError::NoUser),
            };
            added.map_err(|problem| AclError::Line { file: file.to_owned(), line: number, problem })?;
        }
        Ok(users)
    }

    /// Reads the users of the directive `user`. Each line has a name and rules.
    ///
    /// # Errors
    /// The first line that is not valid.
    pub fn of_lines(lines: &[Vec<String>], channels: bool, password: &str) -> Result<Self, AclError> {
        let mut users = Self { channels, ..Self::with_password(password) };
        let mut names = BTreeSet::new();
        for line in lines {
            let words: Vec<_> = line.iter().map(String::as_bytes).collect();
            let (name, rules) = words.split_first().ok_or(AclError::Directive(LineError::NoUser))?;
            users.add(&mut names, name, rules).map_err(AclError::Directive)?;
        }
        Ok(users)
    }

    /// Adds the user of a line. `names` are those of the lines before it.
    fn add(&mut self, names: &mut BTreeSet<String>, name: &[u8], rules: &[&[u8]]) -> Result<(), LineError> {
        let name = str::from_utf8(name).map_err(|_| LineError::User(UserError::Name))?;
        if !names.insert(name.to_owned()) {
            return Err(LineError::Twice(name.to_owned()));
        }
        self.put(Self::create(name, rules, self.channels).map_err(UserError::for_log)?);
        Ok(())
    }

    /// What `ACL SETUSER` makes of the user with this name, or of a new one. The table stays as it is.
    ///
    /// # Errors
    /// If the name or a rule is not valid, or if there is no room.
    pub fn changed(&self, name: &str, rules: &[&[u8]]) -> Result<User, UserError> {
        if rules.iter().map(|rule| rule.len() + 1).sum::<usize>() > MOST_BYTES {
            return Err(UserError::Long);
        }
        let user = match self.get(name.as_bytes()) {
            Some(user) => user.changed(rules, self.channels)?,
            None if name.len() > MOST_NAME => return Err(UserError::Long),
            None if self.others.len() + 1 >= MOST_USERS => return Err(UserError::Many),
            None => Self::create(name, rules, self.channels)?,
        };
        if user.line().len() > MOST_BYTES { Err(UserError::Long) } else { Ok(user) }
    }

    /// The user that these rules alone define. [`User::definition`] and [`User::words`] are such rules. With `channels` it
    /// begins with all channels.
    ///
    /// # Errors
    /// If the name or a rule is not valid.
    pub fn create(name: &str, rules: &[&[u8]], channels: bool) -> Result<User, UserError> {
        if name.is_empty() || has_space(name.as_bytes()) {
            return Err(UserError::Name);
        }
        if [kv_core::control::USER, kv_core::control::REPLICATION_USER].contains(&name) {
            return Err(UserError::Reserved(name.to_owned()));
        }
        Ok(User::new(name, channels).changed(rules, channels)?)
    }

    /// Adds a user, in the place of the one with its name if there is one.
    pub(crate) fn put(&mut self, user: User) {
        if user.name() == DEFAULT {
            self.default = Arc::new(user);
        } else {
            self.others.insert(user.name().to_owned(), Arc::new(user));
        }
    }

    /// Removes a user. Returns whether there was one. The user `default` always stays.
    pub fn remove(&mut self, name: &str) -> bool {
        self.others.remove(name).is_some()
    }

    /// The user with this name.
    #[must_use]
    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        if name == DEFAULT.as_bytes() {
            return Some(&self.default);
        }
        self.others.get(str::from_utf8(name).ok()?)
    }

    /// All users, by their names.
    pub fn all(&self) -> impl Iterator<Item = &Arc<User>> {
        let others = self.others.values();
        let before = others.clone().take_while(|user| user.name() < DEFAULT);
        let after = others.skip_while(|user| user.name() < DEFAULT);
        before.chain([&self.default]).chain(after)
    }

    /// Whether clients can use the node without logging in.
    #[must_use]
    pub fn are_open(&self) -> bool {
        self.default.is_open()
    }

    /// The user of clients that have not logged in.
    #[must_use]
    pub fn default_user(&self) -> &Arc<User> {
        &self.default
    }

    /// `CONFIG SET requirepass`: changes the password of the user `default`. An empty one means that no password is
    /// needed.
    pub fn set_password(&mut self, password: &str) {
        Arc::make_mut(&mut self.default).set_password(password);
    }

    /// `CONFIG SET acl-pubsub-default`: whether users that are created from now on may use all channels.
    pub fn set_channels(&mut self, all: bool) {
        self.channels = all;
    }

    /// Whether there is a user with this name.
    #[must_use]
    pub fn have(&self, name: &[u8]) -> bool {
        self.get(name).is_some()
    }

    /// The user with this name, if the password is correct.
    #[must_use]
    pub fn log_in(&self, name: &[u8], password: &[u8]) -> Option<&Arc<User>> {
        self.get(name).filter(|user| user.lets_in(password))
    }
}
