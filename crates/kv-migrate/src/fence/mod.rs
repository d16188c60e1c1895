//! Keeps the source from accepting writes after the cutover, and reports writes that it accepts nevertheless.

mod connections;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kv_archive::{Address, CopySettings, Goal, MigrationOrder, MigrationPhase, WriteCounters};
use kv_source::{Access, Connection, Info, Result, Topology};

use self::connections::{Pool, Probe};
use crate::Context;
use crate::writers::{self, INDEFINITELY};

const INTERVAL: Duration = Duration::from_millis(500);

/// A source that is unreachable for this long has been retired, and its address may be given to an unrelated server.
const RETIRED_AFTER: Duration = Duration::from_secs(3600);

const STAYS_PAUSED: &str = "if the old server is paused and you need it again, send it CLIENT UNPAUSE";

/// How often a release is attempted before the user is told to lift the pause by hand.
const RELEASE_ATTEMPTS: usize = 5;

/// How long an unreachable replica is skipped, so that it does not delay every check of the masters.
const REPLICA_RETRY: Duration = Duration::from_secs(30);

/// How long a check waits for a [`Probe`]. A later reply is read by the next check.
const PROBE_WAIT: Duration = Duration::from_millis(5);

/// Whether clients may have written to a master that has replaced a fenced one. The statistics of a promoted replica
/// include the commands that it has replicated, so `as_replica` gives their last known values.
fn has_writes_as_master(info: &Info, now: &WriteCounters, as_replica: Option<&WriteCounters>) -> bool {
    /// The length of `SELECT 0` and `DEL k` in a replication stream.
    const SHORTEST_WRITE: u64 = 43;
    let offsets = info.number("second_repl_offset").zip(info.number("master_repl_offset"));
    let has_advanced =
        offsets.map(|(first, last)| last.saturating_add(1).saturating_sub(first) >= SHORTEST_WRITE);
    let at_start = WriteCounters { writes: Some(0), ..WriteCounters::default() };
    // Without command statistics, only the count of changes remains, and that can include the loading of a file.
    has_advanced.unwrap_or(now.writes.is_some()) && now.has_writes_since(as_replica.unwrap_or(&at_start))
}

struct Fence {
    /// The servers that have been fenced, or that the masters have replicated from.
    counters: Vec<WriteCounters>,
    /// The latest counters of the replicas in a Redis Cluster.
    replicas: BTreeMap<Address, WriteCounters>,
    /// The replicas that are being skipped, and when they failed.
    unreachable: BTreeMap<Address, Instant>,
    probes: BTreeMap<Address, Probe>,
    nodes: Vec<Address>,
    unpaused: Option<String>,
    written: Option<Address>,
    reached: Instant,
}

/// Runs until the settings change.
pub(crate) fn run(context: &Context, settings: &CopySettings, counters: Vec<WriteCounters>) {
    let nodes = counters.iter().map(|server| server.address.clone()).collect();
    let (replicas, unreachable, probes, unpaused, written) = Default::default();
    let mut fence =
        Fence { counters, replicas, unreachable, probes, nodes, unpaused, written, reached: Instant::now() };
    let (mut pool, mut is_released) = (Pool::default(), false);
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
                access => access.and_then(|access| fence.renew(&mut pool, &order, &access)),
            };
            is_released = order.goal == Goal::Release || matches!(outcome, Ok(Some(_)));
            context.report(|report| {
                report.phase = if is_released { MigrationPhase::Released } else { MigrationPhase::Fencing };
                (report.counters, report.written) = (fence.counters.clone(), fence.written.clone());
                report.unpaused = fence.unpaused.take();
                report.problem = outcome.as_ref().err().map(ToString::to_string);
                report.detail = outcome.ok().flatten();
            });
        }
        context.wait(&order, INTERVAL);
    }
}

impl Fence {
    /// Fences any master that has started or been promoted. Returns a reason if there is nothing left to fence.
    fn renew(&mut self, pool: &mut Pool, order: &MigrationOrder, access: &Access) -> Result<Option<String>> {
        let Topology { masters, nodes, .. } =
            Topology::locate_with(&order.copy.location, &self.nodes, |address| {
                pool.query(address, access, |connection| Topology::seen_by(connection, access))
            })?;
        self.nodes.clone_from(&nodes);
        let mut outcomes = Vec::new();
        for address in masters.iter().map(|master| &master.address) {
            let info = pool.query(address, access, |connection| connection.info("replication"));
            // After a failover, the host name may already lead to the new master.
            if info.as_ref().is_ok_and(|info| info.master().is_some()) && !self.replicas.contains_key(address)
            {
                pool.close(address);
            }
            outcomes.push(info.and_then(|_| {
                pool.query(address, access, |connection| self.watch(connection, order, access))
            }));
        }
        self.unreachable.retain(|_, since| since.elapsed() < REPLICA_RETRY);
        for address in nodes.iter().filter(|node| masters.iter().all(|master| master.address != **node)) {
            if !self.unreachable.contains_key(address)
                && pool.query(address, access, |connection| self.watch_replica(connection, order)).is_err()
            {
                self.unreachable.insert(address.clone(), Instant::now());
            }
        }
        let reasons: Option<Vec<_>> = outcomes.into_iter().collect::<Result<Vec<_>>>()?.into_iter().collect();
        Ok(reasons.and_then(|reasons| reasons.into_iter().next()))
    }

    /// Records a replica's counters in case it is promoted. Does nothing if the server is a master.
    fn watch_replica(&mut self, connection: &mut Connection, order: &MigrationOrder) -> Result<()> {
        let (address, info) = (connection.address.clone(), connection.statistics()?);
        if info.master().is_some() {
            // A former master that stayed paused would not apply the writes of its new master.
            if order.pauses_writers && !self.replicas.contains_key(&address) {
                writers::unpause(connection)?;
            }
            self.probes.remove(&address);
            self.replicas.insert(address.clone(), writers::counters(address, &info));
        }
        Ok(())
    }

    /// Notes whether somebody has lifted the pause of a master.
    fn probe(&mut self, address: &Address, access: &Access) -> Result<()> {
        let mut probe = self.probes.remove(address).map_or_else(|| Probe::open(address, access), Ok)?;
        // If the server has closed the connection, the next check opens another.
        if let Ok(is_unpaused) = probe.is_unpaused(PROBE_WAIT) {
            self.unpaused = self.unpaused.take().or(is_unpaused.then(|| address.to_string()));
            self.probes.insert(address.clone(), probe);
        }
        Ok(())
    }

    fn watch(
        &mut self,
        connection: &mut Connection,
        order: &MigrationOrder,
        access: &Access,
    ) -> Result<Option<String>> {
        let (address, info) = (&connection.address.clone(), connection.statistics()?);
        self.reached = Instant::now();
        let is_same = |known: &&mut WriteCounters| {
            known.run_id == info.run_id() && (!known.run_id.is_empty() || known.address == *address)
        };
        let is_cluster = !self.nodes.is_empty();
        let is_successor =
            self.counters.iter().any(|other| other.is_final && (is_cluster || other.address == *address));
        let known = self.counters.iter_mut().find(is_same);
        // Users redirect their clients by giving the source's host name to the new cluster.
        if info.is_kvcluster() && known.is_none() {
            return Ok(Some(format!(
                "its address now leads to a KvCluster node ({address}); {STAYS_PAUSED}"
            )));
        }
        if let Some(master) = info.master() {
            self.watch_replica(connection, order)?;
            self.unpaused = Some(master.clone());
            let reason = format!(
                "{address} is now a replica of {master}; unless that is this cluster, stop the writers there"
            );
            return Ok((info.text("cluster_enabled") != Some("1")).then_some(reason));
        }
        let as_replica = self.replicas.get(address).filter(|replica| replica.run_id == info.run_id());
        let has_writes = match known.filter(|_| as_replica.is_none()) {
            // The pause is not renewed, so that `CLIENT UNPAUSE` works.
            Some(known) if known.is_final => {
                let now = writers::counters(address.clone(), &info);
                known.lower_to(&now);
                now.has_writes_since(known)
            }
            known => {
                // The pause that the masters left behind may have expired while this process was down.
                let has_expired = order.pauses_writers
                    && known.is_some()
                    && Probe::open(address, access)?.is_unpaused(INTERVAL)?;
                order.pauses_writers.then(|| writers::pause(connection, INDEFINITELY)).transpose()?;
                let info = connection.statistics()?;
                let now = writers::counters(address.clone(), &info);
                let has_writes = match known {
                    Some(known) => has_expired && now.has_writes_since(known),
                    None => is_successor && has_writes_as_master(&info, &now, as_replica),
                };
                self.probes.remove(address);
                self.replicas.remove(address);
                self.counters.retain(|other| other.address != *address);
                self.counters.push(now);
                has_writes
            }
        };
        if has_writes {
            self.written.get_or_insert_with(|| address.clone());
        }
        if order.pauses_writers && info.is_redis() {
            self.probe(address, access)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicated_commands_and_pings_are_not_writes_to_a_new_master() {
        for (promoted_at, offset, replicated, expected) in [
            (-1, 0, None, true),
            (101, 100, None, false),
            (101, 128, None, false),
            (101, 150, None, true),
            (101, 150, Some(9), false),
            (101, 150, Some(8), true),
        ] {
            let text = format!(
                "second_repl_offset:{promoted_at}\r\nmaster_repl_offset:{offset}\r\ncmdstat_set:calls=9"
            );
            let info = Info::new(text.as_bytes());
            let now = writers::counters(Address::default(), &info);
            let as_replica = replicated.map(|writes| WriteCounters { writes: Some(writes), ..now.clone() });
            assert_eq!(has_writes_as_master(&info, &now, as_replica.as_ref()), expected, "{text}");
        }
    }
}
