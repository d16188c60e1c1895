//! Publishes the status of a KvCluster, events, and the role labels of pods.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, Patch, PatchParams};
use kube::runtime::events::{Event as KubeEvent, EventType, Recorder, Reporter};
use kube::{Client, Resource, ResourceExt};
use kv_api::{KvCluster, KvClusterStatus, NodeStatus, UNUSED_VOLUMES};
use kv_engine::traffic::CLIENT_ERRORS;
use kv_engine::{Event, FAILED_OVER, HANDED_OVER, StatusReport, StatusSink, build_status, lock};
use kv_protocol::shard::Role;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::recorders::Recorders;
use super::{kstatus, size};
use crate::external::ExternalAccess;
use crate::hook::Hook;
use crate::priority::VOTES;
use crate::{KubernetesProvider, claims, names, volumes};

/// Minimum interval between status updates that only change messages.
const CALM: Duration = Duration::from_millis(500);

/// Minimum interval between status updates that only change slot migration progress.
const CALM_MOVES: Duration = Duration::from_secs(1);

/// Replication offsets grow constantly. If nothing else has changed, the status is written only when an offset
/// has grown by more than this many bytes and `OFFSETS_AGE` has passed.
const OFFSETS_GROWTH: u64 = 1 << 20;

/// A change in load is treated like offset growth if it exceeds both this many commands per second and half
/// the new rate, or if the shard becomes idle or active.
const RATE: u64 = 100;

/// Minimum interval between status updates that only change offsets and load.
const OFFSETS_AGE: Duration = Duration::from_secs(30);

/// Limits how many bytes of status are written per second, since etcd keeps old versions for minutes.
const BYTES_PER_SECOND: f64 = 128e3;

/// Maximum length of an event message that the API server accepts.
const NOTE_BYTES: usize = 1000;

/// The name of the controller in events.
const CONTROLLER: &str = "kv-operator";

/// Limit the concurrent status and event writes of all clusters. When a host fails, these writes would otherwise delay the
/// witness votes and role labels that the failovers are waiting for.
pub(super) static STATUS_WRITERS: Semaphore = Semaphore::const_new(4);
static EVENT_WRITERS: Semaphore = Semaphore::const_new(2);

/// The longest wait for a permit. An event is then written without one, so that the webhook learns of later events in time.
/// A status is rebuilt, which also updates the role labels.
const PERMIT_WAIT: Duration = Duration::from_millis(500);

/// A status that has been waiting for this long is written without a permit.
const MAX_STATUS_DELAY: Duration = Duration::from_secs(10);

/// The last status that was written.
#[derive(Clone)]
struct Published {
    status: KvClusterStatus,
    recovery_point_age: Option<String>,
    at: Instant,
    /// Minimum delay before the next write.
    pause: Duration,
}

/// Publishes what the engine of one cluster reports.
pub struct KubernetesPublisher {
    client: Client,
    provider: Arc<KubernetesProvider>,
    object: Box<dyn Fn() -> Arc<KvCluster> + Send + Sync>,
    published: Mutex<Option<Published>>,
    due: Mutex<Option<Instant>>,
    /// When the next status write began to wait for [`STATUS_WRITERS`].
    waiting_since: Mutex<Option<Instant>>,
    /// Whether the last status was deferred in favor of witness votes.
    has_given_way: AtomicBool,
    recorders: Recorders,
    instance: String,
    hook: Option<Hook>,
}

impl KubernetesPublisher {
    /// A publisher for a KvCluster. `object` returns its newest version.
    #[must_use]
    pub(crate) fn for_object(
        client: Client,
        provider: Arc<KubernetesProvider>,
        object: impl Fn() -> Arc<KvCluster> + Send + Sync + 'static,
        instance: String,
        hook: Option<Hook>,
    ) -> Self {
        let object = Box::new(object);
        let status = object().status.clone();
        let published = status.map(|status| Published {
            status,
            recovery_point_age: None,
            at: Instant::now(),
            pause: Duration::ZERO,
        });
        let (published, due, waiting_since) = (Mutex::new(published), Mutex::default(), Mutex::default());
        Self {
            client,
            provider,
            object,
            published,
            due,
            waiting_since,
            has_given_way: AtomicBool::new(false),
            recorders: Recorders::default(),
            instance,
            hook,
        }
    }

    /// Shares the event recorders with other clusters.
    pub(super) fn with_recorders(self, recorders: Recorders) -> Self {
        Self { recorders, ..self }
    }

    async fn label_roles(&self, status: &KvClusterStatus) -> Result<(), kube::Error> {
        let cluster = self.provider.desired();
        let key = (cluster.namespace.clone(), cluster.name.clone());
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &cluster.namespace);
        let pods = self.provider.stores.pods_of(&key);
        let roles = role_labels(status);
        let labelled = pods.iter().filter_map(|pod| {
            let wanted = *roles.get(pod.metadata.name.as_deref()?)?;
            (pod.labels().get(names::ROLE).map(String::as_str) != wanted).then_some((pod, wanted))
        });
        let mut labelled: Vec<_> = labelled.collect();
        // The new master gets its label first, so that the Service always has a master.
        labelled.sort_by_key(|(_, wanted)| *wanted != Some("master"));
        let mut refused = None;
        for (pod, wanted) in labelled {
            let name = pod.name_any();
            // The UID prevents labelling a replacement pod with the same name.
            let patch = json!({ "metadata": { "uid": pod.uid(), "labels": { names::ROLE: wanted } } });
            match api.patch_metadata(&name, &PatchParams::default(), &Patch::Merge(patch)).await {
                Ok(_) => self.provider.metrics.wrote("Pod"),
                Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => {}
                Err(error) => refused = refused.or(Some(error)),
            }
        }
        refused.map_or(Ok(()), Err)
    }

    fn recorder(&self, uid: &str, text: &str) -> Recorder {
        let reporter = || Reporter { controller: CONTROLLER.into(), instance: Some(self.instance.clone()) };
        self.recorders.get(uid, text, || Recorder::new(self.client.clone(), reporter()))
    }
}

impl StatusSink for KubernetesPublisher {
    type Error = kube::Error;

    async fn status(&self, update: &StatusReport) -> Result<(), kube::Error> {
        if !self.has_given_way.swap(false, Relaxed) && VOTES.is_backlog() {
            VOTES.give_way().await;
            // A new master may have been elected meanwhile, so the latest status is written instead, without another wait.
            self.has_given_way.store(true, Relaxed);
            *lock(&self.due) = Some(Instant::now());
            return Ok(());
        }
        let object = (self.object)();
        let published = lock(&self.published).clone();
        let before = published.as_ref().map(|published| &published.status);
        let mut status = build_status(&object, before, update, Timestamp::now());
        kstatus::add_reconciling(&mut status, before);
        let cluster = self.provider.desired();
        status.image.clone_from(&cluster.image);
        status.selector = Some(names::masters(&cluster.name));
        let claims = self.provider.stores.claims_of(&(cluster.namespace.clone(), cluster.name.clone()));
        status.volume_size = volumes::smallest_size(&cluster, &claims);
        let unused = claims::note_unused(&mut status, before, &cluster, &self.provider.stores);
        status.external = ExternalAccess::of(&self.provider.exposed(), &self.provider.stores)
            .and_then(|exposure| exposure.status());
        // Services select pods by these labels, which is how non-cluster-aware clients find the new master.
        // The labels are written even if the status is not.
        let labelled = self.label_roles(&status).await;
        size::fit(&mut status);
        let age = self.provider.backup_state().and_then(|state| state.recovery_point_age());
        let due = published.as_ref().and_then(|published| {
            let pause = match news(&published.status, &status) {
                StatusChange::None | StatusChange::Offsets if age != published.recovery_point_age => CALM,
                StatusChange::None => return None,
                StatusChange::Offsets => OFFSETS_AGE,
                StatusChange::Words if is_rebalancing(&status) => CALM_MOVES,
                StatusChange::Words => CALM,
                StatusChange::Facts => Duration::ZERO,
            };
            Some(published.at + pause.max(published.pause))
        });
        let is_due = published.is_none() || due.is_some_and(|due| due <= Instant::now());
        *lock(&self.due) = due.filter(|_| !is_due);
        if is_due {
            let waiting_since = *lock(&self.waiting_since).get_or_insert_with(Instant::now);
            let permit = timeout(PERMIT_WAIT, STATUS_WRITERS.acquire()).await;
            if permit.is_err() && waiting_since.elapsed() < MAX_STATUS_DELAY {
                *lock(&self.due) = Some(Instant::now());
                return labelled;
            }
            *lock(&self.waiting_since) = None;
            self.notify(&object, status, age).await?;
            drop(permit);
            if let Some(message) = unused {
                let reason = UNUSED_VOLUMES.to_owned();
                self.event(Event { shard: None, warning: false, reason, message, receipt: None }).await;
            }
        }
        labelled
    }

    fn due(&self) -> Option<Instant> {
        *lock(&self.due)
    }

    async fn event(&self, event: Event) {
        let cluster = self.provider.desired();
        self.hook.iter().for_each(|hook| hook.tell(&cluster.namespace, &cluster.name, &event));
        let changed =
            event.receipt.as_ref().filter(|_| [FAILED_OVER, HANDED_OVER].contains(&event.reason.as_str()));
        if let Some((receipt, ms)) = changed.and_then(|receipt| Some((receipt, receipt.interruption_ms()?))) {
            self.provider.metrics.changed_master(receipt.kind, ms);
        }
        let object = (self.object)();
        let text = match event.shard {
            Some(shard) => format!("shard {shard}: {}", event.message),
            None => event.message,
        };
        let note = cut(&text, NOTE_BYTES);
        let event = KubeEvent {
            type_: if event.warning { EventType::Warning } else { EventType::Normal },
            action: event.reason.clone(),
            reason: event.reason,
            note: Some(note),
            secondary: None,
        };
        let _permit = timeout(PERMIT_WAIT, EVENT_WRITERS.acquire()).await;
        VOTES.give_way().await;
        if let Err(error) = self.recorder(&cluster.uid, &text).publish(&event, &object.object_ref(&())).await
        {
            tracing::warn!(%error, "an event could not be published");
        }
    }
}

impl KubernetesPublisher {
    async fn notify(
        &self,
        object: &KvCluster,
        status: KvClusterStatus,
        recovery_point_age: Option<String>,
    ) -> Result<(), kube::Error> {
        patch_status_with_age(&self.client, object, &status, recovery_point_age.as_deref()).await?;
        self.provider.metrics.wrote("KvCluster");
        let bytes = serde_json::to_vec(&status).map_or(0, |json| json.len());
        let pause = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND);
        *lock(&self.published) = Some(Published { status, recovery_point_age, at: Instant::now(), pause });
        Ok(())
    }
}

/// Truncates `text` to at most `max` bytes.
fn cut(text: &str, max: usize) -> String {
    text.chars().scan(0, |bytes, char| (*bytes += char.len_utf8(), *bytes <= max).1.then_some(char)).collect()
}

/// Writes the status of a KvCluster.
///
/// # Errors
/// Fails if the API server rejects the update.
pub async fn patch_status(
    client: &Client,
    object: &KvCluster,
    status: &KvClusterStatus,
) -> Result<(), kube::Error> {
    patch_status_with_age(client, object, status, None).await
}

async fn patch_status_with_age(
    client: &Client,
    object: &KvCluster,
    status: &KvClusterStatus,
    recovery_point_age: Option<&str>,
) -> Result<(), kube::Error> {
    let namespace = object.namespace().unwrap_or_default();
    let api: Api<KvCluster> = Api::namespaced(client.clone(), &namespace);
    let mut written = json!(status);
    if let Some(fields) = written.as_object_mut() {
        let derived = [("phase", status.phase()), ("recoveryPointAge", recovery_point_age)];
        fields.extend(derived.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.into()))));
    }
    let patch = json!({
        "apiVersion": KvCluster::api_version(&()),
        "kind": KvCluster::kind(&()),
        "metadata": { "name": object.name_any(), "uid": object.uid() },
        "status": written,
    });
    let params = PatchParams::apply(names::MANAGER).force();
    api.patch_status(&object.name_any(), &params, &Patch::Apply(patch)).await.map(drop)
}

/// The role label that each known node's pod should have; `None` if it should have none.
fn role_labels(status: &KvClusterStatus) -> BTreeMap<&str, Option<&'static str>> {
    let nodes = status.shards.iter().flat_map(|shard| &shard.nodes);
    let label = |node: &NodeStatus| match node.role {
        Some(Role::Master) => Some(Some("master")),
        Some(Role::Replica) => Some(Some("replica")),
        None => node.id.is_some().then_some(None),
    };
    nodes.filter_map(|node| Some((node.name.as_str(), label(node)?))).collect()
}

/// How significantly a status differs from the previous one.
#[derive(Debug, PartialEq, Eq)]
enum StatusChange {
    /// No change, apart from small offset growth.
    None,
    /// Only offsets, load or proxy client counts have changed.
    Offsets,
    /// Only messages or slot migration progress have changed.
    Words,
    /// A field other than offsets, load, messages or progress has changed.
    Facts,
}

fn news(before: &KvClusterStatus, after: &KvClusterStatus) -> StatusChange {
    if facts(before) != facts(after) {
        StatusChange::Facts
    } else if words(before) != words(after) {
        StatusChange::Words
    } else if moved(before, after) {
        StatusChange::Offsets
    } else {
        StatusChange::None
    }
}

fn is_rebalancing(status: &KvClusterStatus) -> bool {
    status.conditions.iter().any(|condition| condition.type_ == "Rebalancing" && condition.status == "True")
}

/// The status without fields that change all the time.
fn words(status: &KvClusterStatus) -> KvClusterStatus {
    let mut status = status.clone();
    for condition in &mut status.conditions {
        condition.last_transition_time = Time(Timestamp::UNIX_EPOCH);
        if condition.type_ == CLIENT_ERRORS {
            condition.message.clear();
        }
    }
    status.conditions.retain(|condition| condition.type_ != CLIENT_ERRORS || condition.status == "True");
    status.shards.iter_mut().for_each(|shard| shard.usage = None);
    status.proxy.iter_mut().flat_map(|proxy| &mut proxy.instances).for_each(|proxy| proxy.clients = None);
    for node in status.shards.iter_mut().flat_map(|shard| &mut shard.nodes) {
        (node.offset, node.lag_bytes, node.lag) = (None, None, None);
    }
    status
}

fn facts(status: &KvClusterStatus) -> KvClusterStatus {
    let mut status = words(status);
    for condition in &mut status.conditions {
        condition.message.clear();
    }
    status.proxy.iter_mut().flat_map(|proxy| &mut proxy.instances).for_each(|proxy| proxy.problem = None);
    if is_rebalancing(&status) {
        // Each slot migration changes the configurations of two shards several times.
        status.conditions.iter_mut().for_each(|condition| condition.reason.clear());
        status.shards.iter_mut().for_each(|shard| (shard.epoch, shard.slots) = (0, Vec::new()));
        (status.moved, status.moves) = (None, Vec::new());
    }
    status
}

fn moved(before: &KvClusterStatus, after: &KvClusterStatus) -> bool {
    let offsets = |status: &KvClusterStatus| -> Vec<u64> {
        let nodes = status.shards.iter().flat_map(|shard| &shard.nodes);
        let offsets = nodes.flat_map(|node| [node.offset.unwrap_or(0), node.lag_bytes.unwrap_or(0)]);
        let data = status.shards.iter().map(|shard| shard.usage.as_ref().map_or(0, |usage| usage.data_bytes));
        offsets.chain(data).collect()
    };
    let rates = |status: &KvClusterStatus| -> Vec<u64> {
        let usages = status.shards.iter().map(|shard| shard.usage.as_ref());
        usages.map(|usage| usage.map_or(0, |usage| usage.commands_per_second)).collect()
    };
    let grew = |(before, after): (&u64, u64)| before.abs_diff(after) > OFFSETS_GROWTH;
    let turned = |(before, after): (&u64, u64)| {
        before.abs_diff(after) > RATE.max(after / 2) || (*before == 0) != (after == 0)
    };
    let traffic = |status: &KvClusterStatus| {
        status.conditions.iter().find(|one| one.type_ == CLIENT_ERRORS).map(|one| one.message.clone())
    };
    before.proxy != after.proxy
        || traffic(before) != traffic(after)
        || offsets(before).iter().zip(offsets(after)).any(grew)
        || rates(before).iter().zip(rates(after)).any(turned)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

    use super::*;

    fn status(ready: &str, message: &str, offset: u64, second: i64) -> KvClusterStatus {
        serde_json::from_value(json!({
            "ready": ready,
            "conditions": [{
                "type": "Ready", "status": "True", "reason": "AllNodesReady", "message": message,
                "lastTransitionTime": Timestamp::from_second(second).unwrap().to_string(),
            }],
            "shards": [{ "index": 0, "nodes": [
                { "name": "a-0-0", "state": "Ready", "role": "Master", "offset": offset },
            ] }],
        }))
        .unwrap()
    }

    #[test]
    fn only_what_matters_is_published_at_once() {
        let before = status("6/6", "all", 100, 1);
        let cases = [
            (status("6/6", "all", 100, 2), StatusChange::None),
            (status("6/6", "all", 500, 1), StatusChange::None),
            (status("6/6", "all", 2 << 20, 1), StatusChange::Offsets),
            (status("6/6", "some", 500, 1), StatusChange::Words),
            (status("5/6", "some", 500, 1), StatusChange::Facts),
        ];
        for (after, expected) in cases {
            assert_eq!(news(&before, &after), expected, "{after:?}");
        }
    }

    #[test]
    fn how_far_slots_are_that_move_is_no_fact_of_its_own() {
        let moving = |epoch: u64, moved: &str, master: &str| {
            let mut status = status("6/6", "all", 100, 1);
            let condition = Condition { type_: "Rebalancing".into(), ..status.conditions[0].clone() };
            status.conditions.push(condition);
            status.moved = Some(moved.into());
            (status.shards[0].epoch, status.shards[0].master) = (epoch, Some(master.into()));
            status
        };
        let before = moving(1, "0/9", "a-0-0");
        assert_eq!(news(&before, &moving(2, "3/9", "a-0-0")), StatusChange::Words);
        assert_eq!(news(&before, &moving(2, "3/9", "a-0-1")), StatusChange::Facts);
        assert_eq!(news(&before, &status("6/6", "all", 100, 1)), StatusChange::Facts);
    }

    #[test]
    fn the_clients_of_proxies_are_published_seldom() {
        let with = |ready: bool, clients: u64| {
            let proxy = json!({ "instances": [{ "name": "a", "ready": ready, "clients": clients }] });
            KvClusterStatus { proxy: serde_json::from_value(proxy).unwrap(), ..status("6/6", "all", 100, 1) }
        };
        assert_eq!(news(&with(true, 1), &with(true, 2)), StatusChange::Offsets);
        assert_eq!(news(&with(true, 1), &with(false, 1)), StatusChange::Facts);
    }

    #[test]
    fn client_errors_are_published_immediately_but_their_counts_are_not() {
        let idle = status("6/6", "all", 100, 1);
        let with = |holds: &str, message: &str| {
            let mut status = idle.clone();
            let (type_, message) = (CLIENT_ERRORS.into(), message.into());
            status.conditions.push(Condition {
                type_,
                status: holds.into(),
                message,
                ..idle.conditions[0].clone()
            });
            status
        };
        assert_eq!(news(&idle, &with("False", "0")), StatusChange::Offsets);
        assert_eq!(news(&with("False", "0"), &with("True", "5")), StatusChange::Facts);
        assert_eq!(news(&with("True", "5"), &with("True", "9")), StatusChange::Offsets);
    }

    #[test]
    fn notes_are_cut_by_bytes() {
        assert_eq!(cut("abc", 3), "abc");
        assert_eq!(cut("a\u{fc}b", 3), "a\u{fc}");
        assert_eq!(cut("a\u{fc}b", 2), "a");
    }

    #[test]
    fn pods_are_labelled_by_their_role() {
        let status = status("", "", 0, 0);
        assert_eq!(role_labels(&status).get("a-0-0"), Some(&Some("master")));
        assert_eq!(role_labels(&status).get("a-0-1"), None);
        let mut status = status;
        status.shards[0].nodes[0].role = None;
        assert_eq!(role_labels(&status).get("a-0-0"), None);
        status.shards[0].nodes[0].id = Some("1".repeat(40));
        assert_eq!(role_labels(&status).get("a-0-0"), Some(&None));
    }
}
