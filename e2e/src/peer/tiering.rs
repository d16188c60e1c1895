//! Compares a tiered local cluster with Kvrocks on a dataset ten times the size of memory. Each server runs
//! in a cgroup limited to 1.25 × `maxmemory`, so that the page cache cannot hide disk reads. Servers and
//! clients share all cores.

mod kvrocks;
mod life;
mod load;
mod tiered;

use std::path::Path;

use self::kvrocks::Kvrocks;
use self::load::{Choice, Data, Target};
use self::tiered::Tiered;
use super::servers::{Program, Server};
use super::{client, process};
use crate::cluster::{Error, Programs, Result, info_number};

/// A tiering benchmark, which produces one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Benchmark {
    /// Memory per key with a cold value.
    Keys,
    /// Requests per CPU-second compared with Kvrocks, and p99 latency of hot keys.
    Speed,
    /// Memory, disk usage and duration of a snapshot, overwrites, a restart, a full resync and a slot
    /// migration.
    Life,
    /// Single-element access to a hash and a sorted set, each three times the size of memory, compared with
    /// Kvrocks.
    Collections,
}

/// The workloads for the speed table, each with 90% reads.
const MIXES: [(&str, Choice, usize); 4] = [
    ("uniform keys", Choice::Uniform, 1),
    ("uniform keys, pipeline 16", Choice::Uniform, 16),
    ("Zipf keys", Choice::Zipf, 1),
    ("Zipf keys, pipeline 16", Choice::Zipf, 16),
];

const BESIDE_KVROCKS: &str = "| kvcluster | Kvrocks | ratio |\n|---|---|---|---|";

/// Measures these parts with `megabytes` of values and a tenth of that as `maxmemory`. Returns the results as
/// Markdown.
///
/// # Errors
/// If a binary is missing or fails, or a value is wrong.
pub async fn measure(parts: &[Benchmark], megabytes: usize, kvrocks: &Path) -> Result<String> {
    let (memory, mut tables) = (megabytes * 100_000, Vec::new());
    if parts.contains(&Benchmark::Keys) {
        tables.push(cold_keys()?);
    }
    if parts.contains(&Benchmark::Speed) || parts.contains(&Benchmark::Life) {
        let (data, mut ours) = (Data::Strings.of(10 * memory), Tiered::start(memory).await?);
        let loading = life::load(&ours, data).await?;
        if parts.contains(&Benchmark::Speed) {
            let target = ours.target().await?;
            tables.push(speed(target, &Kvrocks::start(kvrocks, memory)?, data)?);
            tables.push(hot_keys(target, data)?);
        }
        if parts.contains(&Benchmark::Life) {
            tables.push(life::table(&mut ours, data, loading).await?);
        }
    }
    if parts.contains(&Benchmark::Collections) {
        tables.push(collections(memory, kvrocks).await?);
    }
    Ok(tables.join("\n\n"))
}

/// Prints a row immediately, since the full benchmark takes a long time.
fn shown(row: String) -> String {
    eprintln!("{row}");
    row
}

fn ours() -> Result<Program> {
    Ok(Program::new(Programs::find()?.path("kv-node"))?.everywhere())
}

/// Fills a node until the keys alone exhaust its memory.
fn cold_keys() -> Result<String> {
    const BATCH: usize = 1000;
    let node = Server::start_with(&ours()?, &["--kv-tiering", "yes", "--maxmemory", "100mb"])?;
    let (mut connection, value) = (node.connect()?, client::value(100));
    let number = |connection: &mut redis::Connection, field| -> Result<f64> {
        let found = info_number(&client::info(connection, "everything")?, field);
        found.map(|number| number as f64).ok_or_else(|| Error::Unexpected(format!("INFO lacks {field}")))
    };
    let empty = number(&mut connection, "used_memory")?;
    for first in (0..).step_by(BATCH) {
        match client::send(&mut connection, BATCH, |at| redis::Cmd::set(client::key(first + at), &value)) {
            Err(Error::Node(error)) if error.to_string().contains("OOM") => break,
            outcome => outcome?,
        }
    }
    let keys: f64 = redis::cmd("DBSIZE").query(&mut connection)?;
    let beside = (number(&mut connection, "used_memory")? - empty) / keys - client::key(0).len() as f64;
    let cold = number(&mut connection, "tiering_cold_keys")? * 100.0 / keys;
    Ok(shown(format!(
        "{keys} keys fill 100 MiB, {cold:.1} % of them cold: {beside:.1} bytes each beside the name."
    )))
}

fn speed(ours: Target, kvrocks: &Kvrocks, data: load::Dataset) -> Result<String> {
    let peer = kvrocks.target();
    load::fill(peer, data, 0)?;
    peer.calm()?;
    let mut rows =
        vec![format!("| requests in a second of processor time (and in a second) {BESIDE_KVROCKS}")];
    for (name, choice, pipeline) in MIXES {
        let [ours, peer] = load::in_turns([ours, peer], data, choice, pipeline, 10)?;
        rows.push(shown(format!(
            "| {name} | {:.0} ({:.0}) | {:.0} ({:.0}) | {:.2} |",
            ours.per_cpu_second(),
            ours.per_second(),
            peer.per_cpu_second(),
            peer.per_second(),
            ours.per_cpu_second() / peer.per_cpu_second()
        )));
    }
    Ok(rows.join("\n"))
}

/// Compares hot key latency with an in-memory node that has 1% of the keys.
fn hot_keys(tiered: Target, data: load::Dataset) -> Result<String> {
    let (node, few) = (Server::start(&ours()?)?, data.kind.of(data.bytes() / 100));
    let plain = Target { address: node.address, pid: node.pid() };
    load::fill(plain, few, 0)?;
    let [with, without] = load::hot_p99_ms([(tiered, data), (plain, few)])?;
    let ratio = with / without;
    Ok(shown(format!(
        "The p99 of hot keys is {with:.3} ms, and {without:.3} ms with all in memory: {ratio:.2} times."
    )))
}

async fn collections(memory: usize, kvrocks: &Path) -> Result<String> {
    let mut rows = vec![format!("| {BESIDE_KVROCKS}")];
    for (kind, name, read) in [(Data::Hash, "hash", "HGET"), (Data::SortedSet, "sorted set", "ZSCORE")] {
        let (tiered, kvrocks) = (Tiered::start(memory).await?, Kvrocks::start(kvrocks, memory)?);
        let (data, targets) = (kind.of(3 * memory), [tiered.target().await?, kvrocks.target()]);
        let mut row = |what: &str, [ours, peer]: [f64; 2], digits: usize| {
            rows.push(shown(format!(
                "| {name}: {what} | {ours:.digits$} | {peer:.digits$} | {:.2} |",
                ours / peer
            )));
        };
        let [ours, peer] = targets.map(|target| load::fill(target, data, 0));
        row("elements added in a second", [ours?, peer?].map(|seconds| data.count as f64 / seconds), 0);
        targets.iter().try_for_each(|target| target.calm().map(drop))?;
        let rates = load::in_turns(targets, data, Choice::Uniform, 1, 0)?;
        row(&format!("`{read}` in a second"), rates.map(|rate| rate.per_second()), 0);
        let [ours, peer] = targets.map(|target| process::take_peak_rss(target.pid));
        row("highest resident memory, times `maxmemory`", [ours?, peer?].map(|peak| peak / memory as f64), 2);
    }
    Ok(rows.join("\n"))
}
