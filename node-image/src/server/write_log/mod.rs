//! The log of writes: the stream for replicas, and the append-only file. [`Log`] owns both, and adds to both at once, so that no
//! other part of the server can forget one of them.

mod file;

use kv_core::id::Epoch;

pub use file::LogFile;
pub(super) use file::Unfinished;

use crate::config::Config;
use crate::memory::SpareBuffers;
use crate::persist::aof::Aof;
use crate::replication::{Absent, History};

const MULTI: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
const EXEC: &[u8] = b"*1\r\n$4\r\nEXEC\r\n";

/// Why a node adds an entry to its stream. The entry itself does not show this, so a replica does not know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The command of a client.
    Client,
    /// A key or a field has expired.
    Expiry,
    /// A key was evicted.
    Eviction,
    /// Data of slots that move to this shard.
    SlotsArriving,
    /// Keys are deleted whose slots this shard does not own: they have moved away, or their move here has failed.
    SlotsLeaving,
    /// No change of data: a heartbeat, a request for acknowledgements, or a published message.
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

/// What a node has written: the history of its stream with the backlog, and the append-only file.
#[derive(Debug)]
pub struct Log {
    history: History,
    file: LogFile,
    group: Group,
    /// See [`Group::Single`].
    single: Vec<u8>,
    data_offset: u64,
    /// The bytes that this node has added, by [`Cause`].
    caused: [u64; Cause::ALL.len()],
}

/// Whether the commands that are being added belong to one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Group {
    /// There is no group.
    #[default]
    No,
    /// There is a group, but nothing was added yet.
    Expected,
    /// The group has one command, which is kept in [`Log::single`] after MULTI. If there are no others, MULTI is not needed.
    Single,
    /// MULTI was added, and further commands follow.
    Begun,
}

/// What adds to the log.
impl Log {
    /// Adds bytes to the backlog and to the append-only file, which also says of what history they are. Nothing else adds to
    /// either of them, but for the annotations of the file.
    fn write(&mut self, bytes: &[u8]) {
        if self.history.take_new_id() {
            self.file.append_history(&self.history.replid, self.history.offset());
        }
        self.history.backlog.append(bytes);
        self.file.append(bytes);
    }

    /// Adds a command of this node. Commands that belong together stand between MULTI and EXEC, unless there is only one: the
    /// first one is kept back until there is a second.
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

    /// Adds bytes of the parent's stream as they came.
    pub(super) fn pass_on(&mut self, bytes: &[u8]) {
        self.file.stamp();
        self.write(bytes);
    }

    /// Like [`Log::pass_on`], for further bytes of the same transaction.
    pub(super) fn pass_on_rest(&mut self, bytes: &[u8]) {
        self.write(bytes);
    }

    /// Records in the append-only file alone that what follows is written under this epoch. Replicas learn that from the barrier
    /// in the stream.
    pub(super) fn note_write_epoch(&mut self, epoch: Epoch) {
        self.file.append_write_epoch(epoch);
    }

    /// The commands that follow belong together, until [`Log::end_group`]. Returns false if they are part of a group already.
    pub(super) fn begin_group(&mut self) -> bool {
        let begins = self.group == Group::No;
        if begins {
            self.group = Group::Expected;
        }
        begins
    }

    /// Adds the command that was kept back, after MULTI: another command follows, or one that may look at the stream.
    #[inline]
    pub(super) fn release_group(&mut self) {
        if self.group == Group::Single {
            self.group = Group::Begun;
            self.release_single(0);
        }
    }

    /// The group is complete.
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

    /// The spare buffers of the backlog and of the append-only file. Both grow until the next sync, here or at a replica, and then shrink.
    pub(super) fn spares(&mut self) -> impl Iterator<Item = &mut SpareBuffers> {
        std::iter::once(&mut self.history.backlog.spare).chain(self.file.aof.as_mut().and_then(Aof::spare))
    }

    /// Frees the buffer for a command that is kept back if it has become larger than `most` bytes.
    pub(super) fn trim_buffer(&mut self, most: usize) {
        if self.single.capacity() > most {
            self.single = Vec::new();
        }
    }
}

/// What is known of the log.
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

    /// The history of the stream, and its recent past.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Bytes of the stream so far.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.history.offset()
    }

    /// The name of each cause, and the bytes that this node has added for it since its start. `MULTI` and `EXEC` do not count.
    pub(crate) fn bytes_by_cause(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Cause::ALL
            .into_iter()
            .map(|(cause, name)| (name, self.caused.get(cause as usize).copied().unwrap_or(0)))
    }

    /// The offset after the last change of data.
    pub(super) fn data_offset(&self) -> u64 {
        self.data_offset
    }

    /// All of the stream so far counts as a change of data.
    pub(super) fn note_data(&mut self) {
        self.data_offset = self.history.offset();
    }

    /// The append-only file.
    pub(crate) fn file(&self) -> &LogFile {
        &self.file
    }

    /// The append-only file, to be opened or closed. Only the log adds to it.
    pub(crate) fn file_mut(&mut self) -> &mut LogFile {
        &mut self.file
    }

    /// Whether the stream is kept. It is from when there is an append-only file, or when the node `is_managed`.
    pub(super) fn is_recorded(&mut self, is_managed: bool) -> bool {
        if !self.history.is_recorded() && (self.file.is_open() || is_managed) {
            self.history.record();
        }
        self.history.is_recorded()
    }
}

/// What changes the history without adding to it. The methods are those of [`History`] and [`Backlog`](crate::replication::Backlog).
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

    /// The data differ from those of the history that they came from: nobody can go on from here, nor this node elsewhere.
    pub(super) fn disown(&mut self) {
        self.history.replid.clear();
    }

    /// Notes which database the stream has selected; `None`: the next command needs a SELECT.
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

    /// Forgets the recent past: no replica is expected to ask for it.
    pub(super) fn forget_past(&mut self) {
        self.history.backlog.reset(self.history.offset());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{self, CommandLine};
    use crate::keyspace::Keyspace;
    use crate::persist::aof::{Aof, FsyncPolicy};
    use crate::persist::rdb::Aux;
    use crate::persist::save::SaveOptions;

    #[test]
    fn the_backlog_and_the_file_get_the_same_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let args = ["--dir", dir.path().to_str().unwrap()].map(str::to_owned);
        let CommandLine::Run(config) = config::parse(&args).unwrap() else { panic!("it is to run") };
        let mut log = Log::new(History::new(&mut fastrand::Rng::with_seed(1), 1024), &config);
        let (location, options) = (log.file().location().clone(), SaveOptions::default());
        let aof = Aof::create(location, FsyncPolicy::No, &Keyspace::new(1), &Aux::default(), options);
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
