//! Reads cold values for a snapshot in on-disk order.
//!
//! The snapshot visits keys in a different order, and faster than their values can be read. The keys are
//! therefore spooled to a temporary file, bucketed by segment. A background thread then sorts one bucket at a
//! time and reads its values.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, TryRecvError, channel, sync_channel};
use std::sync::{Arc, Mutex};

use kv_disk::{Locator, Pin, Store};
use kv_value::page::Stub;

use super::{Piece, PieceSink, RdbWriter, kind, record};
use crate::keyspace::Entry;
use crate::value::{Unreadable, ValueRef};

const BUCKETS: usize = 64;
/// A bucket is flushed when it reaches this many bytes.
const KEYS: usize = 16 * 1024;
/// Size of the snapshot pieces that the thread produces, and the maximum number of queued pieces.
const PIECE: usize = 128 * 1024;
const AHEAD: usize = 4;
/// Maximum number of unreadable keys that an error lists.
const LISTED: usize = 20;

/// A bucket index and a batch of its keys, or `None` after the last batch.
type Input = Option<(usize, Vec<u8>)>;

/// A piece of the snapshot, or `None` after the last one.
type Output = Result<Option<Piece>, String>;

#[derive(Debug)]
pub(super) struct Spool {
    buckets: Vec<Vec<u8>>,
    /// Sends keys to the reader thread. `None` after the last key. Dropping the sender earlier makes the thread exit
    /// immediately.
    keys: Option<Sender<Input>>,
    output: Receiver<Output>,
    /// Number of outputs that are queued or about to be.
    ready: Arc<AtomicUsize>,
}

impl Spool {
    /// Starts the reader thread. `blank` is an empty writer with the snapshot's settings.
    pub(super) fn new(pin: Pin, blank: RdbWriter) -> Self {
        let ((keys, incoming), (sender, output)) = (channel(), sync_channel(AHEAD));
        let ready = Arc::new(AtomicUsize::new(0));
        let store = Arc::clone(pin.store());
        let outlet = Outlet { store, sender, ready: Arc::clone(&ready), is_closed: Arc::default() };
        let reader = Reader { pin, blank, outlet };
        if std::thread::Builder::new()
            .name("kv-snapshot-read".into())
            .spawn(move || reader.run(&incoming))
            .is_err()
        {
            ready.store(1, Ordering::SeqCst); // so that `finish` finds the channel closed
        }
        Self { buckets: vec![Vec::new(); BUCKETS], keys: Some(keys), output, ready }
    }

    pub(super) fn add(&mut self, db: usize, entry: &Entry<'_>, stub: Stub) {
        let index = stub.locator.segment() as usize % BUCKETS;
        let (Some(bucket), Some(keys)) = (self.buckets.get_mut(index), &self.keys) else { return };
        Key {
            locator: stub.locator,
            db,
            expire_at: entry.expire_at,
            access: entry.access(),
            name: entry.key,
        }
        .write(bucket);
        if bucket.len() >= KEYS {
            // If the thread has exited, its output carries the error.
            let _ = keys.send(Some((index, std::mem::take(bucket))));
        }
    }

    /// Appends the next piece to `writer`, if one is ready. Returns whether all pieces have been appended. No other
    /// keys may be written after the first call.
    pub(super) fn finish(&mut self, writer: &mut RdbWriter) -> Result<bool, String> {
        if let Some(keys) = self.keys.take() {
            let rest = self.buckets.drain(..).enumerate().map(Some).chain([None]);
            rest.for_each(|message| drop(keys.send(message)));
        }
        match self.output.try_recv() {
            Ok(output) => {
                self.ready.fetch_sub(1, Ordering::SeqCst);
                Ok(output?.map(|piece| writer.elements(&piece)).is_none())
            }
            Err(TryRecvError::Empty) => Ok(false),
            Err(TryRecvError::Disconnected) => {
                Err("the thread that reads values from disk is not running".into())
            }
        }
    }

    pub(super) fn waits(&self) -> bool {
        self.keys.is_none() && self.ready.load(Ordering::SeqCst) == 0
    }
}

/// A key whose value is to be read.
struct Key<'a> {
    locator: Locator,
    db: usize,
    expire_at: u64,
    access: Option<u32>,
    name: &'a [u8],
}

impl<'a> Key<'a> {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.locator.to_bytes());
        out.extend_from_slice(&self.expire_at.to_le_bytes());
        for number in [self.db as u32, self.access.unwrap_or(u32::MAX), self.name.len() as u32] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(self.name);
    }

    /// Consumes one key from the front of `bytes`.
    fn read(bytes: &mut &'a [u8]) -> Option<Self> {
        fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
            bytes.split_off(..N)?.try_into().ok()
        }
        let (locator, expire_at) = (Locator::from_bytes(take(bytes)?), u64::from_le_bytes(take(bytes)?));
        let [db, access, len] = [take(bytes)?, take(bytes)?, take(bytes)?].map(u32::from_le_bytes);
        let access = Some(access).filter(|access| *access != u32::MAX);
        Some(Self { locator, db: db as usize, expire_at, access, name: bytes.split_off(..len as usize)? })
    }
}

/// The spooled keys of all buckets. The final batch of each bucket stays in memory, so a small number of keys
/// needs no file.
#[derive(Default)]
struct Spooled {
    file: Option<File>,
    len: u64,
    /// The bucket, file range and checksum of each batch in the file.
    parts: Vec<(usize, Range<u64>, u64)>,
    last: Vec<(usize, Vec<u8>)>,
}

impl Spooled {
    fn add(&mut self, store: &Store, bucket: usize, keys: Vec<u8>) -> io::Result<()> {
        if keys.len() < KEYS {
            self.last.push((bucket, keys));
            return Ok(());
        }
        let file = self.file.take().map_or_else(|| store.scratch_file(), Ok)?;
        self.file.insert(file).write_all_at(&keys, self.len)?;
        let place = self.len..self.len + keys.len() as u64;
        self.len = place.end;
        self.parts.push((bucket, place, xxhash_rust::xxh3::xxh3_64(&keys)));
        Ok(())
    }

    fn bucket(&self, bucket: usize) -> io::Result<Vec<u8>> {
        let mut keys = Vec::new();
        for (_, place, checksum) in self.parts.iter().filter(|part| part.0 == bucket) {
            let mut part = vec![0; (place.end - place.start) as usize];
            self.file.iter().try_for_each(|file| file.read_exact_at(&mut part, place.start))?;
            if xxhash_rust::xxh3::xxh3_64(&part) != *checksum {
                return Err(io::Error::other("the checksum does not match"));
            }
            keys.append(&mut part);
        }
        self.last.iter().filter(|last| last.0 == bucket).for_each(|(_, last)| keys.extend_from_slice(last));
        Ok(keys)
    }
}

/// Sends the reader thread's output to the snapshot, blocking while the queue is full.
#[derive(Clone, Debug)]
struct Outlet {
    store: Arc<Store>,
    sender: SyncSender<Output>,
    ready: Arc<AtomicUsize>,
    /// Whether the snapshot has been cancelled.
    is_closed: Arc<AtomicBool>,
}

impl Outlet {
    fn send(&self, output: Output) {
        self.ready.fetch_add(1, Ordering::SeqCst);
        self.is_closed.store(self.sender.send(output).is_err(), Ordering::Relaxed);
        self.store.notify();
    }
}

impl PieceSink for Outlet {
    fn push(&mut self, piece: Piece) {
        self.send(Ok(Some(piece)));
    }
}

/// Writes a key with the value in `bytes`. Returns `None` if the record is invalid.
fn write_record(writer: &mut RdbWriter, key: &Key<'_>, bytes: &[u8]) -> Option<()> {
    let Some(body) = record::module_body(key.locator, bytes) else {
        return record::visit(key.locator, bytes, |value| {
            writer.write_entry(key.db, &Entry::new(key.name, value, key.expire_at, key.access));
        });
    };
    // A module value can be large, and decoding it would make a second copy.
    let no_value = ValueRef::Str { bytes: &[], edited: false };
    writer.before_key(key.db, &Entry::new(key.name, no_value, key.expire_at, key.access));
    writer.out.bytes.push(kind::MODULE);
    writer.out.string(key.name);
    writer.out.raw(body);
    Some(())
}

struct Reader {
    pin: Pin,
    blank: RdbWriter,
    outlet: Outlet,
}

impl Reader {
    fn run(&self, incoming: &Receiver<Input>) {
        self.outlet.send(self.read_all(incoming).map(|()| None));
    }

    fn read_all(&self, incoming: &Receiver<Input>) -> Result<(), String> {
        let failed = |error: io::Error| format!("cannot use a temporary file for the keys on disk: {error}");
        let (store, mut spooled) = (self.pin.store(), Spooled::default());
        while let Some((bucket, keys)) = incoming.recv().map_err(|error| error.to_string())? {
            spooled.add(store, bucket, keys).map_err(failed)?;
        }
        let mut writer = self.blank.aside().with_sink(Arc::new(Mutex::new(self.outlet.clone())));
        // Reading continues after a failure, so that one attempt finds all the keys that must be replaced.
        let mut damaged = Vec::new();
        for bucket in 0..BUCKETS {
            let bytes = spooled.bucket(bucket).map_err(failed)?;
            let mut rest = bytes.as_slice();
            let mut keys: Vec<_> = std::iter::from_fn(|| Key::read(&mut rest)).collect();
            keys.sort_unstable_by_key(|key| key.locator);
            store.read_sorted(
                &keys,
                |key| key.locator,
                |key, read| {
                    let written = read.and_then(|bytes| {
                        write_record(&mut writer, key, bytes).ok_or_else(|| store.invalid(key.locator))
                    });
                    damaged.extend(written.err().map(|cause| (key.db, Unreadable::new(key.name, cause))));
                    if writer.pending() >= PIECE {
                        writer.flush();
                    }
                    let stops = damaged.len() == LISTED || self.outlet.is_closed.load(Ordering::Relaxed);
                    if stops { Err(Unreadable::snapshot_error(&damaged)) } else { Ok(()) }
                },
            )?;
        }
        writer.flush();
        if damaged.is_empty() { Ok(()) } else { Err(Unreadable::snapshot_error(&damaged)) }
    }
}
