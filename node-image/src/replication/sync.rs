//! A snapshot for replicas. It is sent while it is being made, or written to a file first.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::keyspace::{Keyspace, Tracking};
use crate::persist::rdb::{Aux, Finisher, Format, RdbWriter};
use crate::persist::save::{self, BackgroundSave, SaveError, SaveOptions};
use crate::persist::snapshot::Walker;
use crate::server::ClientKey;

/// Bytes that are serialised at a time. Clients wait for as long as that takes, and larger parts are not faster.
const STEP_BYTES: usize = 64 * 1024;

/// A snapshot for the replicas that asked for one.
#[derive(Debug)]
pub struct SyncJob {
    /// The replicas that get the snapshot.
    pub sinks: Vec<ClientKey>,
    way: Way,
}

/// How the snapshot is sent.
#[derive(Debug)]
enum Way {
    /// The snapshot is sent while it is being made. `finisher` is `None` after the last piece.
    Stream { walker: Walker, finisher: Option<Finisher>, mark: String },
    /// The snapshot is written to a file, which is sent afterwards.
    File { save: BackgroundSave },
}

/// The result of a step.
#[derive(Debug)]
pub enum Progress {
    /// Bytes to send. There may be none.
    Bytes(Vec<u8>),
    /// The last bytes to send, including the mark at the end.
    End(Vec<u8>),
    /// The file to send, and its length.
    File(SentFile, u64),
}

/// A file without a name that is sent to replicas. Closing it frees its space on the disk and in the page cache. That
/// takes a while, so a separate thread does it.
#[derive(Debug)]
pub struct SentFile(Option<File>);

impl SentFile {
    /// Fills `piece` with the bytes at `offset`.
    ///
    /// # Errors
    /// If the disk refuses.
    pub fn read_at(&self, piece: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), |file| file.read_exact_at(piece, offset))
    }
}

impl Drop for SentFile {
    fn drop(&mut self) {
        let file = self.0.take();
        // If the thread cannot be started, the file is closed here.
        let _ = std::thread::Builder::new().name("snapshot-close".into()).spawn(move || drop(file));
    }
}

/// A complete snapshot with libraries of functions, but no data.
#[must_use]
pub fn libraries_alone(aux: &Aux) -> Vec<u8> {
    let mut writer = RdbWriter::begin(aux, Tracking::default());
    writer.finish();
    let mut finisher = Finisher::new(Format { compress: false, ..Format::default() });
    let mut bytes = finisher.finish(writer.take(), true);
    bytes.extend_from_slice(&finisher.end());
    bytes
}

impl SyncJob {
    /// Begins a snapshot of the present data that is sent while it is being made. It ends with `mark`, which has 40
    /// characters.
    pub fn stream(keyspace: &mut Keyspace, aux: &Aux, sinks: Vec<ClientKey>, mark: String) -> Self {
        // This runs on the data thread, which has no time to compress.
        let finisher = Some(Finisher::new(Format { compress: false, ..Format::default() }));
        Self { sinks, way: Way::Stream { walker: Walker::start(keyspace, aux), finisher, mark } }
    }

    /// Begins a snapshot that is written to a file first. The file has no name, and is in the same directory as `path`.
    ///
    /// # Errors
    /// If the disk refuses.
    pub fn file(
        keyspace: &mut Keyspace,
        aux: &Aux,
        path: &Path,
        options: SaveOptions,
    ) -> Result<Self, SaveError> {
        let options = SaveOptions { nameless: true, ..options };
        let save = save::start_bgsave(keyspace, path, aux, options)?;
        Ok(Self { sinks: Vec::new(), way: Way::File { save } })
    }

    /// Leaves out the keys of other slots. For a snapshot that is sent while it is being made, and has just begun.
    pub(crate) fn restrict(&self, slots: kv_core::slot::SlotSet) {
        if let Way::Stream { walker, .. } = &self.way {
            walker.restrict(slots);
        }
    }

    /// Whether the snapshot can continue now. The receivers are not considered here.
    #[must_use]
    pub fn can_step(&self) -> bool {
        match &self.way {
            Way::Stream { walker, .. } => walker.is_due(),
            Way::File { save } => save.can_step(),
        }
    }

    /// Continues the snapshot. `room` says whether the receivers keep up. If they do not, only pages that clients
    /// changed are added.
    ///
    /// # Errors
    /// If the keyspace was replaced or emptied in the meantime, or if the disk refuses. The job must then be dropped.
    pub fn step(&mut self, keyspace: &mut Keyspace, room: bool) -> Result<Progress, String> {
        match &mut self.way {
            Way::Stream { walker, finisher, mark } => {
                let done = if room {
                    walker
                        .step(keyspace, STEP_BYTES)
                        .map_err(|why| walker.disk_error().unwrap_or_else(|| why.to_string()))?
                } else {
                    false
                };
                let piece = walker.take_output();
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
                        let len =
                            file.metadata().map_err(|error| format!("cannot read its file: {error}"))?.len();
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
