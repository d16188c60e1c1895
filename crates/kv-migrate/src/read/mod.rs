//! Reads keys from a server, and turns them into the same kind of commands as [`kv_data::transfer`].
//!
//! Values are read in pages with the commands of their type, which every server has and which never block it for long.
//! A value that changes meanwhile can be inconsistent, so the caller must read changed keys again.

pub(crate) mod dump;
pub(crate) mod pages;
pub(crate) mod stream;

use std::collections::VecDeque;

use kv_source::{Connection, Header, Kind};

use self::pages::Cursor;
use crate::error::{Error, Result};
use crate::unix_ms;

/// The expected size of the replies that a server must buffer at a time.
const MAX_REPLIES: u64 = 4 << 20;

/// Requests are written before any reply is read, so they must fit in the socket buffers.
const MAX_REQUESTS: usize = 64 << 10;

/// Receives the commands for one key.
pub(crate) type Visit<'a> = &'a mut dyn FnMut(&[&[u8]]) -> Result<()>;

/// The optional commands that a server has.
#[derive(Clone, Copy)]
pub(crate) struct Features {
    pub can_dump: bool,
    pub has_expiry_times: bool,
    pub has_field_ttls: bool,
}

impl Features {
    pub fn of(connection: &mut Connection, can_dump: bool) -> Result<Self> {
        // If the command exists but is denied, reading a hash must fail rather than lose TTLs.
        let field_ttls = connection.attempt("HPEXPIRETIME kvcluster:probe FIELDS 1 probe")?;
        Ok(Self {
            can_dump,
            has_expiry_times: connection.permits("PEXPIRETIME kvcluster:probe")?,
            has_field_ttls: field_ttls.err().is_none_or(|message| !message.to_uppercase().starts_with("ERR")),
        })
    }

    /// Queues the two requests that [`Self::entry`] reads.
    pub fn request_entry(self, connection: &mut Connection, key: &[u8]) {
        connection.push(&[b"TYPE", key]);
        connection.push(&[if self.has_expiry_times { b"PEXPIRETIME" } else { b"PTTL" }, key]);
    }

    pub fn entry(self, connection: &mut Connection) -> Result<Entry> {
        let Header::Status(name) = connection.header()? else { return Err(connection.unexpected().into()) };
        let expire_at = match connection.integer()? {
            -2 => return Ok(Entry::Missing),
            ..0 => 0,
            time if self.has_expiry_times => time.unsigned_abs().max(1),
            ttl => unix_ms().saturating_add(ttl.unsigned_abs()).min(i64::MAX.unsigned_abs()),
        };
        Ok(match Kind::of(&name, self.can_dump) {
            Some(kind) => Entry::Value { kind, expire_at },
            None if name == "none" => Entry::Missing,
            None => Entry::Unsupported(name),
        })
    }
}

/// What a server has under a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Missing,
    /// The key was replaced while it was being read.
    Changed,
    Unsupported(String),
    /// `expire_at` is in Unix milliseconds, or 0 for no expiry.
    Value {
        kind: Kind,
        expire_at: u64,
    },
}

/// Returns false if reading `key` failed because it was deleted or replaced.
pub(crate) fn is_intact(key: &[u8], outcome: Result<()>) -> Result<bool> {
    let Err(Error::Request(kv_source::Error::Refused { message, .. })) = &outcome else {
        return outcome.map(|()| true);
    };
    if ["WRONGTYPE", "NOGROUP", "no such key", "wrong Redis type"].iter().any(|text| message.contains(text)) {
        Ok(false)
    } else if message.starts_with("ERR") {
        Err(Error::Unreadable { key: key.to_vec(), cause: message.clone() })
    } else {
        outcome.map(|()| true)
    }
}

pub(crate) struct Reader {
    pub connection: Connection,
    pub features: Features,
    /// The recent average size of the first page of a value.
    first_page: u64,
}

impl Reader {
    pub fn new(connection: Connection, features: Features) -> Self {
        Self { connection, features, first_page: MAX_REPLIES / 8 }
    }

    /// Passes the commands that recreate each value to `visit`, with the index of the key. Streams, Bloom filters and
    /// TTLs are left to the caller. `pace` is called with the number of bytes after each round trip.
    pub fn read(
        &mut self,
        db: u64,
        keys: &[Vec<u8>],
        pace: &mut dyn FnMut(u64) -> Result<()>,
        mut visit: impl FnMut(usize, &[&[u8]]) -> Result<()>,
    ) -> Result<Vec<Entry>> {
        let mut entries = self.entries(db, keys)?;
        let (connection, mut buffer) = (&mut self.connection, Vec::new());
        let start = |(index, (key, entry)): (usize, (_, &Entry))| match entry {
            Entry::Value { kind, .. } => {
                Some((index, Cursor::new(Vec::as_slice(key), *kind, self.features)?))
            }
            _ => None,
        };
        let mut waiting: VecDeque<_> = keys.iter().zip(&entries).enumerate().filter_map(start).collect();
        while !waiting.is_empty() {
            let (mut round, mut expected, received) = (Vec::new(), 0, connection.received());
            while expected < MAX_REPLIES
                && connection.queued() < MAX_REQUESTS
                && let Some((index, cursor)) = waiting.pop_front()
            {
                cursor.request(connection);
                expected += cursor.expected_bytes.unwrap_or(self.first_page);
                round.push((index, cursor));
            }
            for (index, mut cursor) in round {
                let (is_first, before) = (cursor.expected_bytes.is_none(), connection.received());
                let outcome = cursor.receive(connection, &mut buffer, &mut |words| visit(index, words));
                if is_first {
                    self.first_page = (31 * self.first_page + connection.received() - before) / 32;
                }
                if !is_intact(cursor.key, outcome)? {
                    entries.get_mut(index).into_iter().for_each(|entry| *entry = Entry::Changed);
                } else if !cursor.is_done() {
                    waiting.push_front((index, cursor));
                }
            }
            pace(connection.received() - received)?;
        }
        Ok(entries)
    }

    fn entries(&mut self, db: u64, keys: &[Vec<u8>]) -> Result<Vec<Entry>> {
        self.connection.select(db)?;
        let mut entries = Vec::with_capacity(keys.len());
        for (requested, key) in (1..).zip(keys) {
            self.features.request_entry(&mut self.connection, key);
            if requested == keys.len() || self.connection.queued() >= 2 * MAX_REQUESTS {
                while entries.len() < requested {
                    entries.push(self.features.entry(&mut self.connection)?);
                }
            }
        }
        Ok(entries)
    }
}
