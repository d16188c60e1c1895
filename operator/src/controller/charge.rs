//! Decides which of several installed operators takes care of a KvCluster: the one whose Lease is named in an
//! annotation, as long as that Lease is held.
//!
//! Leader election alone is not enough: operators with different Leases would all act.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::Lease;
use kube::api::{Api, Patch, PatchParams};
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use kube::{Client, Resource, ResourceExt};
use serde_json::json;

use crate::crd::KvCluster;
use crate::provider::kubernetes::{lease, lock, names};

/// For how long an answer about a Lease is reused, since many KvClusters may name the same Lease.
const FRESH: Duration = Duration::from_secs(2);

/// What this operator knows of other operators.
pub struct Charges {
    client: Client,
    recorder: Recorder,
    /// Namespace and name of this operator's own Lease; `None` if it has none. Then it does not mark KvClusters as its
    /// own.
    own: Option<String>,
    others: Mutex<BTreeMap<String, Seen>>,
    /// The KvClusters for which users were told that another operator takes care of them.
    warned: Mutex<BTreeSet<(String, String)>>,
}

/// The Lease of another operator.
#[derive(Clone, Debug)]
struct Seen {
    /// The version of the Lease, and since when this machine has seen that version.
    version: String,
    since: Instant,
    asked: Instant,
    is_held: bool,
}

impl Seen {
    /// Takes in the present version of a Lease, and whether it has a holder.
    fn next(before: Option<&Self>, version: String, has_holder: bool, now: Instant) -> Self {
        let since = before.filter(|before| before.version == version).map_or(now, |before| before.since);
        let is_held = has_holder && now.saturating_duration_since(since) <= lease::DURATION;
        Self { version, since, asked: now, is_held }
    }
}

impl Charges {
    /// For an operator that acts as long as it holds the Lease `own`, written as `NAMESPACE/NAME`.
    pub(crate) fn new(client: Client, own: Option<String>, instance: String) -> Self {
        let reporter = Reporter { controller: names::MANAGER.into(), instance: Some(instance) };
        let recorder = Recorder::new(client.clone(), reporter);
        Self { client, recorder, own, others: Mutex::default(), warned: Mutex::default() }
    }

    /// Takes charge of a KvCluster. If another operator has it, returns that operator's Lease, and reports it by an
    /// event.
    /// Fails if the API server does not answer, or the KvCluster has changed since it was read.
    pub(crate) async fn take(&self, object: &KvCluster) -> Result<Option<String>, kube::Error> {
        let named = object.annotations().get(names::OPERATOR);
        if named == self.own.as_ref() {
            return Ok(None);
        }
        if let Some(other) = named
            && self.is_held(other).await?
        {
            self.tell(object, other).await;
            return Ok(Some(other.clone()));
        }
        if let Some(own) = &self.own {
            let api: Api<KvCluster> =
                Api::namespaced(self.client.clone(), &object.namespace().unwrap_or_default());
            // The version makes one of two competing operators get a conflict.
            let metadata = json!({ "resourceVersion": object.resource_version(), "annotations": { names::OPERATOR: own } });
            let patch = Patch::Merge(json!({ "metadata": metadata }));
            api.patch_metadata(&object.name_any(), &PatchParams::default(), &patch).await?;
        }
        Ok(None)
    }

    /// Whether an operator holds this Lease. Each installation lets all operators read its Lease. So a Lease that may
    /// not be read belongs to an operator that was uninstalled.
    async fn is_held(&self, name: &str) -> Result<bool, kube::Error> {
        let before = lock(&self.others).get(name).cloned();
        if let Some(seen) = before.as_ref().filter(|seen| seen.asked.elapsed() < FRESH) {
            return Ok(seen.is_held);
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
        let seen = Seen::next(before.as_ref(), version, has_holder, Instant::now());
        let is_held = seen.is_held;
        lock(&self.others).insert(name.to_owned(), seen);
        Ok(is_held)
    }

    async fn tell(&self, object: &KvCluster, other: &str) {
        if !lock(&self.warned).insert((object.uid().unwrap_or_default(), other.to_owned())) {
            return;
        }
        let own = self.own.as_deref().unwrap_or("without a lease");
        let note = format!(
            "the operator of the lease {other} takes care of this cluster, so that the operator {own} leaves it alone; uninstall one \
             of them, or limit each to namespaces of its own"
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
}
