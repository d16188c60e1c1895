//! Slots that go from one master to another while clients use them: how long that takes, and how long it holds them up.
//! Ours are moved by the operator, when weights change; Valkey's by its atomic migration; what has none, such as Redis 7, moves
//! key by key, as `redis-cli --cluster reshard` does.

mod pair;
mod probe;

use std::time::{Duration, Instant};

use kv_core::slot::key_slot;

use super::servers::Program;
use super::stats::percentile;
use super::table::{Goal, Row, Unit};
use super::{ALL_CORES, Bench, CLIENT_CORE, Scale, Scenario, client, pin_to, process};
use crate::cluster::{Error, Result, info_number};
use pair::Pair;
use probe::Prober;

/// Bytes of a value.
const VALUE: usize = 1000;
/// The slots from here on are the second master's from the beginning.
const SECOND: u16 = 8192;
/// How long a move may take.
const WITHIN: Duration = Duration::from_secs(600);
/// Between two looks at how far it is.
const LOOK: Duration = Duration::from_millis(5);
/// Between two looks at the memory, which may hold a server up.
const COUNT: Duration = Duration::from_millis(200);
/// The most that the source may take beyond what it has, in parts of what is moved.
const EXTRA: f64 = 0.05;

/// So many keys that go over.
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
        let files = if self.files { ", append-only files" } else { "" };
        let row = |what: &str, unit, goal| {
            Row::new(format!("move of slots with {size}{files}: {what}"), unit, goal)
        };
        vec![
            row("a second", Unit::MegabytesPerSecond, Goal::Ratio(3.0)),
            row("longest request for them", Unit::Millis, Goal::Value(50.0)),
            row("p99 of requests before it", Unit::Millis, Goal::None),
            row("p99 of requests meanwhile", Unit::Millis, Goal::Ratio(1.0)),
            row("extra memory of the source", Unit::Megabytes, Goal::Value(self.megabytes() * EXTRA)),
        ]
    }

    fn has_all_peers(&self) -> bool {
        false
    }

    fn run(&self, bench: &Bench, program: &Program) -> Result<Vec<f64>> {
        // Four processes or more take part: all have all cores.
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
        std::thread::sleep(bench.scale.before_snapshot); // so long is measured, as a base
        let began = Instant::now();
        let extra_mb = watch(pair.as_mut())?;
        let ended = Instant::now();
        let (before, meanwhile) = prober.stop()?.split(began, ended);
        let rate = self.megabytes() / (ended - began).as_secs_f64();
        let longest = meanwhile.last().copied().unwrap_or(0.0);
        Ok(vec![rate, longest, percentile(&before, 99.0), percentile(&meanwhile, 99.0), extra_mb])
    }
}

/// Waits until a node does not rewrite its append-only file, which takes memory, and the disk.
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

/// Moves the slots, and waits until they are over; what the source took meanwhile beyond what it had, in MB.
fn watch(pair: &mut dyn Pair) -> Result<f64> {
    let pid = pair.source_pid();
    let memory_before = process::family_memory(pid)?;
    let (began, mut most) = (Instant::now(), memory_before);
    let mut counted = began;
    pair.begin()?;
    let mut source = pair.connect(0)?;
    loop {
        let left = served(&mut source)?;
        if counted.elapsed() >= COUNT || left <= pair.kept() {
            most = most.max(process::family_memory(pid)?);
            counted = Instant::now();
        }
        if left <= pair.kept() {
            return Ok((most - memory_before) / 1e6);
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
