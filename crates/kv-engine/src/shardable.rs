//! The `Shardable` condition, which lists the settings that clients need with several shards.
//!
//! A background task combines the records of the masters and proxies, and has the masters measure the suggested
//! groups. A reconciliation pass only publishes the task's inputs and reads its latest result.

mod scan;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_plan::Plan;
use kv_plan::condition::{Condition, ConditionType};
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::advice::{Constraints, Observation, ProxyReport, ScriptReport, Suggestion, Way};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

use self::scan::Scan;
use super::ClusterEngine;
use super::client::NodeClient;
use super::prober::NodeHandle;
use crate::provider::Platform;

/// The type of the condition.
pub const SHARDABLE: &str = ConditionType::Shardable.as_str();

/// The reason in a cluster that already has several shards.
pub const REQUESTS_REFUSED: &str = "CrossSlotRequestsRefused";

const KEYS_COMBINED: &str = "KeysCombined";
const PROXY_SPLITS: &str = "ProxySplitsCommands";

/// Polling interval for the proxies and for a running scan.
const PERIOD: Duration = Duration::from_secs(2);

/// Maximum number of observations considered, which bounds the time for computing a suggestion.
const MAX_OBSERVATIONS: usize = 256;

#[derive(Clone)]
struct Inputs {
    /// The groups in the spec.
    groups: KeyGroups,
    is_sharded: bool,
    of_nodes: Vec<Observation>,
    proxies: BTreeMap<String, Arc<NodeClient>>,
    /// `None` while a master is missing or slots are migrating.
    masters: Option<BTreeMap<u16, NodeHandle>>,
}

/// Handle to the background task. Dropping it aborts the task.
pub(super) struct Advisor {
    inputs: watch::Sender<Inputs>,
    result: watch::Receiver<Option<Condition>>,
    task: AbortHandle,
}

impl Drop for Advisor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<P: Platform + 'static> ClusterEngine<P> {
    /// Returns the latest condition, or `None` if clients need no advice. `groups` are the groups in the spec.
    pub(super) fn shardable(&mut self, groups: &KeyGroups, plan: &Plan) -> Option<Condition> {
        let (of_nodes, proxies) = (self.sight.prober.combinations(), self.proxies.clients());
        if of_nodes.is_empty() && proxies.is_empty() {
            self.advisor = None;
            return None;
        }
        let configs = plan.shards.iter().filter_map(|shard| Some((shard.index, shard.config.as_ref()?)));
        let owners = configs.filter(|(_, config)| !config.slots.is_empty());
        let is_sharded = owners.clone().count() > 1;
        let can_scan = plan.under_way.is_empty() && plan.shards.iter().all(|it| it.config.is_some());
        let masters = owners.map(|(shard, config)| Some((shard, self.sight.prober.node(config.master)?)));
        let masters = if can_scan { masters.collect() } else { None };
        let inputs = Inputs { groups: groups.with_tag_matching(), is_sharded, of_nodes, proxies, masters };
        // Advice for another spec or topology must not be shown, so start again.
        self.advisor.take_if(|advisor| {
            let before = advisor.inputs.borrow();
            before.groups != inputs.groups || before.is_sharded != inputs.is_sharded
        });
        let Some(advisor) = &self.advisor else {
            let ((inputs, latest), (publish, result)) = (watch::channel(inputs), watch::channel(None));
            let task = tokio::spawn(advise(latest, publish, Arc::clone(&self.wake))).abort_handle();
            self.advisor = Some(Advisor { inputs, result, task });
            return None;
        };
        advisor.inputs.send_replace(inputs);
        advisor.result.borrow().clone()
    }
}

async fn advise(
    latest: watch::Receiver<Inputs>,
    result: watch::Sender<Option<Condition>>,
    wake: Arc<Notify>,
) {
    let mut reports = BTreeMap::<String, ProxyReport>::new();
    let mut scripts = BTreeMap::<u16, ScriptReport>::new();
    let (mut scan, mut constraints) = (None::<Scan>, Constraints::default());
    loop {
        let inputs = latest.borrow().clone();
        constraints.groups = Some(inputs.groups.clone());
        let replies = join_all(
            inputs.proxies.values().map(|proxy| proxy.exchange_advice("PROXY ADVICE", &constraints)),
        )
        .await;
        reports.retain(|name, _| inputs.proxies.contains_key(name));
        reports.extend(
            inputs.proxies.keys().zip(replies).filter_map(|(name, reply)| Some((name.clone(), reply?))),
        );

        let observations = observations(&inputs, &reports);
        let split = reports.values().next().map(|report| report.split.clone()).unwrap_or_default();
        if observations.is_empty() {
            scripts.clear();
        } else if let Some(masters) = &inputs.masters {
            let replies = join_all(masters.values().map(|master| master.exchange_advice(&constraints))).await;
            scripts.retain(|shard, _| masters.contains_key(shard));
            scripts.extend(masters.keys().zip(replies).filter_map(|(shard, reply)| Some((*shard, reply?))));
        }
        let of_proxies = reports.values().flat_map(|report| &report.tag_dependent);
        let of_scripts = scripts.values().flat_map(|report| &report.tag_dependent);
        constraints.tag_dependent = of_proxies.chain(of_scripts).cloned().collect();
        constraints.colocated = scripts.values().flat_map(|report| report.colocated.clone()).collect();
        // The scan must include the groups that it has ruled out, in case their keys have been deleted.
        constraints.stored_tags.clear();
        let mut suggestion = Suggestion::new(&observations, &constraints, &split);
        scan = suggestion.groups().map(|groups| Scan::of(groups, scan.take()));
        if let Some(scan) = &mut scan {
            if let Some(masters) = &inputs.masters {
                scan.advance(masters).await;
            }
            constraints.stored_tags = scan.stored_tags();
            suggestion = Suggestion::new(&observations, &constraints, &split);
        }
        let lines = suggestion.yaml(|prefix| Some(scan.as_ref()?.describe(prefix)));
        let condition = condition(inputs.is_sharded, &observations, &lines);
        if result.send_replace(condition.clone()) != condition {
            wake.notify_one();
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Merges the records of all processes, starting with the repeated requests that cannot be split.
fn observations(inputs: &Inputs, reports: &BTreeMap<String, ProxyReport>) -> Vec<Observation> {
    let of_proxies = reports.values().flat_map(|report| &report.refusals).filter(|_| inputs.is_sharded);
    let all: BTreeSet<_> = inputs
        .of_nodes
        .iter()
        .chain(of_proxies)
        .map(|one| (one.is_rare, one.splittable_for.is_some(), one))
        .collect();
    // A mistyped command is no reason for a condition.
    if inputs.is_sharded && all.iter().all(|(is_rare, ..)| *is_rare) {
        return Vec::new();
    }
    all.into_iter().take(MAX_OBSERVATIONS).map(|(.., one)| one.clone()).collect()
}

/// Builds the condition, whose message is YAML after its first line.
fn condition(is_sharded: bool, observations: &[Observation], yaml: &[String]) -> Option<Condition> {
    let status = observations.iter().all(|one| one.combination.way == Way::Split);
    let (reason, summary) = match (status, is_sharded) {
        (true, _) => (
            PROXY_SPLITS,
            "clients are combining keys from several slots, in ways that the proxy also supports across \
             shards",
        ),
        (false, false) => (
            KEYS_COMBINED,
            "clients are combining keys from several slots; with several shards they need the proxy and \
             these settings:",
        ),
        (false, true) => (
            REQUESTS_REFUSED,
            "requests with keys from several slots were refused in the last hour; they need these changes:",
        ),
    };
    let message = format!("{summary}\n{}", yaml.join("\n"));
    (!yaml.is_empty()).then(|| Condition::new(ConditionType::Shardable, status, reason, message))
}
