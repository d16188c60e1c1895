//! Manages the cert-manager Certificate and reads the Secret issued for it.
//!
//! cert-manager overwrites any Secret that a Certificate names, and leaves the Secret behind when the
//! Certificate is deleted. The operator therefore creates no Certificate while the Secret belongs to someone
//! else, and only trusts the Secret while the Certificate is Ready.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{
    Api, ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams, Preconditions,
};
use kube::{Client, ResourceExt};
use kv_api::{IssuerRef, KeyAlgorithm, PrivateKey};
use kv_engine::certificates::{Order, issued_secret};
use kv_engine::provider::SecretValues;
use kv_types::digest::digest;
use serde::Deserialize;
use serde_json::{Value, json};

use super::apply::{ApplyError, failed, foreign};
use super::build::DesiredCluster;
use super::tls::TlsError;
use super::{names, secrets};

/// Annotation on a Certificate: the digest of the spec that the operator wrote.
const ORDERED: &str = "kvcluster.io/ordered";

/// Annotation in which cert-manager records the Certificate that a Secret was issued for.
const ISSUED_FOR: &str = "cert-manager.io/certificate-name";

/// How long issuance may take before the delay is reported.
const TIMEOUT: SignedDuration = SignedDuration::from_secs(30);

/// How long a renewal may take before the delay is reported. The current certificate is still valid during
/// that time.
const RENEWAL_TIMEOUT: SignedDuration = SignedDuration::from_mins(10);

/// A snapshot of a cluster's Certificate, which may not exist.
pub(super) struct Certificate<'a> {
    client: &'a Client,
    cluster: &'a DesiredCluster,
    /// Name of both the Certificate and its Secret.
    name: String,
    live: Option<DynamicObject>,
}

impl<'a> Certificate<'a> {
    /// Reads the Certificate from the API server.
    pub(super) async fn of(client: &'a Client, cluster: &'a DesiredCluster) -> Result<Self, ApplyError> {
        let mut this = Self { client, cluster, name: issued_secret(&cluster.name), live: None };
        match this.api("Certificate").get(&this.name).await {
            Ok(found) => this.live = Some(found),
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(source) => return Err(failed("get", "Certificate", &this.name, source)),
        }
        Ok(this)
    }

    /// Returns the Certificate to apply for `order`, or `None` if the existing one already matches.
    pub(super) async fn due(&self, issuer: &IssuerRef, order: &Order) -> Result<Option<Value>, TlsError> {
        let (cluster, name) = (self.cluster, &self.name);
        if let Some(live) = self.live.as_ref().filter(|_| self.own().is_none()) {
            return Err(foreign(cluster, "Certificate", name, live.owner_references()).into());
        }
        if self.secret().await?.is_some_and(|secret| !self.may_overwrite(&secret)) {
            self.withdraw().await?;
            return Err(ApplyError::NotOwned { kind: "Secret", name: name.clone() }.into());
        }
        let spec = spec(
            issuer,
            order,
            cluster.spec.tls.as_ref().and_then(|tls| tls.private_key).unwrap_or_default(),
        );
        let ordered = digest(spec.to_string().as_bytes());
        if let Some(live) = &self.live
            && live.annotations().get(ORDERED) == Some(&ordered)
            && !live.owner_references().is_empty()
        {
            return self
                .delay(live)
                .await
                .map_or(Ok(None), |why| Err(TlsError::NotIssued(name.clone(), why)));
        }
        let mut metadata = json!({
            "name": name,
            "labels": names::labels(&cluster.name, None),
            "annotations": { ORDERED: ordered },
            "ownerReferences": [cluster.owner_reference()],
        });
        if let Some(version) = self.live.as_ref().and_then(ResourceExt::resource_version) {
            names::merge(&mut metadata, json!({ "resourceVersion": version }));
        }
        Ok(Some(
            json!({ "apiVersion": "cert-manager.io/v1", "kind": "Certificate", "metadata": metadata, "spec": spec }),
        ))
    }

    /// Applies the object returned by [`Self::due`]. Returns false if the Certificate has changed since it
    /// was read.
    pub(super) async fn write(&self, object: Value) -> Result<bool, TlsError> {
        let name = &self.name;
        // Do not force on creation, to avoid taking over a Certificate that someone created since it was
        // read.
        let params = PatchParams { force: self.live.is_some(), ..PatchParams::apply(names::MANAGER) };
        match self.api("Certificate").patch(name, &params, &Patch::Apply(object)).await {
            Ok(_) => Ok(true),
            Err(kube::Error::Api(status)) if status.code == 404 => Err(TlsError::NoCertManager),
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
            Err(source) => Err(failed("apply", "Certificate", name, source).into()),
        }
    }

    /// Returns the Secret's data if cert-manager has confirmed that it matches the cluster's current
    /// Certificate.
    pub(super) async fn issued(&self) -> Result<Option<SecretValues>, ApplyError> {
        if !self.own().is_some_and(|own| Status::of(own).is_ready()) {
            return Ok(None);
        }
        Ok(self.secret().await?.filter(|secret| self.may_overwrite(secret)).map(secrets::values_of))
    }

    /// Deletes the Certificate if the cluster owns it.
    pub(super) async fn withdraw(&self) -> Result<(), ApplyError> {
        let Some(own) = self.own() else { return Ok(()) };
        let only = Preconditions { uid: own.uid(), resource_version: None };
        let params = DeleteParams { preconditions: Some(only), ..DeleteParams::default() };
        match self.api("Certificate").delete(&self.name, &params).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(()),
            Err(source) => Err(failed("delete", "Certificate", &self.name, source)),
        }
    }

    fn api(&self, kind: &str) -> Api<DynamicObject> {
        let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", kind));
        Api::namespaced_with(self.client.clone(), &self.cluster.namespace, &kind)
    }

    /// Returns the Certificate if this cluster owns it, or if a cluster with the same name orphaned it.
    fn own(&self) -> Option<&DynamicObject> {
        self.live.as_ref().filter(|live| match live.owner_references() {
            [] => {
                live.labels().get(names::CLUSTER) == Some(&self.cluster.name)
                    && live.annotations().contains_key(ORDERED)
            }
            owners => owners.iter().any(|owner| owner.uid == self.cluster.uid),
        })
    }

    async fn secret(&self) -> Result<Option<Secret>, ApplyError> {
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &self.cluster.namespace);
        api.get_opt(&self.name).await.map_err(|source| failed("get", "Secret", &self.name, source))
    }

    /// Whether the Secret was issued for this cluster or a previous one with the same name. Two of three
    /// indicators must agree, because each can be misleading on its own:
    /// - The annotation also appears on the Secret of an Ingress called `NAME`, and on its copies.
    /// - A user-provided certificate has the same DNS names.
    /// - The Secret may have been replaced since cert-manager last checked it.
    fn may_overwrite(&self, secret: &Secret) -> bool {
        let is_annotated = secret.annotations().get(ISSUED_FOR) == Some(&self.name);
        let chain = secret.data.as_ref().and_then(|data| data.get("tls.crt"));
        let chain =
            chain.and_then(|chain| kv_tls::Certificate::all_of_pem(&chain.0).ok()).unwrap_or_default();
        let nodes = names::hostname(&self.cluster.name, &self.cluster.namespace, "*");
        let names_nodes = chain.iter().any(|certificate| certificate.dns_names.contains(&nodes));
        let was_issued = self.own().map(Status::of).is_some_and(|status| status.was_issued());
        [is_annotated, names_nodes, was_issued].into_iter().filter(|sign| *sign).count() >= 2
    }

    /// Returns the reason if issuance or renewal has failed or is overdue.
    async fn delay(&self, live: &DynamicObject) -> Option<String> {
        let status = Status::of(live);
        let issuing = status.condition("Issuing");
        if let Some(failed) = issuing.filter(|issuing| issuing.status == "False") {
            return Some(failed.message.clone());
        }
        let (waiting, timeout) = match status.is_ready() {
            true => (Some(issuing?), RENEWAL_TIMEOUT),
            false => (status.condition("Ready"), TIMEOUT),
        };
        let ours =
            live.managed_fields().iter().filter(|entry| entry.manager.as_deref() == Some(names::MANAGER));
        let written = ours.filter_map(|entry| entry.time.clone()).chain(live.creation_timestamp());
        let changed = waiting.and_then(|waiting| waiting.last_transition_time.parse().ok());
        let since = written.map(|time| time.0).chain(changed).max()?;
        if Timestamp::now().duration_since(since) <= timeout {
            return None;
        }
        let reported = self.pending_request(live, status.revision + 1).await;
        let reported = reported.or_else(|| Some(waiting?.message.clone()));
        Some(reported.unwrap_or_else(|| "cert-manager has not processed it".to_owned()))
    }

    /// Explains why a revision's CertificateRequest is pending, if it can be read. This is the only place
    /// where cert-manager reports a missing issuer.
    async fn pending_request(&self, live: &DynamicObject, revision: u64) -> Option<String> {
        let name = format!("{}-{revision}", self.name);
        let request = self.api("CertificateRequest").get(&name).await.ok()?;
        request.owner_references().iter().find(|owner| Some(&owner.uid) == live.metadata.uid.as_ref())?;
        let status = Status::of(&request);
        let why = match (status.condition("Ready"), status.condition("Approved")) {
            (Some(ready), _) => ready.message.as_str(),
            (None, Some(_)) => "no issuer has picked it up",
            (None, None) => "it has not been approved",
        };
        Some(format!("CertificateRequest {name}: {why}"))
    }
}

/// The status of a Certificate or a CertificateRequest.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    conditions: Vec<Condition>,
    /// Number of times the certificate has been issued.
    revision: u64,
    /// The generation of the object.
    #[serde(skip)]
    generation: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Condition {
    r#type: String,
    status: String,
    message: String,
    last_transition_time: String,
    observed_generation: Option<i64>,
}

impl Status {
    fn of(object: &DynamicObject) -> Self {
        let status = object.data.get("status").and_then(|status| Self::deserialize(status).ok());
        Self { generation: object.metadata.generation, ..status.unwrap_or_default() }
    }

    /// Returns the condition of this type, unless it refers to an older generation.
    fn condition(&self, kind: &str) -> Option<&Condition> {
        let found = self.conditions.iter().find(|condition| condition.r#type == kind);
        found.filter(|found| {
            found.observed_generation.is_none() || found.observed_generation >= self.generation
        })
    }

    fn is_ready(&self) -> bool {
        self.condition("Ready").is_some_and(|ready| ready.status == "True")
    }

    /// Whether cert-manager has written or accepted the Secret, under any spec.
    fn was_issued(&self) -> bool {
        self.revision > 0 || self.conditions.iter().any(|one| one.r#type == "Ready" && one.status == "True")
    }
}

fn spec(issuer: &IssuerRef, order: &Order, key: PrivateKey) -> Value {
    let (addresses, hosts): (Vec<_>, Vec<_>) =
        order.names.iter().partition(|name| name.parse::<IpAddr>().is_ok());
    let mut usages = vec!["digital signature", "server auth"];
    usages.extend((key.algorithm == KeyAlgorithm::Rsa).then_some("key encipherment"));
    let mut private_key =
        json!({ "algorithm": key.algorithm, "size": key.size(), "rotationPolicy": "Always" });
    if let Value::Object(fields) = &mut private_key {
        fields.retain(|_, value| !value.is_null());
    }
    json!({
        "secretName": issued_secret(&order.cluster),
        "issuerRef": issuer,
        "commonName": order.cluster,
        "dnsNames": hosts,
        "ipAddresses": addresses,
        "duration": format!("{}s", order.lifetime),
        "usages": usages,
        "privateKey": private_key,
    })
}
