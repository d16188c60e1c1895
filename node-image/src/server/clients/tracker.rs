//! Per-client `CLIENT TRACKING` options and state.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use crate::command::CommandError;
use crate::server::ClientKey;

/// Memory overhead of a prefix with one listener, excluding the prefix bytes.
const OVERHEAD: usize = 128;
/// Per-listener memory cost of a prefix: a reference into the shared table.
const REFERENCE: usize = 24;

/// Which keys a client receives invalidations for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// All keys that the client has read.
    #[default]
    Reads,
    /// Only keys read immediately after `CLIENT CACHING YES`.
    OptIn,
    /// All keys read, except immediately after `CLIENT CACHING NO`.
    OptOut,
    /// All keys that match one of the client's prefixes.
    Broadcast,
}

/// The command that `CLIENT CACHING` applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::server) enum Exception {
    #[default]
    None,
    Next,
    Present,
}

/// The options of `CLIENT TRACKING ON`.
#[derive(Debug, Default)]
pub struct Wishes<'a> {
    /// Which keys to track.
    pub mode: Mode,
    /// ID and key of the client that invalidations are redirected to.
    pub redirect: Option<(u64, ClientKey)>,
    /// Skip invalidations caused by the client's own writes.
    pub no_loop: bool,
    /// The prefixes to add.
    pub prefixes: Vec<&'a [u8]>,
}

/// State of a client with tracking enabled.
#[derive(Debug, Default)]
pub struct Tracker {
    /// Which keys to track.
    pub mode: Mode,
    /// ID and key of the client that invalidations are redirected to.
    pub redirect: Option<(u64, ClientKey)>,
    /// The redirect target was found to have disconnected.
    pub is_broken: bool,
    /// Skip invalidations caused by the client's own writes.
    pub no_loop: bool,
    pub(in crate::server) prefixes: BTreeSet<Arc<[u8]>>,
    pub(in crate::server) exception: Exception,
    bytes: usize,
}

impl Tracker {
    /// Applies the options of `CLIENT TRACKING ON`. The prefixes may use up to `max` bytes. `listen` is
    /// called with each new prefix and returns the copy to store. Fails without changing anything if the
    /// prefixes overlap or are too large.
    pub(in crate::server) fn adopt(
        &mut self,
        options: &Wishes<'_>,
        max: usize,
        listen: impl FnMut(Arc<[u8]>) -> Arc<[u8]>,
    ) -> Result<(), CommandError> {
        let overlaps = |one: &[u8], kind: &str, other: &[u8]| {
            let (one, other) = (String::from_utf8_lossy(one), String::from_utf8_lossy(other));
            CommandError::text(format!(
                "ERR Prefix '{one}' overlaps with {kind} prefix '{other}'. Prefixes for a single client must not overlap."
            ))
        };
        let (mut new, mut bytes) = (BTreeSet::new(), self.bytes);
        for prefix in &options.prefixes {
            if let Some(other) = overlap(&self.prefixes, prefix) {
                return Err(overlaps(prefix, "an existing", other));
            }
            if let Some(other) = overlap(&new, prefix) {
                return Err(overlaps(other, "another provided", prefix));
            }
            bytes += prefix.len() + OVERHEAD;
            if bytes > max {
                return Err(CommandError::text("ERR the prefixes are larger than client-query-buffer-limit"));
            }
            new.insert(Arc::from(*prefix));
        }
        if options.mode == Mode::Broadcast && new.is_empty() {
            new.insert(Arc::default());
        }
        self.prefixes.extend(new.into_iter().map(listen));
        (self.mode, self.redirect, self.no_loop) = (options.mode, options.redirect, options.no_loop);
        (self.bytes, self.is_broken) = (bytes, false);
        Ok(())
    }

    /// The prefixes, in order.
    pub fn prefixes(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.prefixes.iter().map(AsRef::as_ref)
    }

    /// Memory that the prefixes would use if they were not shared with other clients. Limits are based on
    /// this value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The portion of [`Tracker::bytes`] that is in the table shared by all clients. As in Valkey, `tot-mem`
    /// excludes it.
    pub(in crate::server) fn shared_bytes(&self) -> usize {
        self.bytes.saturating_sub(self.prefixes.len() * REFERENCE)
    }

    /// `CLIENT CACHING`: overrides the mode for the next command, or for the rest of the current transaction.
    pub fn make_exception(&mut self, in_transaction: bool) {
        self.exception = if in_transaction { Exception::Present } else { Exception::Next };
    }

    /// Whether `CLIENT CACHING` is in effect.
    #[must_use]
    pub fn has_exception(&self) -> bool {
        self.exception != Exception::None
    }

    /// Called before each request outside a transaction, with the command's name. `CLIENT` and `ASKING` only
    /// set up the next command, so they do not consume a `CLIENT CACHING` override.
    pub(in crate::server) fn begin_request(&mut self, name: &str) {
        self.exception = match self.exception {
            Exception::Next if matches!(name, "client" | "asking") => Exception::Next,
            Exception::Next => Exception::Present,
            Exception::Present | Exception::None => Exception::None,
        };
    }

    /// Whether the client caches the keys that the current command reads.
    pub(in crate::server) fn caches_reads(&self) -> bool {
        match self.mode {
            Mode::Reads => true,
            Mode::OptIn => self.has_exception(),
            Mode::OptOut => !self.has_exception(),
            Mode::Broadcast => false,
        }
    }
}

/// Finds a member of `prefixes` that starts with `new` or is a prefix of it. The members must not overlap
/// each other.
pub(in crate::server) fn overlap<'a>(prefixes: &'a BTreeSet<Arc<[u8]>>, new: &[u8]) -> Option<&'a [u8]> {
    let before = prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(new))).next_back();
    let after = prefixes.range::<[u8], _>((Bound::Included(new), Bound::Unbounded)).next();
    let found = before.filter(|it| new.starts_with(it)).or(after.filter(|it| it.starts_with(new)));
    found.map(AsRef::as_ref)
}
