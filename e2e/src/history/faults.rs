//! The faults of a history. In each round, the masters of the first two shards meet one each.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::cluster::local::Local;
use crate::cluster::view::View;
use crate::cluster::{Cluster, Result, manifest};
use crate::scenario::{self, Size};

/// The cluster begins with this size, and has a shard more from time to time.
pub(super) const FIRST: Size = Size { shards: 2, nodes: 3 };

/// The number of shards changes in the second of every so many rounds, so that faults meet moving slots.
const RESHARD_EVERY: usize = 4;

/// How long a master is cut off: long enough for its successor to take writes.
const CUT_OFF_MS: u64 = 2000;

/// How long a master stays frozen after it was replaced, so that requests wait for it which must show newer writes.
const FROZEN_ON: Duration = Duration::from_millis(500);

/// How long a fault may take to change the master. On a busy machine it may change none.
const CHANGE_WITHIN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Kill,
    Freeze,
    /// Neither nodes nor operator reach the master, and clients do.
    Partition,
    Switchover,
}

pub(super) fn cluster(shards: usize) -> Value {
    let rest = json!({
        "replication": {"acknowledge": {"mode": "Quorum", "copies": 2}},
        "failover": {"downAfter": "1s", "gameDays": "Allowed"},
    });
    manifest("history", shards, FIRST.nodes - 1, &rest)
}

/// Draws faults and inflicts them.
pub(super) struct Faults {
    random: Rng,
    /// The next faults of masters. Each kind comes once before any comes again.
    next: Vec<Fault>,
    size: Size,
    rounds: usize,
    /// How often the number of shards has changed.
    pub(super) reshards: usize,
    /// How often each fault of a master has happened.
    pub(super) counts: BTreeMap<Fault, usize>,
}

impl Faults {
    pub(super) fn new(random: Rng) -> Self {
        Self { random, next: Vec::new(), size: FIRST, rounds: 0, reshards: 0, counts: BTreeMap::new() }
    }

    pub(super) fn total(&self) -> usize {
        self.reshards + self.counts.values().sum::<usize>()
    }

    /// Inflicts the faults of a round, and waits until the cluster is as specified again.
    pub(super) async fn round(&mut self, local: &mut Local) -> Result<()> {
        self.rounds += 1;
        let mut within_ms = 200;
        if self.rounds % RESHARD_EVERY == 2 {
            self.size.shards = FIRST.shards + usize::from(self.size == FIRST);
            local.apply(&cluster(self.size.shards)).await?;
            self.reshards += 1;
            within_ms = 2000;
        }
        let drawn: Vec<_> =
            (0..FIRST.shards).map(|shard| (shard, self.draw(), self.random.u64(..within_ms))).collect();
        let local = &*local;
        let inflicted = drawn.into_iter().map(async |(shard, fault, after_ms)| {
            tokio::time::sleep(Duration::from_millis(after_ms)).await;
            inflict(local, shard, fault).await.map(|happened| happened.then_some(fault))
        });
        for fault in try_join_all(inflicted).await?.into_iter().flatten() {
            *self.counts.entry(fault).or_default() += 1;
        }
        scenario::settled(local, self.size).await.map(drop)
    }

    fn draw(&mut self) -> Fault {
        if self.next.is_empty() {
            self.next = vec![Fault::Kill, Fault::Freeze, Fault::Partition, Fault::Switchover];
            self.random.shuffle(&mut self.next);
        }
        self.next.pop().unwrap_or(Fault::Kill)
    }
}

/// Returns whether the fault has happened. A shard may have no master at the moment, or refuse a switchover.
async fn inflict(local: &Local, shard: usize, fault: Fault) -> Result<bool> {
    let before = local.view().await?;
    let Some(master) = before.master(shard) else { return Ok(false) };
    let changed = async |within| {
        let is_new =
            |view: &View| view.epoch(shard) > before.epoch(shard) && view.master(shard) != Some(master);
        // Whether it comes in time is no matter of linearizability.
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
            tokio::time::sleep(FROZEN_ON).await;
            local.thaw(master).await?;
        }
        Fault::Partition => {
            local.run(master, &["KVFAULT", "ISOLATE", &CUT_OFF_MS.to_string()]).await?;
            changed(Duration::from_millis(CUT_OFF_MS)).await;
        }
        Fault::Switchover => {
            return Ok(local.switchover_within(shard, None, CHANGE_WITHIN.as_secs()).await.is_ok());
        }
    }
    Ok(true)
}
