//! Measures how quickly a shard regains a copy of its data: by loading a snapshot, or by a full resync to a
//! real replica. Uses all cores.

use std::path::Path;
use std::time::Instant;

use super::report::Report;
use super::servers::{Program, Server, until};
use super::table::{Goal, Group, Row, Unit};
use super::{Bench, fill};
use crate::cluster::{Error, Result};

/// Upper bound on per-key memory excluding the value. Only used for the row label.
const KEY: usize = 49;

pub(super) fn measure(bench: &Bench, rounds: usize, report: &mut Report) {
    for (keys, bytes) in [(bench.scale.snapshot_keys, 64), (bench.scale.moved_keys, 1000)] {
        let data = format!(
            "{:.1} GB, {}M values of {bytes} bytes",
            (keys * (KEY + bytes)) as f64 / 1e9,
            keys as f64 / 1e6
        );
        let rows = ["load of a snapshot", "copy to a replica"].map(|what| {
            Row::new(format!("{what}: {data}"), Unit::Seconds, Goal::Ratio(0.4)).among(Group::Loading)
        });
        report.attempt(&rows, |report| {
            let source = Server::start(&bench.ours.everywhere())?;
            fill::texts(&mut source.link()?, keys, bytes)?;
            let folder = source.into_snapshot()?;
            let mut masters = bench.each(|program| {
                Ok(Master { program: program.everywhere(), snapshot: folder.path(), keys, server: None })
            })?;
            let (load, copy) = rows.split_at(1);
            report.turns(load, rounds, &mut masters, |master| Ok(vec![master.load()?]));
            report.turns(copy, rounds, &mut masters, |master| Ok(vec![master.copy()?]));
            Ok(())
        });
    }
}

struct Master<'a> {
    program: Program,
    snapshot: &'a Path,
    keys: usize,
    /// The most recently started server.
    server: Option<Server>,
}

impl Master<'_> {
    fn start(&self) -> Result<Server> {
        Server::load(
            &self.program,
            self.snapshot,
            &["--repl-diskless-sync-delay", "0", "--rdbcompression", "no"],
        )
    }

    /// Seconds until a new server has loaded the snapshot.
    fn load(&mut self) -> Result<f64> {
        self.server = None;
        let began = Instant::now();
        let server = self.start()?;
        let seconds = self.time_of(&server, began)?;
        self.server = Some(server);
        Ok(seconds)
    }

    /// Seconds until an empty server has become a replica.
    fn copy(&mut self) -> Result<f64> {
        let server = self.server.take().map_or_else(|| self.start(), Ok)?;
        let address = self.server.insert(server).address;
        let replica = Server::start_with(&self.program, &["--repl-diskless-load", "swapdb"])?;
        let mut link = replica.link()?;
        let began = Instant::now();
        link.query::<()>(&format!("REPLICAOF {} {}", address.ip(), address.port()))?;
        until(&mut link, "INFO replication", |info| info.contains("master_link_status:up"))?;
        self.time_of(&replica, began)
    }

    /// Returns the seconds since `began`. Fails unless `other` has all keys.
    fn time_of(&self, other: &Server, began: Instant) -> Result<f64> {
        match other.link()?.query::<usize>("DBSIZE")? {
            found if found == self.keys => Ok(began.elapsed().as_secs_f64()),
            found => Err(Error::Unexpected(format!("{found} of {} keys have arrived", self.keys))),
        }
    }
}
