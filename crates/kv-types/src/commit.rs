//! The Git commit that a binary was built from.
//!
//! The commit is compiled only into each binary's `main`, which passes it to [`set`]. This avoids rebuilding
//! the libraries for every commit.

use std::fmt;
use std::sync::OnceLock;

use crate::VERSION;

/// Number of hash digits shown, as in Redis.
const DIGITS: usize = 8;

static OWN: OnceLock<Commit> = OnceLock::new();

/// A Git commit, displayed as `1a2b3c4d`, `1a2b3c4d-dirty` or `unknown`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    digits: Option<&'static str>,
    is_dirty: bool,
}

impl Commit {
    /// Parses a hash with an optional `-dirty` suffix for uncommitted changes. Anything else yields an
    /// unknown commit.
    fn parse(text: &'static str) -> Self {
        let hash = text.strip_suffix("-dirty").unwrap_or(text);
        let digits = hash.get(..DIGITS).filter(|_| hash.bytes().all(|byte| byte.is_ascii_hexdigit()));
        Self { digits, is_dirty: digits.is_some() && hash != text }
    }

    /// Formats the commit like the `sha=` field of `redis-server --version`: `1a2b3c4d:0`, or `:1` if dirty.
    /// An unknown hash is all zeros.
    #[must_use]
    pub fn as_in_redis(self) -> String {
        format!("{}:{}", self.digits.unwrap_or("00000000"), u8::from(self.is_dirty))
    }
}

impl fmt::Display for Commit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}{}", self.digits.unwrap_or("unknown"), if self.is_dirty { "-dirty" } else { "" })
    }
}

/// Sets this binary's commit from the build-time output of `scripts/build/commit`. Only the first call has an
/// effect.
pub fn set(text: Option<&'static str>) {
    OWN.get_or_init(|| text.map(Commit::parse).unwrap_or_default());
}

/// The commit that this binary was built from. Unknown until [`set`] is called.
#[must_use]
pub fn get() -> Commit {
    OWN.get().copied().unwrap_or_default()
}

/// Version and commit of this binary, as in `0.2.0 (commit 1a2b3c4d)`. Call [`set`] first.
#[must_use]
pub fn version() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| format!("{VERSION} (commit {})", get()))
}

#[cfg(test)]
mod tests {
    use super::Commit;

    #[test]
    fn a_commit_is_shown_short_and_anything_else_as_unknown() {
        for (text, shown, as_in_redis) in [
            ("1a2b3c4d5e6f708192a3b4c5d6e7f8091a2b3c4d", "1a2b3c4d", "1a2b3c4d:0"),
            ("1a2b3c4d5e6f708192a3b4c5d6e7f8091a2b3c4d-dirty", "1a2b3c4d-dirty", "1a2b3c4d:1"),
            ("1a2b3c4d", "1a2b3c4d", "1a2b3c4d:0"),
            ("", "unknown", "00000000:0"),
            ("-dirty", "unknown", "00000000:0"),
            ("1a2b", "unknown", "00000000:0"),
            ("1a2b3c4d and more", "unknown", "00000000:0"),
            ("1234567é", "unknown", "00000000:0"),
        ] {
            let commit = Commit::parse(text);
            assert_eq!(
                (commit.to_string(), commit.as_in_redis()),
                (shown.into(), as_in_redis.into()),
                "{text}"
            );
        }
    }
}
