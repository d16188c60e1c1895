//! Parses ACL rules.

use std::collections::BTreeSet;
use std::num::IntErrorKind;

use bitflags::bitflags;
use kv_types::directive::split_args;
use sha2::{Digest as _, Sha256};

/// The SHA-256 of a password.
pub(super) type Digest = [u8; 32];

bitflags! {
    /// The access that a command requires to a key, or that a key pattern grants.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) struct Access: u8 {
        const READ = 1;
        const WRITE = 2;
    }
}

/// Why a rule was rejected. The messages match Valkey's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// There is no such command or category.
    #[error("Unknown command or category name in ACL")]
    Unknown,
    /// The rule is unknown or incomplete.
    #[error("Syntax error")]
    Syntax,
    /// A key pattern follows a rule that allows all keys.
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. Try \
         'resetkeys' to start with an empty list of patterns"
    )]
    IdleKeys,
    /// A channel pattern follows a rule that allows all channels.
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. Try \
         'resetchannels' to start with an empty list of channels"
    )]
    IdleChannels,
    /// `<` or `!` for a password that the user does not have.
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    /// `#` or `!` without a hash.
    #[error(
        "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
    )]
    Hash,
    /// A first-argument rule on a subcommand, such as `+config|get|port`.
    #[error("Allowing first-arg of a subcommand is not supported")]
    FirstOfSubcommand,
    /// The database number is out of range.
    #[error("The provided database ID is out of range")]
    Database,
    /// A selector has no closing parenthesis.
    #[error("Unmatched parenthesis in acl selector")]
    Open,
}

/// A rejected rule. The message never contains a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{rule}': {problem}")]
pub struct RuleError {
    /// The rule, with any password replaced by dots.
    pub rule: String,
    /// The reason.
    pub problem: Problem,
}

impl RuleError {
    pub(super) fn new(rule: &[u8], problem: Problem) -> Self {
        let mut words = Vec::new();
        for word in rule.split(u8::is_ascii_whitespace) {
            // A password may contain spaces, so redact the rest of the rule as well.
            if let Some(sign @ (b'>' | b'<' | b'#' | b'!')) = word.iter().find(|byte| !b"(\"'".contains(byte))
            {
                words.push(format!("{}...", char::from(*sign)));
                break;
            }
            words.push(String::from_utf8_lossy(word).into_owned());
        }
        Self { rule: words.join(" "), problem }
    }
}

/// A parsed ACL rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// A rule that is accepted but has no effect.
    Nothing,
    /// `on`, `off`
    On(bool),
    /// `nopass`
    NoPassword,
    /// `resetpass`
    ResetPasswords,
    /// `>password`, `#hash`
    Password(Digest),
    /// `<password`, `!hash`
    WithoutPassword(Digest),
    /// `reset`
    Reset,
    /// `(...)`
    Selector(Vec<Right>),
    /// `clearselectors`
    ClearSelectors,
    /// A rule that is also valid inside a selector.
    Right(Right),
}

/// A rule that grants or revokes a permission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Right {
    /// `+@all`, `-@all`
    AllCommands(bool),
    /// `+name`, `-name`: a command, a subcommand, a category (`@name`), or a command with its first argument.
    Command(bool, String),
    /// `allkeys`, `resetkeys`
    AllKeys(bool),
    /// `~pattern`, `%R~pattern`
    Keys(Access, Vec<u8>),
    /// `allchannels`, `resetchannels`
    AllChannels(bool),
    /// `&pattern`
    Channels(Vec<u8>),
    /// `alldbs`, `resetdbs`, `db=1,2`; `None` means all.
    Databases(Option<BTreeSet<usize>>),
}

impl Rule {
    /// Parses a rule, without checking that the commands in it exist.
    pub fn parse(text: &[u8]) -> Result<Self, Problem> {
        Ok(match text.to_ascii_lowercase().as_slice() {
            // RESTORE payloads are always validated.
            b"" | b"sanitize-payload" | b"skip-sanitize-payload" => Self::Nothing,
            b"on" => Self::On(true),
            b"off" => Self::On(false),
            b"nopass" => Self::NoPassword,
            b"resetpass" => Self::ResetPasswords,
            b"reset" => Self::Reset,
            b"clearselectors" => Self::ClearSelectors,
            _ => match text {
                [b'>', password @ ..] => Self::Password(Sha256::digest(password).into()),
                [b'#', hash @ ..] => Self::Password(digest(hash)?),
                [b'<', password @ ..] => Self::WithoutPassword(Sha256::digest(password).into()),
                [b'!', hash @ ..] => Self::WithoutPassword(digest(hash)?),
                [b'(', inner @ .., b')'] => {
                    let words = split_args(inner).map_err(|_| Problem::Syntax)?;
                    Self::Selector(words.iter().map(|word| Right::parse(word)).collect::<Result<_, _>>()?)
                }
                _ => Self::Right(Right::parse(text)?),
            },
        })
    }
}

impl Right {
    fn parse(text: &[u8]) -> Result<Self, Problem> {
        let lower = text.to_ascii_lowercase();
        Ok(match lower.as_slice() {
            b"allcommands" | b"+@all" => Self::AllCommands(true),
            b"nocommands" | b"-@all" => Self::AllCommands(false),
            b"allkeys" => Self::AllKeys(true),
            b"resetkeys" => Self::AllKeys(false),
            b"allchannels" | b"&*" => Self::AllChannels(true),
            b"resetchannels" => Self::AllChannels(false),
            b"alldbs" => Self::Databases(None),
            b"resetdbs" => Self::Databases(Some(BTreeSet::new())),
            [b'd', b'b', b'=', list @ ..] => Self::Databases(Some(databases(list)?)),
            [sign @ (b'+' | b'-'), name @ ..] => {
                let name = String::from_utf8(plain(name)?).map_err(|_| Problem::Unknown)?;
                Self::Command(*sign == b'+', name)
            }
            _ => match text {
                [b'&', pattern @ ..] => Self::Channels(plain(pattern)?),
                [b'~', pattern @ ..] => Self::keys(Access::all(), pattern)?,
                [b'%', rest @ ..] => {
                    // A trailing ~ may be omitted.
                    let end = rest.iter().position(|byte| *byte == b'~').unwrap_or(rest.len());
                    let (letters, pattern) = rest.split_at_checked(end).ok_or(Problem::Syntax)?;
                    let access = match letters.to_ascii_lowercase().as_slice() {
                        b"r" => Access::READ,
                        b"w" => Access::WRITE,
                        b"rw" | b"wr" => Access::all(),
                        _ => return Err(Problem::Syntax),
                    };
                    Self::keys(access, pattern.strip_prefix(b"~").unwrap_or(pattern))?
                }
                _ => return Err(Problem::Syntax),
            },
        })
    }

    fn keys(access: Access, pattern: &[u8]) -> Result<Self, Problem> {
        match pattern {
            b"*" if access.is_all() => Ok(Self::AllKeys(true)),
            _ => Ok(Self::Keys(access, plain(pattern)?)),
        }
    }
}

/// Copies the text, or fails if it cannot be written as a single token.
fn plain(text: &[u8]) -> Result<Vec<u8>, Problem> {
    if has_space(text) { Err(Problem::Syntax) } else { Ok(text.to_vec()) }
}

/// Whether the text contains whitespace or a NUL byte, which would prevent parsing it back.
pub(super) fn has_space(text: &[u8]) -> bool {
    text.iter().any(|byte| matches!(byte, b'\t'..=b'\r' | b' ' | 0))
}

fn databases(list: &[u8]) -> Result<BTreeSet<usize>, Problem> {
    let one = |text: &[u8]| {
        let text = str::from_utf8(text).map_err(|_| Problem::Syntax)?;
        let number: i64 = text.parse().map_err(|error: std::num::ParseIntError| match error.kind() {
            IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => Problem::Database,
            _ => Problem::Syntax,
        })?;
        let max = i64::from(i32::MAX);
        usize::try_from(number).ok().filter(|_| number <= max).ok_or(Problem::Database)
    };
    list.split(|byte| *byte == b',').map(one).collect()
}

/// Decodes a hex password hash.
fn digest(hex: &[u8]) -> Result<Digest, Problem> {
    let digit = |byte: &u8| match byte {
        b'0'..=b'9' => Ok(byte - b'0'),
        b'a'..=b'f' => Ok(byte - b'a' + 10),
        _ => Err(Problem::Hash),
    };
    let digits: Vec<u8> = hex.iter().map(digit).collect::<Result<_, _>>()?;
    let (pairs, rest) = digits.as_chunks();
    let bytes: Vec<u8> = pairs.iter().map(|[high, low]| high * 16 + low).collect();
    bytes.try_into().ok().filter(|_| rest.is_empty()).ok_or(Problem::Hash)
}

/// Joins selectors that span several arguments, such as `(+get`, `~a)`.
pub(super) fn join_selectors(words: &[&[u8]]) -> Result<Vec<Vec<u8>>, RuleError> {
    let (mut rules, mut start): (Vec<Vec<u8>>, Option<&[u8]>) = (Vec::new(), None);
    for word in words {
        match (start, rules.last_mut()) {
            (Some(_), Some(selector)) => {
                selector.push(b' ');
                selector.extend_from_slice(word);
                start = start.filter(|_| !word.ends_with(b")"));
            }
            _ => {
                start = Some(*word).filter(|word| word.starts_with(b"(") && !word.ends_with(b")"));
                rules.push(word.to_vec());
            }
        }
    }
    start.map_or(Ok(rules), |start| Err(RuleError::new(start, Problem::Open)))
}

/// Checks the syntax of the rules.
pub(super) fn check(words: &[&[u8]]) -> Result<(), RuleError> {
    let wrong = |rule: &Vec<u8>| Rule::parse(rule).err().map(|problem| RuleError::new(rule, problem));
    join_selectors(words)?.iter().find_map(wrong).map_or(Ok(()), Err)
}
