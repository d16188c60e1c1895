//! Tests for requesting certificates from cert-manager and accepting the results.

use base64::prelude::{BASE64_STANDARD, Engine};
use k8s_openapi::jiff::SignedDuration;
use kv_engine::certificates::Order;
use kv_engine::provider::TlsProvider;

use super::*;

const NODES: &str = "*.shop-nodes.market.svc";
const CERTIFICATE: &str = "certificates/shop-tls";

/// Starts a server that serves these objects, keyed by path.
async fn with(objects: &[(&'static str, Value)]) -> (Server, KubernetesProvider) {
    let objects = BTreeMap::from_iter(objects.iter().filter(|(_, object)| !object.is_null()).cloned());
    let server = Server::start(move |method, path| match *method {
        Method::GET | Method::DELETE => Some((200, objects.get(path)?.clone())),
        _ => None,
    })
    .await;
    let provider = provider(&server, &[], &[]);
    (server, provider)
}

async fn order(provider: &KubernetesProvider) -> Result<(), String> {
    let order =
        Order { cluster: "shop".into(), names: [NODES.into()].into(), lifetime: 3600, ..Order::default() };
    let issuer = kv_api::IssuerRef { name: "ca".into(), kind: None, group: None };
    provider.order(&issuer, &order).await.map_err(|error| error.to_string())
}

/// Builds the Secret `shop-tls` with a certificate for `host` and cert-manager's annotation for
/// `certificate`.
fn secret(host: &str, certificate: Option<&str>) -> Value {
    let text = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap().cert.pem();
    let annotations = certificate.map(|name| json!({ "cert-manager.io/certificate-name": name }));
    json!({ "metadata": { "name": "shop-tls", "annotations": annotations }, "data": { "tls.crt": BASE64_STANDARD.encode(text) } })
}

/// Returns the Certificate that the operator writes, at generation 2 and with the given status.
async fn certificate(status: Value) -> Value {
    let (server, provider) = with(&[]).await;
    order(&provider).await.unwrap();
    let mut object = server.body(&Method::PATCH, CERTIFICATE);
    let made = json!({ "uid": "c", "generation": 2, "creationTimestamp": "2020-01-01T00:00:00Z" });
    names::merge(&mut object["metadata"], made);
    object["status"] = status;
    object
}

fn condition(kind: &str, status: &str, generation: i64, message: &str) -> Value {
    json!({ "type": kind, "status": status, "observedGeneration": generation, "message": message })
}

#[tokio::test]
async fn cert_manager_is_not_sent_to_the_secret_of_somebody_else() {
    let never_issued = certificate(json!({ "conditions": [condition("Ready", "False", 2, "")] })).await;
    for foreign in [
        secret("site.example", None),
        secret("site.example", Some("site")),
        secret("site.example", Some("shop-tls")),
        secret(NODES, None),
        json!({ "metadata": { "name": "shop-tls" }, "data": { "password": "YQ==" } }),
    ] {
        for (live, deleted) in [(Value::Null, 0), (never_issued.clone(), 1)] {
            let (server, provider) =
                with(&[("secrets/shop-tls", foreign.clone()), (CERTIFICATE, live)]).await;
            let error = order(&provider).await.unwrap_err();
            assert!(error.starts_with("Secret shop-tls exists and does not belong"), "{error}");
            assert_eq!(
                [Method::PATCH, Method::DELETE].map(|verb| server.count(&verb, CERTIFICATE)),
                [0, deleted]
            );
            assert_eq!(provider.issued_certificate("shop-tls").await.unwrap(), None);
        }
    }
}

#[tokio::test]
async fn a_secret_is_taken_only_while_the_present_certificate_is_ready() {
    let left = ("secrets/shop-tls", secret(NODES, Some("shop-tls")));
    let (server, provider) = with(std::slice::from_ref(&left)).await;
    order(&provider).await.unwrap();
    assert_eq!(server.count(&Method::PATCH, CERTIFICATE), 1, "a former cluster has left the Secret");
    assert_eq!(provider.issued_certificate("shop-tls").await.unwrap(), None);
    for (status, generation, is_taken) in [("False", 2, false), ("True", 1, false), ("True", 2, true)] {
        let live = certificate(json!({ "conditions": [condition("Ready", status, generation, "")] })).await;
        let (_server, provider) = with(&[left.clone(), (CERTIFICATE, live)]).await;
        assert_eq!(
            provider.issued_certificate("shop-tls").await.unwrap().is_some(),
            is_taken,
            "{status} {generation}"
        );
    }
}

#[tokio::test]
async fn a_certificate_that_stands_is_left_alone_an_orphan_is_taken_back_and_another_is_refused() {
    let own = certificate(json!({ "revision": 1, "conditions": [condition("Ready", "True", 2, "")] })).await;
    let of_the_first_release = json!({
        "secretName": "shop-tls", "issuerRef": { "name": "ca" }, "commonName": "shop", "dnsNames": [NODES], "ipAddresses": [],
        "duration": "3600s", "usages": ["digital signature", "server auth"],
        "privateKey": { "algorithm": "ECDSA", "size": 256, "rotationPolicy": "Always" },
    });
    assert_eq!(own["spec"].to_string(), of_the_first_release.to_string(), "an upgrade orders nothing anew");
    let mut orphan = own.clone();
    orphan["metadata"]["ownerReferences"] = json!([]);
    let mut of_an_ingress = orphan.clone();
    of_an_ingress["metadata"]["annotations"] = json!({});
    for (live, is_ours, writes) in [(own, true, 0), (orphan, true, 1), (of_an_ingress, false, 0)] {
        let issued = secret("an.issuer.that.changes.names", Some("shop-tls"));
        let (server, provider) = with(&[("secrets/shop-tls", issued), (CERTIFICATE, live)]).await;
        assert_eq!(order(&provider).await.is_ok(), is_ours);
        assert_eq!(provider.issued_certificate("shop-tls").await.unwrap().is_some(), is_ours);
        assert_eq!([Method::PATCH, Method::DELETE].map(|verb| server.count(&verb, CERTIFICATE)), [writes, 0]);
    }
}

#[tokio::test]
async fn the_cause_of_a_failed_or_late_issuing_is_told() {
    let (ready, missing) = (condition("Ready", "True", 2, ""), condition("Ready", "False", 2, "no Secret"));
    let (failed, renewing) =
        (condition("Issuing", "False", 2, "needs RSA"), condition("Issuing", "True", 2, "renewing"));
    let mut just_begun = renewing.clone();
    just_begun["lastTransitionTime"] = json!((Timestamp::now() + SignedDuration::from_hours(1)).to_string());
    let request = json!({
        "metadata": { "ownerReferences": [{ "apiVersion": "v1", "kind": "Certificate", "name": "shop-tls", "uid": "c" }] },
        "status": { "conditions": [{ "type": "Ready", "status": "False", "message": "no such Issuer" }] },
    });
    let unread = Value::Null;
    for (conditions, request, reported) in [
        (json!([missing, failed]), &unread, Some("needs RSA")),
        (json!([ready, failed]), &unread, Some("needs RSA")),
        (json!([ready, condition("Issuing", "False", 1, "of an older spec")]), &unread, None),
        (json!([missing, renewing]), &request, Some("CertificateRequest shop-tls-4: no such Issuer")),
        (json!([missing, renewing]), &unread, Some("no Secret")),
        (json!([ready, renewing]), &request, Some("no such Issuer")),
        (json!([ready, just_begun]), &request, None),
        (json!([condition("Ready", "True", 1, "")]), &unread, Some("has not processed it")),
    ] {
        let live = certificate(json!({ "revision": 3, "conditions": conditions })).await;
        let (_server, provider) =
            with(&[(CERTIFICATE, live), ("certificaterequests/shop-tls-4", request.clone())]).await;
        match (order(&provider).await, reported) {
            (Ok(()), None) => {}
            (Err(error), Some(reported)) if error.contains(reported) => {}
            (outcome, _) => panic!("{conditions}: {outcome:?}"),
        }
    }
}

#[tokio::test]
async fn the_key_is_of_the_kind_that_the_spec_names() {
    for (key, mut expected) in [
        ("{algorithm: RSA}", json!({ "algorithm": "RSA", "size": 2048 })),
        ("{size: 384}", json!({ "algorithm": "ECDSA", "size": 384 })),
        ("{algorithm: Ed25519}", json!({ "algorithm": "Ed25519" })),
    ] {
        let (server, provider) = with(&[]).await;
        let spec = testing::cluster(&format!("tls: {{issuerRef: {{name: ca}}, privateKey: {key}}}")).spec;
        provider.set_desired(DesiredCluster { spec, ..(*provider.desired()).clone() });
        order(&provider).await.unwrap();
        expected["rotationPolicy"] = json!("Always");
        assert_eq!(server.body(&Method::PATCH, CERTIFICATE)["spec"]["privateKey"], expected);
    }
}

#[tokio::test]
async fn the_ca_of_a_user_is_not_overwritten_although_it_has_the_label_of_the_cluster() {
    let metadata = json!({ "name": "shop-ca", "labels": { names::CLUSTER: "shop" } });
    let (server, provider) =
        with(&[("secrets/shop-ca", json!({ "metadata": metadata, "data": { "tls.key": "YQ==" } }))]).await;
    let before = provider.own_secret("shop-ca").await.unwrap();
    let values = [("ca.crt".to_owned(), b"ours".to_vec())].into();
    let error = provider.write_secret("shop-ca", &values, before.as_ref()).await.unwrap_err();
    assert!(error.to_string().contains("does not belong"), "{error}");
    assert_eq!(server.count(&Method::PUT, "secrets/shop-ca"), 0);
}

#[tokio::test]
async fn an_orphaned_certificate_goes_back_only_to_a_cluster_that_stands() {
    let mut orphan = certificate(json!({})).await;
    names::merge(&mut orphan["metadata"], json!({ "ownerReferences": [], "resourceVersion": "5" }));
    let deleted = object(&json!({ "deletionTimestamp": "2026-01-01T00:00:00Z" }));
    let (server, provider) = with(&[(CERTIFICATE, orphan.clone()), ("kvclusters/shop", deleted)]).await;
    order(&provider).await.unwrap();
    assert_eq!(server.count(&Method::PATCH, CERTIFICATE), 0);

    let (server, provider) = with(&[(CERTIFICATE, orphan)]).await;
    order(&provider).await.unwrap();
    let version = &server.body(&Method::PATCH, CERTIFICATE)["metadata"]["resourceVersion"];
    assert_eq!(version, "5", "the API server refuses the write if the owners have changed since");
}
