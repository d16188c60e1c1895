//! Tracks the cross-slot key combinations that clients use while a single shard owns all slots, and the undeclared
//! keys of scripts with any number of shards. The operator derives key groups from them.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use kv_consensus::PeerHealth;
use kv_data::command::row::Handling;
use kv_protocol::control::{NodeReport, SingleServerUse};
use kv_types::key_groups::advice::{Observation, Occasion, Record, ScriptRecord, SplitScope, Way};

use super::moves::Moves;
use crate::command::table::details;
use crate::command::{Args, CommandSpec, Flags};
use crate::keyspace::Keyspace;
use crate::peers::clock_ms;
use crate::server::{Client, Clients, Clock, Kind, Routing, Server};

/// How long a combination is reported after its last use on a single shard.
const LISTED: Duration = Duration::from_secs(24 * 3600);

/// The combinations that clients have used.
#[derive(Debug, Default)]
pub(crate) struct Combined {
    single_shard: RefCell<Record>,
    /// A proxy cannot record these combinations, because it sees only the declared keys of a script.
    failed_scripts: RefCell<Record>,
    pub working_scripts: ScriptRecord,
}

impl Combined {
    /// The time of the last cross-slot use that blocks slot migration.
    pub fn last(&self) -> Option<Instant> {
        self.single_shard.borrow().last_refusal()
    }

    /// Whether any combination was recorded on a single shard.
    pub fn has_list(&self) -> bool {
        !self.single_shard.borrow().is_empty()
    }

    /// Whether a script has recently failed on a key of another shard.
    pub fn has_failed_scripts(&self, now: Instant) -> bool {
        let last = self.failed_scripts.borrow().last_refusal();
        last.is_some_and(|last| now.saturating_duration_since(last) < Record::REFUSALS_LISTED)
    }

    /// Records a cross-slot request whose keys are not known.
    pub fn note_unlisted(&self, at: Option<Instant>) {
        self.single_shard.borrow_mut().note_unlisted(at);
    }

    /// Records the keys of a script that needed another shard.
    #[cold]
    pub fn note_failed_script<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]>,
        keyspace: &Keyspace,
        occasion: Occasion<'_>,
    ) {
        self.failed_scripts.borrow_mut().note(keys, keyspace.groups(), occasion);
    }

    /// Drops the combinations that a change of key groups has made obsolete.
    pub(in crate::server) fn review_across_slots(&self, keyspace: &Keyspace) {
        self.single_shard.borrow_mut().forget_grouped(keyspace.groups());
        self.failed_scripts.take();
    }

    /// `KV COMBINED`: the key prefixes that clients have recently used together.
    pub(crate) fn combinations(&self, routing: &Routing, now: Instant) -> Vec<Observation> {
        match routing.has_all_slots() {
            true => self.single_shard.borrow().list(now, LISTED),
            false => self.failed_scripts.borrow().list(now, Record::REFUSALS_LISTED),
        }
    }
}

impl Server {
    /// Records that a non-cluster-aware client uses these keys together, if they span slots. Returns whether
    /// anything was recorded.
    pub(in crate::server) fn note_keys<'a>(&self, keys: impl Iterator<Item = &'a [u8]>, way: Way) -> bool {
        self.note_combination(keys, Occasion::new(way, self.clock.instant))
    }

    /// Records a transaction that the proxy would split across shards, unless it is merely a pipeline. This
    /// does not block slot migration.
    pub(in crate::server) fn note_split_transaction<'a>(
        &self,
        client: &Client,
        commands: impl Iterator<Item = (&'a CommandSpec, Args<'a>)> + Clone,
    ) {
        if self.routing.is_one_server_for(&self.shard.moves, client)
            && Way::of_transaction(commands.clone().map(|(spec, _)| spec.name)) == Way::Atomic
        {
            let (now, splittable_for) = (self.clock.instant, Some(sender(client)));
            let occasion = Occasion { is_refused: false, splittable_for, ..Occasion::new(Way::Atomic, now) };
            self.note_combination(keys_of(client, commands), occasion);
        }
    }

    pub(in crate::server) fn note_combination<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]>,
        occasion: Occasion<'_>,
    ) -> bool {
        // Replicas record nothing, because their readers are unaffected by a failover or switchover.
        self.replication.link().is_none()
            && self.shard.combined.single_shard.borrow_mut().note(keys, self.keyspace.groups(), occasion)
    }

    /// Records the keys of a command, or of the commands of a transaction.
    #[cold]
    pub(in crate::server) fn note_across_slots<'a>(
        &self,
        client: &Client,
        commands: impl Iterator<Item = (&'a CommandSpec, Args<'a>)> + Clone,
    ) {
        let is_split = |(spec, args): (&CommandSpec, Args<'_>)| {
            let may_block =
                spec.flags.contains(Flags::BLOCKING) && (1..args.len()).any(|at| args.is(at, "block"));
            matches!(details(spec).proxy, Handling::Split(_)) && !may_block
        };
        let has_one_slot = |command| {
            let mut slots =
                keys_of(client, std::iter::once(command)).map(|key| self.keyspace.groups().slot(key));
            slots.next().is_none_or(|first| slots.all(|slot| slot == first))
        };
        let (way, is_splittable) = match client.session.as_deref() {
            Some(session) if session.executing || session.watched() > 0 => (Way::Atomic, false),
            Some(session) if session.transaction.is_some() => (
                Way::of_transaction(commands.clone().map(|(spec, _)| spec.name)),
                commands.clone().all(|command| is_split(command) || has_one_slot(command)),
            ),
            _ if commands.clone().all(is_split) => (Way::Split, false),
            _ => (Way::Atomic, commands.clone().all(|(spec, _)| SplitScope::POPS.contains(&spec.name))),
        };
        let splittable_for = is_splittable.then(|| sender(client));
        let occasion = Occasion { splittable_for, ..Occasion::new(way, self.clock.instant) };
        // Shard channels also map to slots, but key groups do not apply to them.
        if !self.note_combination(keys_of(client, commands), occasion) && self.replication.link().is_none() {
            self.shard.combined.note_unlisted(Some(self.clock.instant));
        }
    }
}

fn sender(client: &Client) -> (&str, u64) {
    (client.user_name(), client.db as u64)
}

/// The keys of a client's commands. For proxy clients, empty keys declared by a script are ignored.
pub(in crate::server) fn keys_of<'a>(
    client: &Client,
    commands: impl Iterator<Item = (&'a CommandSpec, Args<'a>)>,
) -> impl Iterator<Item = &'a [u8]> {
    let is_proxy = client.is_proxy;
    commands.filter(|(spec, _)| spec.has_keys()).flat_map(move |(spec, args)| {
        let keys = spec.keys.indices(args).map(move |index| args.at(index));
        keys.filter(move |key| !(key.is_empty() && is_proxy && spec.runs_script()))
    })
}

impl Routing {
    /// Whether a client gets standalone semantics. Cluster-aware clients never do, so they see the same
    /// behaviour with any number of shards. No client does during an outgoing slot migration, because changes
    /// are forwarded per slot and each command must stay within one slot.
    pub(crate) fn is_one_server_for(&self, moves: &Moves, client: &Client) -> bool {
        !client.knows_cluster && self.has_all_slots() && !moves.is_exporting()
    }
}

impl Combined {
    /// Called on promotion. Inherits the previous master's record of cross-slot use.
    pub(in crate::server) fn inherit_across_slots(&self, peers: &PeerHealth, now: Instant) {
        let ago_ms = |(report, sent): &(NodeReport, u64)| {
            Some(report.single_server?.across_slots_ms?.saturating_add(clock_ms().saturating_sub(*sent)))
        };
        let reported = peers.reports().filter_map(ago_ms).min().map(Duration::from_millis);
        let last = reported.and_then(|ago| now.checked_sub(ago));
        self.note_unlisted(last);
    }

    /// Reports client usage of this master that would not work with multiple shards.
    pub(in crate::server) fn single_server_use(
        &self,
        routing: &Routing,
        clock: Clock,
    ) -> Option<SingleServerUse> {
        let id = routing.id();
        // Report this usage during a switchover too, because the next master inherits the information.
        let leads = routing.config().is_some_and(|config| config.master == id);
        if !leads || !routing.has_all_slots() {
            // An empty value only prompts the operator to send `KV COMBINED`.
            return (leads && self.has_failed_scripts(clock.instant)).then(SingleServerUse::default);
        }
        let across_slots_ms = self.last().map(|last| clock.millis_since(last));
        (across_slots_ms.is_some() || self.has_list())
            .then_some(SingleServerUse { across_slots_ms, database: None })
    }

    /// Called when another node becomes the master. If clients used this node as a standalone server, closes
    /// all non-cluster-aware clients, as Sentinel does. Their libraries reconnect to the new master and retry
    /// requests, none of which ran here. A redirect would surface as an error and could crash a worker.
    /// `is_behind_service` means that this node has just been demoted while a Service routes clients to it. Remote
    /// clients are then closed in any case, and are forwarded if they connect again.
    pub(in crate::server) fn close_non_cluster_clients(
        &mut self,
        clients: &mut Clients,
        routing: &Routing,
        is_behind_service: bool,
    ) {
        let used = std::mem::take(self).last().is_some();
        if !(used || is_behind_service) || !routing.has_all_slots() {
            return;
        }
        // Subscribers stay connected, because they still receive all messages on this node.
        let plain = clients.keys_where(|client| {
            matches!(client.kind, Kind::Normal)
                && !client.user.is_peer()
                && !client.can_be_redirected()
                && !client.is_subscriber()
                && (used || client.may_use_service())
        });
        for key in plain {
            clients.close_when_answered(key);
        }
    }
}
