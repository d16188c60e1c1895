//! What one client has asked to be told (`CLIENT TRACKING`).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::prefixes::overlap;
use crate::command::CommandError;
use crate::server::ClientKey;

/// The memory of a prefix that has one listener, besides its bytes.
const OVERHEAD: usize = 128;
/// What a prefix takes of each listener: a reference into the node's table.
const REFERENCE: usize = 24;

/// The keys that a client hears of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// All keys that it has read.
    #[default]
    Reads,
    /// The keys that it has read directly after `CLIENT CACHING YES`.
    OptIn,
    /// The keys that it has read, except directly after `CLIENT CACHING NO`.
    OptOut,
    /// All keys that begin with one of its prefixes.
    Broadcast,
}

/// The command that `CLIENT CACHING` applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Exception {
    #[default]
    None,
    Next,
    Present,
}

/// The options of `CLIENT TRACKING ON`.
#[derive(Debug, Default)]
pub struct Wishes<'a> {
    /// The keys to hear of.
    pub mode: Mode,
    /// The id and the key of the client that gets the messages instead.
    pub redirect: Option<(u64, ClientKey)>,
    /// The client does not hear of its own writes.
    pub no_loop: bool,
    /// The prefixes to add.
    pub prefixes: Vec<&'a [u8]>,
}

/// The state of a client that caches keys.
#[derive(Debug, Default)]
pub struct Tracker {
    /// The keys to hear of.
    pub mode: Mode,
    /// The id and the key of the client that gets the messages instead.
    pub redirect: Option<(u64, ClientKey)>,
    /// A message found that this client has gone.
    pub is_broken: bool,
    /// The client does not hear of its own writes.
    pub no_loop: bool,
    pub(super) prefixes: BTreeSet<Arc<[u8]>>,
    pub(super) exception: Exception,
    bytes: usize,
}

impl Tracker {
    /// Takes the options of `CLIENT TRACKING ON`. The prefixes may take `most` bytes. `listen` gets each new one, and returns the
    /// copy to keep.
    /// Fails if prefixes overlap or are too large. Nothing changes then.
    pub(super) fn adopt(
        &mut self,
        wishes: &Wishes<'_>,
        most: usize,
        listen: impl FnMut(Arc<[u8]>) -> Arc<[u8]>,
    ) -> Result<(), CommandError> {
        let overlaps = |one: &[u8], kind: &str, other: &[u8]| {
            let (one, other) = (String::from_utf8_lossy(one), String::from_utf8_lossy(other));
            CommandError::text(format!(
                "ERR Prefix '{one}' overlaps with {kind} prefix '{other}'. Prefixes for a single client must not overlap."
            ))
        };
        let (mut new, mut bytes) = (BTreeSet::new(), self.bytes);
        for prefix in &wishes.prefixes {
            if let Some(other) = overlap(&self.prefixes, prefix) {
                return Err(overlaps(prefix, "an existing", other));
            }
            if let Some(other) = overlap(&new, prefix) {
                return Err(overlaps(other, "another provided", prefix));
            }
            bytes += prefix.len() + OVERHEAD;
            if bytes > most {
                return Err(CommandError::text("ERR the prefixes are larger than client-query-buffer-limit"));
            }
            new.insert(Arc::from(*prefix));
        }
        if wishes.mode == Mode::Broadcast && new.is_empty() {
            new.insert(Arc::default());
        }
        self.prefixes.extend(new.into_iter().map(listen));
        (self.mode, self.redirect, self.no_loop) = (wishes.mode, wishes.redirect, wishes.no_loop);
        (self.bytes, self.is_broken) = (bytes, false);
        Ok(())
    }

    /// The prefixes, in order.
    pub fn prefixes(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.prefixes.iter().map(AsRef::as_ref)
    }

    /// Bytes that the prefixes take if no other client has them. Limits go by this.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The part of [`Tracker::bytes`] in the node's table, which all clients share. As in Valkey, `tot-mem` leaves it out.
    pub(in crate::server) fn shared_bytes(&self) -> usize {
        self.bytes.saturating_sub(self.prefixes.len() * REFERENCE)
    }

    /// `CLIENT CACHING`: the next command is an exception from the mode. Within a transaction the rest of it is.
    pub fn make_exception(&mut self, in_transaction: bool) {
        self.exception = if in_transaction { Exception::Present } else { Exception::Next };
    }

    /// Whether `CLIENT CACHING` is in effect.
    #[must_use]
    pub fn has_exception(&self) -> bool {
        self.exception != Exception::None
    }

    /// Called before each request outside of a transaction. `name` is its command. `CLIENT` and `ASKING` only prepare
    /// another command, so an exception waits for that one.
    pub(in crate::server) fn begin_request(&mut self, name: &str) {
        self.exception = match self.exception {
            Exception::Next if matches!(name, "client" | "asking") => Exception::Next,
            Exception::Next => Exception::Present,
            Exception::Present | Exception::None => Exception::None,
        };
    }

    /// Whether the client caches what the present command reads.
    pub(super) fn caches_reads(&self) -> bool {
        match self.mode {
            Mode::Reads => true,
            Mode::OptIn => self.has_exception(),
            Mode::OptOut => !self.has_exception(),
            Mode::Broadcast => false,
        }
    }
}
