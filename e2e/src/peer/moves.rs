//! Measures slot migration to new shards, and its effect on client latency. Ours starts when `spec.rebalance.paused` is
//! removed. Valkey uses atomic slot migration. Servers without it, such as Redis 7, migrate key by key like
//! `redis-cli --cluster reshard`.

mod cluster;
mod probe;

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use kv_types::rebalance::{self, Move, Weights};
use kv_types::slot::{SlotSet, even_share, key_slot};

use super::servers::{Program, loopback};
use super::stats::percentile;
use super::table::{Goal, Row, Unit};
use super::{ALL_CORES, Bench, CLIENT_CORE, Scale, Scenario, client, pin_to, process};
use crate::cluster::{Error, Result, info_number};
use cluster::{Cluster, Master};
use probe::Prober;

/// Migration timeout.
const WITHIN: Duration = Duration::from_secs(600);
/// Polling interval for migration progress.
const LOOK: Duration = Duration::from_millis(5);
/// Memory sampling interval. Sampling can stall the server.
const COUNT: Duration = Duration::from_millis(200);
/// Target limit on the source's extra memory, as a fraction of the migrated data.
const EXTRA: f64 = 0.05;

/// The shape of a cluster, which is the same for both servers.
#[derive(Clone, Copy)]
struct Setup {
    /// The number of shards before and after the migration.
    shards: (u16, u16),
    replicas: usize,
    /// Whether all nodes have an AOF.
    has_files: bool,
    /// Our `spec.rebalance.batchSlots`, unless it is the default.
    batch_slots: Option<u16>,
}

impl Setup {
    /// The initial slots of each old shard.
    fn slots(self) -> impl Iterator<Item = (u16, SlotSet)> {
        (0..self.shards.0).map(move |shard| (shard, even_share(shard, self.shards.0)))
    }

    /// The migrations that the operator chooses.
    fn moves(self) -> Vec<Move> {
        rebalance::moves(&self.slots().collect(), self.shards.1, &Weights::default())
    }

    fn moved_slots(self) -> SlotSet {
        self.moves().iter().fold(SlotSet::default(), |all, one| all.union(&one.slots))
    }
}

/// A migration of half of the slots.
pub(super) struct Moves {
    setup: Setup,
    keys: usize,
    /// Value size in bytes.
    value: usize,
    /// Whether all keys are in the slots that migrate, to measure the copy alone.
    is_bulk: bool,
}

pub(super) fn all(scale: Scale) -> [Moves; 5] {
    let (keys, bare) =
        (scale.moved_keys, Setup { shards: (1, 2), replicas: 0, has_files: false, batch_slots: None });
    let bulk = |has_files| Moves {
        setup: Setup { has_files, batch_slots: Some(8192), ..bare },
        keys,
        value: 1000,
        is_bulk: true,
    };
    let resharding = |setup| Moves { setup, keys, value: 500, is_bulk: false };
    let deployed = Setup { replicas: 1, has_files: true, ..bare };
    [
        bulk(false),
        bulk(true),
        resharding(bare),
        resharding(deployed),
        resharding(Setup { shards: (3, 6), ..deployed }),
    ]
}

impl Moves {
    /// The size of the values that migrate.
    fn megabytes(&self) -> f64 {
        (self.keys * self.value) as f64 / if self.is_bulk { 1e6 } else { 2e6 }
    }

    fn name(&self) -> String {
        let Setup { shards: (before, after), replicas, has_files, .. } = self.setup;
        let how = match (has_files, replicas) {
            (false, _) => "",
            (true, 0) => " with an AOF",
            (true, _) => " with replicas and AOFs",
        };
        match self.is_bulk {
            true => format!("slot migration of {:.1} GB{how}", self.megabytes() / 1e3),
            false => format!(
                "resharding of {:.1} GB from {before} to {after} shards{how}",
                self.megabytes() / 500.0
            ),
        }
    }

    fn measure(&self, bench: &Bench, program: &Program) -> Result<Vec<f64>> {
        let mut cluster = cluster::start(program, self.setup)?;
        let (masters, value, moved) =
            (cluster.masters(), client::value(self.value), self.setup.moved_slots());
        let is_moved = |key: &String| moved.contains(key_slot(key.as_bytes()));
        let keys: Vec<_> =
            (0..).map(client::key).filter(|key| !self.is_bulk || is_moved(key)).take(self.keys).collect();
        for ((_, slots), master) in self.setup.slots().zip(&masters) {
            let own: Vec<_> = keys.iter().filter(|key| slots.contains(key_slot(key.as_bytes()))).collect();
            client::send(&mut master.connect()?, own.len(), |number| {
                let mut command = redis::cmd("SET");
                command.arg(own.get(number)).arg(&value);
                command
            })?;
        }
        masters.iter().try_for_each(|master| rests(&mut master.connect()?))?;
        let prober = Prober::start(&masters, keys.into_iter().filter(is_moved).collect(), value)?;
        std::thread::sleep(bench.scale.before_snapshot); // measures the baseline latency
        let began = Instant::now();
        let extra_mb = self.migrate(cluster.as_mut())?;
        let ended = Instant::now();
        let (before, meanwhile) = prober.stop()?.split(began, ended);
        let (seconds, longest) = ((ended - began).as_secs_f64(), meanwhile.last().copied().unwrap_or(0.0));
        let (before, meanwhile) = (percentile(&before, 99.0), percentile(&meanwhile, 99.0));
        drop(cluster);
        Ok(match self.is_bulk {
            true => vec![self.megabytes() / seconds, longest, before, meanwhile, extra_mb],
            false => vec![seconds, longest, meanwhile, loopback_seconds(self.megabytes())?],
        })
    }

    /// Migrates the slots, and waits until the new shards serve them. Returns the first source's peak extra memory in MB.
    fn migrate(&self, cluster: &mut dyn Cluster) -> Result<f64> {
        let masters = cluster.masters();
        let pid = masters.first().map_or(0, |master| master.pid);
        let targets = masters.into_iter().skip(self.setup.shards.0.into());
        let mut targets = targets.map(Master::connect).collect::<Result<Vec<_>>>()?;
        let (memory_before, total) = (process::family_memory(pid)?, self.setup.moved_slots().len());
        let (began, mut peak) = (Instant::now(), memory_before);
        let mut counted = began;
        cluster.begin()?;
        loop {
            let left = total.saturating_sub(targets.iter_mut().map(served).sum::<Result<usize>>()?);
            if counted.elapsed() >= COUNT || left == 0 {
                peak = peak.max(process::family_memory(pid)?);
                counted = Instant::now();
            }
            if left == 0 {
                return Ok((peak - memory_before) / 1e6);
            }
            if began.elapsed() > WITHIN {
                let last = format!("{left} slots are left");
                return Err(Error::TooLate {
                    what: "a slot migration".into(),
                    waited_s: WITHIN.as_secs(),
                    last,
                });
            }
            std::thread::sleep(LOOK);
        }
    }
}

impl Scenario for Moves {
    fn rows(&self) -> Vec<Row> {
        let row = |what: &str, unit, goal| Row::new(format!("{}: {what}", self.name()), unit, goal);
        let longest = row("longest request for a migrating slot", Unit::Millis, Goal::Value(50.0));
        let meanwhile = row("p99 of requests meanwhile", Unit::Millis, Goal::Ratio(1.0));
        if !self.is_bulk {
            let limit = row("the same bytes over a loopback connection", Unit::Seconds, Goal::None);
            return vec![row("duration", Unit::Seconds, Goal::Ratio(0.5)), longest, meanwhile, limit];
        }
        vec![
            row("throughput", Unit::MegabytesPerSecond, Goal::Ratio(3.0)),
            longest,
            row("p99 of requests before it", Unit::Millis, Goal::None),
            meanwhile,
            row("extra memory of the source", Unit::Megabytes, Goal::Value(self.megabytes() * EXTRA)),
        ]
    }

    fn has_all_peers(&self) -> bool {
        false
    }

    fn rounds(&self, rounds: usize) -> usize {
        if self.is_bulk { rounds.div_ceil(super::LONG) } else { rounds }
    }

    fn run(&self, bench: &Bench, program: &Program) -> Result<Vec<f64>> {
        // At least four processes are involved, so let them all use every core.
        pin_to(&ALL_CORES)?;
        let outcome = self.measure(bench, program);
        pin_to(&[CLIENT_CORE])?;
        outcome
    }
}

/// The time to send this much data from one thread to another, which no migration can beat.
fn loopback_seconds(megabytes: f64) -> Result<f64> {
    const BLOCK: usize = 250_000;
    let listener = TcpListener::bind(loopback(0))?;
    let (mut sender, began) = (TcpStream::connect(listener.local_addr()?)?, Instant::now());
    let (mut receiver, _) = listener.accept()?;
    let (sent, mut received) = (vec![1; BLOCK], vec![0; BLOCK]);
    let sending = std::thread::spawn(move || {
        (0..(megabytes * 1e6) as usize / BLOCK).try_for_each(|_| sender.write_all(&sent))
    });
    while receiver.read(&mut received)? > 0 {}
    sending.join().map_err(|_| Error::Unexpected("the sender panicked".into()))??;
    Ok(began.elapsed().as_secs_f64())
}

/// Waits for any AOF rewrite to finish, since it would use memory and disk bandwidth.
fn rests(node: &mut redis::Connection) -> Result<()> {
    let began = Instant::now();
    loop {
        let state = client::info(node, "persistence")?;
        let is_none = |field| info_number(&state, field).is_none_or(|rewrites| rewrites == 0);
        if is_none("aof_rewrite_in_progress") && is_none("aof_pending_rewrite") {
            return Ok(());
        }
        if began.elapsed() > WITHIN {
            return Err(Error::TooLate { what: "a rewrite".into(), waited_s: WITHIN.as_secs(), last: state });
        }
        std::thread::sleep(LOOK);
    }
}

/// How many slots a node serves.
fn served(node: &mut redis::Connection) -> Result<usize> {
    let nodes: String = redis::cmd("CLUSTER").arg("NODES").query(node)?;
    let own = nodes.lines().find(|line| line.contains("myself")).unwrap_or_default();
    let ranges = own.split_whitespace().skip(8).filter(|range| !range.starts_with('['));
    Ok(ranges
        .filter_map(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some(last.parse::<usize>().ok()? + 1 - first.parse::<usize>().ok()?)
        })
        .sum())
}
