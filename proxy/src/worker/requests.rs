//! Turns client requests into jobs.

use std::rc::Rc;

use kv_data::command::Args;
use kv_data::types::bloom::info::Form;
use kv_runtime::log::audit;
use kv_types::slot::{SLOT_COUNT, Slot, key_slot};

use super::client::{Phase, Replies};
use super::job::{Finish, Job, Route, Then, Traits};
use super::long_merges::keep_request;
use super::memory::PART_OVERHEAD;
use super::script_errors::{may_split_error, needs_own_link};
use super::serve::{ClientRequest, Later, Serve};
use crate::config::ReadFrom;
use crate::pipeline::Access;
use crate::plan::{self, Combine, Cursor, Handling, Local, Merge, Split};
use crate::scripts::{self, Scripts, Sha};
use crate::shared::lock;
use crate::stats::SAMPLED;
use crate::table::{Command, unknown_command};
use crate::view::View;
use crate::{cost, wire};

/// Larger requests use a dedicated link. They would delay other clients, and a node closes the connection if
/// a request exceeds its `proto-max-bulk-len`, whose minimum is this value.
pub(super) const LARGE: usize = 1 << 20;

/// `DEBUG` subcommands whose first argument is a key.
const DEBUG_OF_KEY: [&str; 6] = ["object", "digest-value", "listpack", "quicklist", "sdslen", "htstats-key"];

/// The keys of a request.
pub(super) struct Keys {
    /// The slot of the first key.
    pub slot: Option<Slot>,
    /// Whether all keys are in that slot.
    pub are_together: bool,
    pub access: Access,
}

impl Serve<'_> {
    /// Processes one request.
    #[inline]
    pub fn take(&mut self, incoming: ClientRequest<'_>) -> Result<(), Later> {
        let view = Rc::clone(&self.hub.view);
        let (command, replies) = (view.table.find(incoming.args), self.client.replies);
        self.busy.is_muted = replies != Replies::On;
        self.client.last_command = command.map(|command| command.id);
        if self.admits(command, incoming.args)? {
            match command {
                Some(command) => {
                    self.run(&view, command, incoming)?;
                    if audit::is_enabled() {
                        self.audit_request(command, incoming.args);
                    }
                }
                None => self.unknown(incoming.args),
            }
        }
        if let Some(command) = command {
            self.hub.stats.count_request(command.id);
        }
        if replies == Replies::SkipNext && self.client.replies == replies {
            self.client.replies = Replies::On;
        }
        Ok(())
    }

    #[cold]
    fn unknown(&mut self, args: Args<'_>) {
        // Guard against cross-protocol scripting: a web page can make a browser send an HTTP request with commands in
        // its body.
        if args.is(0, "post") || args.is(0, "host:") {
            return self.client.reach(Phase::Broken);
        }
        if args.is(0, "sentinel") {
            return self.refuse_probe(unknown_command(args));
        }
        self.refuse(unknown_command(args));
    }

    #[inline]
    pub fn run(&mut self, view: &View, command: &Command, incoming: ClientRequest<'_>) -> Result<(), Later> {
        let args = incoming.args;
        if !command.takes(args.len()) {
            match command.handling {
                Handling::Local(Local::Exec) => self.abort_transaction(&command.arity_error()),
                _ => self.refuse(command.arity_error()),
            }
            return Ok(());
        }
        if self.client.is_readonly()
            && let Some(outcome) = self.take_as_replica(command, args)
        {
            return outcome;
        }
        if command.handling != Handling::Forward && !view.kind.is_kv && may_split_error(command, args) {
            self.refuse("ERR the proxy does not accept a script with a backslash in its #! line");
            return Ok(());
        }
        if command.is_special {
            if let Some(error) =
                command.unknown_subcommand(args).or_else(|| self.objection_to_script(view, command, args))
            {
                self.refuse(error);
                return Ok(());
            }
            self.check_script_rights(command, args)?;
        }
        if self.client.extras.is_some()
            && (self.refuses_subscriber(command) || self.queues(view, command, incoming))
        {
            return Ok(());
        }
        match command.handling {
            Handling::Forward
            | Handling::AtMaster
            | Handling::Script
            | Handling::Publish
            | Handling::Split(_) => {
                if !matches!(command.handling, Handling::Forward | Handling::Split(_)) {
                    self.order_messages(view, command, args)?;
                }
                return self.forward(view, command, incoming);
            }
            Handling::Masters(Combine::Info) => self.request_report(view, command, incoming)?,
            Handling::Masters(_) if command.name == "debug" && self.refuses_debug(view, args) => {}
            Handling::Masters(_)
                if command.name == "debug" && DEBUG_OF_KEY.iter().any(|it| args.is(1, it)) =>
            {
                self.alone()?;
                self.submit(
                    self.job(incoming.bytes, Route::Slot(view.kind.groups.slot(args.at(2)))),
                    Access::default(),
                );
            }
            Handling::Masters(combine) | Handling::Urgent(combine) => {
                self.query_all(view, command, incoming, combine)?
            }
            Handling::Nodes => self.query_all(view, command, incoming, Combine::First)?,
            Handling::Scan => self.scan(view, command, args)?,
            Handling::Local(local) => self.run_local(local, command, incoming)?,
            Handling::Refuse(_) if self.forwards_cluster_query(incoming) => {}
            Handling::Refuse(why) => self.refuse(why.error()),
        }
        Ok(())
    }

    fn run_local(
        &mut self,
        local: Local,
        command: &Command,
        incoming: ClientRequest<'_>,
    ) -> Result<(), Later> {
        let args = incoming.args;
        if !self.has_right(local, args)? {
            return Ok(());
        }
        match local {
            Local::Ping if args.len() > 2 => self.refuse(command.arity_error()),
            Local::Ping => self.ping(args.get(1)),
            Local::Echo => self.answer(|reply| reply.bulk(args.at(1))),
            Local::Preference => self.answer(|reply| reply.ok()),
            Local::Quit => {
                self.answer(|reply| reply.ok());
                self.client.reach(Phase::Closing);
            }
            Local::Auth => self.auth(incoming)?,
            Local::Hello => self.hello(args)?,
            Local::Select => self.select(incoming)?,
            Local::Reset => self.reset()?,
            Local::Client => self.client_command(command, args)?,
            Local::Proxy => self.proxy_command(args)?,
            Local::Multi => self.multi()?,
            Local::Exec => self.exec()?,
            Local::Discard => self.discard(),
            Local::Watch => self.watch(command, incoming)?,
            Local::Unwatch => {
                self.unwatch();
                self.answer(|reply| reply.ok());
            }
            Local::Subscribe | Local::Monitor => self.subscribe(args)?,
            Local::Unsubscribe => self.unsubscribe(args)?,
            Local::Wait => self.wait_for_replicas(args)?,
        }
        Ok(())
    }

    #[inline]
    pub fn keys(&mut self, command: &Command, args: Args<'_>) -> Keys {
        let places = command.keys(args);
        let mut access = Access { writes: !command.reads_only, ..Access::default() };
        let (mut slot, mut are_together) = (None, true);
        for key in places.iter().map(|place| args.at(*place)) {
            if !command.is_routed_by(key, self.hub.view.kind.is_kv) {
                continue;
            }
            let groups = &self.hub.view.kind.groups;
            let this =
                if groups.is_empty() || !command.has_keys() { key_slot(key) } else { groups.slot(key) };
            are_together &= *slot.get_or_insert(this) == this;
            access.keys.push(self.hub.shared.hash(key));
            if self.hub.random.u32(..).is_multiple_of(SAMPLED) {
                self.hub.stats.count_key(self.hub.shared.hash(key), key);
            }
        }
        if command.handling == Handling::Publish && places.is_empty() {
            access.keys.push(self.hub.shared.hash(args.at(1)));
        }
        if command.hides_keys && access.writes {
            access.keys.clear();
        }
        Keys { slot, are_together, access }
    }

    /// Sends a request to the shard that owns its keys.
    #[inline]
    fn forward(&mut self, view: &View, command: &Command, incoming: ClientRequest<'_>) -> Result<(), Later> {
        let args = incoming.args;
        let keys = self.keys(command, args);
        let blocks = command.blocks && may_block(command, args);
        let on_own_link = blocks || incoming.bytes.len() > LARGE;
        // A keyless script may be redirected to another shard, and later requests must not overtake it.
        if on_own_link || (keys.slot.is_none() && command.runs_script && !view.is_one_server()) {
            self.alone()?;
        }
        let split = match command.handling {
            Handling::Split(how) if !keys.are_together && !blocks => Some(how),
            _ => None,
        };
        let for_replicas = self.may_read_at_replica(command) && !blocks && keys.slot.is_some();
        let may_be_long = cost::may_be_long(command, args);
        if !keys.are_together {
            if blocks && self.splits_pop(view, command) {
                self.begin_pops(view, command, args);
                return Ok(());
            }
            // The operator does not migrate slots away from a single shard while it receives cross-slot
            // requests.
            let may_split = view.kind.is_spread || self.hub.splits_until > self.hub.now;
            let is_whole = view.is_one_server() && !(split.is_some() && may_split);
            // Cluster replicas reject cross-slot requests.
            let suits_replicas =
                for_replicas && view.kind.is_cluster && matches!(split, Some(Split::Values | Split::Count));
            if !is_whole || suits_replicas {
                let traits =
                    Traits { for_replicas, on_own_link, may_be_long, ..self.job(&[], Route::Any).traits };
                match split {
                    Some(how) => self.submit_split(how, command, incoming, traits),
                    None => self.refuse_cross_slot(command, args),
                }
                self.take_caching();
                return Ok(());
            }
        } else if keys.access.keys.len() > 1 || command.runs_script {
            self.hub.sample_hash_tags(command, args);
        }
        let mut job = self.job(incoming.bytes, keys.slot.map_or(Route::Any, Route::Slot));
        job.traits = Traits {
            for_replicas: for_replicas && (keys.are_together || !view.kind.is_cluster),
            on_own_link,
            blocks,
            may_be_long,
            runs_script: command.handling == Handling::Script,
            // Keys that share a slot now may be in different slots after the key groups change.
            can_split: keys.access.keys.len() > 1
                && !blocks
                && matches!(command.handling, Handling::Split(_)),
            ..job.traits
        };
        if let Some(caching) = self.take_caching() {
            job.more().preface = Some(caching);
        }
        match command.is_special {
            true => self.submit_special(command, args, job, keys.access),
            false => self.submit(job, keys.access),
        }
        Ok(())
    }

    /// Submits the parts of a cross-slot request.
    fn submit_split(&mut self, how: Split, command: &Command, incoming: ClientRequest<'_>, traits: Traits) {
        let max_parts = match how {
            Split::Streams | Split::Compute => incoming.args.len(),
            _ => incoming.args.len().min(SLOT_COUNT as usize),
        };
        // Every part of JSON.MGET repeats the path.
        let repeated =
            if command.name == "json.mget" { incoming.args.at(incoming.args.len() - 1).len() } else { 0 };
        if self.refuses_size(incoming.bytes.len() + max_parts * (PART_OVERHEAD + repeated)) {
            return;
        }
        match self.parts(how, command, incoming.args, traits) {
            Ok(mut parts) => {
                keep_request(&mut parts, incoming.bytes);
                parts.into_iter().for_each(|(job, access)| self.submit(job, access));
            }
            Err(error) => self.refuse(error),
        }
    }

    /// Submits a command that needs more than routing.
    fn submit_special(&mut self, command: &Command, args: Args<'_>, mut job: Job, access: Access) {
        if job.traits.blocks {
            return self.submit_blocking(command, args, job, access);
        }
        if let Some(sha) = self.note_script(command, args) {
            job.more().scripts.push(sha);
        }
        if command.runs_script && matches!(job.route, Route::Any) && !self.hub.view.is_one_server() {
            job.route = self.route_script(command, args);
        }
        if command.name == "bf.info"
            && let Some(form) = self.client.names.as_ref().and_then(|names| Form::of(&names.library, args))
        {
            job.then = Then::Finish(Box::new(Finish::Merge { merge: Merge::BloomInfo(form), writes: false }));
        }
        self.submit(job, access);
    }

    #[inline]
    fn may_read_at_replica(&self, command: &Command) -> bool {
        (self.hub.shared.config.reads.from != ReadFrom::Master || self.client.is_readonly())
            && command.reads_only
            && matches!(command.handling, Handling::Forward | Handling::Split(_))
            && command.name != "touch"
            && !self.client.is_in_transaction()
    }

    /// Splits a cross-slot request into jobs.
    pub fn parts(
        &self,
        how: Split,
        command: &Command,
        args: Args<'_>,
        traits: Traits,
    ) -> Result<Vec<(Job, Access)>, String> {
        let (parts, merge) = plan::split(how, args, &command.keys(args), &self.hub.view.kind.groups)
            .ok_or_else(|| plan::syntax_error(args).unwrap_or_else(|| command.arity_error()))?;
        let (writes, caching) = (!command.reads_only, self.caching());
        let make = |part: plan::SlotRequest<'_>| {
            let job = self.job(&wire::request(&part.words), Route::Slot(part.slot));
            let traits = Traits { can_split: part.keys.len() > 1, ..traits };
            let mut job = Job { then: Then::Gather, traits, command: command.id, ..job };
            if caching.is_some() {
                job.more().preface.clone_from(&caching);
            }
            (job, Access { writes, keys: part.keys.iter().map(|key| self.hub.shared.hash(key)).collect() })
        };
        let mut jobs: Vec<_> = parts.into_iter().map(make).collect();
        if let Some((last, _)) = jobs.last_mut() {
            last.then = Then::Finish(Box::new(Finish::Merge { merge, writes }));
        }
        Ok(jobs)
    }

    /// Sends a request to all masters, or to all nodes.
    fn query_all(
        &mut self,
        view: &View,
        command: &Command,
        incoming: ClientRequest<'_>,
        combine: Combine,
    ) -> Result<(), Later> {
        self.alone()?;
        // Applications load their scripts at startup. Shards that are down can be skipped, because the proxy
        // loads missing scripts on demand.
        let may_skip = command.name == "script|load";
        // Kill a running script immediately, even if another shard is missing.
        let kills = matches!(command.handling, Handling::Urgent(Combine::AnySuccess));
        if !may_skip && !kills && self.refuses_partial_answer()? {
            return Ok(());
        }
        self.order_messages(view, command, incoming.args)?;
        self.note_script(command, incoming.args);
        // A script exists if `EVALSHA` would find it.
        let named = incoming.args.from(2).iter().filter(|_| command.name == "script|exists");
        let scripts: Vec<_> = named.filter_map(|word| scripts::sha(word)).collect();
        let slots = view.shards.iter().map(|shard| shard.slot());
        let queried_slots = slots.filter(|slot| !(may_skip && self.hub.given_up.contains(*slot)));
        let mut routes: Vec<_> = queried_slots.map(Route::Slot).collect();
        if command.handling == Handling::Nodes {
            routes.extend(view.shards.iter().flat_map(|shard| &shard.replicas).cloned().map(Route::Node));
        }
        if routes.is_empty() {
            routes.push(Route::Slot(0));
        }
        let (writes, count) = (!command.reads_only, routes.len());
        if self.refuses_size(count * incoming.bytes.len()) {
            return Ok(());
        }
        for (index, route) in routes.into_iter().enumerate() {
            let mut job = self.job(incoming.bytes, route);
            job.traits.on_own_link = matches!(command.handling, Handling::Urgent(_))
                || needs_own_link(command)
                || incoming.bytes.len() > LARGE;
            job.traits.may_be_long = command.returns_many;
            if !scripts.is_empty() {
                job.more().scripts.clone_from(&scripts);
            }
            let is_repeated = super::flush::is_repeated(command);
            if is_repeated {
                super::flush::state_slots(&mut job, view, self.client.protocol());
            }
            job.then = match index + 1 == count {
                true if is_repeated => {
                    Then::Finish(Box::new(Finish::Flush(self.first_flush(incoming.bytes))))
                }
                true => Then::Finish(Box::new(Finish::Merge { merge: Merge::Combine(combine), writes })),
                false => Then::Gather,
            };
            self.submit_part(job, Access { writes, ..Access::default() });
        }
        Ok(())
    }

    fn scan(&mut self, view: &View, command: &Command, args: Args<'_>) -> Result<(), Later> {
        self.alone()?;
        if self.refuses_partial_answer()? {
            return Ok(());
        }
        let read = |text: &str| if text == "-0" { Some(0) } else { text.parse().ok() };
        let Some(number) = args.text(1).ok().and_then(read) else {
            self.refuse("ERR invalid cursor");
            return Ok(());
        };
        let shards = view.shards.len().max(1);
        let cursor = Cursor::read(number, view.map, shards);
        let inner = cursor.inner.to_string();
        let request = wire::request(&[&[args.at(0), inner.as_bytes()], args.from(2)].concat());
        let mut job =
            self.job(&request, Route::Slot(view.shards.get(cursor.shard).map_or(0, |shard| shard.slot())));
        job.traits.may_be_long = cost::may_be_long(command, args);
        job.then =
            Then::Finish(Box::new(Finish::Merge { merge: Merge::Scan { cursor, shards }, writes: false }));
        self.submit(job, Access::default());
        Ok(())
    }

    /// Clears the proxy's script cache after `SCRIPT FLUSH`.
    pub fn forget_scripts(&mut self) {
        *lock(&self.hub.shared.scripts) = Scripts::default();
        self.hub
            .crew
            .send_all(|worker| worker.hub.links.all.iter_mut().for_each(|(_, link)| link.scripts.clear()));
    }

    /// Caches the script source in a request. If the request refers to a cached script by SHA, returns that
    /// SHA.
    pub fn note_script(&mut self, command: &Command, args: Args<'_>) -> Option<Sha> {
        // Check now, so that a script loaded later in the pipeline is not visible to this request.
        let known = |name| scripts::sha(name).filter(|sha| lock(&self.hub.shared.scripts).has(sha));
        let text = match command.name.as_str() {
            "evalsha" | "evalsha_ro" => return known(args.at(1)),
            "script|show" => return known(args.at(2)),
            "eval" | "eval_ro" => args.at(1),
            "script|load" => args.at(2),
            _ => return None,
        };
        if text.len() <= LARGE {
            let sha = scripts::sha_of(text);
            lock(&self.hub.shared.scripts).keep(sha, text, self.hub.shared.budget.limit());
        }
        None
    }
}

/// Whether this request may block. Stream reads block only with the `BLOCK` option.
fn may_block(command: &Command, args: Args<'_>) -> bool {
    !command.name.starts_with("xread") || plan::blocking::block_option(args).is_some()
}
