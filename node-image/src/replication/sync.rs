//! Snapshots for full resyncs, either streamed as they are generated or written to a file first.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::keyspace::{Keyspace, Tracking};
use crate::persist::rdb::{AuxFields, Finisher, Format, RdbWriter};
use crate::persist::save::{self, BackgroundSave, SaveError, SaveOptions};
use crate::persist::snapshot::{Walker, drop_in_background};
use crate::server::ClientKey;

/// Bytes serialised per step. Clients are blocked during a step, and larger steps do not improve throughput.
const STEP_BYTES: usize = 64 * 1024;

/// A snapshot in progress for one or more replicas.
#[derive(Debug)]
pub struct SyncJob {
    /// The replicas that get the snapshot.
    pub sinks: Vec<ClientKey>,
    way: Way,
}

/// How the snapshot is sent.
#[derive(Debug)]
enum Way {
    /// The snapshot is streamed as it is generated. `finisher` is `None` after the last piece.
    Stream { walker: Walker, finisher: Option<Finisher>, mark: String },
    /// The snapshot is written to a file, which is sent afterwards.
    File { save: BackgroundSave },
}

/// The result of a step.
#[derive(Debug)]
pub enum Progress {
    /// Bytes to send, possibly empty.
    Bytes(Vec<u8>),
    /// The final bytes to send, including the EOF marker.
    End(Vec<u8>),
    /// The file to send, and its length.
    File(SentFile, u64),
}

/// An unlinked file that is sent to replicas. Closing it frees its disk space and page cache, which is slow
/// and therefore done on a separate thread.
#[derive(Debug)]
pub struct SentFile(Option<File>);

impl SentFile {
    /// Fills `piece` with the bytes at `offset`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn read_at(&self, piece: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), |file| file.read_exact_at(piece, offset))
    }
}

impl Drop for SentFile {
    fn drop(&mut self) {
        drop_in_background(self.0.take());
    }
}

/// Builds a complete snapshot that contains function libraries but no keys.
#[must_use]
pub(crate) fn keyless_snapshot(aux: &AuxFields) -> Vec<u8> {
    let mut writer = RdbWriter::new(aux, Tracking::default());
    writer.finish();
    let mut finisher = Finisher::new(Format { compress: false, ..Format::default() });
    let mut bytes = finisher.finish(writer.take(), true);
    bytes.extend_from_slice(&finisher.end());
    bytes
}

impl SyncJob {
    /// Starts a diskless snapshot of the current data, terminated by the 40-character EOF marker `mark`.
    pub(crate) fn diskless(
        keyspace: &mut Keyspace,
        aux: &AuxFields,
        sinks: Vec<ClientKey>,
        mark: String,
    ) -> Self {
        // Compression is too expensive to run on the data thread.
        let finisher = Some(Finisher::new(Format { compress: false, ..Format::default() }));
        Self { sinks, way: Way::Stream { walker: Walker::new(keyspace, aux), finisher, mark } }
    }

    /// Starts a disk-based snapshot, using an unlinked file in the same directory as `path`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(crate) fn disk_based(
        keyspace: &mut Keyspace,
        aux: &AuxFields,
        path: &Path,
        options: SaveOptions,
    ) -> Result<Self, SaveError> {
        let options = SaveOptions { nameless: true, ..options };
        let save = save::save_in_background(keyspace, path, aux, options)?;
        Ok(Self { sinks: Vec::new(), way: Way::File { save } })
    }

    /// Makes a diskless snapshot buffer its output in `dir` when the receivers fall behind.
    pub(crate) fn overflowing_to(self, dir: &Path, keyspace: &Keyspace) -> Self {
        if let Way::Stream { walker, .. } = &self.way {
            walker.overflow_to(dir, keyspace);
        }
        self
    }

    /// Restricts a newly started diskless snapshot to the keys in `slots`.
    pub(crate) fn restrict(&self, slots: kv_types::slot::SlotSet) {
        if let Way::Stream { walker, .. } = &self.way {
            walker.restrict(slots);
        }
    }

    /// Whether the snapshot can make progress now, ignoring backpressure from the receivers.
    #[must_use]
    pub fn can_step(&self) -> bool {
        match &self.way {
            Way::Stream { walker, .. } => walker.is_ready(),
            Way::File { save } => save.can_step(),
        }
    }

    /// Advances the snapshot. `room` indicates whether the receivers are keeping up. If not, a diskless snapshot
    /// emits nothing.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the keyspace has been replaced. The job must then be dropped.
    pub fn step(&mut self, keyspace: &mut Keyspace, room: bool) -> Result<Progress, String> {
        match &mut self.way {
            Way::Stream { .. } if !room => Ok(Progress::Bytes(Vec::new())),
            Way::Stream { walker, finisher, mark } => {
                let (piece, done) = walker
                    .next_piece(keyspace, STEP_BYTES)
                    .map_err(|why| walker.disk_error().unwrap_or_else(|| why.to_string()))?;
                let mut bytes = match finisher {
                    Some(finisher) if !piece.is_empty() => finisher.finish(piece, true),
                    _ => Vec::new(),
                };
                if !done {
                    return Ok(Progress::Bytes(bytes));
                }
                if let Some(finisher) = finisher.take() {
                    bytes.extend_from_slice(&finisher.end());
                }
                bytes.extend_from_slice(mark.as_bytes());
                Ok(Progress::End(bytes))
            }
            Way::File { save } => {
                let outcome = save.poll(keyspace, STEP_BYTES);
                save.hold_back();
                match outcome {
                    None => Ok(Progress::Bytes(Vec::new())),
                    Some(Err(error)) => Err(error.to_string()),
                    Some(Ok(file)) => {
                        let len = file
                            .metadata()
                            .map_err(|error| format!("cannot read the snapshot file: {error}"))?
                            .len();
                        Ok(Progress::File(SentFile(Some(file)), len))
                    }
                }
            }
        }
    }

    /// Cancels the snapshot.
    pub fn abort(self, keyspace: &mut Keyspace) {
        match self.way {
            Way::Stream { walker, .. } => walker.cancel(keyspace),
            Way::File { save } => save.cancel(keyspace),
        }
    }
}
