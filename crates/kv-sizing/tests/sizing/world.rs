//! A model of a cluster whose size changes with realistic delays.

use kv_sizing::autoscaler::{Autoscaler, Situation, Verdict};
use kv_sizing::load::{Cpu, Load};
use kv_sizing::record::Record;
use kv_sizing::{Policy, Size};

pub const GI: u64 = 1 << 30;

/// Simulated seconds per tick.
pub const TICK: u64 = 3;

/// Seconds until new pods are ready, and until a resize in place is complete.
const START_SECONDS: u64 = 30;
const RESIZE_SECONDS: u64 = 10;

/// Bytes per second of all slot migrations together.
const MIGRATION_RATE: f64 = 40e6;

/// What the clients need: the size of their data, and CPU time in cores.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    pub bytes: f64,
    pub cores: f64,
}

pub struct Cluster {
    pub now: u64,
    /// The desired size.
    pub size: Size,
    /// The fullest shard's share of the data and of the commands.
    share: f64,
    /// The memory limit in effect.
    memory: u64,
    /// Number of shards that have pods.
    pods: u64,
    pods_ready_at: u64,
    resized_at: u64,
}

impl Cluster {
    pub fn new(size: Size) -> Self {
        let share = 1.0 / size.shards as f64;
        Self { now: 0, size, share, memory: size.memory, pods: size.shards, pods_ready_at: 0, resized_at: 0 }
    }

    pub fn resize(&mut self, size: Size) {
        // Migrations to the pods that are already running continue while more are starting.
        if size.shards > self.pods && self.is_balanced() {
            self.pods_ready_at = self.now + START_SECONDS;
        }
        if size.memory != self.size.memory {
            self.resized_at = self.now + RESIZE_SECONDS;
        }
        (self.size, self.pods) = (size, self.pods.max(size.shards));
    }

    pub fn advance(&mut self, demand: Demand) {
        self.now += TICK;
        if self.now >= self.resized_at {
            self.memory = self.size.memory;
        }
        if self.now >= self.pods_ready_at {
            // All shards give or take the same amount.
            let max_step = MIGRATION_RATE * TICK as f64 / demand.bytes * self.share;
            self.share += (1.0 / self.size.shards as f64 - self.share).clamp(-max_step, max_step);
        }
        if self.is_balanced() {
            self.pods = self.size.shards;
        }
    }

    fn is_balanced(&self) -> bool {
        (self.share * self.size.shards as f64 - 1.0).abs() < 1e-9
    }

    fn maxmemory(&self) -> f64 {
        self.memory as f64 * 0.8
    }

    pub fn is_over_capacity(&self, demand: Demand) -> bool {
        demand.bytes * self.share > self.maxmemory() || demand.cores * self.share > 1.0
    }

    /// The memory that the pods of one replica set reserve, in Gi.
    pub fn reserved(&self) -> f64 {
        (self.pods * self.memory.max(self.size.memory)) as f64 / GI as f64
    }

    /// What can be measured. Load above the capacity is invisible.
    fn measured(&self, demand: Demand) -> Demand {
        Demand {
            bytes: demand.bytes.min(self.maxmemory() / self.share),
            cores: demand.cores.min(1.0 / self.share),
        }
    }
}

pub trait Controller {
    /// Returns the desired size.
    fn decide(&mut self, cluster: &Cluster, demand: Demand) -> Size;
}

/// The operator's autoscaler.
pub struct Operator {
    pub policy: Policy,
    pub requested: Size,
    pub record: Record,
    pub autoscaler: Autoscaler,
}

impl Operator {
    pub fn new(policy: Policy, requested: Size) -> Self {
        let record = Record::default().for_spec(&requested, &policy);
        Self { policy, requested, record, autoscaler: Autoscaler::default() }
    }

    /// Evaluates a healthy cluster that is changed by `adjust`, and records the step if it is due.
    pub fn evaluate(&mut self, seconds: u64, load: Load, adjust: impl FnOnce(&mut Situation<'_>)) -> Verdict {
        let mut situation = Situation {
            now_ms: seconds * 1000,
            policy: &self.policy,
            record: &self.record,
            size: self.size(),
            fixed_maxmemory: None,
            load: Some(load),
            is_settled: true,
            is_healthy: true,
            is_out_of_memory: false,
            migration_rate: MIGRATION_RATE,
        };
        adjust(&mut situation);
        let verdict = self.autoscaler.evaluate(&situation);
        if let Verdict::Take(step) = verdict {
            self.record = self.record.after_step(&self.requested, &step.to, seconds * 1000);
        }
        verdict
    }

    pub fn size(&self) -> Size {
        self.record.size(&self.requested)
    }
}

impl Controller for Operator {
    fn decide(&mut self, cluster: &Cluster, demand: Demand) -> Size {
        let measured = cluster.measured(demand);
        let load = Load {
            shards: cluster.pods,
            fullest_bytes: measured.bytes * cluster.share,
            total_bytes: measured.bytes,
            cpu: Some(Cpu { master: measured.cores * cluster.share, ..Cpu::default() }),
            ..Load::default()
        };
        let is_settled = cluster.is_balanced() && cluster.memory == cluster.size.memory;
        self.evaluate(cluster.now, load, |situation| situation.is_settled = is_settled);
        self.size()
    }
}

/// The HorizontalPodAutoscaler with its default behavior, scaling shards for 70% of CPU and of `maxmemory`. Its
/// metrics have no delay, unlike those of a real metrics server.
pub struct Hpa {
    pub shards: std::ops::RangeInclusive<u64>,
    /// The recommendations of the stabilization window.
    pub recent: Vec<(u64, u64)>,
}

impl Controller for Hpa {
    fn decide(&mut self, cluster: &Cluster, demand: Demand) -> Size {
        if !cluster.now.is_multiple_of(15) {
            return cluster.size;
        }
        let (measured, current) = (cluster.measured(demand), cluster.size.shards);
        let recommend = |total: f64| {
            let ratio = total / current as f64 / 0.7;
            if (ratio - 1.0).abs() <= 0.1 { current } else { (ratio * current as f64).ceil() as u64 }
        };
        let wanted = recommend(measured.cores).max(recommend(measured.bytes / cluster.maxmemory()));
        self.recent.retain(|(at, _)| cluster.now - at < 300);
        self.recent.push((cluster.now, wanted));
        let stabilized = self.recent.iter().map(|(_, shards)| *shards).max().unwrap_or(wanted).min(current);
        let shards = wanted.max(stabilized).min((current * 2).max(current + 4));
        Size { shards: shards.clamp(*self.shards.start(), *self.shards.end()), ..cluster.size }
    }
}
