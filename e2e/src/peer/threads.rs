//! Measures CPU time per request with `io-threads`, for the data thread and in total.
//!
//! The server also uses the clients' core. On a two-core host, this shows how work is divided between
//! threads, not the achievable throughput.

use super::servers::{Program, Server};
use super::table::{Goal, Row, Unit};
use super::throughput::{Load, pipelining};
use super::{Bench, Scenario, client};
use crate::cluster::Result;

/// A SET workload with `count` I/O threads.
pub(super) struct Threads {
    count: usize,
    pipeline: usize,
}

/// All benchmarked configurations.
pub(super) fn all() -> Vec<Threads> {
    [(1, 2), (1, 4), (16, 2), (16, 4)].map(|(pipeline, count)| Threads { count, pipeline }).into()
}

impl Scenario for Threads {
    fn rows(&self) -> Vec<Row> {
        let name = format!("SET, {}, io-threads {}", pipelining(self.pipeline), self.count);
        vec![
            Row::new(format!("{name}: data thread's CPU time"), Unit::Micros, Goal::None),
            Row::new(format!("{name}: CPU time of all threads"), Unit::Micros, Goal::Ratio(1.0)),
        ]
    }

    fn run(&self, bench: &Bench, program: &Program) -> Result<Vec<f64>> {
        let server = Server::start(&program.threaded(self.count))?;
        let turn = Load::turn("SET", self.pipeline, bench.scale);
        // Valkey activates its I/O threads only under sustained load.
        let load = Load { requests: turn.requests * 5, ..turn };
        client::set(&mut server.connect()?, load.keys, load.bytes)?;
        let ran = bench.generator.run(&server, &load)?;
        Ok(vec![ran.main_us, ran.cpu_us])
    }
}
