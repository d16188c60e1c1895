//! Copies batches of keys, and compares them with the copy.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kv_source::{Connection, Kind};

use super::digest::Digest;
use super::patch::{Depth, Patch, Patched};
use crate::error::{Error, Result};
use crate::output::Output;
use crate::read::stream::StreamReader;
use crate::read::{Entry, Features, Reader, dump, is_intact};
use crate::session::{Server, Session};
use crate::{target, unix_ms};

/// What each key counts toward the rate limit in addition to its value, so that small keys are limited too.
const KEY_COST: u64 = 512;

/// How far apart two expiry times may be if one was computed from a TTL. Keys that expire this soon are not compared.
const EXPIRY_TOLERANCE_MS: u64 = 2000;

/// Enforces the rate limit.
struct Pacer<'a> {
    session: &'a Session,
    next: Instant,
}

impl Pacer<'_> {
    fn spend(&mut self, bytes: u64) -> Result<()> {
        const SLICE: Duration = Duration::from_millis(50);
        let rate = self.session.context.order().max_bytes_per_second.max(1);
        let earliest = Instant::now().checked_sub(SLICE).unwrap_or(self.next);
        self.next = self.next.max(earliest) + Duration::from_secs_f64(bytes as f64 / rate as f64);
        while let Some(delay) = self.next.checked_duration_since(Instant::now()) {
            if self.session.is_cutting_over.load(Ordering::Relaxed) {
                self.next = Instant::now();
                break;
            }
            self.session.sleep(delay.min(SLICE))?;
        }
        self.session.check()
    }
}

pub(super) struct Copier<'a> {
    session: &'a Session,
    server: &'a Server,
    pub source: Reader,
    /// Connections to the masters of the new cluster, by the index of their feed.
    targets: BTreeMap<usize, Reader>,
    output: Output<'a>,
    pacer: Pacer<'a>,
}

/// What copying a key took.
#[derive(Clone, Copy, Default)]
pub(super) struct Copied {
    pub exists: bool,
    /// The size of the value, if it was read whole.
    pub bytes: u64,
    /// The number of entries that the copy of a stream kept, if it was updated in place.
    pub kept_entries: u64,
}

/// Reads keys and digests their values. [`complete_digest`] must be called for each of them.
fn begin_digests(
    reader: &mut Reader,
    db: u64,
    keys: &[Vec<u8>],
    pace: &mut dyn FnMut(u64) -> Result<()>,
) -> Result<Vec<(Entry, Digest)>> {
    let mut digests = vec![Digest::default(); keys.len()];
    let entries = reader.read(db, keys, pace, |index, words| {
        digests.get_mut(index).into_iter().for_each(|digest| digest.add(words));
        Ok(())
    })?;
    Ok(entries.into_iter().zip(digests).collect())
}

/// Adds the types that are not read in pages.
fn complete_digest(
    connection: &mut Connection,
    key: &[u8],
    (entry, mut digest): (Entry, Digest),
    pace: &mut dyn FnMut(u64) -> Result<()>,
) -> Result<(Entry, Digest)> {
    let mut add = |words: &[&[u8]]| {
        digest.add(words);
        Ok(())
    };
    let outcome = match entry {
        Entry::Value { kind: Kind::Stream, .. } => {
            StreamReader { connection, key, pace }.read(false, &mut add)
        }
        Entry::Value { kind: Kind::Bloom, .. } => {
            bloom_items(connection, key).and_then(|items| add(&[&items.to_le_bytes()]))
        }
        _ => Ok(()),
    };
    let entry = match entry {
        _ if !is_intact(key, outcome)? => Entry::Changed,
        // A paused server keeps a hash whose fields have all expired.
        Entry::Value { kind: Kind::Hash, .. } if digest == Digest::default() => Entry::Missing,
        entry => entry,
    };
    Ok((entry, digest))
}

fn bloom_items(connection: &mut Connection, key: &[u8]) -> Result<i64> {
    Ok(connection.call(&[b"BF.INFO", key])?.value().get("Number of items inserted").integer().unwrap_or(0))
}

fn are_equal(source: &(Entry, Digest), copy: &(Entry, Digest), features: Features, now_ms: u64) -> bool {
    let is_gone = |entry: &Entry| match entry {
        Entry::Missing | Entry::Unsupported(_) => true,
        Entry::Value { expire_at, .. } => (1..now_ms + EXPIRY_TOLERANCE_MS).contains(expire_at),
        Entry::Changed => false,
    };
    match (&source.0, &copy.0) {
        (Entry::Value { expire_at: one, .. }, Entry::Value { expire_at: other, .. })
            if *one == 0 || *one > now_ms =>
        {
            source.1 == copy.1
                && one.abs_diff(*other) <= if features.has_expiry_times { 0 } else { EXPIRY_TOLERANCE_MS }
        }
        (one, other) => is_gone(one) && is_gone(other),
    }
}

impl<'a> Copier<'a> {
    pub fn new(session: &'a Session, server: &'a Server) -> Result<Self> {
        let mut connection = session.connect(server)?;
        // The scan should not affect which keys the source evicts. Older servers lack this setting.
        let _ = connection.attempt("CLIENT NO-TOUCH ON")?;
        let features = Features::of(&mut connection, server.survey.can_dump)?;
        let (source, pacer) = (Reader::new(connection, features), Pacer { session, next: Instant::now() });
        Ok(Self {
            session,
            server,
            source,
            targets: BTreeMap::new(),
            output: Output::new(session, server),
            pacer,
        })
    }

    /// Returns the next keys of a scan of the source that belong in the copy, each once.
    pub fn scan(&mut self, db: u64, cursor: &mut Vec<u8>, options: &[&[u8]]) -> Result<Vec<Vec<u8>>> {
        self.source.connection.select(db)?;
        let mut keys = self.source.connection.scan(cursor, options)?;
        self.pacer.spend(KEY_COST * keys.len() as u64)?;
        keys.retain(|key| self.session.placement.of(key).is_some());
        keys.sort_unstable();
        keys.dedup();
        Ok(keys)
    }

    /// Updates the long streams among `keys` in place. Returns `None` for each key that must be read whole.
    fn patch_streams<'k>(
        &mut self,
        db: u64,
        keys: impl Iterator<Item = (&'k Vec<u8>, &'k Entry)>,
        depth: Option<Depth>,
    ) -> Result<Vec<Option<Patched>>> {
        // With independent servers, the copy of a key may have come from another one.
        let depth =
            depth.filter(|_| self.server.survey.info.is_redis() && !self.session.topology.may_overlap());
        let (mut all, mut has_waited) = (Vec::new(), false);
        for (key, entry) in keys {
            all.push(match (entry, depth) {
                (Entry::Value { kind: Kind::Stream, expire_at }, Some(depth)) => {
                    if !std::mem::replace(&mut has_waited, true) {
                        self.await_masters()?;
                    }
                    self.patch_stream(db, key, *expire_at, depth)?
                }
                _ => None,
            });
        }
        Ok(all)
    }

    fn patch_stream(&mut self, db: u64, key: &[u8], expire_at: u64, depth: Depth) -> Result<Option<Patched>> {
        let Some(feed) = self.session.placement.of(key) else { return Ok(None) };
        self.target(feed)?.connection.select(db)?;
        let Self { source, targets, output, pacer, .. } = self;
        let target = targets.get_mut(&feed).ok_or(Error::ShardsChanged)?;
        let patched = Patch::new(
            StreamReader { connection: &mut source.connection, key, pace: &mut |bytes| pacer.spend(bytes) },
            StreamReader { connection: &mut target.connection, key, pace: &mut |_| Ok(()) },
            &mut |words| output.command(db, key, words),
        )
        .apply(depth)?;
        match (patched, expire_at) {
            (None, _) => {}
            (_, 0) => output.command(db, key, &[b"PERSIST", key])?,
            (_, time) => output.command(db, key, &[b"PEXPIREAT", key, time.to_string().as_bytes()])?,
        }
        Ok(patched)
    }

    /// Makes distinct keys equal to those on the source. With a `depth`, long streams are updated in place.
    pub fn copy(&mut self, db: u64, keys: &[Vec<u8>], depth: Option<Depth>) -> Result<Vec<Copied>> {
        let mut all = vec![Copied::default(); keys.len()];
        let write = |index: usize, words: &[&[u8]]| {
            let Some((key, copied)) = keys.get(index).zip(all.get_mut(index)) else { return Ok(()) };
            copied.bytes += words.iter().map(|word| word.len() as u64).sum::<u64>();
            self.output.command(db, key, words)
        };
        let entries = self.source.read(db, keys, &mut |bytes| self.pacer.spend(bytes), write)?;
        let patches = self.patch_streams(db, keys.iter().zip(&entries), depth)?;
        let Self { session, server, source, output, pacer, .. } = self;
        let pace = &mut |bytes| pacer.spend(bytes);
        for (((key, entry), patched), copied) in keys.iter().zip(&entries).zip(patches).zip(&mut all) {
            copied.exists = matches!(entry, Entry::Value { .. });
            if let Some(patched) = patched {
                copied.kept_entries = patched.kept;
                continue;
            }
            let (before, connection, mut expiry) = (source.connection.received(), &mut source.connection, 0);
            let outcome = match *entry {
                Entry::Value { kind: Kind::Stream | Kind::Bloom, expire_at } if source.features.can_dump => {
                    connection.push(&[b"DUMP", key]);
                    dump::copy(session, connection, output, (db, key, expire_at))
                        .and_then(|()| pace(connection.received() - before))
                }
                Entry::Value { kind, expire_at } => {
                    expiry = expire_at;
                    let write = &mut |words: &[&[u8]]| output.command(db, key, words);
                    if kind == Kind::Stream {
                        StreamReader { connection, key, pace }.read(true, write)
                    } else {
                        Ok(())
                    }
                }
                _ => output.command(db, key, &[b"UNLINK", key]),
            };
            copied.bytes += source.connection.received() - before;
            if !is_intact(key, outcome)? || *entry == Entry::Changed {
                server.mark_changed(key);
            }
            if expiry != 0 {
                output.command(db, key, &[b"PEXPIREAT", key, expiry.to_string().as_bytes()])?;
            }
            if let Entry::Unsupported(name) = entry {
                session.findings.note_unsupported(session, db, key, name);
            }
        }
        output.flush().map(|()| all)
    }

    /// Waits until the masters have applied everything that was copied so far.
    pub fn await_masters(&self) -> Result<()> {
        self.session.feeds.iter().try_for_each(|feed| feed.catch_up(|position| position.applied))
    }

    /// Closes the connections to the masters, which may have changed by the next comparison.
    pub fn close_targets(&mut self) {
        self.targets.clear();
    }

    fn target(&mut self, feed: usize) -> Result<&mut Reader> {
        Ok(match self.targets.entry(feed) {
            MapEntry::Occupied(entry) => entry.into_mut(),
            MapEntry::Vacant(entry) => {
                let shard = self.session.feeds.get(feed).ok_or(Error::ShardsChanged)?.shard;
                let features = Features { has_expiry_times: true, ..self.source.features };
                entry.insert(Reader::new(target::connect(&self.session.context, shard)?, features))
            }
        })
    }

    /// Returns the keys whose contents or TTLs differ between the source and the copy. Long streams are corrected
    /// while they are compared, which also works if they keep growing.
    fn differing(&mut self, db: u64, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        let expected = begin_digests(&mut self.source, db, &keys, &mut |bytes| self.pacer.spend(bytes))?;
        let entries = keys.iter().zip(expected.iter().map(|(entry, _)| entry));
        let patches = self.patch_streams(db, entries, Some(Depth::Everything))?;
        let (mut by_feed, mut differing) = (BTreeMap::<_, (Vec<_>, Vec<_>)>::new(), Vec::new());
        for ((key, expected), patched) in keys.into_iter().zip(expected).zip(patches) {
            if let Some(patched) = patched {
                patched.has_changes.then(|| self.session.note_write());
                continue;
            }
            let pace = &mut |bytes| self.pacer.spend(bytes);
            let expected = complete_digest(&mut self.source.connection, &key, expected, pace)?;
            if let Entry::Unsupported(name) = &expected.0 {
                self.session.findings.note_unsupported(self.session, db, &key, name);
            }
            if let Some(feed) = self.session.placement.of(&key) {
                // An equal key can still be a duplicate.
                self.output.note_key(db, &key);
                by_feed.entry(feed).or_default().extend([(key, expected)]);
            }
        }
        for (feed, (keys, expected)) in by_feed {
            let (features, target, pace) = (self.source.features, self.target(feed)?, &mut |_| Ok(()));
            let found = begin_digests(target, db, &keys, pace)?;
            for ((key, expected), found) in keys.into_iter().zip(expected).zip(found) {
                let found = complete_digest(&mut target.connection, &key, found, pace)?;
                if !are_equal(&expected, &found, features, unix_ms()) {
                    differing.push(key);
                }
            }
        }
        self.output.flush().map(|()| differing)
    }

    /// Compares keys, and copies those that differ. Returns the keys that still differ after that.
    pub fn repair(&mut self, db: u64, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        let differing = self.differing(db, keys)?;
        if differing.is_empty() {
            return Ok(differing);
        }
        self.session.note_write();
        self.copy(db, &differing, None)?;
        self.await_masters()?;
        self.differing(db, differing)
    }

    /// Continues a scan of one shard of the copy, and deletes the keys that the source no longer has.
    pub fn remove_surplus(&mut self, feed: usize, db: u64, cursor: &mut Vec<u8>) -> Result<()> {
        let target = &mut self.target(feed)?.connection;
        target.select(db)?;
        let mut keys = target.scan(cursor, &[])?;
        self.pacer.spend(KEY_COST * keys.len() as u64)?;
        let mut types = self.source.connection.types(db, &keys)?.into_iter();
        keys.retain(|_| types.next().flatten().is_some_and(|name| name == "none"));
        let others = self.session.servers.iter().filter(|other| other.index != self.server.index);
        for other in others.filter(|_| self.session.topology.may_overlap()) {
            let mut types =
                self.session.query(other, |connection| connection.existing_types(db, &keys))?.into_iter();
            keys.retain(|_| types.next().flatten().is_none());
        }
        keys.iter().try_for_each(|key| self.output.command(db, key, &[b"UNLINK", key]))?;
        self.output.flush()
    }
}
