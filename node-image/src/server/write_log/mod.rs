//! The write log, which consists of the replication stream and the AOF. [`Log`] owns both and always appends
//! to them together, so that no caller can miss one.

mod file;
pub(super) mod runs;

use kv_types::id::Epoch;

pub use file::LogFile;
pub(super) use file::Unfinished;

use crate::config::Config;
use crate::memory::SpareBuffers;
use crate::persist::aof::Aof;
use crate::replication::{Absent, History};
use crate::server::Server;

const MULTI: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
const EXEC: &[u8] = b"*1\r\n$4\r\nEXEC\r\n";

/// Why a node appends an entry to its stream. The cause is not stored in the entry, so replicas do not see
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// A client command.
    Client,
    /// A key or a field has expired.
    Expiry,
    /// A key was evicted.
    Eviction,
    /// Data from slots that are migrating to this shard.
    SlotsArriving,
    /// Deletion of keys in slots that this shard does not own, after a completed export or a failed import.
    SlotsLeaving,
    /// An entry that changes no data: a heartbeat, an acknowledgement request or a published message.
    Signal,
}

impl Cause {
    /// All causes, with their names in `INFO`.
    const ALL: [(Self, &str); 6] = [
        (Self::Client, "client"),
        (Self::Expiry, "expiry"),
        (Self::Eviction, "eviction"),
        (Self::SlotsArriving, "slots_arriving"),
        (Self::SlotsLeaving, "slots_leaving"),
        (Self::Signal, "signal"),
    ];
}

/// A node's replication history, backlog and AOF.
#[derive(Debug)]
pub struct Log {
    history: History,
    file: LogFile,
    group: Group,
    /// See [`Group::Single`].
    single: Vec<u8>,
    data_offset: u64,
    /// Bytes appended by this node, by [`Cause`].
    caused: [u64; Cause::ALL.len()],
}

/// State of the current atomic group of commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Group {
    /// No group is open.
    #[default]
    No,
    /// A group is open but still empty.
    Expected,
    /// The group has one command, buffered in [`Log::single`] behind a MULTI. The MULTI is dropped if no
    /// other command follows.
    Single,
    /// MULTI has been written, and further commands are appended directly.
    Begun,
}

/// Appending to the log.
impl Log {
    /// Appends bytes to the backlog and the AOF, first recording the replication ID in the AOF if it has
    /// changed. Apart from AOF annotations, all writes to either go through here.
    fn write(&mut self, bytes: &[u8]) {
        if self.history.take_new_id() {
            self.file.append_history(&self.history.replid, self.history.offset());
        }
        self.history.backlog.append(bytes);
        self.file.append(bytes);
    }

    /// Appends a locally originated command. A group is wrapped in MULTI and EXEC unless it has only one
    /// command, so its first command is buffered until a second one arrives.
    pub(super) fn append(&mut self, cause: Cause, command: &[u8]) {
        if let Some(bytes) = self.caused.get_mut(cause as usize) {
            *bytes += command.len() as u64;
        }
        match self.group {
            Group::No => self.file.stamp(),
            Group::Begun => {}
            Group::Expected => {
                self.file.stamp();
                self.group = Group::Single;
                self.single.extend_from_slice(MULTI);
                return self.single.extend_from_slice(command);
            }
            Group::Single => self.release_group(),
        }
        self.write(command);
    }

    /// Like [`Log::append`] for `prefix` followed by the command `args`, which is encoded piece by piece.
    #[cold]
    pub(super) fn append_large(&mut self, cause: Cause, prefix: &[u8], args: &[&[u8]]) {
        self.append(cause, prefix);
        self.release_group();
        let start = self.offset();
        self.write(format!("*{}\r\n", args.len()).as_bytes());
        for arg in args {
            let mut digits = itoa::Buffer::new();
            for piece in [b"$", digits.format(arg.len()).as_bytes(), b"\r\n", arg, b"\r\n"] {
                self.write(piece);
            }
        }
        if let Some(bytes) = self.caused.get_mut(cause as usize) {
            *bytes += self.history.offset() - start;
        }
    }

    /// Frees the spare buffers, and writes the AOF's postponed data.
    pub(super) fn release_buffers(&mut self) {
        self.spares().for_each(|spare| spare.limit(0));
        self.file.aof.iter_mut().for_each(Aof::write_early);
    }

    /// Appends bytes from the upstream's stream verbatim.
    pub(super) fn pass_on(&mut self, bytes: &[u8]) {
        self.file.stamp();
        self.write(bytes);
    }

    /// Like [`Log::pass_on`], for further bytes of the same transaction.
    pub(super) fn pass_on_rest(&mut self, bytes: &[u8]) {
        self.write(bytes);
    }

    /// Records the epoch of the following writes, in the AOF only. Replicas learn it from the barrier in the
    /// stream.
    pub(super) fn note_write_epoch(&mut self, epoch: Epoch) {
        self.file.append_write_epoch(epoch);
    }

    /// Opens an atomic group of commands that lasts until [`Log::end_group`]. Returns false if a group is
    /// already open.
    pub(super) fn begin_group(&mut self) -> bool {
        let begins = self.group == Group::No;
        if begins {
            self.group = Group::Expected;
        }
        begins
    }

    /// Writes MULTI and the buffered command. Called before another command is appended, or before running
    /// one that may inspect the stream.
    #[inline]
    pub(super) fn release_group(&mut self) {
        if self.group == Group::Single {
            self.group = Group::Begun;
            self.release_single(0);
        }
    }

    /// Closes the current group.
    pub(super) fn end_group(&mut self) {
        match std::mem::take(&mut self.group) {
            Group::No | Group::Expected => {}
            Group::Single => self.release_single(MULTI.len()),
            Group::Begun => self.write(EXEC),
        }
    }

    fn release_single(&mut self, from: usize) {
        let mut single = std::mem::take(&mut self.single);
        self.write(single.get(from..).unwrap_or_default());
        single.clear();
        self.single = single;
        self.note_data();
    }

    /// Spare buffers for the backlog and the AOF. Both grow until the next fsync, locally or on a replica,
    /// and then shrink.
    pub(super) fn spares(&mut self) -> impl Iterator<Item = &mut SpareBuffers> {
        std::iter::once(&mut self.history.backlog.spare).chain(self.file.aof.as_mut().and_then(Aof::spare))
    }

    /// Frees the buffer for a group's first command if it has grown beyond `max` bytes.
    pub(super) fn trim_buffer(&mut self, max: usize) {
        if self.single.capacity() > max {
            self.single = Vec::new();
        }
    }
}

/// Construction and accessors.
impl Log {
    pub(super) fn new(history: History, config: &Config) -> Self {
        let file = LogFile::new(config);
        Self {
            history,
            file,
            group: Group::No,
            single: Vec::new(),
            data_offset: 0,
            caused: Default::default(),
        }
    }

    /// The replication history and backlog.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// The current replication offset.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.history.offset()
    }

    /// Each cause's name and the bytes appended for it since startup, excluding `MULTI` and `EXEC`.
    pub(crate) fn bytes_by_cause(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Cause::ALL
            .into_iter()
            .map(|(cause, name)| (name, self.caused.get(cause as usize).copied().unwrap_or(0)))
    }

    /// The offset just after the last data change.
    pub(super) fn data_offset(&self) -> u64 {
        self.data_offset
    }

    /// Advances the data offset to the current end of the stream.
    pub(super) fn note_data(&mut self) {
        self.data_offset = self.history.offset();
    }

    /// The append-only file.
    pub(crate) fn file(&self) -> &LogFile {
        &self.file
    }

    /// Mutable access to the AOF, for opening and closing it. Only the log appends to it.
    pub(crate) fn file_mut(&mut self) -> &mut LogFile {
        &mut self.file
    }

    /// Whether the stream is being recorded. Recording starts as soon as there is an AOF or the node is
    /// managed.
    pub(super) fn is_recorded(&mut self, is_managed: bool) -> bool {
        if !self.history.is_recorded() && (self.file.is_open() || is_managed) {
            self.history.record();
        }
        self.history.is_recorded()
    }
}

/// Operations that modify the history without appending to it. They delegate to [`History`] and
/// [`Backlog`](crate::replication::Backlog).
impl Log {
    pub(super) fn record(&mut self) {
        self.history.record();
    }

    pub(crate) fn fork(&mut self, random: &mut fastrand::Rng) {
        self.history.fork(random);
    }

    pub(super) fn restore(&mut self, replid: Option<String>, offset: u64) {
        self.history.restore(replid, offset);
    }

    pub(crate) fn resume(&mut self, stream_db: usize) {
        self.history.resume(stream_db);
    }

    pub(super) fn adopt(&mut self, replid: String, offset: u64) {
        self.history.adopt(replid, offset);
    }

    pub(super) fn rename(&mut self, replid: String, switch: u64) {
        self.history.rename(replid, switch);
    }

    /// Clears the replication ID because the data has diverged from its history. This rules out partial
    /// resyncs, both from and by this node.
    pub(super) fn disown(&mut self) {
        self.history.replid.clear();
    }

    /// Sets the database selected in the stream. `None` forces a SELECT before the next command.
    pub(super) fn set_stream_db(&mut self, db: Option<usize>) {
        self.history.stream_db = db;
    }

    pub(super) fn absent(&mut self) -> &mut Absent {
        &mut self.history.absent
    }

    pub(super) fn resize(&mut self, backlog: usize) {
        self.history.backlog.resize(backlog);
    }

    pub(super) fn trim(&mut self, needed: u64) {
        self.history.backlog.trim(needed);
    }

    /// Clears the backlog when no replica is expected to need it.
    pub(super) fn forget_past(&mut self) {
        self.history.backlog.reset(self.history.offset());
    }
}

impl Server {
    /// Groups everything that `work` replicates, so that replicas and AOF replay apply it atomically.
    pub(in crate::server) fn atomically<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let begins = self.log.begin_group();
        let result = work(self);
        if begins {
            self.log.end_group();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{self, CommandLine};
    use crate::keyspace::Keyspace;
    use crate::persist::aof::{Aof, FsyncPolicy};
    use crate::persist::rdb::AuxFields;
    use crate::persist::save::SaveOptions;

    #[test]
    fn the_backlog_and_the_file_get_the_same_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let args = ["--dir", dir.path().to_str().unwrap()].map(str::to_owned);
        let CommandLine::Run(config) = config::parse(&args).unwrap() else { panic!("it is to run") };
        let mut log = Log::new(History::new(&mut fastrand::Rng::with_seed(1), 1024), &config);
        let (location, options) = (log.file().location().clone(), SaveOptions::default());
        let aof = Aof::create_with_base(
            location,
            FsyncPolicy::No,
            &Keyspace::new(1),
            &AuxFields::default(),
            options,
        );
        log.file_mut().open(aof.unwrap());

        log.append(Cause::Client, b"alone;");
        assert!(log.begin_group());
        log.append(Cause::Client, b"alone in its group;");
        log.end_group();
        assert!(log.begin_group() && !log.begin_group());
        log.append(Cause::Client, b"first;");
        log.append(Cause::Client, b"second;");
        log.end_group();
        log.pass_on(b"from the parent;");
        log.file_mut().complete().unwrap();

        let parts = [&b"alone;alone in its group;"[..], MULTI, b"first;second;", EXEC, b"from the parent;"];
        let added = parts.concat();
        assert_eq!(log.history().backlog.read(0).unwrap(), added);
        let file = std::fs::read(dir.path().join("appendonlydir/appendonly.aof.1.incr.aof")).unwrap();
        assert!(file.windows(added.len()).any(|part| part == added), "{}", file.escape_ascii());
    }
}
