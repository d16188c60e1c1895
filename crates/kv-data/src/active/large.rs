//! Reads a large string, list, stream or module value in chunks, while clients continue to edit it.

use std::borrow::Cow;
use std::path::Path;
use std::sync::Arc;

use kv_crdt::chunk::Location;
use kv_crdt::{Delta, Dot, Kind, Place};

use super::stored::{Name, kind_of, shared};
use crate::keyspace::{Keyspace, Layer};
use crate::resp::{Budget, Limits, Parsed, Request, RequestParser, Shortfall};
use crate::transfer::{CHUNK, Large, Sent};

/// Returns the dot and size of a key's whole value if that value is larger than a chunk.
pub(super) fn large_value(keyspace: &Keyspace, name: Name<'_>) -> Option<(Dot, usize)> {
    let value = name.entry(keyspace, Layer::Keys)?.value;
    let bytes = Some(value.memory()).filter(|bytes| kind_of(value) == Kind::Whole && *bytes > CHUNK)?;
    Some((shared(&name.header(keyspace).0.whole)?, bytes))
}

/// Whether a [`ValueReader`] for the key exists. A list supports only one reader at a time.
pub(super) fn is_being_read(keyspace: &Keyspace, at: &Location) -> bool {
    let mut all = keyspace.active().into_iter().flat_map(|active| &active.being_read);
    all.any(|other| other.upgrade().is_some_and(|other| *other == *at))
}

#[derive(Debug)]
pub(super) struct ValueReader {
    pub at: Arc<Location>,
    /// The atom whose value results from all commands, including the queued edits.
    pub dot: Dot,
    /// Set if reading has failed for lack of memory.
    pub shortfall: Option<Shortfall>,
    large: Large,
}

/// The next commands that build a value.
pub(super) struct Commands {
    pub commands: Vec<Vec<Cow<'static, [u8]>>>,
    pub is_last: bool,
}

impl ValueReader {
    /// Returns `None` if the value must be sent whole. Queued commands overflow to files in `directory`.
    pub(super) fn begin(
        keyspace: &mut Keyspace,
        name: Name<'_>,
        directory: &Path,
        check: Budget,
    ) -> Option<Self> {
        let dot = large_value(keyspace, name)?.0;
        let large = Large::begin(keyspace, name.db, name.key, &mut Vec::new())?.bounded(directory, check);
        let at = Arc::new(Location::new(name.db, name.key, &Place::WHOLE));
        let being_read = &mut keyspace.active_mut().being_read;
        being_read.retain(|other| other.strong_count() > 0);
        being_read.push(Arc::downgrade(&at));
        Some(Self { at, dot, shortfall: None, large })
    }

    /// Queues the commands of a delta if it edits this value. Returns whether it does.
    pub(super) fn queue_edit(&mut self, delta: &Delta<'_>) -> bool {
        let edit = delta.edit.as_ref().filter(|edit| edit.base == self.dot);
        let Some((edit, value)) = edit.zip(delta.whole_value()) else { return false };
        for words in &edit.commands {
            self.large.keep(&words.iter().map(AsRef::as_ref).collect::<Vec<_>>());
        }
        self.dot = value.dot;
        true
    }

    pub(super) fn large(&self) -> &Large {
        &self.large
    }

    /// Returns `None` if the value was replaced or removed, or cannot be read.
    pub(super) fn step(&mut self, keyspace: &mut Keyspace) -> Option<Commands> {
        let is_current = shared(&Name::of(&self.at).header(keyspace).0.whole) == Some(self.dot);
        let (mut bytes, mut sent) = (Vec::new(), if is_current { Sent::Part } else { Sent::Lost });
        while sent == Sent::Part && bytes.is_empty() {
            sent = self.large.step(keyspace, &mut bytes);
        }
        if !matches!(sent, Sent::Part | Sent::All) {
            self.shortfall = self.large.shortfall();
            self.large.release(keyspace);
            return None;
        }
        let (mut parser, mut request) = (RequestParser::default(), Request::default());
        let (limits, mut start, mut commands) = (Limits::trusted(u32::MAX as usize), 0, Vec::new());
        while let Ok(Parsed::Complete) = parser.parse(&bytes, start, &limits, &mut request) {
            let words = request.args.iter().filter_map(|word| bytes.get(word.clone()));
            // The TTL is part of the atom.
            if words.clone().next() != Some(b"PEXPIREAT") {
                commands.push(words.map(|word| word.to_vec().into()).collect());
            }
            start = request.end;
        }
        Some(Commands { commands, is_last: sent == Sent::All })
    }
}
