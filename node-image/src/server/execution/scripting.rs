//! Runs scripts. A script's commands execute on behalf of the calling client, and its effects are atomic to
//! other clients.

use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kv_script::{
    Digest, Functions, Given, Host, MOST_MEMORY, Purpose, Ready, ScriptFlags, Scripts, Terms, heed_signals,
    shutdown_reason,
};
use kv_types::key_groups::advice::{Occasion, Way, example_keys, prefix};
use kv_types::slot::Slot;

use super::Execution;
use super::busy::{Busy, overdue_script};
use super::confinement::wildcard_prefix;
use super::cost::{Growth, argument_cost, check_key_names};
use super::shortfall::after_writes;
use crate::command::{Args, CommandError, CommandResult, CommandSpec, Flags, as_asked, may_run_in_scripts};
use crate::config::Tunables;
use crate::heartbeat::Heartbeats;
use crate::memory::budget;
use crate::names;
use crate::resp::Protocol;
use crate::server::clients::session::{Session, command_bytes};
use crate::server::gate::rights::{Moment, objection};
use crate::server::gate::verdict::Verdict;
use crate::server::routing::slot_of;
use crate::server::shard::combined::keys_of;
use crate::server::{Client, ClientKey, Clients, Replies, Routing, Server};

/// Maximum buffer capacity retained between scripts.
const KEPT: usize = 64 * 1024;

/// The RESP3 attribute that tells a proxy that the next error came from the script, regardless of its text.
const SCRIPT_ERROR: &[u8] = b"|1\r\n+script\r\n#t\r\n";

/// State shared across script runs.
#[derive(Default)]
pub(crate) struct Scripting {
    /// Buffer for the replies to a script's commands.
    replies: Vec<u8>,
    /// Buffer for the script's own reply.
    result: Vec<u8>,
    /// A spare session, used while a script runs for a client that has no session.
    session: Option<Box<Session>>,
    /// Whether scripts may call `DEBUG` and the `CLIENT` introspection subcommands.
    may_inspect: bool,
    /// The cached `TIME` result for the running script.
    time: Option<Duration>,
}

/// The restrictions on a script run.
#[derive(Clone, Copy, Debug)]
struct Rules {
    reads_only: bool,
    /// Memory was available when the script started, so it may add data.
    roomy: bool,
    /// The script declared `allow-stale`, so it may run on a disconnected replica.
    allows_stale: bool,
    /// All keys must be in one slot (`kv-cluster-strict`).
    one_slot: bool,
}

/// Client state that is saved while a script uses the client's connection.
struct Lent {
    output: Vec<u8>,
    written: usize,
    protocol: Protocol,
    replies: Replies,
    most_reply: usize,
    db: usize,
    /// Connection flags that a script can change by calling `READONLY`, `ASKING` or `CLUSTER`.
    readonly: bool,
    asking: bool,
    knows_cluster: bool,
    /// The script is running inside a transaction.
    was_executing: bool,
    had_session: bool,
}

impl Lent {
    fn take(client: &mut Client, shared: &mut Scripting) -> Self {
        shared.time = None;
        let had_session = client.session.is_some();
        let session = client.session.get_or_insert_with(|| shared.session.take().unwrap_or_default());
        session.speaks = Some(client.protocol);
        Self {
            was_executing: std::mem::replace(&mut session.executing, true),
            had_session,
            asking: session.asking,
            readonly: client.readonly,
            knows_cluster: client.knows_cluster,
            output: std::mem::replace(&mut client.output, std::mem::take(&mut shared.replies)),
            written: std::mem::take(&mut client.written),
            protocol: client.protocol,
            replies: std::mem::replace(&mut client.replies, Replies::Sent),
            most_reply: std::mem::replace(&mut client.most_reply, MOST_MEMORY),
            db: client.db,
        }
    }

    fn give_back(self, client: &mut Client, shared: &mut Scripting) {
        shared.replies = emptied(std::mem::replace(&mut client.output, self.output));
        client.written = self.written;
        client.protocol = self.protocol;
        client.replies = self.replies;
        client.most_reply = self.most_reply;
        client.db = self.db;
        (client.readonly, client.knows_cluster) = (self.readonly, self.knows_cluster);
        if let Some(session) = &mut client.session {
            session.asking = self.asking;
            (session.speaks, session.executing) = (None, self.was_executing);
            if !self.had_session && session.is_empty() {
                shared.session = client.session.take();
            }
        }
    }
}

/// Clears a buffer, keeping its allocation unless that is large.
fn emptied(mut buffer: Vec<u8>) -> Vec<u8> {
    buffer.clear();
    if buffer.capacity() > KEPT { Vec::new() } else { buffer }
}

/// The context of a running script.
struct Run<'a> {
    server: &'a mut Server,
    key: ClientKey,
    request: Args<'a>,
    is_function: bool,
    rules: Rules,
    /// A command may have written to the replication stream.
    wrote: bool,
    /// A command may have changed data.
    changed: bool,
    /// The total size of the commands that may have added data.
    written_bytes: usize,
    growth: Growth,
    /// The replication offset when the script started.
    start_offset: u64,
    /// The slot that the script is restricted to, once known.
    slot: Option<Slot>,
    /// The error from a command that was rejected because of the node's state.
    refusal: Option<String>,
    /// The error for any change to the data, if the script cannot finish at this active-active site.
    wrong_site: Option<String>,
    /// In cluster mode, the first key that the script declared or, failing that, used. For proxy clients, a
    /// declared empty key is ignored.
    first_key: Option<Cow<'a, [u8]>>,
    /// The prefix length of `first_key`, once cross-slot use has been recorded. Further keys with this prefix
    /// need not be recorded.
    noted: Option<usize>,
}

impl Execution {
    /// The script cache. Fails if there is not enough memory to create the Lua VM.
    pub(crate) fn scripts_mut(&mut self) -> Result<&mut Scripts, CommandError> {
        Ok(match &mut self.scripts {
            Some(scripts) => scripts,
            none => none.insert(Box::new(Scripts::new()?)),
        })
    }

    /// Deletes all scripts.
    pub(crate) fn forget_scripts(&mut self) {
        self.scripts = None;
    }

    /// The effective flags of a request. A script or function that declares `no-writes` replicates nothing,
    /// so it can run while writes are paused. One that declares flags without `no-writes` counts as a write.
    pub(in crate::server) fn flags_of(
        &self,
        functions: &Functions,
        spec: &CommandSpec,
        args: Args<'_>,
    ) -> Flags {
        let said = match spec.name {
            "eval" => ScriptFlags::of(args.at(1)),
            "evalsha" => Digest::parse(args.at(1)).and_then(|digest| self.scripts()?.flags(&digest)),
            "fcall" => functions.flags(args.at(1)).ok(),
            _ => None,
        };
        match said {
            None => spec.flags,
            Some(said) if said.contains(ScriptFlags::NO_WRITES) => {
                spec.flags.difference(Flags::MAY_REPLICATE)
            }
            Some(_) => spec.flags.union(Flags::WRITE),
        }
    }
}

impl Scripting {
    /// Sets whether scripts may call `DEBUG` and the `CLIENT` introspection subcommands. Needed by scripting
    /// tests.
    pub(crate) fn allow_inspection(&mut self, may: bool) {
        self.may_inspect = may;
    }

    /// The Unix time for `TIME`. Like the expiry clock, it is frozen during a short script. In a longer
    /// script it advances every hundred commands or so, so that a script polling the time terminates.
    pub(crate) fn time_for(&mut self, clients: &Clients, key: ClientKey) -> Duration {
        let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let session = clients.get(key).and_then(|client| client.session.as_ref());
        match session.is_some_and(|session| session.speaks.is_some()) {
            true => *self.time.get_or_insert_with(now),
            false => now(),
        }
    }
}

/// The time limit for a script that has not written, chosen so that the script is stopped before it
/// triggers a failover. `None` outside a cluster.
pub(super) fn longest_script(
    routing: &Routing,
    heartbeats: &Heartbeats,
    tunables: &Tunables,
) -> Option<Duration> {
    let bound = routing.config().map(|_| heartbeats.activity.busy_after() * 2 / 3);
    let threshold = tunables.longest_script.filter(|_| tunables.cluster_enabled || bound.is_some());
    threshold.into_iter().chain(bound).min()
}

impl Server {
    /// Determines the restrictions on a script. Fails if its declared flags prevent it from running on this
    /// node right now. Without flags, each command is checked when the script calls it.
    fn rules(&self, said: Option<ScriptFlags>, reads_only: bool) -> Result<Rules, CommandError> {
        let roomy = !self.out_of_memory();
        let Some(said) = said else {
            if !self.tunables.serve_stale {
                self.allow(Flags::empty())?;
            }
            return Ok(Rules { reads_only, roomy, allows_stale: false, one_slot: false });
        };
        let refuse = |text: &'static str| Err(CommandError::text(text));
        let writes = !said.contains(ScriptFlags::NO_WRITES);
        if said.contains(ScriptFlags::NO_CLUSTER) && self.tunables.cluster_enabled {
            return refuse("ERR Can not run script on cluster, 'no-cluster' flag is set.");
        }
        if writes && reads_only {
            return refuse("ERR Can not execute a script with write flag using *_ro command.");
        }
        let allows_stale = !writes && said.contains(ScriptFlags::ALLOW_STALE);
        if !allows_stale {
            self.allow(if writes { Flags::WRITE } else { Flags::READONLY })?;
        }
        let roomy = roomy || said.contains(ScriptFlags::ALLOW_OOM);
        if writes && !roomy {
            return refuse(
                "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
            );
        }
        let one_slot =
            self.unmanaged.peer_monitor.is_strict() && !said.contains(ScriptFlags::ALLOW_CROSS_SLOT_KEYS);
        Ok(Rules { reads_only: !writes, roomy, allows_stale, one_slot })
    }

    /// Rejects a command that the node's current state does not allow, because a script cannot wait.
    fn allow(&self, flags: Flags) -> CommandResult {
        match self.check_state(flags, flags) {
            Verdict::Run => Ok(()),
            Verdict::Refuse(error) | Verdict::Redirect(error) => Err(error),
            Verdict::Hold | Verdict::Queue => {
                Err(CommandError::text("CLUSTERDOWN writes are held back temporarily"))
            }
        }
    }

    /// Runs a script or a function for a client, and replies with the result. `given` contains the keys and the other
    /// arguments of `request`.
    /// Fails if the script raises an error, or may not run.
    pub(crate) fn run_script(
        &mut self,
        key: ClientKey,
        script: &Ready,
        (request, given): (Args<'_>, Given<'_>),
        reads_only: bool,
    ) -> CommandResult {
        let rules = self.rules(script.flags, reads_only)?;
        let wrong_site =
            if self.keyspace.is_active() { self.replication.active.refusal_of_script(script) } else { None };
        heed_signals();
        self.confine(key, given.0);
        let max = longest_script(&self.routing, &self.shared.heartbeats, &self.tunables);
        let (before, errors) = (self.log.offset(), self.tally.total_errors());
        let Some(client) = self.clients.get_mut(key) else { return Ok(()) };
        let most_output = match client.most_output(&self.tunables) {
            0 => usize::MAX,
            max => usize::try_from(max).unwrap_or(usize::MAX),
        };
        let terms = Terms { most: max, protocol: client.protocol, most_output };
        let lent = Lent::take(client, &mut self.execution.scripting);
        let mut result = std::mem::take(&mut self.execution.scripting.result);
        let is_marked = client.is_proxy && !lent.was_executing;
        let first_key = given.0.iter().find(|key| !(key.is_empty() && client.is_proxy));
        let (mut outcome, mut refusal, mut wrote) = (Ok(()), None, false);
        self.atomically(|server| {
            let is_function = script.is_function;
            let mut run = Run {
                start_offset: server.log.offset(),
                server,
                key,
                request,
                is_function,
                rules,
                wrote: false,
                changed: false,
                written_bytes: 0,
                growth: Growth::start(),
                slot: None,
                refusal: None,
                wrong_site,
                noted: None,
                first_key: first_key.map(|key| Cow::Borrowed(*key)),
            };
            outcome = script.run(given, terms, &mut run, &mut result);
            wrote = run.wrote;
            refusal = run.refusal.filter(|_| !run.wrote);
        });
        let mut outcome = self.execution.confinement.end(&mut result).unwrap_or(outcome);
        if let Some(client) = self.clients.get_mut(key) {
            lent.give_back(client, &mut self.execution.scripting);
            if outcome.is_ok()
                && let Err(shortfall) =
                    client.reply(&self.tunables).budgeted(budget::check, false).ensure(result.len())
            {
                outcome = Err(shortfall.into());
            }
        }
        if wrote {
            outcome = outcome.map_err(after_writes);
        }
        self.clients.note_written(&self.log, key, before);
        let others = if self.execution.interlude.is_busy() { self.end_busy() } else { 0 };
        self.tally.script(errors + others, outcome.is_ok().then_some(result.as_slice()));
        if outcome.is_err() {
            self.clients.send_own_messages(key); // nothing may come between the attribute and the error, which the caller writes
        }
        if is_marked && is_own_error(&outcome, &result, refusal.as_deref()) {
            self.reply(key).raw(SCRIPT_ERROR);
        }
        if outcome.is_ok() {
            self.reply(key).raw(&result);
        }
        self.execution.scripting.result = emptied(result);
        self.clients.send_own_messages(key);
        self.clients.tidy_session(key);
        outcome
    }
}

impl Host for Run<'_> {
    fn call(&mut self, words: &[&[u8]], purpose: Purpose) -> Result<&[u8], CommandError> {
        let found = words.first().and_then(|name| names::table().lookup(name));
        let Purpose::Run(protocol) = purpose else { return self.check(found, Args::new(words)) };
        let spec = found.ok_or_else(|| CommandError::text("ERR Unknown command called from script"))?;
        let words = names::translate(found, words);
        let args = Args::new(&words);
        if let Err(error) = self.admit(spec, args) {
            self.server.tally.rejected(as_asked(spec, args));
            self.server.tally.error(&error.to_string());
            return Err(error);
        }
        let gone = || CommandError::text("ERR the client has disconnected");
        let client = self.server.clients.get_mut(self.key).ok_or_else(gone)?;
        let script = client.last_command;
        client.output.clear();
        client.protocol = protocol;
        _ = self.server.run_command(self.key, spec, args);
        let client = self.server.clients.get_mut(self.key).ok_or_else(gone)?;
        client.last_command = script;
        Ok(&client.output)
    }

    fn has_written(&self) -> bool {
        self.wrote
    }

    fn attend(&mut self, ran: Duration) -> Option<&'static str> {
        self.server.execution.scripting.time = None;
        if self.server.execution.confinement.has_stopped() {
            return Some("the script needs keys from another shard");
        }
        if let Some(why) = overdue_script(&self.server.routing, &self.server.shared.heartbeats, ran) {
            return Some(why);
        }
        self.server.tunables.longest_script.filter(|threshold| ran >= *threshold)?;
        if !self.server.execution.interlude.is_busy() {
            self.server.begin_busy(self.key, Busy::new(self.request, self.is_function), ran);
        }
        shutdown_reason().or_else(|| self.server.serve_while_busy(ran, self.wrote))
    }
}

fn occasion<'a>(server: &Server, pattern: Option<&'a [u8]>) -> Occasion<'a> {
    Occasion { pattern, ..Occasion::new(Way::Atomic, server.clock.instant) }
}

/// Records a script's `KEYS` or `SCAN` that would have needed several shards. Ignores other commands.
#[cold]
fn note_failed_scan(server: &Server, first_key: Option<&[u8]>, spec: &CommandSpec, args: Args<'_>) {
    let Some(literal) = wildcard_prefix(spec, args) else { return };
    let examples = example_keys(&literal, server.keyspace.groups());
    let keys = first_key.into_iter().chain(examples.iter().map(Vec::as_slice));
    server.shard.combined.note_failed_script(keys, &server.keyspace, occasion(server, Some(&literal)));
}

impl Run<'_> {
    /// `redis.acl_check_cmd`: replies whether the client's user may run a command.
    fn check(
        &self,
        spec: Option<&'static CommandSpec>,
        args: Args<'_>,
    ) -> Result<&'static [u8], CommandError> {
        let Some(spec) = spec.map(|spec| as_asked(spec, args)) else {
            return Err(CommandError::text("ERR Invalid command passed to server.acl_check_cmd()"));
        };
        let client = self.server.clients.get(self.key);
        let may = client.is_some_and(|client| objection(&self.server.settings, client, spec, args).is_none());
        Ok(if may { b"#t\r\n" } else { b"#f\r\n" })
    }

    /// While one shard owns all slots, records any of a command's keys that are in a different slot from the
    /// script's first key.
    fn note_keys(&mut self, spec: &CommandSpec, args: Args<'_>) {
        let Some(client) = self.server.clients.get(self.key) else { return };
        let keys = || keys_of(client, std::iter::once((spec, args)));
        if let Some(literal) = wildcard_prefix(spec, args)
            && self.server.routing.is_one_server_for(&self.server.shard.moves, client)
        {
            let examples = example_keys(&literal, self.server.keyspace.groups());
            let keys = self.first_key.as_deref().into_iter().chain(examples.iter().map(Vec::as_slice));
            self.server.note_combination(keys, occasion(self.server, Some(&literal)));
        }
        if self.first_key.is_none() {
            self.first_key = keys().next().map(|key| key.to_vec().into());
        }
        let Some(first) = self.first_key.as_deref() else { return };
        let noted = self.noted.and_then(|length| first.get(..length));
        let groups = self.server.keyspace.groups();
        if self.server.routing.is_one_server_for(&self.server.shard.moves, client)
            && !noted.is_some_and(|noted| {
                keys().all(|key| {
                    key.starts_with(noted) && groups.group(key).is_none() && groups.group(first).is_none()
                })
            })
            && self.server.note_keys([first].into_iter().chain(keys()), Way::Atomic)
        {
            self.noted = prefix(first).map(str::len).filter(|length| *length > 0);
        }
    }

    /// Checks whether the script may run a command, and records whether the command writes.
    fn admit(&mut self, spec: &'static CommandSpec, args: Args<'_>) -> CommandResult {
        let refuse = |text: &'static str| Err(CommandError::text(text));
        if spec.check(args).is_err() {
            return refuse("ERR Wrong number of args calling command from script");
        }
        if self.server.tunables.cluster_enabled && (spec.has_keys() || matches!(spec.name, "keys" | "scan")) {
            self.note_keys(spec, args);
        }
        let (server, resolved) = (&mut *self.server, as_asked(spec, args));
        if !(may_run_in_scripts(resolved) || server.execution.scripting.may_inspect && inspects(resolved)) {
            return refuse("ERR This Valkey command is not allowed from script");
        }
        if args.all().iter().any(|word| word.len() > server.settings.max_bulk) {
            return refuse("ERR string exceeds maximum allowed size (proto-max-bulk-len)");
        }
        server.authorizer().permit(self.key, (resolved, args), Moment::Script)?;
        let writes = spec.flags.intersects(Flags::WRITE.union(Flags::MAY_REPLICATE));
        if writes && self.rules.reads_only {
            return refuse("ERR Write commands are not allowed from read-only scripts.");
        }
        server
            .execution
            .confinement
            .check_confined(
                &server.clients,
                &server.keyspace,
                &server.routing,
                self.key,
                (resolved, args),
                self.wrote,
            )
            .inspect_err(|_| note_failed_scan(server, self.first_key.as_deref(), resolved, args))?;
        let Some(client) = server.clients.get(self.key) else {
            return refuse("ERR the client has disconnected");
        };
        // The script may use undeclared keys, which could be on another node or about to migrate.
        let route = server.check_route(client, spec.flags, std::iter::once((spec, args)));
        if let Verdict::Redirect(error @ CommandError::Text(text)) = &route
            && text.starts_with("LOADING")
        {
            return Err(error.clone());
        }
        let is_held = matches!(route, Verdict::Hold) || server.shard.migrations.hold(spec, args);
        if is_held || !matches!(route, Verdict::Run) {
            if client.is_proxy && !is_held {
                let keys = self
                    .first_key
                    .as_deref()
                    .into_iter()
                    .chain(keys_of(client, std::iter::once((spec, args))));
                server.shard.combined.note_failed_script(keys, &server.keyspace, occasion(server, None));
            }
            return Err(server.execution.confinement.miss_keys(
                &server.keyspace,
                &server.routing,
                (spec, args),
                self.first_key.as_deref(),
                self.wrote,
                is_held,
            ));
        }
        if let Some(first) = self.first_key.as_deref().filter(|_| server.routing.is_managed()) {
            let record = &mut server.shard.combined.working_scripts;
            for key in keys_of(client, std::iter::once((spec, args))) {
                record.note(first, key, server.keyspace.groups(), server.clock.instant);
            }
        }
        if self.rules.one_slot {
            keep_to_slot(server, &mut self.slot, self.first_key.as_deref(), spec, args)?;
        }
        // A script that has begun to write is not stopped halfway because of the node's state.
        let changes = spec.flags.contains(Flags::WRITE);
        if let Some(error) = self.wrong_site.as_ref().filter(|_| changes) {
            self.refusal = Some(error.clone());
            return Err(CommandError::text(error.clone()));
        }
        if !(changes && self.changed) {
            if spec.flags.contains(Flags::DENYOOM) && !self.rules.roomy {
                return Err(server.memory_refusal());
            }
            // Any write may follow a deletion, so a full container must refuse that too.
            match server.allow(spec.flags.difference(Flags::DENYOOM | Flags::DELETES)) {
                Err(error) if self.rules.allows_stale && error.to_string().starts_with("MASTERDOWN") => {
                    return refuse("ERR Can not execute the command on a stale replica");
                }
                Err(error) => {
                    self.refusal = Some(error.to_string());
                    return Err(error);
                }
                Ok(()) => {}
            }
        }
        if writes {
            self.check_write_memory(spec, args)?;
        }
        self.wrote |= writes;
        self.changed |= changes;
        Ok(())
    }

    /// Fails if the script's writes no longer fit in memory. The alternative to stopping here is being OOM-killed, and a retry
    /// would then kill the replica too.
    fn check_write_memory(&mut self, spec: &'static CommandSpec, args: Args<'_>) -> CommandResult {
        let (server, resolved) = (&*self.server, as_asked(spec, args));
        let total = self.written_bytes + command_bytes(args);
        if budget::is_check_due(self.written_bytes, total) {
            let db = server.clients.get(self.key).map_or(0, |client| client.db);
            check_key_names(&server.keyspace, db, resolved, args)?;
            // A replica buffers all of the script's writes before it applies them.
            let replicated = server.log.offset().saturating_sub(self.start_offset) as usize;
            budget::check_incoming(replicated + argument_cost(&server.log, spec, args), 0)?;
        }
        self.growth.check(resolved, 0)?;
        self.written_bytes = total;
        Ok(())
    }
}

/// Whether the script ended with an error of its own, rather than the node's `refusal` from before its first
/// write.
fn is_own_error(outcome: &CommandResult, result: &[u8], refusal: Option<&str>) -> bool {
    let is_own = |text: &[u8]| refusal.is_none_or(|refusal| !text.starts_with(refusal.as_bytes()));
    match outcome {
        Ok(()) => result.strip_prefix(b"-").is_some_and(is_own),
        Err(error) => is_own(error.to_string().as_bytes()),
    }
}

/// Rejects a command whose slot differs from that of the script's first key or earlier commands.
#[cold]
fn keep_to_slot(
    server: &Server,
    slot: &mut Option<Slot>,
    first_key: Option<&[u8]>,
    spec: &CommandSpec,
    args: Args<'_>,
) -> CommandResult {
    let Some(used) =
        spec.keys.indices(args).next().map(|index| slot_of(&server.keyspace, spec, args.at(index)))
    else {
        return Ok(());
    };
    match *slot.get_or_insert_with(|| first_key.map_or(used, |key| server.keyspace.groups().slot(key)))
        == used
    {
        true => Ok(()),
        false => {
            Err(CommandError::text("ERR Script attempted to access keys that do not hash to the same slot"))
        }
    }
}

/// Whether scripts may call a command after `DEBUG SET-DISABLE-DENY-SCRIPTS 1`.
fn inspects(spec: &CommandSpec) -> bool {
    spec.name == "debug"
        || ["client|list", "client|info", "client|id", "client|getname"].contains(&spec.full_name)
}
