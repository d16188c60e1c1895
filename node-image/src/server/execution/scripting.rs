//! Runs scripts. Their commands run as commands of the client. Others see either all effects of a script or none.

use std::time::Duration;

use crate::command::{Args, CommandError, CommandResult, CommandSpec, Flags, as_asked, may_run_in_scripts};
use crate::names;
use crate::resp::Protocol;
use crate::script::{
    Call, Called, Digest, Given, MOST_MEMORY, Purpose, ScriptFlags, Scripts, Terms, heed_signals,
};
use crate::server::gate::admission::{Verdict, out_of_memory};
use crate::server::gate::rights::Moment;
use crate::server::{Client, ClientKey, Replies, Server};

/// The limits for a script.
#[derive(Clone, Copy, Debug)]
struct Rules {
    reads_only: bool,
    /// There was enough memory at the beginning, so the script may finish.
    roomy: bool,
}

/// The state of a client that is set aside while a script uses its connection.
struct Lent {
    output: Vec<u8>,
    written: usize,
    protocol: Protocol,
    replies: Replies,
    most_reply: usize,
    db: usize,
}

impl Lent {
    fn take(client: &mut Client) -> Self {
        Self {
            output: std::mem::take(&mut client.output),
            written: std::mem::take(&mut client.written),
            protocol: client.protocol,
            replies: std::mem::replace(&mut client.replies, Replies::Sent),
            most_reply: std::mem::replace(&mut client.most_reply, MOST_MEMORY),
            db: client.db,
        }
    }

    fn give_back(self, client: &mut Client) {
        client.output = self.output;
        client.written = self.written;
        client.protocol = self.protocol;
        client.replies = self.replies;
        client.most_reply = self.most_reply;
        client.db = self.db;
    }
}

impl Server {
    /// The known scripts.
    ///
    /// # Errors
    /// If there is no memory for the Lua machine.
    pub(crate) fn scripts(&mut self) -> Result<&mut Scripts, CommandError> {
        if self.execution.scripts.is_none() {
            self.execution.scripts = Some(Box::new(Scripts::new()?));
        }
        self.execution.scripts.as_deref_mut().ok_or_else(|| CommandError::text("ERR a script runs"))
    }

    /// Deletes all scripts.
    pub(crate) fn forget_scripts(&mut self) {
        self.execution.scripts = None;
    }

    /// Runs a script for a client, and replies with the result. `given` contains the keys and the other arguments.
    ///
    /// # Errors
    /// If the script raises an error, or may not run.
    pub(crate) fn run_script(
        &mut self,
        key: ClientKey,
        digest: &Digest,
        given: Given<'_>,
        reads_only: bool,
    ) -> CommandResult {
        let said = self.scripts()?.flags(digest);
        let rules = self.rules(said, reads_only)?;
        let Some(scripts) = self.execution.scripts.take() else { return Ok(()) };
        let outcome = self.run_program(key, rules, |terms, call| scripts.run(digest, given, terms, call));
        self.execution.scripts = Some(scripts);
        outcome
    }

    /// Calls a function of a library for a client, and replies with the result.
    ///
    /// # Errors
    /// If there is no such function, if it raises an error, or if it may not run.
    pub(crate) fn call_function(
        &mut self,
        key: ClientKey,
        name: &[u8],
        given: Given<'_>,
        reads_only: bool,
    ) -> CommandResult {
        let said = self.functions.flags(name)?;
        let rules = self.rules(Some(said), reads_only)?;
        let functions = std::mem::take(&mut self.functions);
        let outcome = self.run_program(key, rules, |terms, call| functions.run(name, given, terms, call));
        self.functions = functions;
        outcome
    }

    /// The flags of a request. A script or a function that declares `no-writes` adds nothing to the stream, so it need
    /// not wait while writes are held.
    pub(in crate::server) fn flags_of(&self, spec: &CommandSpec, args: Args<'_>) -> Flags {
        let said = match spec.name {
            "eval" => ScriptFlags::of(args.at(1)),
            "evalsha" => {
                Digest::parse(args.at(1)).and_then(|digest| self.execution.scripts()?.flags(&digest))
            }
            "fcall" => self.functions.flags(args.at(1)).ok(),
            _ => None,
        };
        let reads_only = said.is_some_and(|said| said.contains(ScriptFlags::NO_WRITES));
        if reads_only { spec.flags.difference(Flags::MAY_REPLICATE) } else { spec.flags }
    }

    /// The limits for a script. Flags in the script can prevent it from running on this node, or at this moment.
    /// Without flags, each command is checked when the script calls it.
    fn rules(&self, said: Option<ScriptFlags>, reads_only: bool) -> Result<Rules, CommandError> {
        let roomy = !self.out_of_memory();
        let Some(said) = said else { return Ok(Rules { reads_only, roomy }) };
        let refuse = |text: &'static str| Err(CommandError::text(text));
        let writes = !said.contains(ScriptFlags::NO_WRITES);
        if said.contains(ScriptFlags::NO_CLUSTER) && self.tunables.cluster_enabled {
            return refuse("ERR Can not run script on cluster, 'no-cluster' flag is set.");
        }
        if writes && reads_only {
            return refuse("ERR Can not execute a script with write flag using *_ro command.");
        }
        if writes || !said.contains(ScriptFlags::ALLOW_STALE) {
            let flags = if writes { Flags::WRITE } else { Flags::READONLY };
            self.allow(flags)?;
        }
        let roomy = roomy || said.contains(ScriptFlags::ALLOW_OOM);
        if writes && !roomy {
            return refuse(
                "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
            );
        }
        Ok(Rules { reads_only: !writes, roomy })
    }

    /// Refuses a command that the node's state does not allow at the moment. A script cannot wait.
    fn allow(&self, flags: Flags) -> CommandResult {
        match self.check_state(flags, flags) {
            Verdict::Run => Ok(()),
            Verdict::Refuse(error) | Verdict::Redirect(error) => Err(error),
            Verdict::Hold | Verdict::Queue => {
                Err(CommandError::text("CLUSTERDOWN writes are held at this moment"))
            }
        }
    }

    fn run_program(
        &mut self,
        key: ClientKey,
        rules: Rules,
        run: impl FnOnce(Terms, &mut Call<'_>) -> Result<Vec<u8>, CommandError>,
    ) -> CommandResult {
        heed_signals();
        let most = self.longest_script();
        let nested = self.is_executing(key);
        let before = self.log.offset();
        let Some(client) = self.clients.get_mut(key) else { return Ok(()) };
        let lent = Lent::take(client);
        let terms = Terms {
            most,
            protocol: lent.protocol,
            most_output: match client.most_output(&self.tunables) {
                0 => usize::MAX,
                most => usize::try_from(most).unwrap_or(usize::MAX),
            },
        };
        self.set_executing(key, true);
        self.note_protocol(key, Some(terms.protocol));
        let mut outcome = Ok(Vec::new());
        let errors = self.tally.total_errors();
        self.atomically(|server| {
            let mut call = |words: &[&[u8]], purpose| match purpose {
                Purpose::Run(protocol) => server.call_from_script(key, words, protocol, rules),
                Purpose::Check => server.check_for_script(key, words),
            };
            outcome = run(terms, &mut call);
        });
        self.note_protocol(key, None);
        if let Some(client) = self.clients.get_mut(key) {
            lent.give_back(client);
        }
        self.note_written(key, before);
        self.tally.script(errors, outcome.as_deref().ok());
        let outcome = outcome.map(|reply| self.reply(key).raw(&reply));
        if !nested {
            self.set_executing(key, false);
        }
        outcome
    }

    /// Sets the protocol for messages to the client itself. It may differ from that of the script.
    fn note_protocol(&mut self, key: ClientKey, speaks: Option<Protocol>) {
        if let Some(session) = self.clients.get_mut(key).and_then(|client| client.session.as_mut()) {
            session.speaks = speaks;
        }
    }

    /// How long a script may run if it writes nothing. Meanwhile the node does not answer, so a master could lose its
    /// lease.
    pub(super) fn longest_script(&self) -> Option<Duration> {
        let lease =
            self.routing.config().map(|config| Duration::from_millis(config.failover.lease_ms * 2 / 3));
        self.tunables.longest_script.into_iter().chain(lease).min()
    }

    /// `redis.acl_check_cmd`: replies whether the client's user may run a command.
    fn check_for_script(&self, key: ClientKey, words: &[&[u8]]) -> Result<Called, CommandError> {
        let args = Args::new(words);
        let Some(spec) = names::table().lookup(args.at(0)).map(|spec| as_asked(spec, args)) else {
            return Err(CommandError::text("ERR Invalid command passed to redis.acl_check_cmd()"));
        };
        let may = self.clients.get(key).is_some_and(|client| self.objection(client, spec, args).is_none());
        Ok(Called { reply: if may { b"#t\r\n" } else { b"#f\r\n" }.to_vec(), wrote: false })
    }

    fn call_from_script(
        &mut self,
        key: ClientKey,
        words: &[&[u8]],
        protocol: Protocol,
        rules: Rules,
    ) -> Result<Called, CommandError> {
        let Some(spec) = words.first().and_then(|name| names::table().lookup(name)) else {
            return Err(CommandError::text("ERR Unknown Redis command called from script"));
        };
        let words = names::translate(Some(spec), words);
        let args = Args::new(&words);
        let called = self.run_from_script(key, (spec, args), protocol, rules);
        if called.is_err() {
            self.tally.rejected(spec);
        }
        called
    }

    fn run_from_script(
        &mut self,
        key: ClientKey,
        (spec, args): (&'static CommandSpec, Args<'_>),
        protocol: Protocol,
        rules: Rules,
    ) -> Result<Called, CommandError> {
        let refuse = |text: &'static str| Err(CommandError::text(text));
        if spec.check(args).is_err() {
            return refuse("ERR Wrong number of args calling Redis command from script");
        }
        if !may_run_in_scripts(as_asked(spec, args)) {
            return refuse("ERR This Redis command is not allowed from script");
        }
        self.permit(key, (as_asked(spec, args), args), Moment::Script)?;
        let writes = spec.flags.intersects(Flags::WRITE.union(Flags::MAY_REPLICATE));
        if writes && rules.reads_only {
            return refuse("ERR Write commands are not allowed from read-only scripts.");
        }
        let Some(client) = self.clients.get_mut(key) else { return refuse("ERR the client is gone") };
        client.output.clear();
        client.protocol = protocol;
        let Some(client) = self.clients.get(key) else { return refuse("ERR the client is gone") };
        let script = client.last_command;
        // The script may use keys that it did not declare. They may be on another node, or about to move.
        let is_here =
            matches!(self.check_route(client, spec.flags, std::iter::once((spec, args))), Verdict::Run);
        if !is_here || self.shard.migrations().hold(client.db, spec, args) {
            return refuse("ERR Script attempted to access a non local key in a cluster node");
        }
        if spec.flags.contains(Flags::DENYOOM) && !rules.roomy {
            return Err(out_of_memory());
        }
        let flags = spec.flags.difference(Flags::DENYOOM);
        self.allow(flags)?;
        self.run_command(key, spec, args);
        let reply = self.clients.get_mut(key).map(|client| {
            client.last_command = script;
            std::mem::take(&mut client.output)
        });
        Ok(Called { reply: reply.unwrap_or_default(), wrote: writes })
    }
}
