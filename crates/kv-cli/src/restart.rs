//! `kubectl kv restart` and `kv-operator local restart`, which record a restart request and show the
//! operator's progress.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use jiff::Timestamp;
use kv_api::lifecycle::Restarts;
use kv_api::{KvCluster, KvClusterStatus, NodeHealth, RESTARTING, WantedState};
pub(super) use kv_engine::delegation::operations::Instance;
use tokio::time::{Instant, sleep};

use super::{Failure, note, print};

/// Status polling interval.
const PERIOD: Duration = Duration::from_millis(250);

/// Time without progress after which the reason for the wait is printed.
const QUIET: Duration = Duration::from_secs(20);

/// The arguments of `restart`.
#[derive(Debug, Parser)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub struct Restart {
    /// Name of the node. Default: all nodes and proxies.
    pub(super) node: Option<String>,
    /// Seconds to wait for each node to restart. The restart continues after a timeout.
    #[arg(long, default_value_t = 600)]
    pub(super) timeout: u64,
}

/// The environment in which the cluster runs: Kubernetes or local.
pub(super) trait Place {
    /// Reads the cluster with its status, and its nodes and proxies by name.
    async fn observe(&self) -> Result<(KvCluster, BTreeMap<String, Instance>), Failure>;

    /// Sets an annotation on the KvCluster.
    async fn annotate(&self, name: &str, value: &str) -> Result<(), Failure>;

    /// Returns the current time if instance start times use this host's clock.
    fn now(&self) -> Option<Timestamp> {
        None
    }
}

impl Restart {
    /// Records the request. If `waits` is set, returns only when all affected instances are ready again.
    /// Fails if the cluster is paused or hibernated, if the node does not exist, or on timeout.
    pub(super) async fn run(&self, place: &impl Place, waits: bool) -> Result<ExitCode, Failure> {
        let (cluster, mut instances) = place.observe().await?;
        let name = cluster.metadata.name.clone().unwrap_or_default();
        check_state(&cluster)?;
        if let Some(node) = &self.node {
            check_node(&name, node, &instances)?;
            instances.retain(|name, _| name == node);
        }
        let until = place.now().or_else(|| instances.values().map(|instance| instance.started).max());
        let until = until.ok_or_else(|| format!("{name} has no nodes to restart"))?;
        place.annotate(&Restarts::annotation(&name, self.node.as_deref()), &until.to_string()).await?;
        print(&match &self.node {
            Some(node) => {
                format!("{node} will restart once its shard is in sync; a master is switched over first")
            }
            None => "the nodes will restart one at a time in each shard: replicas first, then the master \
                 after a switchover"
                .to_owned(),
        })?;
        notes(&cluster).into_iter().for_each(note);
        if waits {
            self.follow(place, instances.into_keys().collect(), until).await?;
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Prints each node or proxy in `left` as it finishes restarting.
    async fn follow(
        &self,
        place: &impl Place,
        mut left: BTreeSet<String>,
        until: Timestamp,
    ) -> Result<(), Failure> {
        let (total, mut since, mut reported) = (left.len(), Instant::now(), None);
        loop {
            sleep(PERIOD).await;
            // Keep polling after errors: the API server may recover, and the restart continues regardless.
            let why = match place.observe().await {
                Ok((cluster, instances)) => {
                    check_state(&cluster).map_err(|error| format!("the restart is on hold: {error}"))?;
                    let done =
                        left.iter().filter(|name| is_done(name, instances.get(*name), &cluster, until));
                    for name in done.cloned().collect::<Vec<_>>() {
                        left.remove(&name);
                        print(&format!("{name} restarted ({} of {total})", total - left.len()))?;
                        since = Instant::now();
                    }
                    let status = cluster.status.unwrap_or_default();
                    if left.is_empty() && status.conditions.iter().all(|one| one.reason != RESTARTING) {
                        return Ok(());
                    }
                    let is_new = |name: &&String| instances.get(*name).is_none_or(|one| one.started > until);
                    hindrance(&status, left.iter().find(is_new))
                }
                Err(error) => format!("the cluster cannot be read: {error}"),
            };
            if since.elapsed() >= Duration::from_secs(self.timeout) {
                let (left, seconds) = (left.len(), self.timeout);
                let text = format!(
                    "{left} of {total} have not restarted after {seconds} s without progress: {why}; the \
                     request remains pending"
                );
                return Err(text.into());
            }
            if since.elapsed() >= QUIET && reported.as_ref() != Some(&why) {
                print(&format!("waiting: {}", reported.insert(why)))?;
            }
        }
    }
}

/// The effects of a restart that a user may not expect.
pub(super) fn notes(cluster: &KvCluster) -> Vec<&'static str> {
    let mut notes = Vec::new();
    if cluster.counts().1 == 0 && cluster.volume().is_some() {
        notes.push("note: a shard without replicas is unavailable while its node restarts");
    }
    if cluster.spec.updates.at(Timestamp::now()).is_closed() {
        notes.push(
            "note: this does not wait for spec.updates.windows, and restarting also applies any pending update",
        );
    }
    notes
}

fn check_state(cluster: &KvCluster) -> Result<(), String> {
    let name = cluster.metadata.name.as_deref().unwrap_or_default();
    match cluster.spec.state {
        WantedState::Running => Ok(()),
        state => Err(format!("{name} is {state:?}, so it cannot be restarted; set spec.state to Running")),
    }
}

fn check_node(cluster: &str, node: &str, instances: &BTreeMap<String, Instance>) -> Result<(), String> {
    const SHOWN: usize = 12;
    let proxy = format!("{cluster}-proxy");
    let nodes: Vec<_> =
        instances.keys().map(String::as_str).filter(|name| !name.starts_with(&proxy)).collect();
    if nodes.contains(&node) {
        return Ok(());
    }
    let more = if nodes.len() > SHOWN { ", and more" } else { "" };
    let shown = nodes.into_iter().take(SHOWN).collect::<Vec<_>>().join(", ");
    Err(format!("{cluster} has no running node {node}; running nodes: {shown}{more}"))
}

/// Whether a node or proxy started after `until` and is ready, or is permanently gone, like a replaced proxy
/// pod.
fn is_done(name: &str, instance: Option<&Instance>, cluster: &KvCluster, until: Timestamp) -> bool {
    let nodes = cluster.status.iter().flat_map(|status| &status.shards).flat_map(|shard| &shard.nodes);
    let proxies = cluster.status.iter().flat_map(|status| &status.proxy).flat_map(|proxy| &proxy.instances);
    let mut listed = nodes
        .map(|node| (&node.name, node.state == NodeHealth::Ready))
        .chain(proxies.map(|proxy| (&proxy.name, proxy.ready)));
    let is_ready = listed.find(|(listed, _)| *listed == name).map(|(_, is_ready)| is_ready);
    match instance {
        Some(instance) => instance.started > until && instance.is_ready && is_ready != Some(false),
        // The status of a large cluster does not list all nodes.
        None => is_ready.is_none() && !is_specified(cluster, name),
    }
}

/// Whether the spec includes a node with this name.
fn is_specified(cluster: &KvCluster, name: &str) -> bool {
    let seat = || {
        let rest = name.strip_prefix(cluster.metadata.name.as_deref()?)?.strip_prefix('-')?;
        let (shard, ordinal) = rest.split_once('-')?;
        shard.parse::<u16>().ok().zip(ordinal.parse::<u16>().ok())
    };
    seat().is_some_and(|(shard, ordinal)| {
        let (shards, replicas) = cluster.counts();
        shard < shards && ordinal <= replicas
    })
}

/// Explains from the status what is blocking the restart. `starting` is an instance that was stopped for the
/// restart and is not ready yet.
fn hindrance(status: &KvClusterStatus, starting: Option<&String>) -> String {
    let holds = |kind: &str| status.conditions.iter().find(|one| one.type_ == kind && one.status == "True");
    match (holds("Degraded").or_else(|| holds("Progressing")), starting) {
        (Some(reported), _) => reported.message.clone(),
        (None, Some(name)) => format!("{name} is not ready yet"),
        (None, None) => "no operator has picked up the request".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use kv_api::testing::cluster;

    use super::*;

    /// A single-node cluster with no operator to restart it.
    struct Unattended(KvCluster, Mutex<Vec<String>>);

    impl Place for Unattended {
        async fn observe(&self) -> Result<(KvCluster, BTreeMap<String, Instance>), Failure> {
            let instance = Instance { started: Timestamp::UNIX_EPOCH, is_ready: true };
            Ok((self.0.clone(), [("shop-0-0".to_owned(), instance)].into()))
        }

        async fn annotate(&self, name: &str, value: &str) -> Result<(), Failure> {
            self.1.lock().unwrap().push(format!("{name}={value}"));
            Ok(())
        }
    }

    #[test]
    fn a_node_without_a_pod_is_not_restarted_yet_though_the_status_does_not_list_it() {
        let cluster = cluster("replicasPerShard: 1");
        for (name, expected) in [("shop-0-1", false), ("shop-0-2", true), ("shop-proxy-5d8-x7", true)] {
            assert_eq!(is_done(name, None, &cluster, Timestamp::UNIX_EPOCH), expected, "{name}");
        }
    }

    #[test]
    fn a_pod_that_is_ready_later_than_its_node_is_not_blamed_on_the_operator() {
        let reported = hindrance(&KvClusterStatus::default(), Some(&"shop-0-0".to_owned()));
        assert_eq!(reported, "shop-0-0 is not ready yet");
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_that_does_not_happen_is_no_success() {
        let requested = ["kvcluster.io/restarted-0-0=1970-01-01T00:00:00Z"];
        for (spec, node, error, requests) in [
            ("state: Paused", "shop-0-0", "shop is Paused, so it cannot be restarted", &[][..]),
            ("", "shop-0-7", "shop has no running node shop-0-7; running nodes: shop-0-0", &[]),
            ("", "shop-0-0", "1 of 1 have not restarted after 5 s without progress: no operator", &requested),
        ] {
            let place = Unattended(cluster(spec), Mutex::default());
            let restart = Restart { node: Some(node.to_owned()), timeout: 5 };
            let reported = restart.run(&place, true).await.unwrap_err().to_string();
            assert!(reported.starts_with(error), "{reported}");
            assert_eq!(*place.1.lock().unwrap(), requests);
        }
    }
}
