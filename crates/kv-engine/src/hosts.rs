//! Handles Kubernetes nodes that are `NotReady` while their pods keep running, as when a kubelet has stopped.
//!
//! Kubernetes will evict those pods, so such a host is treated like one that is being drained. A control plane
//! failure makes all hosts `NotReady`, but not at the same instant. Masters therefore move only once the set
//! of affected hosts has stopped changing, or they would flee from one host to the next.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_plan::{NodeObserved, Observed, Problem};
use tokio::time::Instant;

/// Hosts that lose contact together are marked within this time: kubelets renew their leases every 10 seconds,
/// and the node controller checks them every 5 seconds.
const SETTLE: Duration = Duration::from_secs(15);

/// How many hosts the status names.
const SHOWN: usize = 3;

/// The cluster's `NotReady` hosts, and when that set last changed.
#[derive(Debug, Default)]
pub(super) struct NotReadyHosts {
    names: BTreeSet<String>,
    changed: Option<Instant>,
}

fn not_ready_host(node: &NodeObserved) -> Option<&str> {
    node.site.machine.as_deref().filter(|_| node.site.machine_silent)
}

impl NotReadyHosts {
    /// Marks the nodes on `NotReady` hosts as draining, unless the set of those hosts has changed recently.
    pub fn mark_draining(&mut self, observed: &mut Observed, now: Instant) {
        let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
        let names: BTreeSet<_> = nodes.filter_map(not_ready_host).map(str::to_owned).collect();
        if names != self.names {
            *self = Self { names, changed: Some(now) };
        }
        if self.changed.is_some_and(|changed| now >= changed + SETTLE) {
            for node in observed.shards.iter_mut().flat_map(|shard| &mut shard.nodes) {
                node.site.draining |= node.site.machine_silent;
            }
        }
    }
}

/// Reports the `NotReady` hosts whose nodes still respond. Unresponsive nodes are reported by the planner.
pub(super) fn problem(observed: &Observed, down_after_ms: u64) -> Option<Problem> {
    let mut hosts: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
    for node in nodes.filter(|node| node.report.is_some() && node.silent_ms < down_after_ms) {
        if let Some(host) = not_ready_host(node) {
            hosts.entry(host).or_default().push(&node.name);
        }
    }
    let first = hosts.keys().next()?;
    let describe = |(host, nodes): (&&str, &Vec<&str>)| match nodes.as_slice() {
        [node] => format!("the Kubernetes node {host} is not Ready, but its pod {node} is still running"),
        _ => format!(
            "the Kubernetes node {host} is not Ready, but {} pods on it are still running",
            nodes.len()
        ),
    };
    let mut parts: Vec<_> = hosts.iter().take(SHOWN).map(describe).collect();
    parts.extend((hosts.len() > SHOWN).then(|| format!("{} more are not Ready", hosts.len() - SHOWN)));
    let message = format!(
        "{}; check the kubelet and its connection to the API server (kubectl describe node {first}) before \
         Kubernetes evicts the pods",
        parts.join("; ")
    );
    Some(Problem { reason: "HostNotReady".to_owned(), message })
}

#[cfg(test)]
mod tests {
    use kv_plan::{Action, Step, plan_cluster};

    use super::*;
    use crate::next_pass::tests::shard;

    /// Plays a sequence of times in seconds, each with the ordinals whose hosts are `NotReady`. Returns the
    /// times at which the planner would switch over from node 0, with the successor's ordinal.
    fn switchovers(steps: &[(u64, &[u16])]) -> Vec<(u64, u8)> {
        let (mut hosts, start) = (NotReadyHosts::default(), Instant::now());
        let mut step = |&(seconds, not_ready): &(u64, &[u16])| {
            let (spec, mut observed) = shard(3, 0);
            for node in &mut observed.shards[0].nodes {
                node.site.machine = Some(format!("host-{}", node.ordinal));
                node.site.machine_silent = not_ready.contains(&node.ordinal);
            }
            hosts.mark_draining(&mut observed, start + Duration::from_secs(seconds));
            assert_eq!(problem(&observed, 2000).is_some(), !not_ready.is_empty());
            match &plan_cluster(&spec, &observed).shards[0].step {
                Step::Do(Action::Pause { target, .. }, _) => Some((seconds, target.as_bytes()[0])),
                _ => None,
            }
        };
        steps.iter().filter_map(&mut step).collect()
    }

    #[test]
    fn a_master_moves_from_a_host_that_is_not_ready_to_one_that_is() {
        assert_eq!(switchovers(&[(0, &[]), (20, &[0, 1]), (34, &[0, 1]), (35, &[0, 1])]), [(35, 2)]);
    }

    #[test]
    fn no_master_moves_while_all_hosts_fail_and_recover_one_after_another() {
        let all: &[u16] = &[0, 1, 2];
        let steps =
            [(0, &all[..1]), (5, &all[..2]), (10, all), (100, all), (105, &all[..2]), (115, &all[..1])];
        assert_eq!(switchovers(&[&steps[..], &[(120, &[]), (200, &[])]].concat()), []);
    }
}
