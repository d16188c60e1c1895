//! Certificates from cert-manager's controllers. Its admission webhook does not run.

use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::rotation::{self, Credentials, Secrets, Traffic};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{Installed, apply, get, install, kubectl, start};
use crate::long::quotas::degraded;
use crate::long::tls::{Namespace, targets};

const SIZE: Size = Size { shards: 1, nodes: 3 };

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "cert-manager.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// An Issuer with a new CA.
fn issuer(name: &str) -> [Value; 3] {
    let ca =
        json!({"isCA": true, "commonName": name, "secretName": name, "issuerRef": {"name": "self-signed"}});
    [
        object("Issuer", "self-signed", &json!({"selfSigned": {}})),
        object("Certificate", name, &ca),
        object("Issuer", name, &json!({"ca": {"secretName": name}})),
    ]
}

fn cluster(issuer: &str) -> Value {
    let fields = json!({
        "tls": {"issuerRef": {"name": issuer}, "caGracePeriod": "20s"},
        "auth": {"secretRef": {"name": "login"}},
        "replication": {"acknowledge": {"mode": "Quorum", "timeout": "10s"}},
    });
    patient_manifest("shop", SIZE.shards, SIZE.nodes - 1, &fields)
}

/// Does what `cmctl renew` does.
fn renew(namespace: &str) -> Result<()> {
    let issuing =
        json!({"type": "Issuing", "status": "True", "reason": "ManuallyTriggered", "message": "renew"});
    let patch = json!([{"op": "add", "path": "/status/conditions/-", "value": issuing}]).to_string();
    kubectl(&[
        "patch",
        "-n",
        namespace,
        "certificate/shop-tls",
        "--subresource=status",
        "--type=json",
        "-p",
        &patch,
    ])
    .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_while_cert_manager_renews_the_certificate_and_changes_the_ca() -> Result<()> {
    let tool = install("cert-manager")?;
    let crds = ["certificaterequests", "certificates", "clusterissuers", "issuers"].map(|name| {
        std::fs::read_to_string(tool.join(format!("source/deploy/crds/cert-manager.io_{name}.yaml"))).unwrap()
    });
    let _crds = Installed::crds(&crds)?;
    let mut kind = Kind::new("cert-manager").await?;
    let (namespace, secrets) = (kind.namespace().to_owned(), Namespace(kind.api()));
    let _controller = start(Command::new(tool.join("cert-manager")).arg(&namespace))?;

    secrets.set_password("secret").await?;
    kind.apply(&cluster("first")).await?;
    degraded(&kind, "TlsRefused", "first").await?;
    apply(&namespace, &issuer("first"))?;
    let targets = targets(&kind, &scenario::settled(&kind, SIZE).await?).await?;
    let pods = || kubectl(&["get", "pods", "-n", &namespace, "-o", "jsonpath={..containerID}"]);
    let (containers, first) =
        (pods()?, Credentials { ca: secrets.ca().await?, password: "secret".to_owned() });
    let mut serial = rotation::everywhere(&targets, &first, "").await?;
    let traffic = Traffic::start(&targets, &first);

    renew(&namespace)?;
    serial = rotation::everywhere(&targets, &first, &serial).await?;
    kubectl(&["delete", "-n", &namespace, "secret/shop-tls"])?;
    serial = rotation::everywhere(&targets, &first, &serial).await?;

    apply(&namespace, &issuer("second"))?;
    kind.apply(&cluster("second")).await?;
    let ca = eventually("both CAs are published", SETTLE_WITHIN, async || {
        let ca = secrets.ca().await?;
        Ok(if ca.matches("BEGIN CERTIFICATE").count() == 2 { Ok(ca) } else { Err(ca) })
    })
    .await?;
    let both = Credentials { ca, ..first.clone() };
    traffic.reload(&both);
    rotation::everywhere(&targets, &both, &serial).await?;
    assert!(targets[0].connect(&first).await.is_err(), "the first CA has signed the new certificate");
    scenario::settled(&kind, SIZE).await?;

    let (requests, failures) = traffic.finish().await;
    println!("{requests} requests, {} failed", failures.len());
    assert_eq!(failures, [""; 0]);
    assert_eq!(pods()?, containers);
    let revision = get(&namespace, "certificate/shop-tls")?["status"]["revision"].take();
    assert_eq!(revision, 4, "the operator has caused additional certificates");
    Ok(())
}
