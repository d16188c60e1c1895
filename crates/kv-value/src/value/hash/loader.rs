//! Loads a hash with field TTLs. Inserting a field into a block takes linear time, so the fields of a small hash are
//! collected first and the block is written once.

use smallvec::SmallVec;

use super::{Form, Hash, OVERSIZED};
use crate::value::element::Encoded;
use crate::value::timed::{OVERSIZED_UP_TO, Timed, order_of};
use crate::value::{Limits, Text};

type Bytes = SmallVec<[u8; 32]>;

/// Builds a hash from fields in any order. If a field is repeated, its last occurrence wins.
#[derive(Debug)]
pub struct HashLoader {
    /// Stays empty unless it is a table.
    hash: Hash,
    limits: Limits,
    /// The fields for the block, with their values and expiry times.
    pending: Vec<(Bytes, Bytes, u64)>,
    /// A lower bound for the size of the block.
    size: usize,
    is_oversized: bool,
}

impl HashLoader {
    /// Starts from an empty hash, whose shape is kept if the fields allow it.
    #[must_use]
    pub fn new(hash: Hash) -> Self {
        let is_oversized = hash.shape() == OVERSIZED;
        Self { hash, limits: Limits::current(), pending: Vec::new(), size: 0, is_oversized }
    }

    /// Adds a field with its expiry time (0 for no TTL).
    pub fn add(&mut self, field: &[u8], value: &[u8], expire_at: u64) {
        self.size += field.len() + Encoded::text(value).body.len();
        self.is_oversized |= self.limits.is_long_in_hash(field, value);
        if matches!(self.hash.0, Form::Table(_))
            || self.pending.len() >= self.limits.hash_entries
            || (self.is_oversized && self.size > OVERSIZED_UP_TO)
        {
            self.table().set_expiring(field, value, expire_at);
        } else {
            self.pending.push((Bytes::from_slice(field), Bytes::from_slice(value), expire_at));
        }
    }

    /// Converts the hash to a table, and returns it with all fields added so far.
    pub fn table(&mut self) -> &mut Hash {
        self.hash.table();
        for (field, value, expire_at) in std::mem::take(&mut self.pending) {
            self.hash.set_expiring(&field, &value, expire_at);
        }
        &mut self.hash
    }

    /// The hash so far, if it has become a table.
    pub fn large(&mut self) -> Option<&mut Hash> {
        matches!(self.hash.0, Form::Table(_)).then_some(&mut self.hash)
    }

    /// Returns the complete hash.
    #[must_use]
    pub fn finish(mut self) -> Hash {
        if self.large().is_some() || self.has_duplicates() {
            return std::mem::take(self.table());
        }
        self.pending.sort_by_key(|(.., expire_at)| order_of(*expire_at));
        let entries =
            self.pending.iter().map(|(field, value, time)| (Text::Bytes(field), Text::Bytes(value), *time));
        let mut hash = Hash(Form::Timed(Timed::new(entries, self.is_oversized)));
        hash.grow_if_too_large();
        hash
    }

    fn has_duplicates(&self) -> bool {
        let mut names: SmallVec<[&[u8]; 16]> =
            self.pending.iter().map(|(field, ..)| field.as_slice()).collect();
        names.sort_unstable();
        names.dedup();
        names.len() < self.pending.len()
    }
}
