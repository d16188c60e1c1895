//! The thread that writes and syncs records, and deletes segments.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use crate::segment::Segment;
use crate::store::{Shared, State};

/// Size of a write buffer. Records are batched up to this many bytes before they are written.
pub(crate) const CHUNK: usize = 256 * 1024;

/// A partly filled buffer is flushed after this delay.
const TIMEOUT: Duration = Duration::from_millis(100);

/// Delay before retrying a failed operation.
const RETRY: Duration = Duration::from_secs(1);

/// A write buffer that holds consecutive records of one segment.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) segment: Arc<Segment>,
    pub(crate) offset: u64,
    pub(crate) bytes: Vec<u8>,
}

impl Chunk {
    pub(crate) fn new(segment: Arc<Segment>, offset: u64) -> Self {
        Self { segment, offset, bytes: Vec::with_capacity(CHUNK) }
    }
}

pub(crate) fn run(shared: &Shared) {
    let (mut maintained, mut retried) = (Instant::now(), Instant::now());
    while let Some(chunks) = next_chunks(shared) {
        if !chunks.is_empty() {
            let outcome = write(&chunks);
            let has_failed = outcome.is_err();
            note_written(shared, &chunks, outcome);
            if has_failed {
                std::thread::sleep(RETRY);
            }
        }
        if maintained.elapsed() >= TIMEOUT {
            delete_dead(shared);
            maintained = Instant::now();
        }
        if retried.elapsed() >= RETRY {
            shared.read_damaged();
            retried = Instant::now();
        }
    }
}

/// Waits for work. `None` if the log was closed.
fn next_chunks(shared: &Shared) -> Option<Vec<Arc<Chunk>>> {
    let is_idle =
        |state: &mut State| state.full.is_empty() && state.awaited <= state.synced && !state.is_closed;
    let waited = shared.changed.wait_timeout_while(shared.lock(), TIMEOUT, is_idle);
    let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
    if state.full.is_empty() {
        state.seal();
    }
    (!state.is_closed).then(|| state.full.iter().cloned().collect())
}

/// Writes and syncs `chunks`. Every attempt rewrites all bytes, because the kernel may drop dirty pages after
/// a failed sync.
fn write(chunks: &[Arc<Chunk>]) -> Result<(), String> {
    for same in chunks.chunk_by(|a, b| a.segment.number == b.segment.number) {
        let Some(segment) = same.first().map(|chunk| &chunk.segment) else { continue };
        let attempt = || -> io::Result<()> {
            let file = segment.create()?;
            same.iter().try_for_each(|chunk| file.write_all_at(&chunk.bytes, chunk.offset))?;
            file.sync_data()
        };
        attempt().map_err(|error| format!("cannot write {}: {error}", segment.path.display()))?;
    }
    Ok(())
}

fn note_written(shared: &Shared, chunks: &[Arc<Chunk>], outcome: Result<(), String>) {
    let mut state = shared.lock();
    if outcome.is_ok() {
        state.full.drain(..chunks.len());
        state.synced += chunks.iter().map(|chunk| chunk.bytes.len() as u64).sum::<u64>();
    }
    state.write_error = outcome.err();
    drop(state);
    shared.changed.notify_all();
    (shared.notify)();
}

fn delete_dead(shared: &Shared) {
    let mut state = shared.lock();
    let busy: Vec<u32> = state.chunks().map(|chunk| chunk.segment.number).collect();
    let numbers = state.ledger.take_dead(|number| busy.contains(&number));
    let dead: Vec<_> = numbers.iter().filter_map(|number| state.segments.remove(number)).collect();
    if state.damage.as_ref().is_some_and(|(damaged, ..)| numbers.contains(&damaged.segment)) {
        state.forget_damage();
    }
    drop(state);
    // A file that cannot be removed now is picked up again at the next startup.
    dead.iter().for_each(|segment| drop(std::fs::remove_file(&segment.path)));
}
