//! The user table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kv_protocol::users::{DEFAULT, MOST_USERS};

use super::rule::{Problem, RuleError, has_space};
use super::{AclError, LineError, User};

/// Maximum combined size of a user's name and rules in `ACL SETUSER`, in bytes.
const MAX_BYTES: usize = 256 << 10;

/// Maximum length of a new username in `ACL SETUSER`. A cluster also retains the names of deleted users.
const MAX_NAME: usize = 256;

/// Why a user cannot be created or changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    /// The name could not be parsed back from a file.
    #[error("Usernames can't contain spaces or null characters")]
    Name,
    /// The name is reserved for the operator or the nodes, which are not ACL users.
    #[error("The name '{0}' is reserved for the operator and the nodes of a cluster")]
    Reserved(String),
    /// A rule is not valid.
    #[error("Error in ACL rule {0}")]
    Rule(#[from] RuleError),
    /// The name or the rules are too long.
    #[error("A username is limited to {MAX_NAME} bytes, and a user's rules to {} kB", MAX_BYTES >> 10)]
    Long,
    /// There are too many users.
    #[error("The limit of {MOST_USERS} users has been reached: delete some with ACL DELUSER")]
    Many,
}

impl UserError {
    /// Redacts an unparsable rule. In a file, it may be a password that is missing its `>`.
    pub(super) fn for_log(mut self) -> Self {
        if let Self::Rule(RuleError { rule, problem: Problem::Syntax }) = &mut self {
            "...".clone_into(rule);
        }
        self
    }
}

/// All ACL users. The operator and the nodes authenticate with a separate password.
///
/// Each client holds a reference to its [`User`], which the server replaces when the user changes.
#[derive(Clone, Debug)]
pub struct Users {
    default: Arc<User>,
    others: BTreeMap<String, Arc<User>>,
    /// Whether new users may use all channels (`acl-pubsub-default`).
    channels: bool,
}

impl Users {
    /// Creates a table with only the `default` user. An empty password means that none is required.
    #[must_use]
    pub fn with_password(password: &str) -> Self {
        Self { default: Arc::new(User::default_with(password)), others: BTreeMap::new(), channels: false }
    }

    /// Parses an ACL file. `channels` controls whether new users may use all channels (`acl-pubsub-default`).
    /// `password` applies to the `default` user unless the file defines that user.
    ///
    /// # Errors
    /// Fails on the first invalid line.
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
            // Concatenated files may each start with a byte order mark.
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

    /// Parses `user` directives. Each line is a name followed by rules.
    ///
    /// # Errors
    /// Fails on the first invalid line.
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

    /// Adds the user defined by one line. `names` contains the names from earlier lines.
    fn add(&mut self, names: &mut BTreeSet<String>, name: &[u8], rules: &[&[u8]]) -> Result<(), LineError> {
        let name = str::from_utf8(name).map_err(|_| LineError::User(UserError::Name))?;
        if !names.insert(name.to_owned()) {
            return Err(LineError::Twice(name.to_owned()));
        }
        self.put(Self::create(name, rules, self.channels).map_err(UserError::for_log)?);
        Ok(())
    }

    /// Returns the new or updated user that `ACL SETUSER` would produce, without modifying the table.
    ///
    /// # Errors
    /// Fails if the name or a rule is invalid, or if a limit is exceeded.
    pub fn changed(&self, name: &str, rules: &[&[u8]]) -> Result<User, UserError> {
        if rules.iter().map(|rule| rule.len() + 1).sum::<usize>() > MAX_BYTES {
            return Err(UserError::Long);
        }
        let user = match self.get(name.as_bytes()) {
            Some(user) => user.changed(rules, self.channels)?,
            None if name.len() > MAX_NAME => return Err(UserError::Long),
            None if self.others.len() + 1 >= MOST_USERS => return Err(UserError::Many),
            None => Self::create(name, rules, self.channels)?,
        };
        if user.line().len() > MAX_BYTES { Err(UserError::Long) } else { Ok(user) }
    }

    /// Creates a user from a complete list of rules, such as [`User::definition`] or [`User::words`] returns.
    /// If `channels` is set, the user starts with access to all channels.
    ///
    /// # Errors
    /// Fails if the name or a rule is invalid.
    pub fn create(name: &str, rules: &[&[u8]], channels: bool) -> Result<User, UserError> {
        if name.is_empty() || has_space(name.as_bytes()) {
            return Err(UserError::Name);
        }
        if [kv_protocol::control::USER, kv_protocol::control::REPLICATION_USER].contains(&name) {
            return Err(UserError::Reserved(name.to_owned()));
        }
        Ok(User::new(name, channels).changed(rules, channels)?)
    }

    /// Inserts a user, replacing any user with the same name.
    pub(crate) fn put(&mut self, user: User) {
        if user.name() == DEFAULT {
            self.default = Arc::new(user);
        } else {
            self.others.insert(user.name().to_owned(), Arc::new(user));
        }
    }

    /// Removes a user and returns whether it existed. The `default` user is never removed.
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

    /// All users, sorted by name.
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

    /// The user that unauthenticated clients run as.
    #[must_use]
    pub fn default_user(&self) -> &Arc<User> {
        &self.default
    }

    /// `CONFIG SET requirepass`: changes the `default` user's password. An empty string means that no
    /// password is required.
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
