//! Formats benchmark results as Markdown.

use super::commands::PIPELINE;
use super::figures::{Figures, Side};
use super::stats::Spread;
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
            "## One node beside {peer}\n\n\
             `make bench` measured this on {machine}. The servers take turns. A cell has the median of its turns, and their range. \
             The ratio is our median divided by that of the better peer.\n\n\
             Unless a table says otherwise, the server has core {SERVER_CORE}, and {CONNECTIONS} clients on core {CLIENT_CORE} choose \
             at random among 100,000 keys with 64-byte values, or 1,000 with 10 kB. The *floor* is a server that reads requests and writes fixed replies \
             of the real size. *Over the floor* is our processor time divided by the floor's.\n"
        );
        for group in Group::ALL {
            let rows: Vec<&Figures> = all.iter().filter(|one| one.row.group == group).collect();
            if let Some(turns) = rows.iter().flat_map(|one| one.values.values().map(Vec::len)).max() {
                text +=
                    &format!("\n### {} Turns: {turns}.\n\n{}", introduction(group, &rows), self.table(&rows));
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
        Group::Bare => "A bare server\n\n\
             It has no files, replicas or password. Elements have 8 bytes, and go into one collection. CPU time is per request; it \
             says more than the rate where the clients' core is the limit."
            .into(),
        Group::Commands => {
            let ratios: Vec<f64> = rows.iter().filter_map(|one| one.ratio()).collect();
            let Spread { median, min, .. } = Spread::of(&ratios);
            format!(
                "Commands\n\n\
                 Requests that a bare server answers in a second of its own processor time, at pipeline {PIPELINE}. All turns of a \
                 row work on the same data. The median of the {} ratios is {}, the lowest {}.",
                ratios.len(),
                times(median),
                times(min),
            )
        }
        Group::Deployed => "As deployed\n\n\
             Requests in a second of the master's processor time, with all its threads and children. Our shard is run by \
             `kv-operator local`. All servers have cluster mode, an append-only file (`everysec`), a password, and values of random \
             words. TLS also covers replication. Replicas and proxy share the clients' core.\n\n\
             `Async` has one replica. `Quorum` has two, and `copies: 2`; the peers then have two replicas, and do not wait for them. \
             The proxy is kv-proxy for all servers, and its time is not counted. The floor has TLS where the row has.\n\n\
             Turns with 1000 bytes include rewrites of the file. The peers compress these, and kv-node by default does not when they \
             come so often. Most turns with 64 bytes have none. For writes, a master's idle time between its turns counts, too."
            .into(),
        Group::Waiting => "Waiting for a replica\n\n\
             `SET` at pipeline 16 in a second of the clock, on such shards with two replicas. In place of `Quorum`, the clients of the \
             peers end each pipeline with `WAIT 1 0`."
            .into(),
        Group::Loading => "Loading and full synchronisation\n\n\
             The servers have both cores, and values of random words. All load the same snapshot of kv-node from the page cache, timed from the \
             start of the process. A synchronisation lasts from `REPLICAOF` until a replica of the same program has all keys, with \
             `repl-diskless-sync-delay 0` and `repl-diskless-load swapdb`, and without compression. Sizes are those in memory."
            .into(),
        Group::Others => "Memory, threads and pauses\n\n\
             With `io-threads`, and while slots move, the servers have both cores. Snapshots, full sync, moves and latencies \
             are measured beside the first peer only. The replica of the full sync discards what it reads."
            .into(),
    }
}
