//! Serves other clients while a script runs for longer than `busy-reply-threshold`. Most commands get a
//! `BUSY` error.
//!
//! Architecture invariant: during this time nothing else reads or modifies data, sends to a replica or writes
//! a file. Clients whose output could reveal the script's effects are suspended. The operator and other nodes
//! get only heartbeats, so they replace a master that stalls for longer than `kv-busy-after`.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use crate::command::{Args, CommandError, CommandResult, CommandSpec, as_asked};
use crate::config::Tunables;
use crate::heartbeat::Heartbeats;
use crate::resp::Reply;
use crate::server::gate::verdict::Verdict;
use crate::server::write_log::Log;
use crate::server::{Blocked, Client, ClientKey, Clients, Event, Kind, Routing, Server};
use crate::{names, notice, service, warning};

/// How often a busy script yields to other clients.
const TURN: Duration = Duration::from_millis(1);

/// Time allowed for an election after a busy master is considered down.
const ELECTION: Duration = Duration::from_secs(5);

/// The commands that are allowed while a script is busy.
const ALLOWED: [&str; 23] = [
    "auth",
    "client|caching",
    "client|capa",
    "client|getname",
    "client|getredir",
    "client|id",
    "client|maint_notifications",
    "client|no-evict",
    "client|no-touch",
    "client|reply",
    "client|setinfo",
    "client|setname",
    "discard",
    "function|kill",
    "function|stats",
    "hello",
    "multi",
    "quit",
    "reset",
    "script|kill",
    "select",
    "unwatch",
    "watch",
];

/// Server state for long-running scripts.
#[derive(Default)]
pub(crate) struct Interlude {
    busy: Option<Box<Busy>>,
    /// Events that arrived during a busy script, deferred until the event loop resumes.
    events: VecDeque<Event>,
    /// The replication offset at the end of the last tick. Everything before it has been written to the AOF.
    flushed: u64,
}

/// Requests that were read in the same group as the running one. If a script becomes busy, they are moved
/// back to their clients' buffers so that they can be answered in the meantime.
#[derive(Default)]
pub(in crate::server) struct Behind {
    pub buffer: Option<Rc<Vec<u8>>>,
    /// The clients and their buffer ranges, in reverse execution order.
    pub parts: Vec<(ClientKey, Range<usize>)>,
}

/// A script that has run for longer than the threshold.
#[derive(Debug, Default)]
pub(super) struct Busy {
    request: Vec<Box<[u8]>>,
    is_function: bool,
    has_written: bool,
    /// The script's running time when it last yielded.
    ran: Duration,
    /// Why the script must stop.
    stop: Option<&'static str>,
    /// The clients suspended until the script ends, sorted by key, each with its previous blocking state.
    aside: Vec<(ClientKey, Option<Blocked>)>,
    /// Number of errors sent to other clients.
    errors: u64,
}

impl Busy {
    pub(super) fn new(request: Args<'_>, is_function: bool) -> Self {
        let shown = if is_function { request.all() } else { &[] };
        Self { request: shown.iter().map(|word| (*word).into()).collect(), is_function, ..Self::default() }
    }

    fn error(&self) -> CommandError {
        let kind = if self.is_function { "FUNCTION" } else { "SCRIPT" };
        CommandError::text(format!(
            "BUSY Valkey is busy running a script. You can only call {kind} KILL or SHUTDOWN NOSAVE."
        ))
    }

    fn describe(&self, reply: &mut Reply<'_>) {
        reply.map(3);
        reply.field("name").bulk_or_nil(self.request.get(1).map(AsRef::as_ref));
        reply.field("command").strings(&self.request);
        reply.field("duration_ms").integer(i64::try_from(self.ran.as_millis()).unwrap_or(i64::MAX));
    }
}

impl Interlude {
    /// Whether a script has run for longer than the threshold, and has not ended.
    #[inline]
    pub(in crate::server) fn is_busy(&self) -> bool {
        self.busy.is_some()
    }

    /// Whether a client is suspended until a script ends. It must not be closed before then.
    pub(in crate::server) fn awaits_script(&self, key: ClientKey) -> bool {
        let busy = self.busy.as_ref();
        busy.is_some_and(|busy| busy.aside.binary_search_by_key(&key.0, |(key, _)| key.0).is_ok())
    }

    /// Called once the whole replication stream has been written to the AOF.
    #[inline]
    pub(in crate::server) fn note_flushed(&mut self, log: &Log) {
        self.flushed = log.offset();
    }

    /// The replication offset at the end of the last tick.
    pub(in crate::server) fn flushed(&self) -> u64 {
        self.flushed
    }

    /// Whether a client must wait until the script ends.
    fn must_wait(&self, log: &Log, routing: &Routing, client: &Client) -> bool {
        let carries_data = matches!(client.kind, Kind::Parent | Kind::Import | Kind::Export);
        // This tick's replies may be sent only after the AOF write and the lease check.
        let is_new = client.write_offset.max(client.read_offset) > self.flushed;
        let is_unsafe = routing.config().is_some() || (is_new && log.file().is_open());
        carries_data
            || client.is_subscriber()
            || client.monitors()
            || (is_unsafe && client.queued && client.pending() > 0)
    }

    /// `SCRIPT KILL`, or `FUNCTION KILL` if `function` is set. Fails if no such script is running, or if it
    /// has written.
    pub(crate) fn kill_script(
        &mut self,
        clients: &mut Clients,
        tunables: &Tunables,
        key: ClientKey,
        function: bool,
    ) -> CommandResult {
        let Some(busy) = &mut self.busy else {
            return Err(CommandError::text("NOTBUSY No scripts in execution right now."));
        };
        if busy.has_written {
            return Err(CommandError::text(
                "UNKILLABLE Sorry the script already executed write commands against the dataset. You can either wait \
                 the script termination or kill the server in a hard way using the SHUTDOWN NOSAVE command.",
            ));
        }
        if busy.is_function != function {
            return Err(busy.error());
        }
        let why = match function {
            true => "Script killed by user with FUNCTION KILL.",
            false => "Script killed by user with SCRIPT KILL.",
        };
        notice!("{why}");
        busy.stop = Some(why);
        clients.reply(tunables, key).ok();
        Ok(())
    }

    /// Encodes the running function for `FUNCTION STATS`, in the client's protocol. Fails if an `EVAL` script
    /// is running.
    pub(crate) fn running_function(
        &self,
        clients: &Clients,
        key: ClientKey,
    ) -> Result<Vec<u8>, CommandError> {
        let mut out = Vec::new();
        let mut reply =
            Reply::new(&mut out, clients.get(key).map(|client| client.protocol).unwrap_or_default());
        match &self.busy {
            None => reply.nil(),
            Some(busy) if busy.is_function => busy.describe(&mut reply),
            Some(busy) => return Err(busy.error()),
        }
        Ok(out)
    }
}

/// Returns a reason if the running script must be stopped even though it may have written. If another
/// master was elected, the writes are discarded with the rest of this node's divergent stream. If none
/// can be elected, they are kept, as after any script error.
pub(super) fn overdue_script(
    routing: &Routing,
    heartbeats: &Heartbeats,
    ran: Duration,
) -> Option<&'static str> {
    let config = routing.config()?;
    let busy_after = heartbeats.activity.busy_after();
    heartbeats.activity.is_overdue().then_some(())?;
    let is_alone = config.voters().all(|voter| voter.id == routing.id());
    let election = Duration::from_millis(config.failover.down_after_ms) + ELECTION;
    // When partial writes would be kept, count only the script's own running time, not earlier work in
    // this tick.
    let longest = if is_alone { busy_after } else { busy_after + election };
    let why = if heartbeats.with(|state| state.is_replaced()) {
        "the script ran for longer than spec.failover.busyAfter, and was stopped because this master was \
         replaced"
    } else if ran >= longest {
        "the script ran for longer than spec.failover.busyAfter, and was stopped because no other node \
         took over"
    } else {
        return None;
    };
    warning!("Aborting a script: {why}");
    Some(why)
}

impl Server {
    /// The next event from another thread.
    #[inline]
    pub(in crate::server) fn next_event(&mut self) -> Option<Event> {
        self.execution.interlude.events.pop_front().or_else(|| self.events.try_recv().ok())
    }

    /// Prepares to serve other clients while the request of client `key` is still running.
    #[cold]
    pub(super) fn begin_busy(&mut self, key: ClientKey, mut busy: Busy, ran: Duration) {
        let kind = if busy.is_function { "FUNCTION" } else { "SCRIPT" };
        warning!(
            "Slow script detected: still in execution after {} milliseconds. You can try killing the script using the \
             {kind} KILL command.",
            ran.as_millis()
        );
        self.interrupt_requests();
        let waits = |(other, client): &(ClientKey, &Client)| {
            *other == key || self.execution.interlude.must_wait(&self.log, &self.routing, client)
        };
        busy.aside = self.clients.iter().filter(waits).map(|(key, client)| (key, client.blocked)).collect();
        // Rebuild the read and write queues, excluding suspended clients and including those that the
        // interrupted tick had dequeued.
        self.clients.take_queue();
        self.clients.ready.clear();
        let mut aside = busy.aside.iter().map(|(key, _)| *key).peekable();
        for key in self.clients.keys_where(|_| true) {
            let Some(client) = self.clients.get_mut(key) else { continue };
            if aside.next_if_eq(&key).is_some() {
                // Marking the client as already queued keeps it out of both queues.
                (client.woken, client.queued) = (true, true);
                client.blocked.get_or_insert(Blocked::Pause);
                continue;
            }
            let (woken, queued) = (std::mem::take(&mut client.woken), std::mem::take(&mut client.queued));
            if woken {
                self.clients.wake(key);
            }
            if queued {
                self.clients.queue_write(key);
            }
        }
        self.execution.interlude.busy = Some(Box::new(busy));
    }

    /// Called when the script ends. Returns the number of errors sent to other clients in the meantime.
    #[cold]
    pub(super) fn end_busy(&mut self) -> u64 {
        let Some(busy) = self.execution.interlude.busy.take() else { return 0 };
        self.connections.resume_requests();
        for (key, blocked) in busy.aside {
            let Some(client) = self.clients.get_mut(key) else { continue };
            (client.woken, client.queued) = (false, false);
            if blocked.is_none() {
                client.blocked = None;
            }
            self.clients.wake(key);
            self.clients.queue_write(key);
        }
        for key in self.clients.keys_where(|client| client.blocked == Some(Blocked::Pause)) {
            self.clients.unblock(key);
        }
        busy.errors
    }

    /// Serves other clients if it is time to yield. Returns a reason if the script must be stopped.
    #[cold]
    pub(super) fn serve_while_busy(&mut self, ran: Duration, has_written: bool) -> Option<&'static str> {
        let busy = self.execution.interlude.busy.as_mut().filter(|busy| ran >= busy.ran + TURN)?;
        (busy.ran, busy.has_written) = (ran, has_written);
        let errors = self.tally.total_errors();
        if self.routing.config().is_none() {
            self.shared.beat();
        }
        self.serve_nested(|server, event| server.execution.interlude.events.push_back(event));
        self.io_threads.deliver();
        let busy = self.execution.interlude.busy.as_mut()?;
        busy.errors += self.tally.total_errors().saturating_sub(errors);
        busy.stop
    }

    /// Runs, rejects or holds a request that arrived during a busy script. Returns false if it is held, and
    /// `None` if the command is unknown.
    #[cold]
    pub(super) fn dispatch_while_busy(&mut self, key: ClientKey, request: Args<'_>) -> Option<bool> {
        let (client, busy) = (self.clients.get(key)?, self.execution.interlude.busy.as_ref()?);
        let spec = client.table().lookup(request.at(0))?;
        let is_node = client.sentinel || client.user.is_peer() || matches!(client.kind, Kind::Replica(_));
        let (error, words) = (busy.error(), names::translate(Some(spec), request.all()));
        let args = Args::new(&words);
        let spec = as_asked(spec, args);
        let says = |word| (1..args.len()).any(|index| args.is(index, word));
        let ends = spec.name == "shutdown" && says("nosave");
        let verdict = match self.check(key, spec, args) {
            _ if is_node || spec.name == "replconf" => Verdict::Hold,
            refused @ Verdict::Refuse(_) => refused,
            Verdict::Run if ends => self.end_while_busy(key, (spec, args), says("force")),
            verdict if ALLOWED.contains(&spec.full_name) => verdict,
            _ => Verdict::Refuse(error),
        };
        Some(self.carry_out(key, spec, args, verdict))
    }

    /// `SHUTDOWN NOSAVE`. If the script has written, the process exits immediately, so that partial writes
    /// never reach a file or a replica. Otherwise the script is stopped, and the process exits after this
    /// tick.
    fn end_while_busy(&mut self, key: ClientKey, command: (&CommandSpec, Args<'_>), force: bool) -> Verdict {
        let has_written = self.execution.interlude.busy.as_ref().is_none_or(|busy| busy.has_written);
        let is_refused = has_written && !force && self.log.file().is_first();
        if self.is_audited(key, command.0, command.1) {
            self.audit_command(key, command, !is_refused);
        }
        if let Some(busy) = self.execution.interlude.busy.as_mut().filter(|_| !has_written) {
            busy.stop =
                Some("the script ran for too long, and was stopped because the server is shutting down");
            notice!("User requested shutdown...");
            self.end_now();
            return Verdict::Hold;
        }
        if is_refused {
            return Verdict::Refuse(CommandError::text(
                "ERR the initial AOF cannot be completed while this script is running: use SHUTDOWN NOSAVE \
                 FORCE to stop the node anyway and lose the data",
            ));
        }
        notice!("User requested shutdown: discarding the running script's writes");
        self.connections.stop_listening();
        service::end(&self.config.settings);
        notice!("kv-node is now ready to exit, bye bye...");
        crate::log::flush();
        std::process::exit(0)
    }
}
