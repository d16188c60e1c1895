//! Reports keys read on replicas to the master, whose LRU or LFU policy would otherwise evict exactly those
//! keys as unused.
//!
//! A replica collects the keys and appends one `KV-USED:db:key count` pair per key to an acknowledgement.
//! Nodes that do not recognise the name ignore the pair.

use foldhash::HashMap;

use crate::command::{Args, CommandSpec, Flags};
use crate::keyspace::{At, Tracking};
use crate::replication::ParentLink;
use crate::server::{ClientKey, Server};

const PREFIX: &[u8] = b"KV-USED:";

/// Collected keys are flushed early once their names total this many bytes. Longer keys are not reported.
const MAX_BYTES: usize = 64 << 10;

/// No keys are reported while this many bytes are queued for the upstream.
const MAX_UNSENT: usize = 4 << 20;

/// Maximum number of accesses counted per key between two acknowledgements. The LFU counter is logarithmic,
/// so more would add little.
const MAX_USES: u8 = 32;

/// Read commands that do not count as a key access, even on a master.
const NO_USE: [&str; 7] = ["exists", "type", "ttl", "pttl", "expiretime", "pexpiretime", "object"];

/// Keys read since the last report to the upstream.
#[derive(Debug, Default)]
pub(super) struct Uses {
    /// Access counts, keyed by the name used in the acknowledgement.
    counts: HashMap<Box<[u8]>, u8>,
    bytes: usize,
    name: Vec<u8>,
}

impl Uses {
    fn add(&mut self, db: usize, key: &[u8], count: u8) {
        self.name.clear();
        for part in [PREFIX, itoa::Buffer::new().format(db).as_bytes(), b":", key] {
            self.name.extend_from_slice(part);
        }
        if let Some(earlier) = self.counts.get_mut(self.name.as_slice()) {
            *earlier = earlier.saturating_add(count);
        } else {
            self.bytes += self.name.len();
            self.counts.insert(self.name.as_slice().into(), count);
        }
    }
}

impl Server {
    /// Records the keys read by a client command on this replica.
    pub(in crate::server) fn note_uses(&mut self, key: ClientKey, spec: &CommandSpec, args: Args<'_>) {
        if self.keyspace.tracking() != Tracking::Off
            && let Some(client) =
                self.clients.get(key).filter(|client| !client.no_touch || spec.name == "touch")
            && spec.flags.contains(Flags::READONLY)
            && !NO_USE.contains(&spec.name)
        {
            let db = client.db;
            for index in spec.keys.indices(args) {
                self.note_use(db, args.at(index), 1);
            }
        }
    }

    fn note_use(&mut self, db: usize, key: &[u8], count: u8) {
        let has_parent = self.replication.link.as_ref().is_some_and(|link| link.parent.is_some());
        if has_parent && self.storage.memory_limit(&self.tunables).is_some() && key.len() <= MAX_BYTES {
            self.replication.uses.add(db, key, count);
            if self.replication.uses.bytes >= MAX_BYTES {
                self.send_uses();
            }
        }
    }

    /// Sends the collected key accesses to the upstream and clears them.
    pub(super) fn send_uses(&mut self) {
        if self.replication.uses.counts.is_empty() {
            return;
        }
        let counts = std::mem::take(&mut self.replication.uses).counts;
        let link = self.replication.link.as_ref().filter(|link| link.parent.is_some());
        let client = link.and_then(ParentLink::client).and_then(|key| self.clients.get(key));
        if client.is_some_and(|client| client.output.len() < MAX_UNSENT) {
            let pairs: Vec<_> = counts.into_iter().map(|(name, count)| (name, count.to_string())).collect();
            let words: Vec<&[u8]> =
                pairs.iter().flat_map(|(name, count)| [&**name, count.as_bytes()]).collect();
            self.send_ack_with(&words);
        }
    }

    /// Handles a pair from a replica's acknowledgement. If it names a key, the access is recorded locally and
    /// forwarded to this node's upstream.
    pub(crate) fn hear_use(&mut self, name: &[u8], count: u64) {
        let Some((db, key)) = key_of(name) else { return };
        let count = u8::try_from(count).unwrap_or(u8::MAX).min(MAX_USES);
        let at = At { db, now: self.clock.unix_ms };
        // Accessing an expired key would delete it, and this path would not replicate the deletion.
        if self.keyspace.peek_entry(at, key).is_none() {
            return;
        }
        let times = if self.keyspace.tracking() == Tracking::Recency { 1 } else { count };
        for _ in 0..times {
            self.keyspace.use_entry(at, key);
        }
        self.note_use(db, key, count);
    }
}

/// Parses the database number and key from a `KV-USED:db:key` name.
fn key_of(name: &[u8]) -> Option<(usize, &[u8])> {
    let mut parts = name.strip_prefix(PREFIX)?.splitn(2, |byte| *byte == b':');
    Some((std::str::from_utf8(parts.next()?).ok()?.parse().ok()?, parts.next()?))
}
