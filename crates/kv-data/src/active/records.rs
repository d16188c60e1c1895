//! Adds the [records](kv_crdt::lifetime) of a key's lifetime to client writes. These are written only once all
//! sites have been [upgraded](super::is_upgraded).

use kv_crdt::lifetime::{self, Record};
use kv_crdt::note::Note;
use kv_crdt::{Change, Delta, Dot, Kind, Place};

use super::copy::removal;
use super::eviction::evicted;
use super::is_upgraded;
use super::key::Key;
use super::write::Dots;
use crate::keyspace::{Keyspace, Layer};

impl Dots {
    /// Extends a delta that changes part of a key with a creation record, unless the key has one or is a whole value.
    pub(super) fn describe(&mut self, keyspace: &Keyspace, key: &Key<'_>, delta: &mut Delta<'_>) {
        let Some(entry) = key.name.entry(keyspace, Layer::Keys).filter(|_| is_upgraded(keyspace)) else {
            return;
        };
        let is_new = key.kind.is_none();
        if !is_new && key.kind != Some(Kind::Whole) && entry.expire_at != 0 {
            self.note = Some(Note::ExpiresAt(entry.expire_at));
        }
        // Declaring an incomplete key complete would make other sites remove the missing elements.
        let may_be_incomplete = !is_new && evicted(keyspace, key.slot).is_some();
        let has_start =
            key.header.whole.winner().is_some() || key.header.lifetime().creations().next().is_some();
        if !has_start && !may_be_incomplete {
            let (dot, mut change) = (self.next(), removal(Place::EXPIRY, []));
            change.adds.push(
                Record::Creation { since: if is_new { dot.time } else { 0 } }.atom(dot, entry.expire_at),
            );
            delta.changes.push(change);
        }
    }

    /// Extends a delta with a TTL write. TTL writes from before the key's creation stay, because they may belong to an
    /// earlier key that is still alive at another site.
    pub(super) fn write_ttl(&mut self, key: &Key<'_>, expire_at: u64, delta: &mut Delta<'_>) {
        let lifetime = key.header.lifetime();
        let mut change = removal(Place::EXPIRY, lifetime.ttl_writes().map(|(atom, _)| atom.dot));
        // A replaced TTL may be the only evidence that another site has extended an earlier key. A value that
        // a client has set replaces that key, and the new TTL must not appear to be older than the value.
        let has_value = key.header.whole.winner().is_some();
        let running = lifetime.ttl_writes().filter(|(atom, since)| {
            !has_value
                && *since != 0
                && lifetime::expire_at(atom).is_some_and(|time| !(1..self.now).contains(&time))
        });
        let since = running.map(|(_, since)| since).fold(lifetime.since(), u64::min);
        change.adds.push(Record::Ttl { since }.atom(self.next(), expire_at));
        delta.changes.push(change);
        self.note = None;
    }

    /// Adds the records for a non-mergeable value, whose dot must be generated afterwards. Without `owner`, the site
    /// takes the key over.
    pub(super) fn link(&mut self, site: u32, expire_at: u64, owner: Option<Dot>, records: &mut Change<'_>) {
        records.removes.retain(|dot| Some(*dot) != owner);
        let owner = owner.unwrap_or_else(|| {
            let dot = self.next();
            records.adds.push(Record::Owner { site }.atom(dot, expire_at));
            dot
        });
        records.adds.push(Record::Link { owner }.atom(self.next(), expire_at));
    }
}
