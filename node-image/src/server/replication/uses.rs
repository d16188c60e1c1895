//! Tells the master which keys are read at its replicas. Otherwise LRU and LFU would evict just these keys as unused.
//!
//! A replica collects the keys, and adds a pair `KV-USED:db:key count` for each to an acknowledgement. A node that does not know
//! this name skips the pair.

use foldhash::HashMap;

use crate::command::{Args, CommandSpec, Flags};
use crate::keyspace::{At, Tracking};
use crate::replication::ParentLink;
use crate::server::{ClientKey, Server};

const PREFIX: &[u8] = b"KV-USED:";

/// Keys are sent early when their names have this many bytes. A longer key is left out.
const MOST_BYTES: usize = 64 << 10;

/// While this many bytes wait for the parent, it is told of no keys.
const MOST_UNSENT: usize = 4 << 20;

/// The most uses of a key that count between two acknowledgements. The counter of LFU is logarithmic, so more would add little.
const MOST_USES: u8 = 32;

/// The reads that are no use of their key, at a master either.
const NO_USE: [&str; 7] = ["exists", "type", "ttl", "pttl", "expiretime", "pexpiretime", "object"];

/// The keys that were read since the parent was last told.
#[derive(Debug, Default)]
pub(super) struct Uses {
    /// How often each key was used, by its name in an acknowledgement.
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
    /// Notes the keys of a command that a client runs at this replica.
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
        if has_parent && self.memory_limit().is_some() && key.len() <= MOST_BYTES {
            self.replication.uses.add(db, key, count);
            if self.replication.uses.bytes >= MOST_BYTES {
                self.send_uses();
            }
        }
    }

    /// Tells the parent of the keys that were read, and forgets them.
    pub(super) fn send_uses(&mut self) {
        if self.replication.uses.counts.is_empty() {
            return;
        }
        let counts = std::mem::take(&mut self.replication.uses).counts;
        let link = self.replication.link.as_ref().filter(|link| link.parent.is_some());
        let client = link.and_then(ParentLink::client).and_then(|key| self.clients.get(key));
        if client.is_some_and(|client| client.output.len() < MOST_UNSENT) {
            let pairs: Vec<_> = counts.into_iter().map(|(name, count)| (name, count.to_string())).collect();
            let words: Vec<&[u8]> =
                pairs.iter().flat_map(|(name, count)| [&**name, count.as_bytes()]).collect();
            self.send_ack_with(&words);
        }
    }

    /// Takes a pair of a replica's acknowledgement. If it names a key, the key counts as used here, and at this node's parent.
    pub(crate) fn hear_use(&mut self, name: &[u8], count: u64) {
        let Some((db, key)) = key_of(name) else { return };
        let count = u8::try_from(count).unwrap_or(u8::MAX).min(MOST_USES);
        let at = At { db, now: self.clock.unix_ms };
        // A look at an expired key would remove it, and nothing here would replicate that.
        if self.keyspace.peek(at, key).is_none() {
            return;
        }
        let times = if self.keyspace.tracking() == Tracking::Recency { 1 } else { count };
        for _ in 0..times {
            self.keyspace.use_key(at, key);
        }
        self.note_use(db, key, count);
    }
}

/// The database and the key in the name of a pair.
fn key_of(name: &[u8]) -> Option<(usize, &[u8])> {
    let mut parts = name.strip_prefix(PREFIX)?.splitn(2, |byte| *byte == b':');
    Some((std::str::from_utf8(parts.next()?).ok()?.parse().ok()?, parts.next()?))
}
