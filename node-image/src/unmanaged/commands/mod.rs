//! CLUSTER subcommands that modify the cluster. Managed nodes reject them.

mod migrate_slots;

use std::collections::BTreeSet;

use kv_types::id::{Epoch, NodeId};
use kv_types::slot::Slot;

use crate::command::{Args, CommandError, CommandResult};
use crate::server::{ClientKey, Server};
use crate::unmanaged::exchange::Letter;
use crate::unmanaged::roster::{Open, Roster};

/// A hint on what replaces this subcommand in a managed cluster, or `None` if this module does not handle the
/// subcommand.
fn instead(name: &[u8]) -> Option<&'static str> {
    Some(match name {
        b"addslots"
        | b"addslotsrange"
        | b"delslots"
        | b"delslotsrange"
        | b"flushslots"
        | b"setslot"
        | b"migrateslots"
        | b"cancelslotmigrations" => "slots are migrated automatically when spec.shards changes",
        b"flushslot" => "delete the keys that CLUSTER GETKEYSINSLOT lists",
        b"syncslots" => "use spec.source to import the data of another cluster",
        b"meet" | b"forget" | b"reset" => {
            "nodes are added and removed through spec.shards and spec.replicasPerShard"
        }
        b"replicate" => {
            "the replication topology is determined by spec.replicasPerShard and spec.replication"
        }
        b"bumpepoch" | b"set-config-epoch" => "epochs are decided by the nodes of a shard",
        _ => return None,
    })
}

/// Runs a subcommand that modifies the cluster, or rejects it in a managed cluster. Returns `None` for any
/// other subcommand.
pub(crate) fn run(server: &mut Server, key: ClientKey, args: Args<'_>) -> Option<CommandResult> {
    let name = args.at(1).to_ascii_lowercase();
    if server.routing.is_managed() {
        let instead = instead(&name)?;
        let name = String::from_utf8_lossy(&name).to_uppercase();
        return Some(Err(CommandError::text(format!(
            "ERR CLUSTER {name} not allowed: this cluster is managed by its KvCluster; {instead}"
        ))));
    }
    // These subcommands either have no reply, or can change this node's upstream and therefore its
    // replication history.
    let alone = [&b"kv-exchange"[..], b"kv-export", b"kv-publish", b"replicate", b"reset", b"failover"]
        .contains(&name.as_slice());
    if alone && server.clients.is_executing(key) {
        return Some(Err(CommandError::text("ERR Command not allowed inside a transaction")));
    }
    let moves = [
        &b"setslot"[..],
        b"addslots",
        b"addslotsrange",
        b"delslots",
        b"delslotsrange",
        b"flushslots",
        b"migrateslots",
        b"reset",
    ];
    if moves.contains(&name.as_slice()) && server.replication.failover().is_some() {
        return Some(Err(CommandError::text(
            "ERR a replica is taking over from this master: send the command to that replica",
        )));
    }
    let done = match (name.as_slice(), args.len()) {
        (b"kv-publish", 4 | 5) => {
            server.hear_message(args);
            return Some(Ok(())); // the sender does not read replies
        }
        (b"kv-exchange", 4) => return Some(exchange(server, key, args)),
        (b"kv-export", 3) => return Some(server.export_offer(key, args.at(2))),
        (b"migrateslots", 4..) => migrate_slots::migrate(server, args),
        (b"cancelslotmigrations", 2) => server.cancel_moves(),
        (b"syncslots", _) => Err(CommandError::text(
            "ERR Slots cannot be imported from a Valkey server this way: it has no cluster bus to this \
             node. Use MIGRATE",
        )),
        (b"flushslot", 3 | 4) => flush_slot(server, args),
        (b"meet", 4 | 5) => meet(server, args),
        (b"forget", 3) => forget(server, args),
        (b"replicate", 3) => replicate(server, args),
        (b"replicate", 4) if args.is(2, "no") && args.is(3, "one") => server.leave_master(),
        (b"reset", 2 | 3) => reset(server, args),
        (b"addslots", 3..) => change_slots(server, listed(args), true),
        (b"delslots", 3..) => change_slots(server, listed(args), false),
        (b"addslotsrange", 4..) if args.len().is_multiple_of(2) => change_slots(server, ranges(args), true),
        (b"delslotsrange", 4..) if args.len().is_multiple_of(2) => change_slots(server, ranges(args), false),
        (b"flushslots", 2) => flush_slots(server),
        (b"setslot", 4..) => return Some(set_slot(server, key, args)),
        (b"bumpepoch", 2) => return Some(bump_epoch(server, key)),
        (b"set-config-epoch", 3) => set_epoch(server, args),
        (
            b"meet" | b"forget" | b"replicate" | b"reset" | b"addslots" | b"delslots" | b"addslotsrange"
            | b"delslotsrange" | b"flushslots" | b"setslot" | b"bumpepoch" | b"set-config-epoch",
            _,
        ) => Err(CommandError::Arity(format!("cluster|{}", String::from_utf8_lossy(&name)))),
        (b"failover", 2 | 3) => take_over(server, args),
        _ => return None,
    };
    Some(done.map(|()| server.reply(key).ok()))
}

/// Returns the roster, which every node in an unmanaged cluster has.
fn roster(server: &Server) -> Result<&Roster, CommandError> {
    server.routing.roster().ok_or(CommandError::text("ERR This instance has cluster support disabled"))
}

fn revise(server: &mut Server, change: impl FnOnce(&mut Roster)) -> CommandResult {
    Ok(server.revise(change)?)
}

/// `CLUSTER KV-EXCHANGE MEET|KNOWN letter`: receives another node's view of the cluster and replies with this
/// node's view.
fn exchange(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let letter: Letter = serde_json::from_slice(args.at(3))
        .map_err(|error| CommandError::text(format!("ERR invalid gossip message: {error}")))?;
    let answer = server.on_letter(key, &letter, args.is(2, "MEET"))?;
    let answer = Letter { status: Some(server.status()), ..answer }.text();
    server.stats.count_letters(answer.len(), args.at(3).len());
    server.reply(key).bulk(answer.as_bytes());
    Ok(())
}

fn meet(server: &mut Server, args: Args<'_>) -> CommandResult {
    let shown = |index: usize| String::from_utf8_lossy(args.at(index)).into_owned();
    let port = args
        .integer(3)
        .map_err(|_| CommandError::text(format!("ERR Invalid TCP base port specified: {}", shown(3))))?;
    let port = u16::try_from(port).ok().filter(|port| *port > 0);
    match (args.text(2)?.parse::<std::net::IpAddr>(), port) {
        (Ok(ip), Some(port)) => server.meet((ip.to_string(), port)),
        _ => {
            Err(CommandError::text(format!("ERR Invalid node address specified: {}:{}", shown(2), shown(3))))
        }
    }
}

fn unknown(args: Args<'_>, index: usize) -> CommandError {
    let name = args.at(index);
    CommandError::text(format!(
        "ERR Unknown node {}",
        String::from_utf8_lossy(name.get(..64).unwrap_or(name))
    ))
}

/// Parses an argument as the ID of a known node.
fn node(server: &Server, args: Args<'_>, index: usize) -> Option<NodeId> {
    let id: NodeId = args.text(index).ok()?.parse().ok()?;
    server.routing.roster()?.records().contains_key(&id).then_some(id)
}

fn forget(server: &mut Server, args: Args<'_>) -> CommandResult {
    let known = roster(server)?;
    // Tools send FORGET to every node, and this node may already have learned of the removal through gossip.
    if args.text(2)?.parse().is_ok_and(|id| known.has_forgotten(id)) {
        return Ok(());
    }
    let id = node(server, args, 2).ok_or_else(|| unknown(args, 2))?;
    if id == known.me() {
        return Err(CommandError::text("ERR I tried hard but I can't forget myself..."));
    }
    if known.own().master == Some(id) {
        return Err(CommandError::text("ERR Can't forget my master!"));
    }
    let now = server.clock.unix_ms;
    revise(server, |roster| roster.forget(id, now))
}

fn replicate(server: &mut Server, args: Args<'_>) -> CommandResult {
    let id = node(server, args, 2).ok_or_else(|| unknown(args, 2))?;
    let known = roster(server)?;
    let refuse = |text: &'static str| Err(CommandError::text(text));
    if id == known.me() {
        return refuse("ERR Can't replicate myself");
    }
    if known.records().get(&id).is_some_and(|record| record.master.is_some()) {
        return refuse("ERR I can only replicate a master, not a replica.");
    }
    let own = known.own();
    if own.master.is_none() && (!own.slots.is_empty() || !server.keyspace.is_empty()) {
        return refuse("ERR To set a master the node must be empty and without assigned slots.");
    }
    revise(server, |roster| {
        roster.close_all();
        roster.amend(|own| own.master = Some(id));
    })
}

fn reset(server: &mut Server, args: Args<'_>) -> CommandResult {
    let hard = args.len() == 3 && args.is(2, "hard");
    if args.len() == 3 && !hard && !args.is(2, "soft") {
        return Err(CommandError::Syntax);
    }
    if roster(server)?.own().master.is_none() && !server.keyspace.is_empty() {
        return Err(CommandError::text(
            "ERR CLUSTER RESET can't be called with master nodes containing keys",
        ));
    }
    server.reset_cluster(hard)
}

/// `CLUSTER FAILOVER`: this replica takes over from its master in a switchover. With `FORCE`, it becomes
/// master once a majority of masters agree. With `TAKEOVER`, it does so immediately, regardless of the old
/// master's state.
fn take_over(server: &mut Server, args: Args<'_>) -> CommandResult {
    if roster(server)?.own().master.is_none() {
        return Err(CommandError::text("ERR You should send CLUSTER FAILOVER to a replica"));
    }
    match () {
        () if args.len() == 2 => server.request_handover(),
        () if args.is(2, "takeover") => revise(server, Roster::take_over),
        () if args.is(2, "force") => server.request_votes(),
        () => Err(CommandError::Syntax),
    }
}

/// Slots parsed from a list or from ranges. Duplicates are an error.
type Slots = Result<BTreeSet<Slot>, CommandError>;

fn listed(args: Args<'_>) -> Slots {
    let mut slots = BTreeSet::new();
    for index in 2..args.len() {
        add(&mut slots, args.slot(index)?)?;
    }
    Ok(slots)
}

fn ranges(args: Args<'_>) -> Slots {
    let mut slots = BTreeSet::new();
    for index in (2..args.len()).step_by(2) {
        let (first, last) = (args.slot(index)?, args.slot(index + 1)?);
        if first > last {
            return Err(CommandError::text(format!(
                "ERR start slot number {first} is greater than end slot number {last}"
            )));
        }
        (first..=last).try_for_each(|slot| add(&mut slots, slot))?;
    }
    Ok(slots)
}

fn add(slots: &mut BTreeSet<Slot>, slot: Slot) -> CommandResult {
    if slots.insert(slot) {
        Ok(())
    } else {
        Err(CommandError::text(format!("ERR Slot {slot} specified multiple times")))
    }
}

fn change_slots(server: &mut Server, slots: Slots, add: bool) -> CommandResult {
    let slots = slots?;
    let known = roster(server)?;
    let me = known.me();
    for slot in &slots {
        match known.owner(*slot) {
            Some(_) if add => return Err(CommandError::text(format!("ERR Slot {slot} is already busy"))),
            None if !add => {
                return Err(CommandError::text(format!("ERR Slot {slot} is already unassigned")));
            }
            _ => {}
        }
    }
    revise(server, |roster| {
        if add {
            slots.iter().for_each(|slot| roster.set_open(*slot, None));
            roster.assign(&slots.into_iter().collect(), me);
        } else {
            roster.unassign(&slots.into_iter().collect());
        }
    })
}

fn flush_slots(server: &mut Server) -> CommandResult {
    if !server.keyspace.is_empty() {
        return Err(CommandError::text("ERR DB must be empty to perform CLUSTER FLUSHSLOTS."));
    }
    let own = roster(server)?.own().slots;
    revise(server, |roster| roster.unassign(&own))
}

fn flush_slot(server: &mut Server, args: Args<'_>) -> CommandResult {
    let slot = args.slot(2)?;
    let lazily = match args.len() {
        3 => server.config.settings.bool("lazyfree-lazy-user-flush"),
        _ if args.is(3, "async") => true,
        _ if args.is(3, "sync") => false,
        _ => return Err(CommandError::Syntax),
    };
    let arrives = roster(server)?.taking().any(|answer| answer.slots.contains(slot));
    if arrives || server.unmanaged.orders.ordered_slots(&server.routing).contains(slot) {
        return Err(CommandError::text(format!("TRYAGAIN Slot {slot} is being migrated")));
    }
    server.flush_slot(slot, lazily);
    Ok(())
}

fn set_epoch(server: &mut Server, args: Args<'_>) -> CommandResult {
    let epoch = args.integer(2)?;
    let invalid = |_| CommandError::text(format!("ERR Invalid config epoch specified: {epoch}"));
    let epoch = Epoch(u64::try_from(epoch).map_err(invalid)?);
    let known = roster(server)?;
    if known.records().len() > 1 {
        return Err(CommandError::text(
            "ERR The user can assign a config epoch only when the node does not know any other node.",
        ));
    }
    if known.own().epoch != Epoch(0) {
        return Err(CommandError::text("ERR Node config epoch is already non-zero"));
    }
    revise(server, |roster| roster.amend(|own| own.epoch = epoch))
}

fn bump_epoch(server: &mut Server, key: ClientKey) -> CommandResult {
    let mut bumped = false;
    revise(server, |roster| bumped = roster.bump_epoch())?;
    let epoch = roster(server)?.own().epoch;
    server.reply(key).simple(format!("{} {epoch}", if bumped { "BUMPED" } else { "STILL" }));
    Ok(())
}

fn set_slot(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let known = roster(server)?;
    let (me, own) = (known.me(), known.own());
    if own.master.is_some() {
        return Err(CommandError::text("ERR Please use SETSLOT only with masters."));
    }
    if known.taking().next().is_some() {
        return Err(CommandError::text("ERR Slot import in progress."));
    }
    if !server.unmanaged.orders.ordered_slots(&server.routing).is_empty() {
        return Err(CommandError::text("ERR Slot export in progress."));
    }
    let timeout_at = args.len().checked_sub(2).filter(|at| *at >= 4 && args.is(*at, "timeout"));
    let invalid = |_| CommandError::text("ERR timeout is not an integer or out of range");
    let timeout = timeout_at.map(|at| args.integer(at + 1)).transpose().map_err(invalid)?;
    let negative = |_| CommandError::text("ERR timeout is negative");
    let timeout = timeout.map(u64::try_from).transpose().map_err(negative)?;
    if timeout.is_none() && args.len() > 4 && args.is(args.len() - 1, "timeout") {
        return Err(CommandError::text("ERR Missing timeout value"));
    }
    let slot = args.slot(2)?;
    let owns = known.owner(slot) == Some(me);
    let master = |id| match known.records().get(&id) {
        Some(record) if record.master.is_some() => Err(CommandError::text("ERR Target node is not a master")),
        _ => Ok(id),
    };
    let other = || {
        let name = String::from_utf8_lossy(args.at(4)).into_owned();
        node(server, args, 4)
            .ok_or_else(|| CommandError::text(format!("ERR I don't know about node {name}")))
            .and_then(master)
    };
    match (args.at(3).to_ascii_lowercase().as_slice(), timeout_at.unwrap_or(args.len())) {
        (b"migrating", 5) if !owns => {
            Err(CommandError::text(format!("ERR I'm not the owner of hash slot {slot}")))
        }
        (b"migrating", 5) => {
            let target = other()?;
            if target == me {
                return Err(CommandError::text("ERR Target node is myself"));
            }
            revise(server, |roster| roster.set_open(slot, Some(Open::Migrating(target))))
        }
        (b"importing", 5) if owns => {
            Err(CommandError::text(format!("ERR I'm already the owner of hash slot {slot}")))
        }
        (b"importing", 5) => {
            let source = other()?;
            revise(server, |roster| roster.set_open(slot, Some(Open::Importing(source))))
        }
        (b"stable", 4) => revise(server, |roster| roster.set_open(slot, None)),
        (b"node", 5) => {
            let owner = node(server, args, 4).ok_or_else(|| unknown(args, 4)).and_then(master)?;
            let keys = server.keyspace.slot_sizes().keys(slot);
            if owns && owner != me && keys > 0 {
                return Err(CommandError::text(format!(
                    "ERR Can't assign hashslot {slot} to a different node while I still hold keys for this hash slot."
                )));
            }
            revise(server, |roster| give(roster, slot, owner, keys == 0))
        }
        _ => Err(CommandError::text(
            "ERR Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP",
        )),
    }?;
    server.confirm_record(key, timeout);
    Ok(())
}

/// `SETSLOT NODE`. A node that has imported the slot bumps its epoch above all others, so that its claim
/// wins.
fn give(roster: &mut Roster, slot: Slot, owner: NodeId, empty: bool) {
    let taken = owner == roster.me() && matches!(roster.open(slot), Some(Open::Importing(_)));
    if taken || (empty && matches!(roster.open(slot), Some(Open::Migrating(_)))) {
        roster.set_open(slot, None);
    }
    if taken {
        roster.bump_epoch();
    }
    if roster.owner(slot) != Some(owner) {
        roster.assign(&[slot].into_iter().collect(), owner);
    }
}
