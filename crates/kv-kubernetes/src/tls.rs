//! TLS support on Kubernetes: the host names for certificates, and the Secrets that store them.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Pod, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt};
use kv_api::IssuerRef;
use kv_engine::certificates::{DamagedState, Order, State, state_secret};
use kv_engine::lock;
use kv_engine::provider::{SecretValues, TlsProvider};
use serde_json::json;

use super::apply::{ApplyError, failed, foreign};
use super::build::DesiredCluster;
use super::certificate::Certificate;
use super::{KubernetesProvider, WRITERS, names, secrets};

/// Pod annotation used to trigger a Secret refresh. The kubelet refreshes mounted Secrets about once a
/// minute, or immediately when the pod changes.
const REFRESHED: &str = "kvcluster.io/secrets-refreshed";

/// The DNS domain of this Kubernetes cluster, which the kubelet writes into the search list of each pod.
static DOMAIN: LazyLock<String> = LazyLock::new(|| {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let mut searched =
        text.lines().filter_map(|line| line.strip_prefix("search")).flat_map(str::split_whitespace);
    searched
        .find_map(|name| name.strip_prefix("svc."))
        .unwrap_or("cluster.local")
        .trim_end_matches('.')
        .to_owned()
});

/// Why certificates cannot be obtained or stored.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The API server rejected the request, or the cluster does not own the object.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// The operator's Secret cannot be parsed.
    #[error("Secret {0}: {1}")]
    Damaged(String, DamagedState),
    /// The Certificate CRD is not installed.
    #[error("cert-manager is not installed; install it, or remove the field to use an operator-managed CA")]
    NoCertManager,
    /// cert-manager has not issued the certificate.
    #[error(
        "Certificate {0} has not been issued: {1}; check the issuer and run `kubectl describe certificate \
         {0}`"
    )]
    NotIssued(String, String),
}

/// Reads a cluster's stored TLS state, or returns `None` if it has never used TLS.
///
/// # Errors
/// Fails if the Secret cannot be read or is corrupt.
pub async fn load_state(client: &Client, cluster: &DesiredCluster) -> Result<Option<State>, TlsError> {
    let name = state_secret(&cluster.name);
    State::of_secret(own_values(client, cluster, &name).await?.as_ref())
        .map_err(|why| TlsError::Damaged(name, why))
}

async fn own_values(
    client: &Client,
    cluster: &DesiredCluster,
    name: &str,
) -> Result<Option<SecretValues>, ApplyError> {
    let api: Api<Secret> = Api::namespaced(client.clone(), &cluster.namespace);
    let found = api.get_opt(name).await.map_err(|source| failed("get", "Secret", name, source))?;
    Ok(found.filter(|secret| secrets::is_ours(secret, cluster)).map(secrets::values_of))
}

/// Whether a user has put the cluster label on a Secret with unrelated contents, such as an issuer's CA.
fn has_other_use(live: &Secret, values: &SecretValues) -> bool {
    let is_managed = live.labels().get(names::MANAGED_BY).is_some_and(|by| by == names::MANAGER);
    let has_more = live.data.iter().flatten().any(|(key, _)| !values.contains_key(key));
    has_more && !is_managed && live.owner_references().is_empty()
}

impl TlsProvider for KubernetesProvider {
    type TlsError = TlsError;

    fn hosts(&self) -> BTreeSet<String> {
        let cluster = self.desired();
        let (name, namespace, domain) = (&cluster.name, &cluster.namespace, &*DOMAIN);
        let mut hosts = self.external_hosts();
        let nodes = names::hostname(name, namespace, "*");
        hosts.extend([format!("{nodes}.{domain}"), nodes]);
        let services = [name.clone(), names::master(name), names::readonly(name), names::nodes(name)];
        for service in services.into_iter().chain(cluster.spec.proxy.as_ref().map(|_| names::proxy(name))) {
            let long = format!("{service}.{namespace}");
            hosts.extend([format!("{long}.svc.{domain}"), format!("{long}.svc"), long, service]);
        }
        hosts
    }

    fn has_tls(&self) -> bool {
        let cluster = self.desired();
        let sets = self.stores.sets_of(&(cluster.namespace.clone(), cluster.name.clone()));
        sets.iter().any(|set| secrets::uses(set, &cluster.uid, &state_secret(&cluster.name)))
    }

    fn start_with_tls(&self, tls: bool) {
        let mut cluster = lock(&self.cluster);
        if cluster.has_tls != tls {
            Arc::make_mut(&mut cluster).has_tls = tls;
        }
    }

    async fn own_secret(&self, name: &str) -> Result<Option<SecretValues>, TlsError> {
        Ok(own_values(&self.client, &self.desired(), name).await?)
    }

    async fn write_secret(
        &self,
        name: &str,
        values: &SecretValues,
        before: Option<&SecretValues>,
    ) -> Result<bool, TlsError> {
        let cluster = self.desired();
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &cluster.namespace);
        let params = PostParams { field_manager: Some(names::MANAGER.into()), ..PostParams::default() };
        let data = Some(values.iter().map(|(key, value)| (key.clone(), ByteString(value.clone()))).collect());
        let written = match api.get_opt(name).await.map_err(|source| failed("get", "Secret", name, source))? {
            Some(live) if !secrets::is_ours(&live, &cluster) || has_other_use(&live, values) => {
                return Err(foreign(&cluster, "Secret", name, live.owner_references()).into());
            }
            Some(live) if Some(&secrets::values_of(live.clone())) != before => return Ok(false),
            Some(live) => api.replace(name, &params, &Secret { data, ..live }).await,
            None => match serde_json::from_value(secrets::metadata(&cluster, name)) {
                Ok(metadata) => api.create(&params, &Secret { metadata, data, ..Secret::default() }).await,
                Err(error) => Err(kube::Error::SerdeError(error)),
            },
        };
        self.metrics.wrote("Secret");
        match written {
            Ok(_) => {
                lock(&self.secrets).wrote(name, values);
                Ok(true)
            }
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
            Err(source) => Err(failed("write", "Secret", name, source).into()),
        }
    }

    async fn hurry(&self, node: &str) {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &self.desired().namespace);
        let patch = json!({ "metadata": { "annotations": { REFRESHED: Timestamp::now().to_string() } } });
        let _turn = WRITERS.acquire().await;
        match api.patch_metadata(node, &PatchParams::default(), &Patch::Merge(patch)).await {
            Ok(_) => self.metrics.wrote("Pod"),
            Err(error) => {
                tracing::debug!(node, %error, "cannot trigger a refresh of the pod's Secrets; the kubelet will refresh them later")
            }
        }
    }

    async fn order(&self, issuer: &IssuerRef, order: &Order) -> Result<(), TlsError> {
        let cluster = self.desired();
        let certificate = Certificate::of(&self.client, &cluster).await?;
        if let Some(object) = certificate.due(issuer, order).await?
            && self.stands(&cluster).await?
            && certificate.write(object).await?
        {
            self.metrics.wrote("Certificate");
        }
        Ok(())
    }

    async fn withdraw_order(&self) -> Result<(), TlsError> {
        Ok(Certificate::of(&self.client, &self.desired()).await?.withdraw().await?)
    }
}
