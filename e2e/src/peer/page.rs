//! Formats benchmark results as Markdown.

use super::commands::PIPELINE;
use super::figures::{Figures, Side};
use super::stats::Spread;
use super::steady::RATE;
use super::table::{Group, times};
use super::throughput::CONNECTIONS;
use super::{CLIENT_CORE, SERVER_CORE};

/// The names of the servers.
pub(super) struct Columns {
    pub ours: String,
    pub peers: Vec<String>,
}

impl Columns {
    pub(super) fn pair(ours: &str, peer: &str) -> Self {
        Self { ours: ours.into(), peers: vec![peer.into()] }
    }

    pub(super) fn name(&self, side: Side) -> &str {
        match side {
            Side::Ours => &self.ours,
            Side::Peer(number) => self.peers.get(number).map_or("", String::as_str),
            Side::Floor => "floor",
        }
    }

    /// A progress line with the results, the goal, and whether it was met.
    pub(super) fn progress(&self, figures: &Figures) -> String {
        let reached =
            figures.median(Side::Ours).map_or("", |ours| figures.row.reached(ours, figures.ratio()));
        format!("{} {} | {reached} |", self.line(figures, has_floor(figures)), figures.row.goal())
    }

    /// The section of the document, with a table for each group that has rows.
    pub(super) fn section(&self, machine: &str, all: &[Figures]) -> String {
        let peer = self.name(Side::Peer(0)).split(' ').next().unwrap_or_default();
        let mut text = format!(
            "## One node compared with {peer}\n\n\
             `make bench` measured this on {machine}. Runs alternate between the servers. Each cell shows \
             the median and range of the runs. The ratio is kv-node's median divided by that of the best \
             other server.\n\n\
             Unless stated otherwise, the server runs on core {SERVER_CORE}, and {CONNECTIONS} clients on \
             core {CLIENT_CORE} choose at random among 100,000 keys with 64-byte values, or 1,000 keys with \
             10 kB values. The *floor* is a baseline server that reads requests and writes fixed replies of \
             the real size. *Over the floor* is kv-node's CPU time divided by the floor's.\n"
        );
        for group in Group::ALL {
            let rows: Vec<&Figures> = all.iter().filter(|one| one.row.group == group).collect();
            let counts = rows.iter().filter_map(|one| one.values.values().map(Vec::len).max());
            if let Some((min, max)) = counts.clone().min().zip(counts.max()) {
                let turns = if min == max { max.to_string() } else { format!("{min} to {max}") };
                text +=
                    &format!("\n### {} Runs: {turns}.\n\n{}", introduction(group, &rows), self.table(&rows));
            }
        }
        text
    }

    fn table(&self, rows: &[&Figures]) -> String {
        let floor = rows.iter().any(|one| has_floor(one));
        let mut heads: Vec<&str> = self.sides().map(|side| self.name(side)).chain(["ratio"]).collect();
        if floor {
            heads.extend(["floor", "over the floor"]);
        }
        let lines: Vec<String> = rows.iter().map(|one| self.line(one, floor)).collect();
        format!("| | {} |\n|---|{}\n{}\n", heads.join(" | "), "---|".repeat(heads.len()), lines.join("\n"))
    }

    fn line(&self, figures: &Figures, floor: bool) -> String {
        let mut cells: Vec<String> = self.sides().map(|side| cell(figures, side)).collect();
        cells.push(figures.ratio().map(times).unwrap_or_default());
        if floor {
            cells.extend([cell(figures, Side::Floor), figures.over_floor().map(times).unwrap_or_default()]);
        }
        format!("| {} | {} |", figures.row.name, cells.join(" | "))
    }

    fn sides(&self) -> impl Iterator<Item = Side> {
        std::iter::once(Side::Ours).chain((0..self.peers.len()).map(Side::Peer))
    }
}

fn has_floor(figures: &Figures) -> bool {
    figures.values.contains_key(&Side::Floor)
}

fn cell(figures: &Figures, side: Side) -> String {
    let show = |value| figures.row.unit.show(value);
    match figures.values.get(&side).map(Vec::as_slice) {
        None => String::new(),
        Some([]) => "failed".into(),
        Some([value]) => show(*value),
        Some(values) => {
            let Spread { median, min, max } = Spread::of(values);
            format!("{} ({} to {})", show(median), show(min), show(max))
        }
    }
}

/// The title of a table, and what its figures mean.
fn introduction(group: Group, rows: &[&Figures]) -> String {
    match group {
        Group::Bare => "Standalone server\n\n\
             Persistence, replication and authentication are off. Elements are 8 bytes long and are added to \
             a single collection. CPU time is per request, and is a better measure than throughput when the \
             clients' core is the bottleneck."
            .into(),
        Group::Commands => {
            let ratios: Vec<f64> = rows.iter().filter_map(|one| one.ratio()).collect();
            let Spread { median, min, .. } = Spread::of(&ratios);
            format!(
                "Commands\n\n\
                 Requests per CPU-second on a standalone server, at pipeline depth {PIPELINE}. All runs in a \
                 row use the same data. The median of the {} ratios is {}, and the lowest is {}.",
                ratios.len(),
                times(median),
                times(min),
            )
        }
        Group::Deployed => "As deployed\n\n\
             Requests per CPU-second of the master, including all its threads and child processes. The \
             kv-node shard runs under `kv-operator local`. All servers use cluster mode, an AOF \
             (`everysec`), a password, and values of random words. TLS also covers replication. The replicas \
             and the proxy share the clients' core.\n\n\
             `Async` has one replica. `Quorum` has two replicas and `copies: 2`. In those rows, the other \
             servers also have two replicas, but do not wait for them. Proxy rows use kv-proxy for all \
             servers and exclude its CPU time. In TLS rows, the floor also uses TLS.\n\n\
             Runs with 1000-byte values include AOF rewrites. The other servers compress the rewritten file; \
             by default, kv-node skips compression when rewrites are this frequent. Most runs with 64-byte \
             values include no rewrite. For writes, the CPU time that a master uses between runs is also \
             counted."
            .into(),
        Group::Waiting => "Waiting for a replica\n\n\
             `SET` requests per wall-clock second at pipeline depth 16, on shards configured as above with \
             two replicas. Instead of using `Quorum`, clients of the other servers end each pipeline with \
             `WAIT 1 0`."
            .into(),
        Group::Steady => format!(
            "Steady states\n\n\
             The first row of each state is in requests per server CPU-second, at pipeline depth 16. The cache-aside \
             clients read skewed keys that need four times `maxmemory`, and write those that are missing. Latency is \
             measured from the time at which each request was due, at {RATE} requests per second. \
             Resident memory includes the server's binary.\n\n\
             Full caches without a replica alternate in short latency windows, and are stopped between their turns. Their \
             percentiles cover all windows of a run, except for requests that another process delayed.\n\n\
             A replica runs on the clients' core. In those states, if `maxmemory` is set, kv-node also \
             has a container limit of 1.25 times that."
        ),
        Group::Loading => "Loading and full resync\n\n\
             The servers use both cores, and values consist of random words. All servers load the same \
             kv-node snapshot from the page cache, timed from process start. A full resync is timed from \
             `REPLICAOF` until a replica running the same binary has all keys, with \
             `repl-diskless-sync-delay 0` and `repl-diskless-load swapdb`, and without compression. Sizes \
             refer to the data in memory."
            .into(),
        Group::Others => "Memory, threads and pauses\n\n\
             The servers use both cores in the `io-threads`, slot migration and resharding rows. Snapshots, full \
             resyncs, slot migrations and latencies are compared only with the first of the other servers. \
             In the full resync, the replica discards the data that it receives."
            .into(),
    }
}
