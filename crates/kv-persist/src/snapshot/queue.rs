//! Queues for snapshot output that cannot be delivered yet. The queues of a snapshot share one memory limit, beyond
//! which their contents overflow to an unlinked file.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use kv_data::rdb::{Piece, PieceSink};
use kv_runtime::warning;

use crate::fs::NewFile;
use crate::snapshot::{drop_in_background, lock};

/// The storage that the queues of one snapshot share.
#[derive(Debug, Default)]
pub(super) struct Buffers {
    /// The directory for the file, and the memory limit. If `None`, all output stays in memory.
    overflow: Option<(PathBuf, usize)>,
    file: Option<File>,
    /// The offset of the next write to the file.
    end: u64,
    pub(super) in_memory: usize,
    pub(super) on_disk: usize,
    has_warned: bool,
}

impl Buffers {
    pub(super) fn overflow_to(&mut self, dir: &Path, limit: usize) {
        self.overflow = Some((dir.to_owned(), limit));
    }

    /// Bytes in memory beyond the limit, which the file could not take.
    pub(super) fn excess(&self) -> usize {
        self.overflow.as_ref().map_or(0, |(_, limit)| self.in_memory.saturating_sub(*limit))
    }

    fn store(&mut self, piece: Piece) -> Segment {
        let overflow = self.overflow.as_ref().filter(|(_, limit)| self.in_memory + piece.len() > *limit);
        if let Some((dir, _)) = overflow.cloned() {
            match self.write(&dir, piece.as_bytes()) {
                Ok(range) => return Segment::Disk(range),
                Err(error) if !std::mem::replace(&mut self.has_warned, true) => warning!(
                    "Cannot buffer snapshot data in {}: {error}. Writes may have to wait for the snapshot",
                    dir.display()
                ),
                Err(_) => {}
            }
        }
        self.in_memory += piece.len();
        Segment::Memory(piece)
    }

    /// Whether `len` more bytes could overflow to the file.
    pub(super) fn has_disk_for(&mut self, len: usize) -> bool {
        self.overflow.clone().is_some_and(|(dir, _)| self.place_for(&dir, len).is_ok())
    }

    /// Returns the file, and the range for the next `len` bytes.
    fn place_for(&mut self, dir: &Path, len: usize) -> io::Result<(&File, Range<u64>)> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(NewFile::nameless(&dir.join("snapshot-buffer"))?.handle()?),
        };
        let start = if self.on_disk == 0 { 0 } else { self.end };
        let range = start..start + len as u64;
        // Leave at least half of the free space to the AOF and the snapshot itself.
        let volume = rustix::fs::fstatvfs(&*file)?;
        if volume.f_bavail.saturating_mul(volume.f_frsize) < range.end {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok((file, range))
    }

    fn write(&mut self, dir: &Path, bytes: &[u8]) -> io::Result<Range<u64>> {
        let (file, range) = self.place_for(dir, bytes.len())?;
        file.write_all_at(bytes, range.start)?;
        (self.end, self.on_disk) = (range.end, self.on_disk + bytes.len());
        Ok(range)
    }

    fn load(&mut self, segment: Segment) -> io::Result<Piece> {
        match segment {
            Segment::Memory(piece) => {
                self.in_memory -= piece.len();
                Ok(piece)
            }
            Segment::Disk(range) => {
                let mut bytes = vec![0; (range.end - range.start) as usize];
                self.on_disk -= bytes.len();
                self.file.iter().try_for_each(|file| file.read_exact_at(&mut bytes, range.start))?;
                Ok(Piece::from_bytes(bytes))
            }
        }
    }
}

impl Drop for Buffers {
    fn drop(&mut self) {
        self.file.take().into_iter().for_each(drop_in_background);
    }
}

#[derive(Debug)]
enum Segment {
    Memory(Piece),
    Disk(Range<u64>),
}

impl Segment {
    fn len(&self) -> usize {
        match self {
            Self::Memory(piece) => piece.as_bytes().len(),
            Self::Disk(range) => (range.end - range.start) as usize,
        }
    }
}

/// Snapshot output in order.
#[derive(Debug)]
pub(super) struct Queue {
    buffers: Arc<Mutex<Buffers>>,
    segments: VecDeque<Segment>,
    len: usize,
}

/// A queue that can also be a writer's sink.
pub(super) type SharedQueue = Arc<Mutex<Queue>>;

impl Queue {
    pub(super) fn shared(buffers: &Arc<Mutex<Buffers>>) -> SharedQueue {
        Arc::new(Mutex::new(Self { buffers: Arc::clone(buffers), segments: VecDeque::new(), len: 0 }))
    }

    /// The number of queued bytes.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Moves about `bytes` from the front of `other` to the end of this queue, without copying them.
    pub(super) fn take_from(&mut self, other: &mut Self, bytes: usize) {
        let enough = self.len.saturating_add(bytes);
        while self.len < enough
            && let Some(segment) = other.segments.pop_front()
        {
            (self.len, other.len) = (self.len + segment.len(), other.len - segment.len());
            self.segments.push_back(segment);
        }
    }

    /// Removes about `bytes` from the front. After an error, the queue has a gap and must be discarded.
    pub(super) fn pop(&mut self, bytes: usize) -> io::Result<Piece> {
        let mut output = Piece::default();
        while output.len() < bytes
            && let Some(segment) = self.segments.pop_front()
        {
            self.len -= segment.len();
            let piece = lock(&self.buffers).load(segment)?;
            if output.is_empty() { output = piece } else { output.append(&piece) }
        }
        Ok(output)
    }
}

impl PieceSink for Queue {
    fn push(&mut self, piece: Piece) {
        let segment = lock(&self.buffers).store(piece);
        self.len += segment.len();
        self.segments.push_back(segment);
    }
}
