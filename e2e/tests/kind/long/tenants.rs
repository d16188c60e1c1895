//! Tenant isolation: a KvCluster and its operator must not affect other tenants' objects or traffic.

use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams, PostParams};
use kube::{Api, Client, Config};
use kv_e2e::cluster::kind::{Kind, OPERATOR_NAMESPACE};
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::SETTLE_WITHIN;
use serde_json::{Value, json};

fn secret(value: Value) -> Secret {
    serde_json::from_value(value).unwrap()
}

async fn says(kind: &Kind, condition: &str, text: &str) -> Result<View> {
    let is_said = |view: &View| view.condition(condition).is_some_and(|one| one.message.contains(text));
    kind.wait(text, SETTLE_WITHIN, is_said).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_gets_no_external_ips_and_the_operator_writes_only_its_own_secrets() -> Result<()> {
    let mut kind = Kind::new("tenants").await?;
    let service = json!({"master": {"spec": {"externalIPs": ["192.0.2.1"]}}});
    kind.apply(&patient_manifest("shop", 1, 0, &json!({"service": service}))).await?;
    says(&kind, "Stalled", "spec.service.master.spec.externalIPs: is not allowed").await?;
    assert!(kind.api::<Service>().get_opt("shop-master").await?.is_none());

    let mut config = Config::infer().await.unwrap();
    config.auth_info.impersonate =
        Some(format!("system:serviceaccount:{OPERATOR_NAMESPACE}:kvcluster-operator"));
    let operator: Api<Secret> = Api::namespaced(Client::try_from(config)?, kind.namespace());
    let params = PostParams::default();
    let plain = |name: &str| json!({"metadata": {"name": name}});
    let labelled =
        |name: &str| json!({"metadata": {"name": name, "labels": {"kvcluster.io/cluster": "shop"}}});
    operator.create(&params, &secret(labelled("shop-own"))).await?;
    operator.replace("shop-own", &params, &secret(labelled("shop-own"))).await?;

    kind.api::<Secret>().create(&params, &secret(plain("shop-site"))).await?;
    let mut typed = labelled("shop-typed");
    typed["type"] = json!("example.com/other");
    for refused in [
        operator.replace("shop-site", &params, &secret(plain("shop-site"))).await,
        operator.replace("shop-site", &params, &secret(labelled("shop-site"))).await,
        operator.create(&params, &secret(plain("shop-plain"))).await,
        operator.create(&params, &secret(labelled("site"))).await,
        operator.create(&params, &secret(typed)).await,
    ] {
        let error = refused.unwrap_err().to_string();
        assert!(error.contains("ValidatingAdmissionPolicy") && error.contains(" only Secrets "), "{error}");
    }
    Ok(())
}

/// Installs the Certificate CRD until dropped, so that the test can act as cert-manager.
struct Certificates(Api<DynamicObject>);

impl Certificates {
    const DEFINITION: &str = "certificates.cert-manager.io";

    async fn define(kind: &Kind) -> Result<Self> {
        let schema =
            json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let definition = json!({"metadata": {"name": Self::DEFINITION}, "spec": {
            "group": "cert-manager.io", "scope": "Namespaced", "names": {"kind": "Certificate", "plural": "certificates"},
            "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}}, "schema": schema}],
        }});
        let definitions = Api::<CustomResourceDefinition>::all(kind.client());
        definitions.create(&PostParams::default(), &serde_json::from_value(definition).unwrap()).await?;
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", "Certificate"));
        Ok(Self(Api::namespaced_with(kind.client(), kind.namespace(), &resource)))
    }

    /// Waits for the Certificate, gives it a condition, and returns its spec.
    async fn answer(&self, kind: &str, status: &str, message: &str) -> Result<Value> {
        let live =
            eventually("a Certificate", SETTLE_WITHIN, async || Ok(Ok(self.0.get("shop-tls").await?)))
                .await?;
        let condition = json!({"type": kind, "status": status, "message": message, "observedGeneration": live.metadata.generation});
        let patch = Patch::Merge(json!({"status": {"conditions": [condition]}}));
        Ok(self.0.patch_status("shop-tls", &PatchParams::default(), &patch).await?.data["spec"].take())
    }
}

impl Drop for Certificates {
    fn drop(&mut self) {
        let _tried = std::process::Command::new("kubectl").args(["delete", "crd", Self::DEFINITION]).output();
    }
}

/// Reissues the `shop-tls` Secret for this host, as cert-manager would. Returns the certificate.
async fn issue(kind: &Kind, host: &str) -> Result<String> {
    let made = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
    let object = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "shop-tls", "annotations": {"cert-manager.io/certificate-name": "shop-tls"}},
        "stringData": {"tls.crt": made.cert.pem(), "ca.crt": made.cert.pem(), "tls.key": made.signing_key.serialize_pem()},
    });
    kind.api::<Secret>()
        .patch("shop-tls", &PatchParams::apply("test").force(), &Patch::Apply(object))
        .await?;
    Ok(made.cert.pem())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cert_manager_overwrites_no_secret_of_others_and_no_old_certificate_is_served() -> Result<()> {
    let mut kind = Kind::new("issuer").await?;
    let certificates = Certificates::define(&kind).await?;
    issue(&kind, "site.example").await?;
    let tls = json!({"issuerRef": {"name": "ca"}, "privateKey": {"algorithm": "RSA"}});
    kind.apply(&patient_manifest("shop", 1, 0, &json!({"tls": tls}))).await?;
    says(&kind, "Secure", "Secret shop-tls exists and does not belong to this cluster").await?;
    assert!(certificates.0.get("shop-tls").await.is_err());

    // Simulate a Secret left by an earlier cluster with the same name.
    let nodes = format!("*.shop-nodes.{}.svc", kind.namespace());
    kind.api::<Secret>().delete("shop-tls", &DeleteParams::default()).await?;
    issue(&kind, &nodes).await?;
    let spec = certificates.answer("Issuing", "False", "the issuer is sealed").await?;
    assert_eq!(spec["privateKey"]["algorithm"], "RSA");
    says(&kind, "Secure", "the issuer is sealed").await?;
    assert!(kind.pods().await?.is_empty());

    let issued = issue(&kind, &nodes).await?;
    certificates.answer("Ready", "True", "").await?;
    kind.wait("a secure cluster", SETTLE_WITHIN, |view| view.settled(1, 1) && view.holds("Secure")).await?;
    let published = kind.api::<Secret>().get("shop-ca").await?.data.unwrap()["ca.crt"].0.clone();
    assert_eq!(String::from_utf8(published).unwrap(), issued);
    Ok(())
}
