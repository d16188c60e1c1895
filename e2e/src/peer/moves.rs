//! Measures slot migration speed and its effect on client latency. Our migration is triggered by changing
//! shard weights in the operator. Valkey uses atomic slot migration. Servers without it, such as Redis 7,
//! migrate key by key like `redis-cli --cluster reshard`.

mod pair;
mod probe;

use std::time::{Duration, Instant};

use kv_types::slot::key_slot;

use super::servers::Program;
use super::stats::percentile;
use super::table::{Goal, Row, Unit};
use super::{ALL_CORES, Bench, CLIENT_CORE, Scale, Scenario, client, pin_to, process};
use crate::cluster::{Error, Result, info_number};
use pair::Pair;
use probe::Prober;

/// Value size in bytes.
const VALUE: usize = 1000;
/// The first slot that the second master initially owns.
const SECOND: u16 = 8192;
/// Migration timeout.
const WITHIN: Duration = Duration::from_secs(600);
/// Polling interval for migration progress.
const LOOK: Duration = Duration::from_millis(5);
/// Memory sampling interval. Sampling can stall the server.
const COUNT: Duration = Duration::from_millis(200);
/// Target limit on the source's extra memory, as a fraction of the migrated data.
const EXTRA: f64 = 0.05;

/// A migration of `keys` keys.
pub(super) struct Moves {
    keys: usize,
    /// Whether both servers have append-only files.
    files: bool,
}

impl Moves {
    pub(super) fn of(scale: Scale, files: bool) -> Self {
        Self { keys: scale.moved_keys, files }
    }

    fn megabytes(&self) -> f64 {
        (self.keys * VALUE) as f64 / 1e6
    }
}

impl Scenario for Moves {
    fn rows(&self) -> Vec<Row> {
        let size = format!("{:.1} GB", self.megabytes() / 1e3);
        let files = if self.files { " with an AOF" } else { "" };
        let row =
            |what: &str, unit, goal| Row::new(format!("slot migration of {size}{files}: {what}"), unit, goal);
        vec![
            row("throughput", Unit::MegabytesPerSecond, Goal::Ratio(3.0)),
            row("longest request for a migrating slot", Unit::Millis, Goal::Value(50.0)),
            row("p99 of requests before it", Unit::Millis, Goal::None),
            row("p99 of requests meanwhile", Unit::Millis, Goal::Ratio(1.0)),
            row("extra memory of the source", Unit::Megabytes, Goal::Value(self.megabytes() * EXTRA)),
        ]
    }

    fn has_all_peers(&self) -> bool {
        false
    }

    fn run(&self, bench: &Bench, program: &Program) -> Result<Vec<f64>> {
        // At least four processes are involved, so let them all use every core.
        pin_to(&ALL_CORES)?;
        let outcome = self.moved(bench, program);
        pin_to(&[CLIENT_CORE])?;
        outcome
    }
}

impl Moves {
    fn moved(&self, bench: &Bench, program: &Program) -> Result<Vec<f64>> {
        let mut pair = pair::start(program, self.files)?;
        let low = (0..).map(client::key).filter(|key| key_slot(key.as_bytes()) < SECOND);
        let keys: Vec<String> = low.take(self.keys).collect();
        let value = client::value(VALUE);
        client::send(&mut pair.connect(0)?, keys.len(), |number| {
            let mut command = redis::cmd("SET");
            command.arg(keys.get(number)).arg(&value);
            command
        })?;
        for which in [0, 1] {
            rests(&mut pair.connect(which)?)?;
        }
        let prober = Prober::start([pair.connect(0)?, pair.connect(1)?], keys, value)?;
        std::thread::sleep(bench.scale.before_snapshot); // measures the baseline latency
        let began = Instant::now();
        let extra_mb = watch(pair.as_mut())?;
        let ended = Instant::now();
        let (before, meanwhile) = prober.stop()?.split(began, ended);
        let rate = self.megabytes() / (ended - began).as_secs_f64();
        let longest = meanwhile.last().copied().unwrap_or(0.0);
        Ok(vec![rate, longest, percentile(&before, 99.0), percentile(&meanwhile, 99.0), extra_mb])
    }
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

/// Migrates the slots and waits for completion. Returns the source's peak extra memory in MB.
fn watch(pair: &mut dyn Pair) -> Result<f64> {
    let pid = pair.source_pid();
    let memory_before = process::family_memory(pid)?;
    let (began, mut peak) = (Instant::now(), memory_before);
    let mut counted = began;
    pair.begin()?;
    let mut source = pair.connect(0)?;
    loop {
        let left = served(&mut source)?;
        if counted.elapsed() >= COUNT || left <= pair.kept() {
            peak = peak.max(process::family_memory(pid)?);
            counted = Instant::now();
        }
        if left <= pair.kept() {
            return Ok((peak - memory_before) / 1e6);
        }
        if began.elapsed() > WITHIN {
            let last = format!("{left} slots are left");
            return Err(Error::TooLate { what: "a move".into(), waited_s: WITHIN.as_secs(), last });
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
