//! Reads requests from sockets. [`super::batch`] parses and runs them.
//!
//! Requests are read into a buffer shared by all clients and executed in place. Only incomplete requests are
//! copied to the client's own buffer.

use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Connections;
use super::lookahead::first_key;
use super::read::{GATHERED, LINE, READ_CHUNK, ReadResult, read_once};
use crate::memory::budget;
use crate::resp::Reply;
use crate::server::execution::busy::Behind;
use crate::server::{Client, ClientKey, Clients, Kind, Server, User};

/// Maximum bytes per read from the upstream or a slot migration source.
const NODE_CHUNK: usize = 2 * READ_CHUNK;
/// Size of the shared read buffer, which holds input from several clients, or from a single client that sends long
/// arguments.
const READ_BUFFER: usize = 8 * READ_CHUNK;
/// The average argument size above which a client gets larger reads. A normal read holds few such arguments,
/// so system calls would dominate.
pub(super) const LONG_ARGUMENTS: usize = 256;
/// Maximum bytes per read for a single large argument.
const LARGE_CHUNK: usize = 1024 * 1024;
/// An incomplete request up to this size is copied back into the shared buffer before the next read. A longer
/// one stays in the client's buffer until it is complete.
const BEGUN: usize = READ_CHUNK / 2;
/// [`BEGUN`] for the upstream or a slot migration source, which send migrating keys in commands of up to this size.
const NODE_BEGUN: usize = NODE_CHUNK;
/// How much input to buffer from a client that is paused on output. Many libraries send a whole pipeline
/// before reading any reply, so not reading would deadlock.
const AHEAD: usize = 64 * 1024 * 1024;
/// The limit on unwritten output for unauthenticated clients.
const STRANGER_PAUSE: usize = 16 * 1024;
/// Time budget per tick for running requests during a snapshot. A write is several times slower when its page
/// must be serialised first, and this budget keeps clients from waiting until all others have been served.
pub(in crate::server) const SLICE: Duration = Duration::from_millis(1);
/// Number of clients served between clock checks during a snapshot.
pub(super) const SLICE_CLIENTS: usize = 4;
/// Input up to this size counts as short. During a snapshot, clients with short requests are served first.
const SHORT: usize = 1024;

/// Sorts clients with short requests ahead of those with long ones. The longest-waiting clients stay at the
/// front, to prevent starvation.
fn short_first(
    ready: &mut [ClientKey],
    turn: impl Fn(ClientKey) -> u64,
    is_short: impl Fn(ClientKey) -> bool,
) {
    ready.sort_by_key(|&key| turn(key));
    ready.get_mut(SLICE_CLIENTS..).unwrap_or_default().sort_by_key(|&key| !is_short(key));
}

impl Client {
    /// Whether this client is prioritized over clients with long requests, because its requests are short or
    /// others depend on it.
    fn is_short(&self) -> bool {
        self.is_brief || self.is_parent() || self.user.is_peer()
    }

    /// Whether the client's requests may be rejected for lack of memory. Replicated data is never rejected.
    pub(in crate::server) fn is_budgeted(&self) -> bool {
        !self.is_applied() && !self.user.is_peer()
    }

    /// Whether the client must first read its replies before more of its requests run.
    pub(super) fn is_full(&self) -> bool {
        self.rest.is_some()
            || self.pending()
                > if self.user == User::Nobody { STRANGER_PAUSE } else { self.output_pause as usize }
    }

    /// Whether to keep reading from a client that is not reading its replies. It will read them once it has
    /// finished sending.
    fn reads_ahead(&self) -> bool {
        let may = self.user != User::Nobody && self.blocked.is_none() && !self.hung_up;
        may && self.is_full() && self.input.len() < AHEAD
    }

    /// How many bytes to read into the shared buffer. Reads stay small during a snapshot, because each write
    /// may copy a page.
    fn chunk(&self, is_walking: bool) -> usize {
        match (self.sends_long && !is_walking, self.is_applied()) {
            (true, _) => READ_BUFFER,
            (false, true) => NODE_CHUNK,
            (false, false) => READ_CHUNK,
        }
    }

    /// The longest incomplete request that is copied back into the shared buffer.
    fn max_begun(&self, is_walking: bool) -> usize {
        if self.is_applied() { NODE_BEGUN.min(self.chunk(is_walking) / 2) } else { BEGUN }
    }

    /// The size of the next read. It grows with the data actually received, not with the length that the
    /// client announces.
    fn next_read(&self) -> usize {
        let before = self.input.len();
        let wanted = self.parser.wanted(&self.input).saturating_sub(before).min(before);
        if wanted > READ_CHUNK { wanted.min(LARGE_CHUNK) } else { READ_CHUNK }
    }

    /// Grows the input buffer just enough for a long argument, if doubling would overshoot.
    pub(super) fn reserve_argument(&mut self) {
        let (end, room) = (self.parser.wanted(&self.input), self.input.capacity());
        let start = self.request.args.last().map_or(0, |before| before.end);
        if room > READ_CHUNK && (room + 1..=2 * room).contains(&end) && start <= end / 2 {
            self.input.reserve_exact(end + READ_CHUNK - self.input.len());
        }
    }

    /// How many bytes an I/O thread may read from this client now; 0 for none. The limit is higher for a long request,
    /// because each further read involves two threads.
    pub(super) fn may_read(&self) -> usize {
        let waits = self.blocked.is_some() || (self.stopped || self.is_full()) && !self.reads_ahead();
        let max = self.input.len().min(LARGE_CHUNK).max(self.next_read());
        if waits || self.doomed || self.closing { 0 } else { max }
    }
}

impl Clients {
    /// Whether the client's next request may run now.
    pub(super) fn can_continue(&self, key: ClientKey) -> bool {
        self.get(key).is_some_and(|client| {
            !client.doomed && !client.closing && client.blocked.is_none() && !client.is_full()
        })
    }

    /// Stops before the request at byte offset `used`. That request is parsed again when the client resumes.
    pub(super) fn stop_at(&mut self, key: ClientKey, used: usize) -> usize {
        if let Some(client) = self.get_mut(key) {
            client.parser.restart();
            client.stopped = true;
        }
        used
    }

    pub(super) fn protocol_error(&mut self, key: ClientKey, text: &str) {
        if let Some(client) = self.get_mut(key) {
            client.parser.restart(); // discard the partially parsed invalid request
            crate::verbose!("{text} from {}", client.peer);
            if client.is_applied() {
                client.doomed = true;
            } else {
                Reply::new(&mut client.output, client.protocol).error(text);
                client.closing = true;
            }
        }
        self.queue_write(key);
    }
}

impl Connections {
    /// Undoes [`Server::interrupt_requests`].
    pub(in crate::server) fn resume_requests(&mut self) {
        self.batch.set_blind(false);
    }

    /// Takes the shared buffer, which the caller must put back. Allocates a new one if it is already in use,
    /// which happens when a request triggers a read from the upstream.
    fn take_read_buffer(&mut self) -> Vec<u8> {
        let mut buffer = std::mem::take(&mut self.read_buffer);
        buffer.resize(READ_BUFFER, 0);
        buffer
    }
}

impl Server {
    /// Reads from all clients that may have sent something, and runs their requests.
    pub(in crate::server) fn read_clients(&mut self) {
        let mut buffer = self.connections.take_read_buffer();
        let mut group = std::mem::take(&mut self.connections.gathered);
        let mut end = 0;
        let began = self.is_walking().then(Instant::now);
        let max = if began.is_some() { SLICE_CLIENTS } else { usize::MAX };
        let mut ready = std::mem::take(&mut self.clients.ready);
        if began.is_some() {
            let turn = |key| self.clients.get(key).map_or(0, |client| client.turn);
            short_first(&mut ready, turn, |key| self.clients.get(key).is_some_and(Client::is_short));
        }
        let mut rest = ready.iter().copied();
        while let Some(key) = rest.next() {
            // Other requests may depend on data from the upstream, so that data is always applied
            // immediately.
            let is_parent = self.clients.get(key).is_some_and(Client::is_parent);
            // Buffered input may execute immediately, and no request may run while input from several clients is still
            // being collected into a batch.
            let has_input = self.clients.get(key).is_some_and(|client| !client.input.is_empty());
            if is_parent || has_input || end + READ_CHUNK > GATHERED || group.len() >= max {
                self.execute_group(&mut buffer, &mut group);
                end = 0;
                if began.is_some_and(|began| began.elapsed() > SLICE) {
                    // The remaining clients come first in the next tick.
                    let woken = std::mem::take(&mut self.clients.ready);
                    self.clients.ready = std::iter::once(key).chain(rest).chain(woken).collect();
                    break;
                }
            }
            if !self.is_to_be_read(key, began.is_some()) {
                continue;
            }
            let max = self
                .clients
                .get(key)
                .map_or(0, |client| client.chunk(began.is_some()))
                .min(buffer.len() - end);
            let room = buffer.get_mut(end..end + max).unwrap_or_default();
            if let Some(count) = self.read_behind_begun(key, room) {
                group.push((key, end..end + count));
                end = (end + count).next_multiple_of(LINE);
                if is_parent {
                    self.execute_group(&mut buffer, &mut group);
                    end = 0;
                }
            } else if self.clients.get(key).is_some_and(|client| !client.input.is_empty()) {
                self.execute_input(key); // input may have arrived with the handshake
                self.read_on(key);
            }
        }
        self.execute_group(&mut buffer, &mut group);
        self.connections.read_buffer = buffer;
        self.connections.gathered = group;
        ready.clear();
        ready.append(&mut self.clients.ready);
        self.clients.ready = ready;
    }

    /// Copies the client's incomplete request into `room`, and appends newly read data. Returns the number of
    /// bytes in `room`, or `None` if nothing was read.
    fn read_behind_begun(&mut self, key: ClientKey, room: &mut [u8]) -> Option<usize> {
        let client = self.clients.get(key)?;
        let (begun, rest) = room.split_at_mut_checked(client.input.len())?;
        begun.copy_from_slice(&client.input);
        let count = self.read_some(key, rest)?;
        if let Some(client) = self.clients.get_mut(key) {
            client.input.clear();
        }
        Some(begun.len() + count)
    }

    /// Whether to read from this client into the shared buffer. Clients with a long incomplete request are served here
    /// instead.
    fn is_to_be_read(&mut self, key: ClientKey, is_walking: bool) -> bool {
        let throttles = self.storage.throttles_streams();
        let Some(client) = self.clients.get_mut(key) else { return false };
        if !std::mem::take(&mut client.woken) || client.doomed || client.closing {
            return false; // if not woken, the key was reused after a disconnect
        }
        if throttles && client.is_applied() {
            return false; // woken when throttling ends
        }
        if client.is_full() {
            if client.readable && client.reads_ahead() && self.fill_input(key) {
                self.read_on(key);
            }
            return false; // woken once its output is flushed
        }
        if client.blocked.is_some() {
            self.read_on(key);
            return false;
        }
        if client.readable && client.input.len() <= client.max_begun(is_walking) && !client.stopped {
            return true;
        }
        // Waiting requests run before more is read. Otherwise the input would grow with every reply that the client
        // reads.
        if client.readable && !client.stopped {
            self.fill_input(key);
        }
        self.execute_input(key);
        self.read_on(key);
        false
    }

    /// Runs the requests that were read from several clients.
    pub(super) fn execute_group(&mut self, buffer: &mut Vec<u8>, group: &mut Vec<(ClientKey, Range<usize>)>) {
        if group.len() < 2 {
            if let Some((key, range)) = group.pop() {
                self.execute_part(key, buffer.get(range).unwrap_or_default());
            }
            return;
        }
        let inputs = group.iter().filter_map(|(_, range)| buffer.get(range.clone()));
        self.keyspace.warm(0, inputs.filter_map(first_key));
        self.keyspace.forget();
        let shared = Rc::new(std::mem::take(buffer));
        group.reverse();
        self.execution.behind = Behind { buffer: Some(Rc::clone(&shared)), parts: std::mem::take(group) };
        while let Some((key, range)) = self.execution.behind.parts.pop() {
            self.execute_part(key, shared.get(range).unwrap_or_default());
        }
        *group = std::mem::take(&mut self.execution.behind).parts;
        *buffer = Rc::unwrap_or_clone(shared);
    }

    /// Runs the complete requests read from a client, and saves the remainder in its input buffer.
    fn execute_part(&mut self, key: ClientKey, input: &[u8]) {
        let used = self.execute_requests(key, input);
        if let Some(client) = self.clients.get_mut(key) {
            client.parser.dropped(used, &mut client.request);
            client.input.extend_from_slice(input.get(used..).unwrap_or_default());
            client.used(0);
        }
        self.read_on(key);
    }

    /// Prepares to serve other clients during a long-running request. Their requests are dispatched without a
    /// command lookup.
    pub(in crate::server) fn interrupt_requests(&mut self) {
        self.connections.batch.set_blind(true);
        let Behind { buffer: Some(buffer), parts } = std::mem::take(&mut self.execution.behind) else {
            return;
        };
        for (key, range) in parts {
            if let Some(client) = self.clients.get_mut(key) {
                client.input.extend_from_slice(buffer.get(range).unwrap_or_default());
                client.stopped = true;
            }
            self.clients.wake(key);
        }
    }

    /// Schedules another read for the next tick if more data may be available. If an I/O thread serves the socket, the
    /// read instruction is sent at the end of this tick.
    pub(super) fn read_on(&mut self, key: ClientKey) {
        match self.clients.get(key) {
            // A blocked client that has disconnected cannot receive its result, so its remaining requests are
            // dropped.
            Some(client) if client.blocked.is_some() && client.hung_up => {
                let goes_on = self.clients.end_fetch_wait(key);
                if !goes_on {
                    return self.end_input(key);
                }
            }
            Some(client) if client.stream.lent().is_some() => self.clients.queue_write(key),
            Some(client) if client.readable && client.blocked.is_none() => self.clients.wake(key),
            _ => {}
        }
        self.settle_memory(key);
    }

    /// Reads once from the socket into the client's own input buffer. Returns whether anything was read.
    pub(in crate::server) fn fill_input(&mut self, key: ClientKey) -> bool {
        let Some(client) = self.clients.get_mut(key) else { return false };
        client.reserve_argument();
        let (before, max) = (client.input.len(), client.next_read());
        let count = if max > READ_CHUNK {
            let mut input = std::mem::take(&mut client.input);
            input.resize(before + max, 0);
            let count = self.read_some(key, input.get_mut(before..).unwrap_or_default());
            input.truncate(before + count.unwrap_or(0));
            if let Some(client) = self.clients.get_mut(key) {
                client.input = input;
            }
            count
        } else {
            let mut buffer = self.connections.take_read_buffer();
            let count = self.read_some(key, buffer.get_mut(..READ_CHUNK).unwrap_or_default());
            if let Some(client) = self.clients.get_mut(key) {
                client.input.extend_from_slice(buffer.get(..count.unwrap_or(0)).unwrap_or_default());
            }
            self.connections.read_buffer = buffer;
            count
        };
        if count.is_some() {
            self.bound_input(key);
        }
        count.is_some()
    }

    /// Closes a client whose request is too large.
    pub(super) fn bound_input(&mut self, key: ClientKey) {
        let Some(client) = self.clients.get(key) else { return };
        let max = client
            .copy_limits(self.replication.active.is_enabled())
            .map_or_else(|| client.most_input(&self.tunables), |(max, _)| max);
        if client.input.len() + client.request.memory() > max {
            crate::warning!("Closing client that reached max query buffer length: {}", client.peer);
            self.stats.query_limit_disconnections += 1;
            self.clients.doom(key);
        } else if client.input.len() > LARGE_CHUNK
            && !(client.is_budgeted() && self.clients.can_continue(key)) // see `Client::reserve_upload`
            && let Err(shortfall) = budget::check_input(&client.input, LARGE_CHUNK + client.request.memory())
        {
            if !client.is_budgeted() {
                return self.reclaim_memory_for(shortfall.needed);
            }
            // An error would be mistaken for the reply to an earlier request.
            crate::warning!("Closing client {}: {shortfall}", client.peer);
            self.stats.query_limit_disconnections += 1;
            self.clients.doom(key);
        } else if self.tunables.maxmemory_clients > 0 {
            self.settle_memory(key);
        }
    }

    /// Reads once from the socket. Returns the number of bytes, or `None` if there were none.
    fn read_some(&mut self, key: ClientKey, room: &mut [u8]) -> Option<usize> {
        let client = self.clients.get_mut(key)?;
        match read_once(&mut client.stream, room) {
            ReadResult::Data(count) => {
                // A short read means that the socket is drained, and new data will trigger an event. A hangup
                // will not trigger another event, so keep reading in that case.
                client.readable = count == room.len() || client.hung_up;
                self.note_input(key, count);
                Some(count)
            }
            ReadResult::Nothing => {
                client.readable = false;
                None
            }
            ReadResult::Closed => {
                client.readable = false;
                self.end_input(key);
                None
            }
        }
    }

    /// Counts bytes that were read from a client, but are not in its input yet.
    pub(super) fn note_input(&mut self, key: ClientKey, count: usize) {
        self.stats.input_bytes += count as u64;
        self.stats.reads += 1;
        let Some(client) = self.clients.get_mut(key) else { return };
        client.active = self.clock.instant;
        client.input_bytes += count as u64;
        let bytes = client.input.len() + count;
        client.is_brief = bytes <= SHORT;
        if client.is_parent() && self.replication.hear_parent(self.clock.instant) {
            self.stats.replication_input_bytes += count as u64;
        }
        // Apart from acknowledgements, a replica sends empty lines while it loads a snapshot.
        if let Some(feed) = client.feed_mut() {
            feed.acked_at = self.clock.instant;
        }
        self.clients.peaks.note_input(bytes);
    }

    /// Called when a client has stopped sending. Its earlier requests still run, and it gets their replies in case it has only
    /// half-closed its connection, as a former master does with a forwarded connection.
    pub(super) fn end_input(&mut self, key: ClientKey) {
        self.clients.end_fetch_wait(key);
        if self.clients.can_continue(key) {
            self.execute_input(key);
        }
        // Clients that time out and reconnect must not use up `maxclients` while their replies are held.
        let free_connections = self.tunables.maxclients.saturating_sub(self.clients.len());
        let may_wait = self.gate.durability.held_clients() <= free_connections;
        let Some(client) = self.clients.get_mut(key) else { return };
        if !may_wait || !matches!(client.kind, Kind::Normal) || client.is_written() {
            self.abandon_client(key);
        } else if client.is_full() && client.blocked.is_none() {
            // Its remaining requests run once it has read some replies. The end of its input is then read again.
            client.readable = true;
            self.clients.queue_write(key);
        } else {
            self.clients.close_when_answered(key);
        }
    }

    /// Runs a client's remaining requests, and closes its connection without sending further replies.
    pub(super) fn abandon_client(&mut self, key: ClientKey) {
        self.clients.end_fetch_wait(key);
        while self.clients.get(key).is_some_and(|client| client.blocked.is_none()) {
            self.execute_input(key);
            if !self.clients.get_mut(key).is_some_and(Client::abandon_reply) {
                break;
            }
        }
        self.clients.doom(key);
    }

    /// Runs all complete requests in the client's input.
    pub(in crate::server) fn execute_input(&mut self, key: ClientKey) {
        let Some(client) = self.clients.get_mut(key) else { return };
        let input = std::mem::take(&mut client.input);
        let used = self.execute_requests(key, &input);
        let can_continue = self.clients.can_continue(key);
        let Some(client) = self.clients.get_mut(key) else { return };
        // An I/O thread may have delivered more input during a long-running script.
        let late = std::mem::replace(&mut client.input, input);
        client.parser.dropped(used, &mut client.request);
        client.used(used);
        if !late.is_empty() {
            client.input.extend_from_slice(&late);
            client.stopped = true;
        } else if can_continue {
            client.reserve_upload();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_asks_for_little_goes_first_and_none_waits_for_ever() {
        let turn = |key: ClientKey| key.0 as u64;
        let mut ready: Vec<_> = (0..10).rev().map(ClientKey).collect();
        short_first(&mut ready, turn, |key| key.0 % 3 == 0);
        let order: Vec<_> = ready.iter().map(|key| key.0).collect();
        assert_eq!(order, [0, 1, 2, 3, 6, 9, 4, 5, 7, 8]);
        short_first(&mut [ClientKey(1)], turn, |_| true);

        // Start with 20 clients with long requests. In each round, enough clients with short requests arrive
        // to fill the round.
        let mut ready: Vec<_> = (0..20).map(ClientKey).collect();
        for round in 1..=5 {
            ready.extend((0..SLICE_CLIENTS).map(|n| ClientKey(100 * round + n)));
            short_first(&mut ready, turn, |key| key.0 >= 100);
            ready.drain(..SLICE_CLIENTS);
        }
        assert!(ready.iter().all(|key| key.0 >= 100), "{ready:?}");
    }
}
