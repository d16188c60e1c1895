//! Keeps the source from accepting writes after the cutover, and reports writes that it accepts nevertheless.

use std::time::{Duration, Instant};

use kv_archive::{Address, CopySettings, Goal, MigrationOrder, MigrationPhase, WriteCounters};
use kv_source::{Access, Connection, Result, Topology};

use crate::Context;
use crate::writers::{self, INDEFINITELY};

const INTERVAL: Duration = Duration::from_millis(500);

/// A source that is unreachable for this long has been retired, and its address may be given to an unrelated server.
const RETIRED_AFTER: Duration = Duration::from_secs(3600);

const STAYS_PAUSED: &str = "if the old server is paused and you need it again, send it CLIENT UNPAUSE";

/// How often a release is attempted before the user is told to lift the pause by hand.
const RELEASE_ATTEMPTS: usize = 5;

/// Whether the server is certain to accept writes. `PFCOUNT` waits during a write pause, but needs only read permission.
fn is_unpaused(address: &Address, access: &Access) -> Result<bool> {
    let mut connection = Connection::open(address, access)?;
    connection.push(&[b"PFCOUNT", b"kvcluster:probe"]);
    Ok(connection.poll(INTERVAL)? && connection.reply().is_ok())
}

struct Fence {
    /// The servers that have been fenced, or that the masters have replicated from.
    counters: Vec<WriteCounters>,
    nodes: Vec<Address>,
    written: Option<Address>,
    reached: Instant,
}

/// Runs until the settings change.
pub(crate) fn run(context: &Context, settings: &CopySettings, counters: Vec<WriteCounters>) {
    let nodes = counters.iter().map(|server| server.address.clone()).collect();
    let (mut fence, mut is_released) =
        (Fence { counters, nodes, written: None, reached: Instant::now() }, false);
    while context.order().copy == *settings && context.is_cut_over() {
        let order = context.order();
        if !is_released {
            let outcome = match context.access() {
                access if order.goal == Goal::Release => {
                    Ok(fence.release(&order, &access.unwrap_or_default()))
                }
                _ if fence.reached.elapsed() > RETIRED_AFTER => {
                    Ok(Some(format!("it has been unreachable for an hour; {STAYS_PAUSED}")))
                }
                access => access.and_then(|access| fence.renew(&order, &access)),
            };
            is_released = order.goal == Goal::Release || matches!(outcome, Ok(Some(_)));
            context.report(|report| {
                report.phase = if is_released { MigrationPhase::Released } else { MigrationPhase::Fencing };
                (report.counters, report.written) = (fence.counters.clone(), fence.written.clone());
                report.problem = outcome.as_ref().err().map(ToString::to_string);
                report.detail = outcome.ok().flatten();
            });
        }
        context.wait(&order, INTERVAL);
    }
}

impl Fence {
    /// Fences any master that has started or been promoted. Returns a reason if there is nothing left to fence.
    fn renew(&mut self, order: &MigrationOrder, access: &Access) -> Result<Option<String>> {
        let topology = Topology::locate(&order.copy.location, &self.nodes, access)?;
        let outcomes: Vec<_> =
            topology.masters.iter().map(|master| self.watch(&master.address, order, access)).collect();
        let reasons: Option<Vec<_>> = outcomes.into_iter().collect::<Result<Vec<_>>>()?.into_iter().collect();
        self.nodes = topology.nodes;
        Ok(reasons.and_then(|reasons| reasons.into_iter().next()))
    }

    fn watch(
        &mut self,
        address: &Address,
        order: &MigrationOrder,
        access: &Access,
    ) -> Result<Option<String>> {
        let mut connection = Connection::open(address, access)?;
        let info = connection.statistics()?;
        self.reached = Instant::now();
        let is_same = |known: &&mut WriteCounters| {
            known.run_id == info.run_id() && (!known.run_id.is_empty() || known.address == *address)
        };
        let was_fenced = self.counters.iter().any(|other| other.is_final && other.address == *address);
        let known = self.counters.iter_mut().find(is_same);
        // Users redirect their clients by giving the source's host name to the new cluster.
        if info.is_kvcluster() && known.is_none() {
            return Ok(Some(format!(
                "its address now leads to a KvCluster node ({address}); {STAYS_PAUSED}"
            )));
        }
        if let Some(master) = info.master() {
            // A paused replica would not apply the writes of its master.
            order.pauses_writers.then(|| writers::unpause(&mut connection)).transpose()?;
            let reason = format!(
                "{address} is now a replica of {master}; unless that is this cluster, stop the writers there"
            );
            return Ok((info.text("cluster_enabled") != Some("1")).then_some(reason));
        }
        let has_writes = match known {
            // The pause is not renewed, so that `CLIENT UNPAUSE` works.
            Some(known) if known.is_final => {
                let now = writers::counters(address.clone(), &info);
                known.lower_to(&now);
                now.has_writes_since(known)
            }
            known => {
                // The pause that the masters left behind may have expired while this process was down.
                let has_expired = order.pauses_writers && known.is_some() && is_unpaused(address, access)?;
                order.pauses_writers.then(|| writers::pause(&mut connection, INDEFINITELY)).transpose()?;
                let now = writers::counters(address.clone(), &connection.statistics()?);
                // The statistics of a promoted replica include the commands that it has replicated.
                let is_promoted = info.number("second_repl_offset").is_some()
                    && info.number("uptime_in_seconds") > Some(60);
                let has_writes = known.map_or(was_fenced && !is_promoted && now.writes > Some(0), |known| {
                    has_expired && now.has_writes_since(known)
                });
                self.counters.retain(|other| other.address != *address);
                self.counters.push(now);
                has_writes
            }
        };
        if has_writes {
            self.written.get_or_insert_with(|| address.clone());
        }
        Ok(None)
    }

    /// Lifts the pause on all servers. Returns a warning if that failed for any.
    fn release(&self, order: &MigrationOrder, access: &Access) -> Option<String> {
        let unpause = |server: &WriteCounters| {
            let attempt = || writers::unpause(&mut Connection::open(&server.address, access)?);
            let retry = |_| {
                std::thread::sleep(INTERVAL);
                attempt()
            };
            let outcome = (1..RELEASE_ATTEMPTS).fold(attempt(), |outcome, _| outcome.or_else(retry));
            outcome.err().map(|error| {
                format!("if {} is still running, send it CLIENT UNPAUSE: {error}", server.address)
            })
        };
        self.counters.iter().filter(|_| order.pauses_writers).filter_map(unpause).reduce(|first, _| first)
    }
}
