//! An ACL user's credentials and permissions.

use sha2::{Digest as _, Sha256};

use super::request::{Denial, Needs, Reason, Request, looks_up};
use super::rule::{Digest, Problem, Rule, RuleError, join_selectors};
use super::selector::Selector;

/// A user and its permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    name: String,
    on: bool,
    /// The user can log in with any password, or without one.
    nopass: bool,
    passwords: Vec<Digest>,
    /// The root selector, built from the rules outside parentheses.
    root: Selector,
    /// Additional selectors, built from the rules in parentheses.
    others: Vec<Selector>,
    /// True if no selector allows everything. Cached because every request checks it.
    limited: bool,
}

impl User {
    /// Creates a user with no permissions, except for all channels if `channels` is set.
    #[must_use]
    pub fn new(name: &str, channels: bool) -> Self {
        Self {
            name: name.to_owned(),
            on: false,
            nopass: false,
            passwords: Vec::new(),
            root: Selector::new(channels),
            others: Vec::new(),
            limited: true,
        }
    }

    /// Creates the `default` user for a configuration that does not define it. The user has all permissions
    /// and requires `password` unless it is empty.
    #[must_use]
    pub fn default_with(password: &str) -> Self {
        let rules: [&[u8]; 4] = [b"on", b"~*", b"&*", b"+@all"];
        let new = Self::new("default", true);
        let mut user = new.changed(&rules, true).unwrap_or(new);
        user.set_password(password);
        user
    }

    /// Replaces all of the user's passwords. An empty string means that no password is required.
    pub fn set_password(&mut self, password: &str) {
        self.nopass = password.is_empty();
        self.passwords.clear();
        if !self.nopass {
            self.passwords.push(Sha256::digest(password).into());
        }
    }

    /// Creates a user from a complete list of rules.
    ///
    /// # Errors
    /// Fails on the first invalid rule.
    pub fn parse(name: &str, rules: &[&str], channels: bool) -> Result<Self, RuleError> {
        let rules: Vec<_> = rules.iter().map(|rule| rule.as_bytes()).collect();
        Self::new(name, channels).changed(&rules, channels)
    }

    /// Returns a copy of the user with these rules applied. If `channels` is set, new selectors allow all
    /// channels (`acl-pubsub-default`).
    ///
    /// # Errors
    /// Fails on the first invalid rule.
    pub fn changed(&self, rules: &[&[u8]], channels: bool) -> Result<Self, RuleError> {
        let mut user = self.clone();
        for rule in join_selectors(rules)? {
            let applied = Rule::parse(&rule).and_then(|rule| user.apply(rule, channels));
            applied.map_err(|problem| RuleError::new(&rule, problem))?;
        }
        let has_all = user.all_selectors().any(Selector::allows_all);
        Ok(Self { limited: !has_all, ..user })
    }

    fn apply(&mut self, rule: Rule, channels: bool) -> Result<(), Problem> {
        match rule {
            Rule::Nothing => {}
            Rule::On(on) => self.on = on,
            Rule::NoPassword => (self.nopass, self.passwords) = (true, Vec::new()),
            Rule::ResetPasswords => (self.nopass, self.passwords) = (false, Vec::new()),
            Rule::Password(password) => {
                self.nopass = false;
                if !self.passwords.contains(&password) {
                    self.passwords.push(password);
                }
            }
            Rule::WithoutPassword(password) => {
                let place = self.passwords.iter().position(|known| *known == password);
                self.passwords.remove(place.ok_or(Problem::NoSuchPassword)?);
            }
            Rule::Reset => *self = Self::new(&self.name, channels),
            Rule::ClearSelectors => self.others.clear(),
            Rule::Selector(rights) => {
                let mut selector = Selector::new(channels);
                rights.iter().try_for_each(|right| selector.apply(right))?;
                self.others.push(selector);
            }
            Rule::Right(right) => self.root.apply(&right)?,
        }
        Ok(())
    }

    /// The name of the user.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The root selector, built from the rules outside parentheses.
    #[must_use]
    pub fn root(&self) -> &Selector {
        &self.root
    }

    /// Additional selectors, built from the rules in parentheses.
    #[must_use]
    pub fn selectors(&self) -> &[Selector] {
        &self.others
    }

    fn all_selectors(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.others)
    }

    /// The authentication flags: `on` or `off`, and `nopass` if set.
    #[must_use]
    pub fn flags(&self) -> Vec<&'static str> {
        let nopass = self.nopass.then_some("nopass");
        std::iter::once(if self.on { "on" } else { "off" }).chain(nopass).collect()
    }

    /// The hex-encoded password hashes.
    pub fn passwords(&self) -> impl ExactSizeIterator<Item = String> {
        let hex = |hash: &Digest| hash.iter().map(|byte| format!("{byte:02x}")).collect();
        self.passwords.iter().map(hex)
    }

    /// The rules that define the user. Each selector is a single item.
    #[must_use]
    pub fn words(&self) -> Vec<Vec<u8>> {
        let mut words: Vec<_> = self.flags().into_iter().map(|flag| flag.as_bytes().to_vec()).collect();
        words.extend(self.passwords().map(|hash| format!("#{hash}").into_bytes()));
        words.extend(self.root.words());
        let selector = |selector: &Selector| {
            let words: Vec<_> = selector.words().iter().map(|word| quoted(word)).collect();
            [b"(", words.join(&b' ').as_slice(), b")"].concat()
        };
        words.extend(self.others.iter().map(selector));
        words
    }

    /// The rules that define the user, in one line, as `ACL LIST` shows them after its name.
    #[must_use]
    pub fn definition(&self) -> Vec<u8> {
        self.words().join(&b' ')
    }

    /// The line that defines the user in an `aclfile`, without a line break.
    #[must_use]
    pub fn line(&self) -> Vec<u8> {
        [b"user ", self.name.as_bytes(), b" ", &self.definition()].concat()
    }

    /// Whether the user may use a channel or subscribe to a channel pattern.
    #[must_use]
    pub fn may_use_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.all_selectors().any(|selector| selector.allows_channel(channel, is_pattern))
    }

    /// Whether the user has any restrictions. If not, permission checks can be skipped.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.limited
    }

    /// Whether the user is enabled.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.on
    }

    /// Whether the user is enabled and needs no password. For `default`, this means that clients need not
    /// authenticate.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.on && self.nopass
    }

    /// Whether the user can authenticate with this password. The comparison is constant-time.
    #[must_use]
    pub fn lets_in(&self, password: &[u8]) -> bool {
        let given: Digest = Sha256::digest(password).into();
        let same = |known: &Digest| known.iter().zip(given).fold(0, |sum, (a, b)| sum | (a ^ b)) == 0;
        let known = self.passwords.iter().fold(false, |found, known| found | same(known));
        self.on && (self.nopass || known)
    }

    /// Authorizes a request. A single selector must allow the whole request.
    ///
    /// # Errors
    /// Returns the missing permission.
    pub fn check(&self, request: &Request<'_>) -> Result<(), Denial> {
        let needs = Needs::of(request);
        let mut worst = Denial { reason: Reason::Database, at: 0 };
        for selector in self.all_selectors() {
            match selector.check(request, &needs) {
                Ok(()) => return Ok(()),
                Err(denial) => worst = worst.max(denial),
            }
        }
        Err(worst)
    }

    /// Checks that SORT may look up keys by pattern, which requires read access to all keys.
    ///
    /// # Errors
    /// Returns the name of the denied option.
    pub fn check_lookups(&self, request: &Request<'_>) -> Result<(), &'static str> {
        let Some(option) = looks_up(request) else { return Ok(()) };
        let needs = Needs::of(request);
        let may = |selector: &Selector| selector.reads_all() && selector.check(request, &needs).is_ok();
        if self.all_selectors().any(may) { Ok(()) } else { Err(option) }
    }
}

/// Quotes a selector token if it could not otherwise be parsed back.
fn quoted(word: &[u8]) -> Vec<u8> {
    if !word.ends_with(b")") && !word.iter().any(|byte| b"\"'".contains(byte)) {
        return word.to_vec();
    }
    let mut quoted = vec![b'"'];
    for byte in word {
        if b"\"\\".contains(byte) {
            quoted.push(b'\\');
        }
        quoted.push(*byte);
    }
    quoted.push(b'"');
    quoted
}
