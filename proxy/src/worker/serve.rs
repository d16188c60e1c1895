//! The turn of a client: read, take requests, send jobs, write replies.

use kv_data::command::Args;
use kv_data::resp::{Limits, ParseError, Parsed, Reply};
use smallvec::SmallVec;

use super::client::{Busy, Client, Phase, consume};
use super::hub::{Ending, Hub};
use super::job::{Job, Route, Then, Traits};
use super::login::Login;
use crate::freshness::Micros;
use crate::net::Got;
use crate::pipeline::Access;
use crate::stats::Failure;
use crate::wire;

/// The longest argument, as in Redis.
const LONGEST_ARGUMENT: usize = 512 << 20;

/// The most unread replies of a client that has not logged in, in bytes.
const MOST_BEFORE_LOGIN: usize = 1 << 20;

/// The most bytes that wait for a client when a message comes, as for a subscriber of Redis.
const MOST_BEFORE_PUSH: usize = 32 << 20;

/// A blocking command that is answered within this time has not waited for an element.
const AT_ONCE: Micros = 100_000;

/// The most open requests of a client. Further ones stay in its socket.
const MOST_OPEN: usize = 1024;

/// While the open requests of a worker take more than this, each may have only [`FEW_OPEN`] requests of [`FEW_BYTES`] open. So a shard that
/// stands still fills the sockets of its clients, and not the proxy.
const TIGHT: usize = 32 << 20;
const FEW_OPEN: usize = 8;
const FEW_BYTES: usize = 4096;

/// A client, and all that is needed to serve it.
pub(super) struct Serve<'a> {
    pub client: &'a mut Client,
    pub busy: &'a mut Busy,
    pub hub: &'a mut Hub,
}

/// A request of the client.
#[derive(Clone, Copy)]
pub(super) struct Asked<'a> {
    pub args: Args<'a>,
    /// The request as a node takes it.
    pub bytes: &'a [u8],
}

/// The request stays in the buffer until the pipeline is empty.
pub(super) struct Later;

impl Serve<'_> {
    /// Does all that can be done for the client now. Returns whether its connection stays.
    pub fn turn(&mut self) -> bool {
        self.client.is_queued = false;
        if self.client.phase < Phase::Leaving {
            self.advance();
            self.write();
        }
        if self.client.phase != Phase::Open || self.hub.ending.is_some() || self.client.socket.has_hung_up() {
            self.approach_end();
        }
        let memory = self.busy.memory() + self.client.extras.as_ref().map_or(0, |extras| extras.memory());
        let memory = if self.busy.is_idle() && self.client.extras.is_none() { 0 } else { memory };
        self.hub.memory = self.hub.memory + memory - std::mem::replace(&mut self.client.charged, memory);
        let open = self.busy.open_memory();
        self.hub.open_memory =
            self.hub.open_memory + open - std::mem::replace(&mut self.client.charged_open, open);
        self.client.phase != Phase::Broken
    }

    fn advance(&mut self) {
        if self.client.has(|extras| extras.needs_restoring) {
            self.restore();
        }
        let mut has_read = false;
        loop {
            self.resume();
            let wants_input = self.take_requests();
            self.dispatch();
            if self.deliver() || (!wants_input && self.has_room()) {
                continue;
            }
            if !wants_input || !self.client.socket.is_readable() || self.client.phase != Phase::Open {
                return;
            }
            // One read in a turn, so that no client keeps the others waiting.
            if std::mem::replace(&mut has_read, true) {
                return self.hub.enqueue(self.client);
            }
            self.read();
        }
    }

    fn read(&mut self) {
        match self.client.socket.read(&mut self.hub.scratch) {
            Ok(Got::Bytes(count)) => {
                self.busy.input.extend_from_slice(self.hub.scratch.get(..count).unwrap_or_default());
                self.client.active = self.hub.now;
            }
            Ok(Got::Nothing) => {}
            Ok(Got::End) => self.client.reach(Phase::Spent),
            Err(_) => self.client.reach(Phase::Broken),
        }
        if self.client.socket.is_plain() && self.client.login == Login::Unknown && self.hub.requires_tls() {
            self.refuse_and_close("ERR this port takes only TLS");
        }
    }

    fn write(&mut self) {
        let Busy { output, sent, .. } = self.busy;
        if output.is_empty() && !self.client.socket.has_unsent() {
            return;
        }
        match self.client.socket.write(output.get(*sent..).unwrap_or_default()) {
            Ok(0) => {}
            Ok(count) => (*sent, self.client.active) = (*sent + count, self.hub.now),
            Err(_) => self.client.reach(Phase::Broken),
        }
        if *sent * 2 >= output.len() {
            consume(output, std::mem::take(sent));
        }
        if output.len() > MOST_BEFORE_LOGIN && matches!(self.client.login, Login::Unknown | Login::Needed) {
            self.client.reach(Phase::Broken);
        }
    }

    /// Whether the next request may be taken.
    #[inline]
    fn has_room(&self) -> bool {
        let Busy { pipeline, awaits_empty, wait, request_bytes, .. } = &*self.busy;
        let is_ending = self.hub.ending == Some(Ending::Firm) && !self.client.is_in_transaction();
        if self.client.phase > Phase::Spent || wait.is_some() || is_ending {
            return false;
        }
        let is_few = pipeline.len() < FEW_OPEN && *request_bytes < FEW_BYTES;
        let is_tight = self.hub.open_memory + *request_bytes > TIGHT.min(self.hub.most_memory / 4);
        pipeline.is_empty() || (!awaits_empty && (is_few || (pipeline.len() < MOST_OPEN && !is_tight)))
    }

    /// Takes the complete requests that there is room for. Returns whether more bytes are needed.
    fn take_requests(&mut self) -> bool {
        if self.busy.input.is_empty() {
            self.busy.awaits_empty &= !self.busy.pipeline.is_empty();
            return self.has_room();
        }
        if self.busy.pipeline.is_empty() {
            self.busy.published_at = None;
        }
        let (mut input, mut request) =
            (std::mem::take(&mut self.busy.input), std::mem::take(&mut self.busy.request));
        let mut wants_input = false;
        while !wants_input && self.has_room() {
            self.busy.awaits_empty = false;
            let limits = match self.client.login {
                Login::Done | Login::Own => Limits::trusted(LONGEST_ARGUMENT),
                Login::Unknown | Login::Needed => Limits::UNAUTHENTICATED,
            };
            match self.busy.parser.parse(&input, self.busy.taken, &limits, &mut request) {
                Ok(Parsed::Incomplete) => wants_input = true,
                Ok(Parsed::Complete) => {
                    let mut words = SmallVec::<[&[u8]; 8]>::new();
                    words.extend(request.args.iter().filter_map(|range| input.get(range.clone())));
                    let mut encoded = Vec::new();
                    if words.is_empty() {
                        words.extend(request.inline.iter().map(Vec::as_slice));
                        encoded = wire::request(&words);
                    }
                    let bytes = input.get(self.busy.taken..request.end).filter(|_| encoded.is_empty());
                    let asked = Asked { args: Args::new(&words), bytes: bytes.unwrap_or(&encoded) };
                    if words.is_empty() || self.take(asked).is_ok() {
                        self.busy.taken = request.end;
                    } else {
                        self.busy.awaits_empty = true;
                    }
                }
                Err(error) => self.malformed(&error),
            }
        }
        if wants_input || self.busy.taken == input.len() {
            let taken = std::mem::take(&mut self.busy.taken);
            consume(&mut input, taken);
            self.busy.parser.dropped(taken, &mut request);
        }
        (self.busy.input, self.busy.request) = (input, request);
        wants_input
    }

    #[cold]
    fn malformed(&mut self, error: &ParseError) {
        self.busy.parser.restart();
        let is_large =
            matches!(error, ParseError::UnauthenticatedArrayLength | ParseError::UnauthenticatedBulkLength);
        if is_large && self.client.login == Login::Unknown {
            return self.check_openness();
        }
        self.busy.is_muted = false;
        self.refuse_and_close(error.to_string());
    }

    /// Ends the connection if nothing holds it up any more.
    #[cold]
    fn approach_end(&mut self) {
        let blocked_since = self.busy.pipeline.front().filter(|job| job.traits.blocks).map(|job| job.since);
        if self.client.socket.has_hung_up() {
            // A node must not give an element to a client that is gone. A client that has closed only its half gets what is there now.
            if self.waits_for_replicas()
                || blocked_since.is_some_and(|since| self.hub.now.saturating_sub(since) > AT_ONCE)
            {
                return self.client.reach(Phase::Broken);
            }
        } else if blocked_since.is_some() && self.hub.ending.is_some() {
            self.client.reach(Phase::Closing);
        }
        if blocked_since.is_some() && (self.client.socket.has_hung_up() || self.hub.ending.is_some()) {
            self.release_blocked();
        }
        let is_quiet = self.busy.input.is_empty() && !self.client.socket.is_readable();
        let may_go = self.client.phase > Phase::Open
            || (!self.client.is_in_transaction()
                && self.hub.ending.is_some_and(|how| is_quiet || how == Ending::Firm));
        if may_go
            && self.client.phase < Phase::Leaving
            && self.busy.is_answered()
            && !self.client.socket.has_unsent()
        {
            self.client.socket.finish();
            self.client.active = self.hub.now;
            self.client.reach(if self.client.phase == Phase::Spent { Phase::Broken } else { Phase::Leaving });
        }
        if self.client.phase == Phase::Leaving {
            match self.client.socket.read(&mut self.hub.scratch) {
                Ok(Got::Nothing) => {}
                Ok(Got::Bytes(_)) => self.hub.enqueue(self.client),
                Ok(Got::End) | Err(_) => self.client.reach(Phase::Broken),
            }
        }
    }

    /// Holds the present request back unless the pipeline is empty. Later requests wait for this one, too.
    pub fn alone(&mut self) -> Result<(), Later> {
        self.busy.awaits_empty = true;
        if self.busy.pipeline.is_empty() { Ok(()) } else { Err(Later) }
    }

    /// A job of the present request.
    #[inline]
    pub fn job(&self, request: &[u8], route: Route) -> Job {
        Job {
            request: SmallVec::from_slice(request),
            route,
            then: Then::Reply,
            traits: Traits { is_muted: self.busy.is_muted, ..Traits::default() },
            command: self.client.last_command.unwrap_or_default(),
            since: self.hub.now,
            failure: Failure::Node,
            more: None,
        }
    }

    #[inline]
    pub fn submit(&mut self, job: Job, access: Access) {
        self.busy.request_bytes += job.spilled();
        self.busy.pipeline.push(job, access);
    }

    /// Submits one of the jobs of a request that runs alone, and on several nodes in any order.
    pub fn submit_part(&mut self, job: Job, access: Access) {
        self.submit(job, access);
        self.busy.pipeline.free_last();
    }

    /// Answers the present request without a node.
    #[inline]
    pub fn answer(&mut self, write: impl FnOnce(&mut Reply<'_>)) {
        if self.busy.is_muted {
            return;
        }
        if self.busy.pipeline.is_empty() {
            return write(&mut Reply::new(&mut self.busy.output, self.client.protocol()));
        }
        self.append(wire::reply(self.client.protocol(), write));
    }

    pub fn answer_with(&mut self, bytes: &[u8]) {
        if wire::error_text(bytes).is_some() {
            self.hub.stats.count_error(Failure::Refused);
        }
        self.answer(|reply| reply.raw(bytes));
    }

    /// Answers the present request with an error. An open transaction then fails as a whole.
    pub fn refuse(&mut self, error: impl AsRef<[u8]>) {
        self.fail_transaction(b"EXECABORT Transaction discarded because of previous errors.");
        self.answer_with(&wire::error(error));
    }

    pub fn refuse_and_close(&mut self, error: impl AsRef<[u8]>) {
        self.refuse(error);
        self.client.reach(Phase::Closing);
    }

    /// Sends bytes that the client has not asked for. They overtake no reply that has arrived: an invalidation must not come before
    /// the value that it concerns.
    pub fn push(&mut self, bytes: &[u8]) {
        self.push_behind(bytes, self.busy.pipeline.holds_replies() || !self.busy.gathered.0.is_empty());
    }

    /// Sends bytes that the client has not asked for: at once, or after the replies to its open requests.
    pub fn push_behind(&mut self, bytes: &[u8], is_behind: bool) {
        if self.client.phase >= Phase::Closing {
            return;
        }
        if self.busy.output.len() - self.busy.sent + self.busy.open_memory() > MOST_BEFORE_PUSH {
            tracing::warn!("Closing client {}: it does not keep up with its messages", self.client.me.id);
            self.hub.stats.evicted_clients += 1;
            return self.client.reach(Phase::Broken);
        }
        if is_behind {
            return self.append(bytes.to_vec());
        }
        self.busy.output.extend_from_slice(bytes);
    }

    fn append(&mut self, bytes: Vec<u8>) {
        let job = Job { then: Then::Push, ..self.job(&[], Route::Any) };
        self.busy.pipeline.push_reply(job, bytes);
    }
}
