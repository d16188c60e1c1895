//! Hash field expiry, called *lapse* in identifiers.
//!
//! Reads hide expired fields. The fields are removed by the expiry cycle or when a command writes to them.
//! The master replicates either the removal or a command that overwrites the field, so a replica reaches the
//! same state regardless of its clock.

use super::{At, Change, ExpiryMode, ExpirySearch, Keyspace, WrongType};
use crate::value::{Hash, Unexpired};

/// Maximum number of pending load requests for cold hashes with expired fields.
const WANTED: usize = 256;

/// What happened to a set of expired fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lapse {
    /// The fields were removed.
    Removed,
    /// The command that set the fields also removed them, because their expiry time was in the past.
    SetInPast,
    /// The fields were overwritten. The overwriting command is replicated instead of a removal.
    Overwritten,
}

/// Fields of one hash that were removed because they had expired.
#[derive(Debug, PartialEq, Eq)]
pub struct Lapsed {
    /// The database.
    pub db: usize,
    /// The key of the hash.
    pub key: Box<[u8]>,
    /// The fields.
    pub fields: Vec<Box<[u8]>>,
    /// Whether the hash became empty, so that the key was removed too.
    pub was_last: bool,
    /// What happened to the fields.
    pub how: Lapse,
}

impl Lapsed {
    /// The command that removes the fields.
    #[must_use]
    pub fn command(&self) -> Vec<&[u8]> {
        [&b"HDEL"[..], &self.key].into_iter().chain(self.fields.iter().map(AsRef::as_ref)).collect()
    }
}

impl Keyspace {
    /// The hash that `key` holds, without fields that have expired. The key is removed first if it has expired.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    #[inline]
    pub fn read_hash(&mut self, at: At, key: &[u8]) -> Result<Option<Unexpired<'_>>, WrongType> {
        let now = if self.expiry == ExpiryMode::Ignore { 0 } else { at.now };
        Ok(self.read_value::<Hash>(at, key)?.map(|hash| Unexpired::new(hash, now)))
    }

    /// The number of hashes with expiring fields in a database.
    #[inline]
    #[must_use]
    pub fn expiring_hashes(&self, db: usize) -> usize {
        self.db(db).map_or(0, |db| db.hashes.len())
    }

    /// Whether any database has hashes with expiring fields.
    #[must_use]
    pub fn has_expiring_fields(&self) -> bool {
        (0..self.dbs.len()).any(|db| self.expiring_hashes(db) > 0)
    }

    /// Removes any of `fields` that have expired. Commands call this before writing to the fields.
    #[inline]
    pub fn lapse_if_due<'f>(&mut self, at: At, key: &[u8], fields: impl Iterator<Item = &'f [u8]>) {
        self.lapse(at, key, self.due(at, key, fields));
    }

    /// Records that a command is about to overwrite `fields`, and returns how many of them have expired. The
    /// command must be replicated in a form that does not depend on their old values or TTLs.
    #[inline]
    pub fn overwrite_due<'f>(&mut self, at: At, key: &[u8], fields: impl Iterator<Item = &'f [u8]>) -> usize {
        let fields = self.due(at, key, fields);
        let count = fields.len();
        if count > 0 {
            self.lapsed.push(Lapsed {
                db: at.db,
                key: key.into(),
                fields,
                was_last: false,
                how: Lapse::Overwritten,
            });
        }
        count
    }

    /// Returns the expired fields among `fields`, without duplicates.
    #[inline]
    pub(crate) fn due<'f>(
        &self,
        at: At,
        key: &[u8],
        fields: impl Iterator<Item = &'f [u8]>,
    ) -> Vec<Box<[u8]>> {
        if self.expiring_hashes(at.db) == 0 || self.expiry == ExpiryMode::Ignore {
            return Vec::new();
        }
        let hash = self.peek_value::<Hash>(at, key).ok().flatten();
        let Some(hash) = hash.filter(|hash| Unexpired::new(hash, at.now).hides_any()) else {
            return Vec::new();
        };
        let is_due = |field: &&[u8]| hash.expiry(field).is_some_and(|time| (1..at.now).contains(&time));
        let mut due: Vec<Box<[u8]>> = fields.filter(is_due).map(Box::from).collect();
        due.sort_unstable();
        due.dedup();
        due
    }

    /// Removes `fields` as expired, regardless of their expiry times.
    pub fn lapse(&mut self, at: At, key: &[u8], fields: Vec<Box<[u8]>>) {
        self.lapse_as(Lapse::Removed, at, key, fields);
    }

    /// Like [`Keyspace::lapse`]. `how` determines which notifications are sent.
    pub(crate) fn lapse_as(&mut self, how: Lapse, at: At, key: &[u8], mut fields: Vec<Box<[u8]>>) {
        if fields.is_empty() {
            return;
        }
        let removal = self.modify_silently(at, key, |hash: &mut Hash| {
            fields.retain(|field| hash.remove(field));
            hash.is_empty()
        });
        if let (Ok(Some(was_last)), false) = (removal, fields.is_empty()) {
            self.watches.mark(at.db, key, Change::Written);
            self.lapsed.push(Lapsed { db: at.db, key: key.into(), fields, was_last, how });
        }
    }

    /// Removes up to `budget` expired fields, earliest first within each database. Does nothing unless the
    /// mode is [`ExpiryMode::Delete`]. Sets `round` in the result if no expired fields remain.
    pub fn expire_fields(&mut self, now: u64, budget: usize) -> ExpirySearch {
        let mut removed = 0;
        for db in (0..self.dbs.len()).filter(|_| budget > 0) {
            let Some(found) = self.db(db).filter(|_| self.expiry == ExpiryMode::Delete) else { continue };
            let is_live = |slot| self.staged.is_none() || !self.is_staged(slot);
            let records = found.hashes.due(now).filter(|record| is_live(record.slot()));
            // While key groups change, a key can still be stored in its previous slot.
            let due =
                records.flat_map(|record| found.keys_of(record)).filter(|key| is_live(self.groups.slot(key)));
            let keys: Vec<Box<[u8]>> = due.take(budget - removed).map(Box::from).collect();
            for key in keys {
                let at = At { db, now };
                self.expire_if_due(at, &key);
                if self.peek_entry(at, &key).is_some_and(|entry| entry.is_cold()) {
                    self.wanted.extend((self.wanted.len() < WANTED).then_some((db, key)));
                    continue;
                }
                self.begin_command();
                let hash = self.peek_value::<Hash>(at, &key).ok().flatten();
                let fields = hash.into_iter().flat_map(|hash| hash.expired(now));
                let fields: Vec<_> = fields.take(budget - removed).map(Box::from).collect();
                let count = fields.len();
                self.lapse(at, &key, fields);
                // A hash with a corrupt chunk keeps its expired fields, and must not use up the budget and starve other
                // hashes.
                removed += self.end_command(db, std::iter::once(&*key)).map_or(1, |()| count.max(1));
                if removed >= budget {
                    return ExpirySearch { looked_at: removed, expired: removed, round: false };
                }
            }
        }
        ExpirySearch { looked_at: removed, expired: removed, round: true }
    }

    /// Returns the expired fields removed since the last call. The caller must propagate their removal before
    /// the effects of the command that triggered it.
    pub fn take_lapsed(&mut self) -> Vec<Lapsed> {
        std::mem::take(&mut self.lapsed)
    }
}
