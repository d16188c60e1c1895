//! A cluster's load, derived from the nodes' reports and counters.

use kv_protocol::control::NodeReport;
use kv_protocol::sample::Sample;
use kv_types::capacity::PinnedMemory;
use kv_types::slot::Slot;

/// A node's activity between two samples.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Activity {
    /// The later sample.
    pub sample: Sample,
    /// Utilization of the data thread, from 0 to 1.
    busy: f64,
    /// The part of `busy` that is spent on clients' reads.
    reading: f64,
    hits: Hits,
}

/// Lookups per second, and how many more or fewer of them would be hits with twice or half the memory.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Hits {
    pub lookups: f64,
    pub gained: f64,
    pub lost: f64,
}

impl Activity {
    /// Returns `None` if the counters were reset between the samples.
    #[must_use]
    pub fn between(before: &Sample, after: &Sample) -> Option<Self> {
        let seconds = after.uptime_ms.checked_sub(before.uptime_ms).filter(|ms| *ms > 0)? as f64 / 1000.0;
        let rate = |before: u64, after: u64| Some(after.checked_sub(before)? as f64 / seconds);
        let (lookups, operations) =
            (rate(before.lookups, after.lookups)?, rate(before.operations, after.operations)?);
        let busy = (rate(before.busy_us, after.busy_us)? / 1e6).min(1.0);
        // The estimates start again when `maxmemory` or the policy changes.
        let gained = rate(before.gained_hits, after.gained_hits).unwrap_or(0.0);
        let lost = before.lost_hits.zip(after.lost_hits).and_then(|(before, after)| rate(before, after));
        let reading = busy * (lookups / operations.max(1.0)).min(1.0);
        Some(Self {
            sample: *after,
            busy,
            reading,
            hits: Hits { lookups, gained, lost: lost.unwrap_or(lookups) },
        })
    }
}

/// What is known about a shard whose master is responding. Nodes of older releases report no activity.
#[derive(Clone, Debug)]
pub struct ShardLoad<'a> {
    pub master: &'a NodeReport,
    /// Set if the master uses tiering.
    pub pinned: Option<&'a PinnedMemory>,
    pub activity: Option<Activity>,
    pub replicas: Vec<Activity>,
}

/// What the memory holds, which determines how it is sized.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Contents {
    /// Data that must all fit.
    #[default]
    Data,
    /// A cache, which is normally full.
    Cache(Hits),
    /// Tiered data. `bytes` includes the values on disk, and `capacity` is that of one shard with its volume.
    Tiered { bytes: f64, capacity: f64 },
}

/// CPU utilization of a cluster, from 0 to 1.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Cpu {
    /// The busiest master.
    pub master: f64,
    /// That master's most used slot, and its percentage of the commands.
    pub hottest_slot: (Slot, u8),
    /// The average of the replicas in the shard where it is highest, and the part of it that is spent on reads.
    pub replicas: f64,
    pub replica_reads: f64,
}

/// The load of a whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Load {
    /// Number of shards that own slots.
    pub shards: u64,
    /// Memory that the fullest master needs. With tiering, this excludes values that can move to disk.
    pub fullest_bytes: f64,
    /// The largest slot of that master.
    pub largest_slot_bytes: f64,
    /// The same measure summed over all masters, without the second copy of migrating slots and without buffers.
    pub total_bytes: f64,
    pub contents: Contents,
    /// `None` unless all masters report their activity.
    pub cpu: Option<Cpu>,
    /// Whether clients may depend on the cluster being a single server.
    pub needs_one_server: bool,
}

impl Load {
    /// Combines the loads of all shards that own slots. Returns `None` if there are none.
    #[must_use]
    pub fn of(shards: &[ShardLoad<'_>]) -> Option<Self> {
        let fullest = shards.iter().max_by_key(|shard| shard.needed_bytes())?;
        let slots = fullest.pinned.map(|pinned| &pinned.slots).or(fullest.master.loads.as_ref());
        let may_be_plain = |activity: Activity| activity.sample.has_plain_clients;
        Some(Self {
            shards: shards.len() as u64,
            fullest_bytes: fullest.needed_bytes() as f64,
            largest_slot_bytes: slots.map_or(0, |slots| slots.largest()) as f64,
            total_bytes: shards.iter().map(|shard| shard.own_bytes() as f64).sum(),
            contents: contents(shards),
            cpu: cpu(shards),
            needs_one_server: shards.iter().any(|shard| {
                shard.activity.is_none_or(may_be_plain) || shard.replicas.iter().copied().any(may_be_plain)
            }),
        })
    }
}

impl ShardLoad<'_> {
    fn needed_bytes(&self) -> u64 {
        self.pinned.map_or(self.master.usage.used_bytes, |pinned| pinned.slots.total())
    }

    fn own_bytes(&self) -> u64 {
        let usage = &self.master.usage;
        self.pinned
            .map_or(usage.data_bytes.saturating_sub(usage.foreign_bytes), |pinned| pinned.slots.total())
    }
}

fn contents(shards: &[ShardLoad<'_>]) -> Contents {
    let usages = || shards.iter().map(|shard| shard.master.usage);
    if shards.iter().any(|shard| shard.pinned.is_some()) {
        let fullest = usages().map(|usage| usage.used_bytes.saturating_sub(usage.foreign_bytes)).max();
        let capacity = usages().map(|usage| usage.max_bytes).min().unwrap_or(0) as f64;
        return Contents::Tiered { bytes: fullest.unwrap_or(0) as f64 * shards.len() as f64, capacity };
    }
    let is_cache = |shard: &ShardLoad<'_>| {
        shard.master.usage.evicts || shard.activity.is_some_and(|activity| activity.sample.is_cache)
    };
    if !shards.iter().all(is_cache) {
        return Contents::Data;
    }
    let all = shards.iter().filter_map(|shard| shard.activity).map(|activity| activity.hits);
    Contents::Cache(all.fold(Hits::default(), |sum, one| Hits {
        lookups: sum.lookups + one.lookups,
        gained: sum.gained + one.gained,
        lost: sum.lost + one.lost,
    }))
}

fn cpu(shards: &[ShardLoad<'_>]) -> Option<Cpu> {
    let masters: Vec<_> = shards.iter().map(|shard| shard.activity).collect::<Option<_>>()?;
    let busiest = masters.into_iter().max_by(|one, other| one.busy.total_cmp(&other.busy))?;
    let means = shards.iter().map(|shard| {
        let mean = |of: fn(&Activity) -> f64| {
            shard.replicas.iter().map(of).sum::<f64>() / shard.replicas.len().max(1) as f64
        };
        (mean(|one| one.busy), mean(|one| one.reading))
    });
    let (replicas, replica_reads) = means.max_by(|one, other| one.0.total_cmp(&other.0))?;
    Some(Cpu { master: busiest.busy, hottest_slot: busiest.sample.hottest_slot, replicas, replica_reads })
}
