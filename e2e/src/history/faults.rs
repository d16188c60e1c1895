//! Fault injection for linearizability tests. Each round injects one fault into each of the first two shards'
//! masters.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::cluster::local::Local;
use crate::cluster::view::View;
use crate::cluster::{Cluster, Result, manifest};
use crate::sandbox::{self, Sandbox};
use crate::scenario::{self, Size};

/// The initial cluster size. One more shard is periodically added and removed.
pub(super) const FIRST: Size = Size { shards: 2, nodes: 3 };

/// Reshard once per this many rounds, starting with the second, so that faults overlap with slot migrations.
const RESHARD_EVERY: usize = 4;

/// Duration of a partition: long enough for the new master to accept writes.
const CUT_OFF_MS: u64 = 2000;

/// How long a fault continues after the master is replaced, so that the old master gets requests that must observe newer writes.
const AFTER_FAILOVER: Duration = Duration::from_millis(500);

/// How long to wait for a fault to cause a failover. On a busy host, it may not cause one.
const CHANGE_WITHIN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Kill,
    Freeze,
    /// The master is partitioned from other nodes and the operator, but still reachable by clients.
    Partition,
    Switchover,
    /// Lasts until shortly after the master is replaced, or for [`CHANGE_WITHIN`].
    Partial(sandbox::Fault),
}

/// The partial failures that can be healed.
const PARTIAL: [sandbox::Fault; 9] = [
    sandbox::Fault::DroppedStreams,
    sandbox::Fault::SlowStreams(2),
    sandbox::Fault::NoInbound,
    sandbox::Fault::NoNewConnections,
    sandbox::Fault::NoOutbound,
    sandbox::Fault::LargePacketsDropped,
    sandbox::Fault::PacketLoss(25),
    sandbox::Fault::CpuLimit(2),
    sandbox::Fault::NoFileDescriptors,
];

pub(super) fn cluster(shards: usize, is_grouped: bool) -> Value {
    let rest = json!({
        "keyGroups": is_grouped.then(|| json!({"prefix": super::client::PREFIX})).as_slice(),
        "replication": {"acknowledge": {"mode": "Quorum", "copies": 2}},
        "failover": {"downAfter": "1s", "gameDays": "Allowed"},
    });
    manifest("history", shards, FIRST.nodes - 1, &rest)
}

/// Picks and injects random faults.
pub(super) struct Faults {
    random: Rng,
    /// The upcoming faults. Every kind occurs once before any is repeated.
    next: Vec<Fault>,
    size: Size,
    rounds: usize,
    /// Whether each round adds or removes a key group.
    regroups: bool,
    /// Number of times that the shard count has changed.
    pub(super) reshards: usize,
    /// Number of injected faults of each kind.
    pub(super) counts: BTreeMap<Fault, usize>,
}

impl Faults {
    pub(super) fn new(random: Rng, regroups: bool) -> Self {
        Self {
            random,
            next: Vec::new(),
            size: FIRST,
            rounds: 0,
            regroups,
            reshards: 0,
            counts: BTreeMap::new(),
        }
    }

    pub(super) fn total(&self) -> usize {
        self.reshards + self.counts.values().sum::<usize>()
    }

    /// Injects one round of faults, and waits for the cluster to converge. Partial failures need a `sandbox`.
    pub(super) async fn round(&mut self, local: &mut Local, sandbox: Option<&Sandbox>) -> Result<()> {
        self.rounds += 1;
        let mut within_ms = 200;
        let reshards = self.rounds % RESHARD_EVERY == 2;
        if reshards {
            self.size.shards = FIRST.shards + usize::from(self.size == FIRST);
            self.reshards += 1;
        }
        if reshards || self.regroups {
            local.apply(&cluster(self.size.shards, self.regroups && self.rounds % 2 == 1)).await?;
            within_ms = if self.regroups { 4000 } else { 2000 };
        }
        let drawn: Vec<_> = (0..FIRST.shards)
            .map(|shard| (shard, self.draw(sandbox.is_some()), self.random.u64(..within_ms)))
            .collect();
        let local = &*local;
        let inflicted = drawn.into_iter().map(async |(shard, fault, after_ms)| {
            tokio::time::sleep(Duration::from_millis(after_ms)).await;
            inflict(local, sandbox, shard, fault).await.map(|happened| happened.then_some(fault))
        });
        for fault in try_join_all(inflicted).await?.into_iter().flatten() {
            *self.counts.entry(fault).or_default() += 1;
        }
        scenario::settled(local, self.size).await.map(drop)
    }

    fn draw(&mut self, includes_partial: bool) -> Fault {
        if self.next.is_empty() {
            self.next = vec![Fault::Kill, Fault::Freeze, Fault::Partition, Fault::Switchover];
            if includes_partial {
                self.next.extend(PARTIAL.map(Fault::Partial));
            }
            self.random.shuffle(&mut self.next);
        }
        self.next.pop().unwrap_or(Fault::Kill)
    }
}

/// Returns whether the fault was injected. The shard may currently have no master, or may reject a
/// switchover.
async fn inflict(local: &Local, sandbox: Option<&Sandbox>, shard: usize, fault: Fault) -> Result<bool> {
    let before = local.view().await?;
    let Some(master) = before.master(shard) else { return Ok(false) };
    let changed = async |within| {
        let is_new =
            |view: &View| view.epoch(shard) > before.epoch(shard) && view.master(shard) != Some(master);
        // A slow failover does not violate linearizability.
        drop(local.wait("another master", within, is_new).await);
    };
    match fault {
        Fault::Kill => {
            local.kill(master).await?;
            let is_new = |view: &View| view.epoch(shard) > before.epoch(shard);
            drop(local.wait("a new epoch", CHANGE_WITHIN, is_new).await);
        }
        Fault::Freeze => {
            local.freeze(master).await?;
            changed(CHANGE_WITHIN).await;
            tokio::time::sleep(AFTER_FAILOVER).await;
            local.thaw(master).await?;
        }
        Fault::Partition => {
            local.run(master, &["KVFAULT", "ISOLATE", &CUT_OFF_MS.to_string()]).await?;
            changed(Duration::from_millis(CUT_OFF_MS)).await;
        }
        Fault::Partial(fault) => {
            let Some(sandbox) = sandbox else { return Ok(false) };
            let _fault = sandbox.inject(&local.process(master).await?.host(), fault)?;
            changed(CHANGE_WITHIN).await;
            tokio::time::sleep(AFTER_FAILOVER).await;
        }
        Fault::Switchover => {
            return Ok(local.switchover_within(shard, None, CHANGE_WITHIN.as_secs()).await.is_ok());
        }
    }
    Ok(true)
}
