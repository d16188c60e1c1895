//! Decides which operator manages ("is in charge of") a KvCluster when several are installed. An annotation
//! names the managing operator's Lease, and applies for as long as the holder of that Lease watches the namespace.
//!
//! Leader election alone is not enough, because operators with different Leases would all become leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::Lease;
use kube::api::{Api, Patch, PatchParams};
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use kube::{Client, Resource, ResourceExt};
use kv_api::KvCluster;
use kv_engine::lock;
use serde_json::json;

use crate::{lease, names};

/// How long the state of a Lease is cached. Many KvClusters may refer to the same Lease.
const FRESH: Duration = Duration::from_secs(2);

/// Tracks the Leases of other operator installations.
pub struct Charges {
    client: Client,
    recorder: Recorder,
    /// Namespace and name of this operator's Lease. If `None`, the operator does not mark KvClusters as its
    /// own.
    own: Option<String>,
    others: Mutex<BTreeMap<String, Seen>>,
    /// KvClusters that have already received a warning that another operator manages them.
    warned: Mutex<BTreeSet<(String, String)>>,
}

/// The Lease of another operator.
#[derive(Clone, Debug)]
struct Seen {
    /// The Lease's resourceVersion. `since` is when this process first saw that version.
    version: String,
    since: Instant,
    checked_at: Instant,
    is_held: bool,
    /// The namespaces that its holder watches, unless it watches all.
    namespaces: Option<Vec<String>>,
}

impl Seen {
    /// Records the current version of a Lease and whether it has a holder.
    fn next(before: Option<&Self>, version: String, has_holder: bool, now: Instant) -> Self {
        let since = before.filter(|before| before.version == version).map_or(now, |before| before.since);
        let is_held = has_holder && now.saturating_duration_since(since) <= lease::DURATION;
        Self { version, since, checked_at: now, is_held, namespaces: None }
    }

    fn manages(&self, namespace: &str) -> bool {
        self.is_held
            && self.namespaces.as_ref().is_none_or(|names| names.iter().any(|name| name == namespace))
    }
}

impl Charges {
    /// `own` is this operator's leader election Lease, as `NAMESPACE/NAME`.
    pub(crate) fn new(client: Client, own: Option<String>, instance: String) -> Self {
        let reporter = Reporter { controller: names::MANAGER.into(), instance: Some(instance) };
        let recorder = Recorder::new(client.clone(), reporter);
        Self { client, recorder, own, others: Mutex::default(), warned: Mutex::default() }
    }

    /// Claims a KvCluster for this operator. If another operator manages it, emits an event and returns that
    /// operator's Lease. Fails if the API server is unreachable or the KvCluster has changed since it was
    /// read.
    pub(crate) async fn take(&self, object: &KvCluster) -> Result<Option<String>, kube::Error> {
        let named = object.annotations().get(names::OPERATOR);
        if named == self.own.as_ref() {
            return Ok(None);
        }
        if let Some(other) = named
            && self.manages(other, &object.namespace().unwrap_or_default()).await?
        {
            self.notify(object, other).await;
            return Ok(Some(other.clone()));
        }
        if let Some(own) = &self.own {
            let api: Api<KvCluster> =
                Api::namespaced(self.client.clone(), &object.namespace().unwrap_or_default());
            // If two operators race, the resourceVersion makes one of them fail with a conflict.
            let metadata = json!({ "resourceVersion": object.resource_version(), "annotations": { names::OPERATOR: own } });
            let patch = Patch::Merge(json!({ "metadata": metadata }));
            api.patch_metadata(&object.name_any(), &PatchParams::default(), &patch).await?;
        }
        Ok(None)
    }

    /// Whether an operator holds this Lease and watches the namespace. Each installation lets all operators read its Lease, so a
    /// Forbidden response means that the owner was uninstalled.
    async fn manages(&self, name: &str, watched: &str) -> Result<bool, kube::Error> {
        let before = lock(&self.others).get(name).cloned();
        if let Some(seen) = before.as_ref().filter(|seen| seen.checked_at.elapsed() < FRESH) {
            return Ok(seen.manages(watched));
        }
        let Some((namespace, lease)) = name.split_once('/') else { return Ok(false) };
        let api: Api<Lease> = Api::namespaced(self.client.clone(), namespace);
        let found = match api.get_opt(lease).await {
            Ok(found) => found,
            Err(kube::Error::Api(status)) if status.code == 403 => return Ok(false),
            Err(error) => return Err(error),
        };
        let Some(found) = found else { return Ok(false) };
        let holder = found.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref());
        let has_holder = holder.is_some_and(|holder| !holder.is_empty());
        let version = found.resource_version().unwrap_or_default();
        let namespaces = lease::watched_namespaces(&found);
        let seen = Seen { namespaces, ..Seen::next(before.as_ref(), version, has_holder, Instant::now()) };
        let manages = seen.manages(watched);
        lock(&self.others).insert(name.to_owned(), seen);
        Ok(manages)
    }

    async fn notify(&self, object: &KvCluster, other: &str) {
        if !lock(&self.warned).insert((object.uid().unwrap_or_default(), other.to_owned())) {
            return;
        }
        let own = self.own.as_deref().unwrap_or("without a lease");
        let note = format!(
            "this cluster is managed by the operator that holds the lease {other}, so the operator {own} \
             ignores it; uninstall one of them, or restrict them to separate namespaces"
        );
        tracing::warn!(cluster = %object.name_any(), "{note}");
        let event = Event {
            type_: EventType::Warning,
            reason: "OtherOperator".into(),
            note: Some(note),
            action: "OtherOperator".into(),
            secondary: None,
        };
        if let Err(error) = self.recorder.publish(&event, &object.object_ref(&())).await {
            tracing::warn!(%error, "an event could not be published");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_that_nobody_renews_is_held_by_nobody() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let first = Seen::next(None, "1".into(), true, at(0));
        assert!(first.is_held, "its holder may have renewed it just now");
        let same = Seen::next(Some(&first), "1".into(), true, at(9));
        assert!(same.is_held);
        assert!(!Seen::next(Some(&same), "1".into(), true, at(11)).is_held);
        assert!(Seen::next(Some(&same), "2".into(), true, at(11)).is_held, "it was renewed");
        assert!(!Seen::next(Some(&same), "2".into(), false, at(11)).is_held, "it was given back");
    }

    #[test]
    fn an_operator_manages_only_the_namespaces_that_it_has_recorded_in_its_own_term() {
        for (recorded, expected) in
            [(None, true), (Some("7/a,b"), true), (Some("7/a"), false), (Some("6/a"), true)]
        {
            let annotations = recorded.map(|value| json!({ "kvcluster.io/namespaces": value }));
            let lease =
                json!({ "metadata": { "annotations": annotations }, "spec": { "leaseTransitions": 7 } });
            let namespaces = lease::watched_namespaces(&serde_json::from_value(lease).unwrap());
            let seen = Seen { namespaces, ..Seen::next(None, "1".into(), true, Instant::now()) };
            assert_eq!(seen.manages("b"), expected, "{recorded:?}");
        }
    }
}
