//! Announces this shard's master to the nodes of other shards when no operator does, since clients may query
//! any node.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use kv_consensus::PeerHealth;
use kv_protocol::control::NodeState;
use kv_protocol::shard::ClusterMap;
use kv_types::id::{Epoch, NodeId};

use crate::outside::{Address, connect};
use crate::server::{Event, Routing, Server};
use crate::warning;

/// How long to wait for an operator, which would normally notify all nodes within this time.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a node's reply.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Number of threads per announcement round. A dead node delays the nodes queued behind it on the same
/// thread.
const THREADS: usize = 16;

/// Tracks which nodes have been notified of the current configuration.
#[derive(Debug, Default)]
pub(crate) struct Herald {
    epoch: Epoch,
    /// Start of the current wait, either for an operator or after the last round.
    since: Option<Instant>,
    notified: BTreeSet<NodeId>,
    /// A round is running.
    runs: bool,
}

impl Herald {
    /// Handles the end of a round. `ids` lists the nodes that received the configuration.
    pub(in crate::server) fn on_notified(&mut self, epoch: Epoch, ids: Vec<NodeId>, now: Instant) {
        self.runs = false;
        if epoch == self.epoch {
            self.since = Some(now);
            self.notified.extend(ids);
        }
    }
}

/// The partial map to announce to other shards. Returns `None` if the map already contains the current
/// configuration, since it then came from an operator, which has notified all nodes.
fn unannounced(routing: &Routing, peers: &PeerHealth) -> Option<ClusterMap> {
    let (config, map) = routing.config().zip(routing.map())?;
    map.shards.iter().find(|known| known.shard == config.shard && known.epoch < config.epoch)?;
    let members = || config.members.iter().map(|member| member.id);
    let failed = |id: &NodeId| *id != routing.id() && peers.liveness(*id).is_some_and(|peer| peer.failed);
    let mut shown = config.clone();
    // Hide these slots, as the operator's map still does: the next master might not know that they belong
    // to its shard.
    for taken in std::mem::take(&mut shown.taken) {
        shown.slots = shown.slots.without(&taken.slots);
    }
    Some(ClusterMap {
        uid: map.uid.clone(),
        shards: vec![shown],
        addresses: members().filter_map(|id| Some((id, routing.address(id)?.clone()))).collect(),
        down: members().filter(failed).collect(),
    })
}

impl Server {
    /// Called periodically to start an announcement round when one is due.
    pub(in crate::server) fn tick_herald(&mut self) {
        let serves =
            self.routing.state() == NodeState::Master && !self.shard.isolated() && self.may_originate();
        let Some(part) = serves.then(|| unannounced(&self.routing, &self.shard.consensus.peers)).flatten()
        else {
            self.shard.herald.since = None;
            return;
        };
        let now = self.clock.instant;
        let epoch = self.routing.promised();
        let herald = &mut self.shard.herald;
        if herald.epoch != epoch {
            (herald.epoch, herald.since) = (epoch, None);
            herald.notified.clear();
        }
        let since = *herald.since.get_or_insert(now);
        if herald.runs || now.saturating_duration_since(since) < OPERATOR_TIMEOUT {
            return;
        }
        let (me, notified) = (self.routing.identity().map(|own| own.shard), &self.shard.herald.notified);
        let others = self.routing.shards().filter(|config| Some(config.shard) != me);
        let ids = others.flat_map(|config| &config.members).map(|member| member.id);
        let others: Vec<_> =
            ids.filter(|id| !notified.contains(id)).map(|id| (id, self.address(id))).collect();
        let Ok(text) = serde_json::to_string(&part) else { return };
        if others.is_empty() {
            return;
        }
        let mailbox = self.mailbox();
        let round = move || mailbox.send(Event::Told(epoch, notify(&others, &text)));
        let started = thread::Builder::new().name("kv-herald".into()).stack_size(256 * 1024).spawn(round);
        match started {
            Ok(_) => self.shard.herald.runs = true,
            Err(error) => warning!("Cannot start a thread to notify other shards of this one: {error}"),
        }
    }
}

fn notify(nodes: &[(NodeId, Address)], text: &str) -> Vec<NodeId> {
    let takes = |address: &Address| {
        let sent = connect(address, TIMEOUT).and_then(|mut node| node.call(&["KV", "LEARN", text]));
        sent.is_ok()
    };
    let notify_some = |some: &[(NodeId, Address)]| -> Vec<NodeId> {
        some.iter().filter(|(_, address)| takes(address)).map(|(id, _)| *id).collect()
    };
    thread::scope(|scope| {
        let parts = nodes.chunks(nodes.len().div_ceil(THREADS).max(1));
        let threads: Vec<_> = parts.map(|part| scope.spawn(|| notify_some(part))).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()).flatten().collect()
    })
}
