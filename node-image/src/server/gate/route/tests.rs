use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Instant;

use kv_types::slot::key_slot;

use self::Fact::*;
use super::*;
use crate::command::{as_asked, table};
use crate::server::clients::socket::{Lent, Stream};

/// How a case differs from an ordinary client of a healthy master.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fact {
    // The client
    Proxy,
    Readonly,
    Operator,
    Redirects,
    Asking,
    // The node
    Standalone,
    Replica,
    FailingOver,
    Regrouping,
    SingleShard,
    OpenSlot,
    MissesShards,
    MissesSlots,
    NoData,
    Down,
    ReplicaReads,
    Stale,
    NoSource,
    Incomplete,
    PartialStandby,
    Paused,
    Between,
    AwaitsOwner,
    Election,
    HandingOver,
}

struct Node<'a>(&'a [Fact]);

impl Node<'_> {
    fn has(&self, fact: Fact) -> bool {
        self.0.contains(&fact)
    }
}

static UPSTREAM: LazyLock<(String, u16)> = LazyLock::new(|| ("master".into(), 6379));

impl NodeView for Node<'_> {
    fn is_cluster(&self) -> bool {
        !self.has(Standalone)
    }

    fn upstream(&self) -> Option<&(String, u16)> {
        self.has(Replica).then_some(&*UPSTREAM)
    }

    fn is_failing_over(&self) -> bool {
        self.has(FailingOver)
    }

    fn slot_of(&self, _: usize, _: &CommandSpec, key: &[u8]) -> Option<Slot> {
        (!self.has(Regrouping)).then(|| key_slot(key))
    }

    fn allows_cross_slot(&self, _: &Client) -> bool {
        self.has(SingleShard)
    }

    fn has_open_slots(&self) -> bool {
        self.has(OpenSlot)
    }

    fn contains_key(&self, _: usize, key: &[u8]) -> bool {
        key.ends_with(b"here")
    }

    fn would_miss_shards(&self, _: &Client, _: &CommandSpec) -> bool {
        self.has(MissesShards)
    }

    fn would_miss_slots(&self, _: &Client, _: &CommandSpec) -> bool {
        self.has(MissesSlots)
    }

    fn may_lack_keys(&self) -> bool {
        self.has(NoData)
    }

    fn missing_data(&self) -> Option<CommandError> {
        self.has(NoData).then(|| CommandError::text("LOADING no data"))
    }

    fn refusal_while_down(&self, _: Slot, _: Flags) -> Option<CommandError> {
        self.has(Down).then(|| CommandError::text("CLUSTERDOWN strict"))
    }

    fn route_open(
        &self,
        _: Slot,
        found: Found,
        asking: bool,
        _: Flags,
        may_serve: bool,
    ) -> Option<CommandResult> {
        let facts = [
            (found.here, "here"),
            (found.missing, "missing"),
            (found.several, "several"),
            (found.leave, "leave"),
            (may_serve, "may_serve"),
        ];
        let names: Vec<_> = facts.iter().filter(|(holds, _)| *holds).map(|(_, name)| *name).collect();
        Some(if asking { Ok(()) } else { Err(CommandError::text(format!("OPEN {}.", names.join(" ")))) })
    }

    fn serves_all_reads(&self) -> bool {
        self.has(ReplicaReads)
    }

    fn route(&self, slot: Slot, writes: bool, readonly: bool, side: Side) -> Route {
        match () {
            () if self.has(Between) => Route::Between,
            () if self.has(Election) => Route::Hold,
            () if self.has(Replica) && (writes || !readonly) => self.route_to_master(slot, side),
            () => Route::Here,
        }
    }

    fn is_stale(&self) -> bool {
        self.has(Stale)
    }

    fn route_to_master(&self, slot: Slot, _: Side) -> Route {
        Route::Elsewhere(format!("MOVED {slot}"))
    }

    fn awaited_source(&self) -> Option<CommandError> {
        self.has(NoSource).then(|| CommandError::text("LOADING no source"))
    }

    fn has_incomplete_copy(&self) -> bool {
        self.has(Incomplete)
    }

    fn refusal_of_standby<'a>(&self, _: Flags, _: impl Commands<'a>) -> Option<CommandError> {
        self.has(PartialStandby).then(|| CommandError::text("LOADING standby"))
    }

    fn is_slot_paused(&self, _: Slot) -> bool {
        self.has(Paused)
    }

    fn awaits_owner(&self) -> bool {
        self.has(AwaitsOwner)
    }

    fn is_handing_over(&self) -> bool {
        self.has(HandingOver)
    }
}

/// Decides a request. The commands of a transaction are separated by `;`.
fn decision(facts: &[Fact], request: &str) -> Decision {
    let node = Node(facts);
    let lent = Lent { thread: 0, fd: -1, in_flight: 0, reads: false, awaited: false, returns: false };
    let address = SocketAddr::from(([127, 0, 0, 1], 0));
    let user = if node.has(Operator) { User::Operator } else { User::Default };
    let mut client = Client::new(1, Stream::Lent(lent), address, address, user, Instant::now());
    (client.is_proxy, client.readonly) = (node.has(Proxy), node.has(Readonly));
    client.follows_redirects = node.has(Redirects);
    client.session.get_or_insert_default().asking = node.has(Asking);
    let words: Vec<Vec<_>> =
        request.split("; ").map(|command| command.split(' ').map(str::as_bytes).collect()).collect();
    let commands = words.iter().map(|words| {
        let args = Args::new(words);
        (as_asked(table::lookup(args.at(0)).unwrap(), args), args)
    });
    let any = commands.clone().fold(Flags::empty(), |any, (spec, _)| any | spec.flags);
    decide(&node, &client, any, commands)
}

/// Each case has the facts, the request, and the start of the expected verdict or error.
#[track_caller]
fn check(cases: &[(&[Fact], &str, &str)]) {
    for (facts, request, expected) in cases {
        let verdict = match decision(facts, request).verdict {
            Verdict::Run => "run".into(),
            Verdict::Queue => "queue".into(),
            Verdict::Hold => "hold".into(),
            Verdict::Refuse(error) => format!("refuse {error}"),
            Verdict::Redirect(error) => error.to_string(),
        };
        assert!(verdict.starts_with(expected), "{facts:?} {request}: {verdict}, not {expected}");
    }
}

#[test]
fn a_standalone_replica_redirects_only_clients_that_can_follow() {
    check(&[
        (&[Standalone], "MGET a b", "run"),
        (&[Standalone, Redirects], "SET a 1", "run"),
        (&[Standalone, Replica], "SET a 1", "run"),
        (&[Standalone, Replica, Redirects], "GET a", "REDIRECT master:6379"),
        (&[Standalone, Replica, Redirects], "PING", "run"),
        (&[Standalone, Replica, Redirects, Readonly], "GET a", "run"),
        (&[Standalone, Replica, Redirects, Readonly], "SET a 1", "REDIRECT"),
        (&[Standalone, Replica, Redirects, FailingOver], "SET a 1", "hold"),
    ]);
}

#[test]
fn keys_must_share_a_slot_unless_one_shard_has_all_slots() {
    check(&[
        (&[], "MGET {a}1 {a}2", "run"),
        (&[], "MGET a b", "CROSSSLOT"),
        (&[], "GET a; PING; GET b", "CROSSSLOT"),
        (&[Replica], "MGET a b", "CROSSSLOT"),
        (&[SingleShard], "MGET a b", "run"),
        (&[], "EVAL script 2  a", "CROSSSLOT"),
        (&[Proxy], "EVAL script 2  a", "run"),
        (&[Regrouping], "GET a", "TRYAGAIN"),
        (&[Replica], "OBJECT NONESUCH a", "run"),
    ]);
}

#[test]
fn commands_without_keys_run_unless_they_would_miss_data() {
    check(&[
        (&[Replica, Down, Regrouping, NoData], "PING", "run"),
        (&[MissesShards, MissesSlots], "FLUSHALL", "refuse ERR Command 'flushall' not allowed"),
        (&[MissesSlots], "FLUSHALL", "CLUSTERDOWN The slot is being migrated"),
        (&[MissesShards, MissesSlots], "KEYS *", "run"),
        (&[NoData], "KEYS *", "LOADING no data"),
        (&[NoData, Proxy], "KEYS *", "CLUSTERDOWN The cluster is down"),
        (&[NoData, Proxy], "PING", "run"),
        (&[NoData, Operator], "KEYS *", "run"),
    ]);
}

#[test]
fn a_replica_serves_only_reads_that_accept_its_data() {
    check(&[
        (&[Replica], "GET a", "MOVED 15495"),
        (&[Replica, Readonly], "GET a", "run"),
        (&[Replica, ReplicaReads], "GET a", "run"),
        (&[Replica, Readonly], "GET a; SET a 1", "MOVED"),
        (&[Replica, Readonly, Stale], "GET a", "MOVED"),
        (&[Replica, Stale], "SSUBSCRIBE a", "run"),
        (&[Replica, Readonly], "SPUBLISH a 1", "MOVED"),
    ]);
}

#[test]
fn incomplete_data_is_not_served() {
    check(&[
        (&[NoSource, Incomplete], "GET a", "LOADING no source"),
        (&[Incomplete, PartialStandby], "GET a", INCOMPLETE_COPY),
        (&[Incomplete, Operator], "GET a", "run"),
        (&[PartialStandby], "GET a", "LOADING standby"),
        (&[Incomplete, Replica], "GET a", "MOVED"),
    ]);
}

#[test]
fn requests_wait_only_if_a_master_is_expected() {
    check(&[
        (&[Paused], "SET a 1", "hold"),
        (&[Paused], "GET a", "run"),
        (&[Between, AwaitsOwner], "GET a", "hold"),
        (&[Between], "GET a", "CLUSTERDOWN The slot is being migrated"),
        (&[Election, HandingOver], "GET a", "hold"),
        (&[Election], "GET a", "CLUSTERDOWN The cluster is down"),
        (&[Down, OpenSlot, Asking], "GET a", "CLUSTERDOWN strict"),
    ]);
}

#[test]
fn an_open_slot_is_routed_by_the_keys_that_exist() {
    check(&[
        (&[OpenSlot], "GET here", "OPEN here."),
        (&[OpenSlot], "MGET a a", "OPEN missing."),
        (&[OpenSlot], "MGET {a}here a", "OPEN here missing several."),
        (&[OpenSlot], "SELECT 0; GET a", "OPEN missing."),
        (&[OpenSlot], "SELECT 1; GET a", "OPEN here missing several."),
        (&[OpenSlot], "MOVE a 1", "OPEN here missing several."),
        (&[OpenSlot], "MIGRATE host 1 a 0 1", "OPEN missing leave."),
        (&[OpenSlot, Readonly], "GET a", "OPEN missing may_serve."),
        (&[OpenSlot, Readonly], "SET a 1", "OPEN missing."),
        (&[OpenSlot, Asking, Replica], "GET a", "run"),
    ]);
}

#[test]
fn a_decision_names_what_the_statistics_record() {
    let recorded = |facts, request| {
        let Decision { is_cross_slot, served_slot, .. } = decision(facts, request);
        (is_cross_slot, served_slot)
    };
    let slot = Some(key_slot(b"a"));
    assert_eq!(recorded(&[], "GET a"), (false, slot));
    assert_eq!(recorded(&[], "MGET a b"), (false, None));
    assert_eq!(recorded(&[SingleShard], "MGET a b"), (true, slot));
    assert_eq!(recorded(&[SingleShard, Paused], "MSET a 1 b 2"), (true, None));
    assert_eq!(recorded(&[Standalone], "MGET a b"), (false, None));
}
