//! Redis-compatible dataset digests, used to check whether two servers hold the same data.
//!
//! Source: Redis's `debug.c`.

use sha1::{Digest as _, Sha1};

#[allow(deprecated)]
pub use crate::compat::digest::*;
use crate::keyspace::{At, Keyspace, ResidentEntry};
use crate::resp::format_shortest;
use crate::value::stream::StreamId;
use crate::value::{Element, Unreadable, ValueRef};

/// A 20-byte digest. For unordered data such as sets, it is independent of insertion order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest([u8; 20]);

impl std::fmt::Display for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl Digest {
    /// Mixes in unordered data.
    fn add(&mut self, bytes: &[u8]) {
        let hash: [u8; 20] = Sha1::digest(bytes).into();
        self.0.iter_mut().zip(hash).for_each(|(byte, other)| *byte ^= other);
    }

    /// Mixes in ordered data.
    fn append(&mut self, bytes: &[u8]) {
        self.add(bytes);
        self.0 = Sha1::digest(self.0).into();
    }

    fn pair(first: &[u8], second: &[u8]) -> Self {
        let mut pair = Self::default();
        pair.append(first);
        pair.append(second);
        pair
    }

    fn append_value(&mut self, entry: &ResidentEntry<'_>) {
        let kind: u32 = match entry.value {
            ValueRef::Str { .. } => 0,
            ValueRef::List(_) => 1,
            ValueRef::Set(_) => 2,
            ValueRef::ZSet(_) => 3,
            ValueRef::Hash(_) => 4,
            ValueRef::Module(_) => 5,
            ValueRef::Stream(_) => 6,
        };
        self.append(&kind.to_be_bytes());
        match entry.value {
            value
                if !matches!(value, ValueRef::Stream(_))
                    && let Some(chunked) = value.chunked() =>
            {
                chunked.each(|element| match element {
                    Element::One(item) if matches!(value, ValueRef::List(_)) => self.append(item),
                    Element::One(member) => self.add(member),
                    Element::Scored(member, score) => {
                        self.add(&Self::pair(member, format_shortest(score).as_bytes()).0)
                    }
                    Element::Pair(field, value) | Element::Expiring(field, value, _) => {
                        self.add(&Self::pair(field, value).0)
                    }
                })
            }
            ValueRef::Str { bytes, .. } => self.append(bytes),
            ValueRef::List(list) => list.iter().for_each(|item| self.append(&item)),
            ValueRef::Set(set) => set.iter().for_each(|member| self.add(&member)),
            ValueRef::ZSet(set) => {
                let pairs = set.iter();
                pairs.for_each(|(score, member)| {
                    self.add(&Self::pair(&member, format_shortest(score).as_bytes()).0)
                });
            }
            ValueRef::Hash(hash) => {
                hash.iter().for_each(|(field, value)| self.add(&Self::pair(&field, &value).0));
            }
            ValueRef::Module(value) => value.digest(&mut |bytes| self.append(bytes)),
            ValueRef::Stream(stream) => {
                for entry in stream.entries(StreamId::MIN, StreamId::MAX) {
                    self.append(format!("{}.{}", entry.id.ms, entry.id.seq).as_bytes());
                    entry
                        .fields()
                        .flat_map(|(field, value)| [field, value])
                        .for_each(|text| self.append(&text));
                }
            }
        }
        if entry.expire_at != 0 {
            self.add(b"!!expire!!");
        }
    }
}

/// The digest of a key's value, without the key's name.
#[must_use]
#[doc(hidden)]
pub fn of_entry(entry: &ResidentEntry<'_>) -> Digest {
    let mut digest = Digest::default();
    digest.append_value(entry);
    digest
}

/// The digest of all databases. Returns the empty digest if a value on disk cannot be read.
#[must_use]
pub fn of_all(keyspace: &Keyspace, now: u64) -> Digest {
    try_of_all(keyspace, now).unwrap_or_default()
}

/// The digest of all databases.
///
/// # Errors
/// If a value on disk cannot be read.
pub fn try_of_all(keyspace: &Keyspace, now: u64) -> Result<Digest, Unreadable> {
    let mut digest = Digest::default();
    for db in (0..keyspace.databases()).filter(|db| keyspace.len(*db) > 0) {
        digest.append(&u32::try_from(db).unwrap_or(u32::MAX).to_be_bytes());
        for entry in keyspace.iter(At { db, now }) {
            let mut whole = Digest::default();
            whole.append(entry.key);
            keyspace.with_resident(&entry, |entry| whole.append_value(entry))?;
            digest.add(&whole.0);
        }
    }
    Ok(digest)
}
