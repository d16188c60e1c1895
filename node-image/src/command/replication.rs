//! Replication commands: REPLICAOF, PSYNC, REPLCONF, ROLE, WAIT.

use std::num::NonZeroU64;

use kv_protocol::control::REPLICATION_USER;
use kv_types::id::{ClusterUid, Epoch, NodeId};

use super::{Args, CommandError, CommandResult};
use crate::replication::{LINEAGE, Mark, Stage};
use crate::server::{Client, ClientKey, Server, ServerHandler, User};

// A connection cannot change its role inside a transaction. REPLICAOF is the exception, provided that the
// transaction writes nothing, because Sentinel sends it that way.

kv_data::commands! { ServerHandler, Server;
    "replicaof" 3 [ADMIN STALE PLAIN] => replicaof, keys: None, acl: [], proxy: Refuse(OneNode),
        summary: "Makes the node a replica of another server, or a master with NO ONE.",
        usage: "<host port | NO ONE>", since: "5.0.0",
        complexity: "O(1); the keys are then processed incrementally.";
    "slaveof" 3 [ADMIN STALE PLAIN] => replicaof, keys: None, acl: [], proxy: Refuse(OneNode),
        summary: "An alias for REPLICAOF.",
        usage: "<host port | NO ONE>", since: "1.0.0",
        complexity: "O(1); the keys are then processed incrementally.";
    "failover" -1 [ADMIN STALE PLAIN] => failover, keys: None, acl: [], proxy: Refuse(OneNode),
        summary: "Performs a switchover from this master to a replica.",
        usage: "[TO host port [FORCE]] [ABORT] [TIMEOUT milliseconds]", since: "6.2.0",
        complexity: "O(N), where N is the number of replicas.";
    "psync" -3 [ADMIN STALE NO_MULTI PLAIN] => psync, keys: None, acl: [], proxy: Refuse(OneNode),
        summary: "Requests a partial or full resync.", usage: "replicationid offset", since: "2.8.0",
        complexity: "O(1); the keys are then processed incrementally.";
    "sync" 1 [ADMIN STALE NO_MULTI PLAIN] => sync, keys: None, acl: [], proxy: Refuse(OneNode),
        summary: "Requests a full resync.", usage: "", since: "1.0.0",
        complexity: "O(1); the keys are then processed incrementally.";
    "replconf" -1 [ADMIN LOADING STALE NO_MULTI PLAIN] => replconf, keys: None, acl: [], proxy: Refuse(OneNode),
        summary: "Exchanges options and offsets between a replica and its upstream.", usage: "", since: "3.0.0",
        complexity: "O(1)";
    "role" 1 [FAST LOADING STALE PLAIN NOSCRIPT] => role, keys: None, acl: [ADMIN DANGEROUS], proxy: Masters(Info),
        summary: "Returns the node's replication role and state.",
        usage: "", since: "2.8.12", complexity: "O(N), where N is the number of replicas.";
    "wait" 3 [STALE BLOCKING PLAIN] => wait, keys: None, acl: [CONNECTION], proxy: Local(Wait),
        summary: "Waits for replicas to acknowledge this client's earlier writes.",
        usage: "numreplicas timeout", since: "3.0.0", complexity: "O(N), where N is the number of replicas.",
        tips: "request_policy:all_shards response_policy:agg_min";
    "waitaof" 4 [STALE BLOCKING PLAIN] => waitaof, keys: None, acl: [CONNECTION], proxy: Refuse(OneNode),
        summary: "Waits for this client's earlier writes to be fsynced, locally or on replicas.",
        usage: "numlocal numreplicas timeout", since: "7.2.0", complexity: "O(N), where N is the number of replicas.",
        tips: "request_policy:all_shards response_policy:agg_min";
    "waitoffset" 4 [STALE PLAIN] => waitoffset, keys: None, acl: [], proxy: Refuse(OneNode),
        summary: "Blocks until the replica has caught up to an offset in its master's replication stream.", usage: "",
        since: "7.2.0", complexity: "O(1)";
}

fn replicaof(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if server.routing.is_managed() {
        return Err(CommandError::text(
            "ERR REPLICAOF not allowed: the topology of this node is set by its KvCluster (spec.replication)",
        ));
    }
    if server.tunables.cluster_enabled {
        return Err(CommandError::text("ERR REPLICAOF not allowed in cluster mode."));
    }
    if server.replication.failover().is_some() {
        return Err(CommandError::text("ERR REPLICAOF not allowed while failing over."));
    }
    if args.is(1, "no") && args.is(2, "one") {
        server.follow_nobody();
        server.reply(key).ok();
        return Ok(());
    }
    let port = args.integer(2)?;
    let port = u16::try_from(port).map_err(|_| CommandError::text("ERR Invalid master port"))?;
    let host = args.text(1)?.to_owned();
    let address = (host, port);
    if server.replication.link().is_some_and(|link| link.address == address) {
        server.reply(key).simple("OK Already connected to specified master");
        return Ok(());
    }
    server.follow(address, None);
    server.reply(key).ok();
    Ok(())
}

fn failover(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if server.routing.is_managed() {
        return Err(CommandError::text(
            "ERR FAILOVER not allowed: the topology of this node is set by its KvCluster (spec.replication)",
        ));
    }
    if server.tunables.cluster_enabled {
        return Err(CommandError::text("ERR FAILOVER not allowed in cluster mode."));
    }
    server.begin_failover(key, args)
}

fn psync(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let replid = args.text(1)?.to_owned();
    // A replica requests the offset of the next byte it needs, and Redis counts bytes from 1.
    let offset = args.integer(2)?;
    let offset = u64::try_from(offset.saturating_sub(1)).unwrap_or(0);
    check_may_feed(server, key)?;
    let is_other_server = |client: &Client| {
        !client.is_node && client.feed().is_some_and(|feed| feed.is_server && feed.node.is_none())
    };
    if server.keyspace.is_active() && server.clients.get(key).is_some_and(is_other_server) {
        return Err(CommandError::text(
            "ERR Redis and Valkey cannot read the data of an active-active site: replicate it into an ordinary \
             KvCluster with spec.source first",
        ));
    }
    if args.is(3, "failover") {
        server.take_over(&replid, offset)?;
    }
    server.resync(key, &replid, offset);
    Ok(())
}

fn sync(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    check_may_feed(server, key)?;
    server.sync_silently(key);
    Ok(())
}

/// The nodes of a shard replicate an initial copy while it arrives. Any other server would replace its own data with
/// an incomplete snapshot.
fn check_may_feed(server: &Server, key: ClientKey) -> CommandResult {
    if !server.routing.is_managed() {
        return Ok(());
    }
    if !server.routing.may_feed() {
        return Err(CommandError::text(UNPLACED));
    }
    let is_member = server.clients.get(key).and_then(Client::feed).is_some_and(|feed| feed.node.is_some());
    let refusal = server.replication.missing_data(&server.keyspace, &server.log, &server.routing);
    refusal.filter(|_| !is_member).map_or(Ok(()), Err)
}

const UNPLACED: &str = "NOMASTERLINK Can't SYNC: this node is waiting for its role in the shard";

fn replconf(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if args.is(1, "kv-peer") {
        return peer(server, key, args);
    }
    if args.is(1, LINEAGE) {
        server.clients.get_mut(key).into_iter().for_each(|client| client.is_node = true);
        return lineage(server, key);
    }
    if args.len().is_multiple_of(2) {
        return Err(CommandError::Syntax);
    }
    let now = server.clock.instant;
    let acks = args.is(1, "ack");
    if acks && server.clients.get(key).is_some_and(|client| client.feed().is_none()) {
        return Ok(()); // ignore an ACK from a client that is not a replica
    }
    if let Some(client) = server.clients.get_mut(key).filter(|_| args.is(1, "capa")) {
        client.can_stage |= (2..args.len()).any(|index| args.is(index, "kv-staging"));
    }
    let Some(feed) = server.clients.make_replica(key, now) else { return Ok(()) };
    for index in (1..args.len()).step_by(2) {
        match args.at(index).to_ascii_lowercase().as_slice() {
            b"listening-port" => {
                feed.port = u16::try_from(args.integer(index + 1)?).map_err(|_| CommandError::NotInteger)?;
            }
            b"ip-address" => {
                let text = args.text(index + 1)?;
                if text.len() > 255 {
                    return Err(CommandError::text(
                        "ERR REPLCONF ip-address provided by replica instance is too long",
                    ));
                }
                text.clone_into(&mut feed.address);
            }
            b"capa" => {
                feed.eof_capable |= args.is(index + 1, "eof");
                feed.is_server |= args.is(index + 1, "psync2");
            }
            b"rdb-only" => feed.snapshot_only = args.integer(index + 1)? == 1,
            // The replication stream cannot be applied to a snapshot without keys, so send only the snapshot.
            b"rdb-filter-only" if args.is(index + 1, "functions") => {
                (feed.libraries_only, feed.snapshot_only) = (true, true);
            }
            b"rdb-filter-only" if args.at(index + 1).is_empty() => feed.stream_only = true,
            b"rdb-filter-only" => {
                let option = String::from_utf8_lossy(args.at(index + 1));
                return Err(CommandError::text(format!("ERR Unsupported rdb-filter-only option: {option}")));
            }
            b"ack" => {
                feed.acknowledge(u64::try_from(args.integer(index + 1)?).unwrap_or(0), now);
                let mut host_limit = None;
                for index in (index + 2..args.len().saturating_sub(1)).step_by(2) {
                    let number = u64::try_from(args.integer(index + 1)?).unwrap_or(0);
                    if args.is(index, "fack") {
                        feed.synced = number;
                    } else if args.is(index, "kv-epoch") {
                        feed.acked_epoch = Epoch(number);
                    } else if args.is(index, crate::server::HOST_LIMIT) {
                        host_limit = NonZeroU64::new(number);
                    }
                }
                for index in (index + 2..args.len().saturating_sub(1)).step_by(2) {
                    server.hear_use(args.at(index), u64::try_from(args.integer(index + 1)?).unwrap_or(0));
                }
                if let Some(client) = server.clients.get_mut(key) {
                    client.host_limit = host_limit;
                    client.keeps_warm =
                        (index + 2..args.len()).step_by(2).any(|index| args.is(index, crate::server::WARM));
                }
                server.answer_waits();
                server.end_if_drained();
                server.tick_failover();
                return Ok(()); // an ACK gets no reply
            }
            b"version" => feed.dialect = crate::persist::rdb::Dialect::Valkey,
            b"getack" => {}
            other => {
                let other = String::from_utf8_lossy(other).into_owned();
                return Err(CommandError::text(format!("ERR Unrecognized REPLCONF option: {other}")));
            }
        }
    }
    server.reply(key).ok();
    Ok(())
}

/// `REPLCONF kv-peer uid shard id epoch`: identifies a node of a managed shard. The reply contains this
/// node's id, and its previous replication ID with the offset at which that ID was replaced.
fn peer(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if args.len() != 6 {
        return Err(CommandError::Syntax);
    }
    // A node's acknowledgements count towards write durability, so an ordinary client must not be able to
    // impersonate a node.
    let user = server.clients.get(key).map_or(User::Nobody, |client| client.user);
    if server.config.control_password.is_some() && !user.is_peer() {
        return Err(CommandError::text(format!(
            "NOPERM User {} has no permissions to run 'replconf|kv-peer'; cluster nodes authenticate as \
             {REPLICATION_USER}",
            user.name()
        )));
    }
    let uid = ClusterUid(args.text(2)?.to_owned());
    let shard = u16::try_from(args.integer(3)?).map_err(|_| CommandError::NotInteger)?;
    let id: NodeId = args.text(4)?.parse().map_err(|error| CommandError::text(format!("ERR {error}")))?;
    let epoch = Epoch(u64::try_from(args.integer(5)?).map_err(|_| CommandError::NotInteger)?);
    server.routing.check_target(&uid, shard)?;
    let present = server.routing.config().map_or(Epoch(0), |config| config.epoch);
    if epoch > present {
        return Err(CommandError::text(format!(
            "STALEEPOCH this node is at epoch {present}, you are at {epoch}"
        )));
    }
    let is_member = server.routing.config().is_some_and(|config| config.member(id).is_some());
    // A replica connects to the master directly if its relay has failed, or the master is stopping.
    let is_upstream = server.routing.feeds(id) || (is_member && server.routing.may_write());
    if epoch == present && !is_upstream {
        return Err(CommandError::text(
            "NOMASTERLINK the config for this epoch assigns you a different upstream",
        ));
    }
    if !server.routing.may_feed() {
        return Err(CommandError::text("NOMASTERLINK this node is waiting for its role in the shard"));
    }
    // A node has only one replication connection. Any earlier one must be dead, and its stale
    // acknowledgements would mask the new ones.
    let earlier = |client: &Client| client.feed().is_some_and(|feed| feed.node == Some(id));
    for other in server.clients.keys_where(earlier).into_iter().filter(|other| *other != key) {
        server.clients.doom(other);
    }
    let now = server.clock.instant;
    if let Some(feed) = server.clients.make_replica(key, now) {
        feed.node = Some(id);
    }
    let me = server.routing.id();
    let reply = match &server.log.history().previous {
        Some((replid, switch)) => format!("OK {me} {replid} {switch}"),
        None => format!("OK {me}"),
    };
    server.reply(key).simple(&reply);
    Ok(())
}

/// `REPLCONF kv-lineage ?`: replies with the run ids of this node and of every node upstream of it.
fn lineage(server: &mut Server, key: ClientKey) -> CommandResult {
    let ancestors = server.replication.link().map_or(&[][..], |link| &link.lineage);
    let runs: Vec<&str> = std::iter::once(&server.run_id).chain(ancestors).map(String::as_str).collect();
    let reply = format!("OK {}", runs.join(" "));
    server.reply(key).simple(&reply);
    Ok(())
}

fn role(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    let offset = i64::try_from(server.log.offset()).unwrap_or(i64::MAX);
    if let Some(link) = server.replication.link() {
        let state = match &link.stage {
            Stage::Idle { .. } => "connect",
            Stage::Attaching(attach) if attach.is_connected() => "handshake",
            Stage::Attaching(_) => "connecting",
            Stage::Syncing(_) => "sync",
            Stage::Streaming(_) => "connected",
        };
        let offset = if link.client().is_some() { offset } else { -1 };
        let (host, port) = link.address.clone();
        let mut reply = server.reply(key);
        reply.array(5);
        reply.bulk(b"slave");
        reply.bulk(host.as_bytes());
        reply.integer(i64::from(port));
        reply.bulk(state.as_bytes());
        reply.integer(offset);
        return Ok(());
    }
    let replicas: Vec<(String, u16, u64)> = server
        .clients
        .iter()
        .filter_map(|(_, client)| {
            let feed = client.feed().filter(|feed| feed.online())?;
            let address =
                if feed.address.is_empty() { client.peer.ip().to_string() } else { feed.address.clone() };
            Some((address, feed.port, feed.acked))
        })
        .collect();
    let mut reply = server.reply(key);
    reply.array(3);
    reply.bulk(b"master");
    reply.integer(offset);
    reply.array(replicas.len());
    for (address, port, acked) in replicas {
        reply.strings(&[address, port.to_string(), acked.to_string()]);
    }
    Ok(())
}

fn wait(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if server.replication.link().is_some() {
        return Err(CommandError::text(
            "ERR WAIT cannot be used with replica instances. Please also note that since Redis 4.0 if a replica is configured to be writable (which is not the default) writes to replicas are just local and are not propagated.",
        ));
    }
    let replicas = usize::try_from(args.integer(1)?).unwrap_or(0);
    let timeout = wait_timeout(args, 2)?;
    server.wait_for_replicas(key, replicas, None, timeout);
    Ok(())
}

/// Parses a timeout in milliseconds.
fn wait_timeout(args: Args<'_>, index: usize) -> Result<u64, CommandError> {
    let timeout = args
        .integer(index)
        .map_err(|_| CommandError::text("ERR timeout is not an integer or out of range"))?;
    if timeout > i64::MAX / 2 {
        return Err(CommandError::text("ERR timeout is out of range"));
    }
    u64::try_from(timeout).map_err(|_| CommandError::text("ERR timeout is negative"))
}

/// `WAITAOF numlocal numreplicas timeout`
fn waitaof(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let local = args.integer(1).ok().filter(|local| (0..=1).contains(local));
    let local = local.ok_or(CommandError::text("ERR value is out of range, value must between 0 and 1"))?;
    let replicas = usize::try_from(args.integer(2)?)
        .map_err(|_| CommandError::text("ERR value is out of range, must be positive"))?;
    let timeout = wait_timeout(args, 3)?;
    if server.replication.link().is_some() {
        return Err(CommandError::text(
            "ERR WAITAOF cannot be used with replica instances. Please also note that writes to replicas are just local and are not propagated.",
        ));
    }
    if local == 1 && server.log.file().synced().is_none() {
        return Err(CommandError::text(
            "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
        ));
    }
    server.wait_for_replicas(key, replicas, Some(local == 1), timeout);
    Ok(())
}

/// `WAITOFFSET replid offset timeout`. `replid` and `offset` come from the master's `INFO replication`.
fn waitoffset(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let replid = args.at(1).try_into();
    let replid = replid.map_err(|_| {
        CommandError::text(
            "ERR replid must be the 40-character master_replid from the master's INFO replication",
        )
    })?;
    let offset = u64::try_from(args.integer(2)?)
        .map_err(|_| CommandError::text("ERR value is out of range, must be positive"))?;
    let timeout = wait_timeout(args, 3)?;
    server.wait_for_offset(key, Mark { replid, offset }, timeout);
    Ok(())
}
