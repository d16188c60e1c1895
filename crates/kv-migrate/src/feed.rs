//! The replication stream for one new shard: an empty snapshot, followed by commands.
//!
//! Recent commands are kept in a backlog, so that the copy survives a failover of the shard. The replication ID
//! changes once the master has the whole initial copy, which tells the nodes that they may serve reads.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kv_data::command::Args;
use kv_protocol::backup::orders::INCOMPLETE_REPLID;
use kv_types::slot::SlotSet;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::lock;

const EMPTY_SNAPSHOT: &[u8] = b"$18\r\nREDIS0009\xff\0\0\0\0\0\0\0\0";
const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// How long a master's cutover request waits for the seal. Shorter than the master's own timeout.
const SEAL_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long the nodes may make no progress while a comparison or a cutover waits for them.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A larger element or chunk is in memory only one at a time, and does not remain in the backlog.
pub(crate) const LARGE: usize = 2 << 20;

/// What the nodes of a shard have reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    /// The master's offset.
    pub applied: u64,
    /// The lowest offset of all responsive nodes.
    pub replicated: u64,
    /// Nothing that starts after this offset may be sent yet.
    pub limit: u64,
    /// Why the shard accepts no more data.
    pub problem: Option<String>,
}

#[derive(Default)]
struct State {
    /// Sequences of whole commands, each with its offset.
    chunks: VecDeque<(u64, Arc<Vec<u8>>)>,
    end: u64,
    position: Position,
    /// Since when the master has been behind without applying anything.
    stalled_since: Option<Instant>,
    /// The end of the initial copy.
    copied: Option<u64>,
    /// Counts the connections. Only the latest is served.
    connections: u64,
    is_sealed: bool,
    is_closed: bool,
}

impl State {
    fn start(&self) -> u64 {
        self.chunks.front().map_or(self.end, |(start, _)| *start)
    }

    fn is_complete_at(&self, offset: u64) -> bool {
        self.copied.is_some_and(|copied| offset >= copied)
    }

    fn push(&mut self, commands: Vec<u8>) {
        let length = commands.len() as u64;
        // Small chunks are merged, which bounds their number.
        let last = self.chunks.back_mut().filter(|(_, last)| last.len() + commands.len() < 4096);
        match last.and_then(|(_, last)| Arc::get_mut(last)) {
            Some(last) => last.extend(commands),
            None => self.chunks.push_back((self.end, Arc::new(commands))),
        }
        self.end += length;
        self.stalled_since.get_or_insert_with(Instant::now);
    }
}

pub struct Feed {
    pub(crate) shard: u16,
    pub(crate) slots: SlotSet,
    /// How many bytes are kept on either side of the master's offset.
    pub(crate) window: u64,
    incomplete_id: String,
    complete_id: String,
    state: Mutex<State>,
    /// Wakes threads after a change of the state.
    changed: Condvar,
    /// Wakes tasks after a change of the state.
    updates: watch::Sender<()>,
}

fn replication_id(prefix: &str) -> String {
    prefix.chars().chain(std::iter::repeat_with(|| fastrand::digit(16))).take(40).collect()
}

impl Feed {
    pub(crate) fn new(shard: u16, slots: SlotSet, window: u64) -> Self {
        let (incomplete_id, complete_id) = (replication_id(INCOMPLETE_REPLID), replication_id(""));
        let (mut state, changed, updates): (State, _, _) = Default::default();
        // Offset 0 stands for a node that is not on this stream.
        state.push(PING.to_vec());
        Self { shard, slots, window, incomplete_id, complete_id, state: Mutex::new(state), changed, updates }
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let outcome = change(&mut lock(&self.state));
        self.changed.notify_all();
        self.updates.send_replace(());
        outcome
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>) -> Result<MutexGuard<'a, State>> {
        let (state, _) =
            self.changed.wait_timeout(state, PING_INTERVAL).unwrap_or_else(PoisonError::into_inner);
        if state.is_closed { Err(Error::Stopped) } else { Ok(state) }
    }

    /// Appends whole commands. Blocks while the master is too far behind.
    pub(crate) fn append(&self, commands: Vec<u8>) -> Result<()> {
        let mut state = lock(&self.state);
        while state.end > state.position.applied + self.window {
            state = self.wait(state)?;
        }
        if state.is_closed || state.is_sealed {
            return Err(Error::Stopped);
        }
        let is_large = commands.len() > LARGE;
        state.push(commands);
        self.updates.send_replace(());
        let end = state.end;
        while is_large && state.start() < end {
            state = self.wait(state)?;
        }
        Ok(())
    }

    /// Blocks until the selected offset has reached everything appended so far.
    pub(crate) fn catch_up(&self, offset: impl Fn(&Position) -> u64) -> Result<()> {
        let mut state = lock(&self.state);
        let (end, mut progress) = (state.end, (0, Instant::now()));
        while offset(&state.position) < end {
            if offset(&state.position) > progress.0 {
                progress = (offset(&state.position), Instant::now());
            } else if progress.1.elapsed() > STALL_TIMEOUT {
                let stalled = || format!("the nodes of shard {} are not in sync", self.shard);
                return Err(Error::NotReady(state.position.problem.clone().unwrap_or_else(stalled)));
            }
            state = self.wait(state)?;
        }
        Ok(())
    }

    pub(crate) fn has_id(&self, id: &[u8]) -> bool {
        id == self.incomplete_id.as_bytes() || id == self.complete_id.as_bytes()
    }

    pub(crate) fn position(&self) -> Position {
        lock(&self.state).position.clone()
    }

    /// Why the shard is not accepting data.
    pub(crate) fn problem(&self) -> Option<String> {
        let state = lock(&self.state);
        let stalled = state.stalled_since.filter(|since| since.elapsed() > STALL_TIMEOUT);
        state
            .position
            .problem
            .clone()
            .or(stalled.map(|_| format!("the master of shard {} is not receiving data", self.shard)))
    }

    pub(crate) fn end(&self) -> u64 {
        lock(&self.state).end
    }

    pub(crate) fn note(&self, position: Position) {
        self.update(|state| {
            let received = if position.replicated > 0 { position.replicated } else { position.applied };
            let large = state
                .chunks
                .iter()
                .filter(|(_, bytes)| bytes.len() > LARGE)
                .map(|(start, bytes)| start + bytes.len() as u64);
            let keep_from = large
                .filter(|end| *end <= received)
                .fold(position.applied.saturating_sub(self.window), u64::max);
            if position.applied != state.position.applied || position.applied >= state.end {
                state.stalled_since = (position.applied < state.end).then(Instant::now);
            }
            while state
                .chunks
                .pop_front_if(|(start, bytes)| *start + bytes.len() as u64 <= keep_from)
                .is_some()
            {}
            state.position = position;
        });
    }

    /// Marks the end of the initial copy. Later calls have no effect.
    pub(crate) fn complete(&self) {
        self.update(|state| _ = state.copied.get_or_insert(state.end));
    }

    /// Declares that the stream has all of the source's data, so that the master may cut over.
    pub(crate) fn seal(&self) {
        self.update(|state| state.is_sealed = true);
    }

    pub(crate) fn close(&self) {
        self.update(|state| (state.is_closed, state.chunks) = (true, VecDeque::new()));
    }

    /// Whether the stream has ended. Its connections must then be closed.
    pub fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    async fn until(&self, holds: impl Fn(&State) -> bool) {
        let mut updates = self.updates.subscribe();
        while !holds(&lock(&self.state)) && updates.changed().await.is_ok() {}
    }

    /// Returns once some node lacks a part of the stream.
    pub(crate) async fn has_backlog(&self) {
        self.until(|state| state.position.replicated < state.end).await;
    }

    /// Answers a master's `CLIENT PAUSE`, with which it asks whether it may cut over.
    pub async fn allows_cutover(&self) -> bool {
        timeout(SEAL_TIMEOUT, self.until(|state| state.is_sealed && !state.is_closed)).await.is_ok()
    }

    /// The reply to `INFO`. A master with an incomplete copy has a different replication ID.
    pub fn info(&self) -> String {
        let (id, end) = (&self.complete_id, self.end());
        format!("# Replication\r\nrole:master\r\nmaster_replid:{id}\r\nmaster_repl_offset:{end}\r\n")
    }

    /// Handles `PSYNC`, and returns when the connection should be closed. Closes the feed if the node needs commands
    /// that are no longer in the backlog.
    pub async fn serve(&self, socket: impl AsyncRead + AsyncWrite, args: Args<'_>) -> io::Result<()> {
        let requested = args.integer(2).ok().and_then(|next| u64::try_from(next).ok()?.checked_sub(1));
        let resumed = requested.filter(|_| self.has_id(args.at(1)));
        let offset = resumed.unwrap_or(0);
        let (connection, is_complete, is_available) = self.update(|state| {
            state.connections += 1;
            (state.connections, state.is_complete_at(offset), (state.start()..=state.end).contains(&offset))
        });
        if !is_available {
            self.close();
            return Ok(());
        }
        let id = if is_complete { &self.complete_id } else { &self.incomplete_id };
        let greeting = match resumed {
            Some(_) => format!("+CONTINUE {id}\r\n").into_bytes(),
            None => [format!("+FULLRESYNC {id} 0\r\n").as_bytes(), EMPTY_SNAPSHOT].concat(),
        };
        self.update(|state| {
            state.position = Position { applied: offset, limit: offset, ..Position::default() }
        });
        let is_over = |state: &State| {
            let needs_new_id = !is_complete && state.is_complete_at(state.position.applied);
            state.is_closed || state.connections != connection || needs_new_id
        };
        let ((mut reader, mut writer), mut acknowledgments) = (tokio::io::split(socket), tokio::io::sink());
        writer.write_all(&greeting).await?;
        tokio::select! {
            ended = tokio::io::copy(&mut reader, &mut acknowledgments) => ended.map(drop),
            ended = self.send(&mut writer, offset) => ended,
            () = self.until(is_over) => Ok(()),
        }
    }

    async fn send(&self, writer: &mut (impl AsyncWrite + Unpin), mut offset: u64) -> io::Result<()> {
        loop {
            writer.flush().await?;
            let is_due = move |state: &State| offset < state.end && offset <= state.position.limit;
            if timeout(PING_INTERVAL, self.until(is_due)).await.is_err() {
                self.update(|state| (offset == state.end).then(|| state.push(PING.to_vec())));
                continue;
            }
            let Some((start, bytes)) = self.chunk_at(offset) else { return Ok(()) };
            writer.write_all(bytes.get((offset - start) as usize..).unwrap_or_default()).await?;
            offset = start + bytes.len() as u64;
        }
    }

    fn chunk_at(&self, offset: u64) -> Option<(u64, Arc<Vec<u8>>)> {
        let chunks = &lock(&self.state).chunks;
        chunks.get(chunks.partition_point(|(start, _)| *start <= offset).checked_sub(1)?).cloned()
    }
}
