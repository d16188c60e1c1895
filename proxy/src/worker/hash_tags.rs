//! Notices the key prefixes whose requests rely on hash tags, so that no key group is suggested for them.

use std::time::Instant;

use kv_data::command::Args;
use kv_types::key_groups::advice::{MOST_PREFIXES, prefix, tag_dependent_prefix};
use kv_types::slot::hash_tag;

use super::hub::Hub;
use crate::freshness::Micros;
use crate::plan::Handling;
use crate::shared::lock;
use crate::stats::SAMPLED;
use crate::table::Command;

/// How often a worker reports a prefix that is in constant use.
const REFRESH: Micros = 600_000_000;

/// Above this rate, [`Hub::sample_hash_tags`] starts to skip requests.
const EXAMINED_PER_SECOND: u32 = 1000;

/// Hashes of the prefixes that a worker has examined recently. They spare most requests the shared lock.
pub(super) struct Seen {
    hashes: [u64; 256],
    /// The current second, and the number of requests in it that may be skipped.
    requests: (u64, u32),
}

impl Default for Seen {
    fn default() -> Self {
        Self { hashes: [0; 256], requests: (0, 0) }
    }
}

impl Seen {
    /// Returns whether the hash is new.
    fn insert(&mut self, hash: u64) -> bool {
        let [index, ..] = hash.to_le_bytes();
        self.hashes.get_mut(usize::from(index)).is_some_and(|entry| std::mem::replace(entry, hash) != hash)
    }
}

impl Hub {
    /// Like [`Self::note_hash_tags`], for a command outside a transaction. A sample suffices for scripts, whose keys
    /// the masters also record, and for commands that the proxy would split if a group separated their keys.
    #[inline]
    pub(super) fn sample_hash_tags(&mut self, command: &Command, args: Args<'_>) {
        let may_skip = command.runs_script || matches!(command.handling, Handling::Split(_));
        if !may_skip || self.is_sampled() {
            self.note_hash_tags(command, args);
        }
    }

    fn is_sampled(&mut self) -> bool {
        let ((second, count), now) = (self.seen_tags.requests, self.now / 1_000_000);
        let count = if second == now { count.saturating_add(1) } else { 1 };
        self.seen_tags.requests = (now, count);
        count <= EXAMINED_PER_SECOND || self.random.u32(..).is_multiple_of(SAMPLED)
    }

    /// Examines a command whose keys must share a slot with each other, or with the rest of a transaction or script.
    #[inline(never)]
    pub(super) fn note_hash_tags(&mut self, command: &Command, args: Args<'_>) {
        if command.reads_only && matches!(command.handling, Handling::Split(_)) {
            return;
        }
        for key in command.keys(args).iter().take(MOST_PREFIXES).map(|at| args.at(*at)) {
            let tag = hash_tag(key);
            let dependent = if !command.has_keys() {
                // A shard channel would not follow the keys with its tag into a group.
                prefix(tag)
            } else if tag.len() < key.len() && self.is_unseen(key, tag) {
                tag_dependent_prefix(key)
            } else {
                None
            };
            if let Some(prefix) = dependent {
                lock(&self.shared.advice).note_tag_dependent(prefix, Instant::now());
            }
        }
    }

    fn is_unseen(&mut self, key: &[u8], tag: &[u8]) -> bool {
        let name =
            key.split(|byte| matches!(byte, b':' | b'{')).find(|it| !it.is_empty()).unwrap_or_default();
        let variant = self.now / REFRESH * 2 + u64::from(tag.starts_with(name));
        !key.starts_with(b"{") && self.seen_tags.insert(self.shared.hash(name) ^ variant)
    }
}
