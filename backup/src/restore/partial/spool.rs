//! The keys of a restore as write commands in a scratch file.
//!
//! Progress markers count keys, so the order of a slot's keys must not change when a restore resumes. The order
//! in an RDB file can change, so the keys are read through an index that is sorted by slot and by a hash of their
//! names. The index consists of sorted runs, which are merged while reading.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use kv_data::rdb::RdbErrorKind;
use kv_data::transfer::{Chunk, read_chunks};
use kv_protocol::backup::keys::is_internal;
use kv_types::key_groups::KeyGroups;
use kv_types::slot::Slot;
use ring::digest::{Context, SHA256};

use crate::error::{Error, Result};
use crate::restore::scratch::Scratch;

/// The number of index entries that are sorted in memory at a time.
const RUN: usize = if cfg!(test) { 7 } else { 1 << 17 };

/// The approximate size of a request in bytes. Larger values are sent in parts.
const REQUEST_BYTES: u64 = 256 * 1024;

/// The maximum number of keys in a request, which limits how long a master is busy with it.
const REQUEST_KEYS: usize = 500;

/// An index entry: the slot, 14 bytes of the hash, and the start and end of the key's record. All are big-endian,
/// so entries sort as bytes.
type Entry = [[u8; 8]; 4];

/// A record consists of the database, the expiry time and the length of the name, followed by the name and the
/// chunks. Each chunk starts with its length.
pub(super) struct Spool {
    records: File,
    index: File,
    len: u64,
    dir: PathBuf,
}

#[derive(Default)]
pub(super) struct Key {
    pub slot: Slot,
    /// The position among the keys of the slot.
    pub ordinal: u64,
    pub db: u64,
    pub name: Vec<u8>,
    /// Unix time in milliseconds, or 0 if the key has no TTL.
    pub expire_at: u64,
    /// The location of the key's commands, for [`Spool::next_part`].
    pub chunks: Range<u64>,
}

impl Key {
    pub(super) fn bytes(&self) -> u64 {
        self.chunks.end - self.chunks.start
    }

    /// Whether the value takes several requests.
    pub(super) fn is_large(&self) -> bool {
        self.bytes() > REQUEST_BYTES
    }

    pub(super) fn has_expired(&self, now_ms: u64) -> bool {
        (1..=now_ms).contains(&self.expire_at)
    }
}

struct Builder<'a> {
    groups: &'a KeyGroups,
    records: BufWriter<File>,
    index: File,
    run: Vec<Entry>,
    /// The location of the current record.
    record: Range<u64>,
    len: u64,
}

impl Builder<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.record.end += bytes.len() as u64;
        self.records.write_all(bytes)
    }

    fn add(&mut self, chunk: &Chunk<'_>) -> io::Result<()> {
        if chunk.is_first {
            self.record.start = self.record.end;
            self.write(
                [chunk.db, chunk.expire_at, chunk.key.len() as u64].map(u64::to_be_bytes).as_flattened(),
            )?;
            self.write(chunk.key)?;
        }
        self.write(&(chunk.commands.len() as u64).to_be_bytes())?;
        self.write(chunk.commands)?;
        if chunk.is_last {
            let mut hash = Context::new(&SHA256);
            hash.update(&chunk.db.to_be_bytes());
            hash.update(chunk.key);
            let hash = hash.finish();
            let order =
                self.groups.slot(chunk.key).to_be_bytes().into_iter().chain(hash.as_ref().iter().copied());
            let mut entry = [0, 0, self.record.start, self.record.end].map(u64::to_be_bytes);
            entry.as_flattened_mut().iter_mut().take(16).zip(order).for_each(|(place, byte)| *place = byte);
            self.run.push(entry);
            self.len += 1;
        }
        if self.run.len() == RUN { self.end_run() } else { Ok(()) }
    }

    fn end_run(&mut self) -> io::Result<()> {
        self.run.sort_unstable();
        self.index.write_all(self.run.as_flattened().as_flattened())?;
        self.run.clear();
        Ok(())
    }
}

impl Spool {
    /// Converts RDB files, and deletes them. The remains of earlier restores are left out.
    pub(super) fn new(files: &[PathBuf], groups: &KeyGroups, scratch: &Scratch) -> Result<Self> {
        let build = || -> io::Result<Self> {
            let create = || tempfile::tempfile_in(&scratch.dir);
            let (records, index) = (BufWriter::new(create()?), create()?);
            let mut builder = Builder { groups, records, index, run: Vec::new(), record: 0..0, len: 0 };
            for path in files {
                let read = read_chunks(BufReader::new(File::open(path)?), &scratch.dir, |chunk| {
                    scratch.check_cancelled().map_err(|error| RdbErrorKind::Io(io::Error::other(error)))?;
                    if is_internal(chunk.key) {
                        Ok(())
                    } else {
                        builder.add(&chunk).map_err(RdbErrorKind::Io)
                    }
                });
                read.map_err(|error| match error.kind {
                    RdbErrorKind::Io(error) => error,
                    _ => io::Error::other(error),
                })?;
                std::fs::remove_file(path)?;
            }
            builder.end_run()?;
            let Builder { records, index, len, .. } = builder;
            Ok(Self { records: records.into_inner()?, index, len, dir: scratch.dir.clone() })
        };
        build().map_err(Error::file(&scratch.dir))
    }

    /// The number of keys.
    pub(super) const fn len(&self) -> u64 {
        self.len
    }

    /// Starts reading the keys in order.
    pub(super) fn keys(&self) -> Result<Keys<'_>> {
        let (run_bytes, end) = (size_of::<[Entry; RUN]>(), self.len * size_of::<Entry>() as u64);
        let run = |start: u64| {
            let section = Section { file: &self.index, range: start..end.min(start + run_bytes as u64) };
            BufReader::with_capacity(2048, section)
        };
        let runs = (0..end).step_by(run_bytes).map(run).collect();
        let mut keys = Keys { spool: self, runs, heads: BinaryHeap::new(), last: None, large: None };
        (0..keys.runs.len()).try_for_each(|run| keys.advance(run)).map_err(Error::file(&self.dir))?;
        Ok(keys)
    }

    /// Removes one request's worth of commands from the front of `chunks`, and returns them.
    pub(super) fn next_part(&self, chunks: &mut Range<u64>) -> Result<Vec<u8>> {
        let (mut section, mut part) = (Section { file: &self.records, range: chunks.clone() }, Vec::new());
        while !section.range.is_empty() && (part.len() as u64) < REQUEST_BYTES {
            let appended = section.numbers::<1>().and_then(|[length]| section.append(length, &mut part));
            appended.map_err(Error::file(&self.dir))?;
        }
        *chunks = section.range;
        Ok(part)
    }
}

/// A reader of a part of a file.
struct Section<'a> {
    file: &'a File,
    range: Range<u64>,
}

impl Section<'_> {
    fn numbers<const N: usize>(&mut self) -> io::Result<[u64; N]> {
        let mut words = [[0; 8]; N];
        self.read_exact(words.as_flattened_mut()).map(|()| words.map(u64::from_be_bytes))
    }

    fn append(&mut self, length: u64, out: &mut Vec<u8>) -> io::Result<()> {
        let start = out.len();
        out.resize(start + length as usize, 0);
        self.read_exact(out.split_at_mut(start).1)
    }
}

impl Read for Section<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let max = buffer.len().min((self.range.end - self.range.start) as usize);
        let count = self.file.read_at(buffer.split_at_mut(max).0, self.range.start)?;
        self.range.start += count as u64;
        Ok(count)
    }
}

/// The keys of a spool, in order.
pub(super) struct Keys<'a> {
    spool: &'a Spool,
    runs: Vec<BufReader<Section<'a>>>,
    /// The next entry of each run, with the run's index.
    heads: BinaryHeap<Reverse<(Entry, usize)>>,
    /// The slot and ordinal of the last key.
    last: Option<(Slot, u64)>,
    /// A large key that follows the last batch.
    large: Option<Key>,
}

impl Keys<'_> {
    /// The keys for the next request: several small keys or one large key. Empty at the end.
    pub(super) fn next_batch(&mut self) -> Result<Vec<Key>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while self.large.is_none() && bytes < REQUEST_BYTES && batch.len() < REQUEST_KEYS {
            match self.next_key().map_err(Error::file(&self.spool.dir))? {
                None => break,
                Some(key) if key.is_large() => self.large = Some(key),
                Some(key) => {
                    bytes += key.bytes();
                    batch.push(key);
                }
            }
        }
        Ok(if batch.is_empty() { Vec::from_iter(self.large.take()) } else { batch })
    }

    fn advance(&mut self, run: usize) -> io::Result<()> {
        let has_more = |reader: &&mut BufReader<Section<'_>>| {
            !reader.buffer().is_empty() || !reader.get_ref().range.is_empty()
        };
        if let Some(reader) = self.runs.get_mut(run).filter(has_more) {
            let mut entry = Entry::default();
            reader.read_exact(entry.as_flattened_mut())?;
            self.heads.push(Reverse((entry, run)));
        }
        Ok(())
    }

    fn next_key(&mut self) -> io::Result<Option<Key>> {
        let Some(Reverse((entry, run))) = self.heads.pop() else { return Ok(None) };
        self.advance(run)?;
        let [order, _, start, end] = entry.map(u64::from_be_bytes);
        let slot = (order >> 48) as Slot;
        let ordinal = self.last.filter(|(last, _)| *last == slot).map_or(0, |(_, ordinal)| ordinal + 1);
        self.last = Some((slot, ordinal));
        let (mut record, mut name) = (Section { file: &self.spool.records, range: start..end }, Vec::new());
        let [db, expire_at, length] = record.numbers::<3>()?;
        record.append(length, &mut name)?;
        Ok(Some(Key { slot, ordinal, db, name, expire_at, chunks: record.range }))
    }
}

#[cfg(test)]
mod tests {
    use kv_data::keyspace::{At, Expire, Keyspace};
    use kv_protocol::backup::catalog::Moment;
    use kv_types::slot::SlotSet;

    use super::*;
    use crate::budget::Budget;
    use crate::restore::files::{Files, Layout};

    /// The slot, ordinal and name of each key, after writing the keys in the given order.
    fn spooled(names: &[String]) -> Vec<(Slot, u64, String)> {
        let (dir, at) = (tempfile::tempdir().unwrap(), At { db: 0, now: 0 });
        let path = dir.path().join("keys.rdb");
        let layout = Layout { shares: vec![(path.clone(), SlotSet::all())], ..Layout::default() };
        let (mut files, mut keyspace) =
            (Files::create(layout, &Moment::default()).unwrap(), Keyspace::new(1));
        for name in names {
            let length = if name.ends_with('7') { 600_000 } else { 10 };
            keyspace.set_str(at, name.as_bytes(), &vec![b'~'; length], Expire::Never);
            files.add(0, &keyspace.peek_entry(at, name.as_bytes()).unwrap().resident().unwrap()).unwrap();
        }
        files.finish().unwrap();
        let scratch = Scratch::new(dir.path(), Budget { limit: None });
        let spool = Spool::new(&[path], &KeyGroups::default(), &scratch).unwrap();
        let (mut keys, mut all) = (spool.keys().unwrap(), Vec::new());
        while let batch @ [_, ..] = &mut keys.next_batch().unwrap()[..] {
            assert!(batch.len() == 1 || !batch.iter().any(Key::is_large));
            for key in batch {
                let (name, mut length) = (String::from_utf8(key.name.clone()).unwrap(), 0);
                while !key.chunks.is_empty() {
                    let part = spool.next_part(&mut key.chunks).unwrap();
                    assert!((part.len() as u64) < 2 * REQUEST_BYTES);
                    length += part.iter().filter(|byte| **byte == b'~').count();
                }
                assert_eq!(length, if name.ends_with('7') { 600_000 } else { 10 }, "{name}");
                all.push((key.slot, key.ordinal, name));
            }
        }
        all
    }

    #[test]
    fn ordinals_do_not_depend_on_the_order_in_the_file() {
        let mut names: Vec<_> = (0..30).map(|number| format!("{{{}}}{number}", number % 3)).collect();
        names.push("{1}kvcluster-restore:progress".to_owned());
        let first = spooled(&names);
        assert!(first.is_sorted() && first.iter().map(|key| key.1).eq((0..30).map(|number| number % 10)));
        fastrand::Rng::with_seed(1).shuffle(&mut names);
        assert_eq!(spooled(&names), first);
    }
}
