//! Argo CD's application controller and repository server, with a Git repository on disk and a KV node as their cache.

use std::path::Path;
use std::process::Command;

use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Programs, Result, eventually, patient_manifest};
use kv_e2e::scenario::SETTLE_WITHIN;
use kv_testkit::free_port;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Child;

use super::{Installed, apply, get, install, kubectl, start};
use crate::long::chart::{CHART, run};

/// Argo CD's CRDs are not packaged with its binary, so these accept any fields.
fn crd(kind: &str, plural: &str) -> String {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.argoproj.io")},
        "spec": {
            "group": "argoproj.io", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": schema}],
        },
    });
    serde_saphyr::to_string(&crd).unwrap()
}

/// Argo CD's settings, and an Application with the KvCluster's name.
fn objects(namespace: &str, repository: &Path) -> Result<[Value; 4]> {
    let metadata = |name: &str| json!({"name": name, "labels": {"app.kubernetes.io/part-of": "argocd"}});
    let settings = json!({
        "resource.customizations.health.kvcluster.io_KvCluster": std::fs::read_to_string(format!("{CHART}/argocd-health.lua"))?,
        // With this default of Argo CD 2, the Application also claims the objects that the operator creates.
        "application.resourceTrackingMethod": "label",
    });
    let destination = json!({"server": "https://kubernetes.default.svc", "namespace": namespace});
    Ok([
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata("argocd-cm"), "data": settings}),
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata("argocd-secret"), "stringData": {"server.secretkey": namespace}}),
        json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "default"},
            "spec": {"sourceRepos": ["*"], "destinations": [destination]}}),
        json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "Application", "metadata": {"name": "shop"}, "spec": {
            "project": "default", "destination": destination,
            "source": {"repoURL": format!("file://{}", repository.display()), "path": ".", "targetRevision": "HEAD"},
            "syncPolicy": {"automated": {"prune": true, "selfHeal": true}},
        }}),
    ])
}

fn start_argocd(namespace: &str, home: &Path) -> Result<[Child; 3]> {
    let binary = install("argocd")?.join("argocd");
    let [cache, port, metrics] = [(); 3].map(|()| free_port().to_string());
    let component = |name: &str, flags: &[&str]| {
        let mut command = tokio::process::Command::new(&binary);
        command.envs([
            ("ARGOCD_BINARY_NAME", name),
            ("ARGOCD_FAKE_IN_CLUSTER", "true"),
            ("ARGOCD_GPG_ENABLED", "false"),
        ]);
        command.envs([("HOME", home), ("TMPDIR", home)]);
        start(command.args(["--loglevel=warn", &format!("--redis=127.0.0.1:{cache}")]).args(flags))
    };
    let mut node = tokio::process::Command::new(Programs::find()?.path("kv-node"));
    let loopback =
        ["--address=127.0.0.1", "--metrics-address=127.0.0.1", "--metrics-port", &metrics, "--port", &port];
    let server = format!("--repo-server=127.0.0.1:{port}");
    Ok([
        start(node.args(["--bind", "127.0.0.1", "--port", &cache]).current_dir(home))?,
        component("argocd-repo-server", &loopback)?,
        component("argocd-application-controller", &[&server, "--metrics-port=0", "-n", namespace])?,
    ])
}

/// Commits the KvCluster, or its removal, and returns the revision.
fn commit(repository: &Path, fields: Option<&Value>) -> Result<String> {
    let git = |arguments: &[&str]| {
        let identity = ["-c", "user.name=test", "-c", "user.email=test@localhost"];
        run(Command::new("git").current_dir(repository).args(identity).args(arguments))
    };
    // Argo CD does not prune an Application that would become empty.
    let other = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "other"}});
    let items: Vec<_> =
        fields.map(|fields| patient_manifest("shop", 1, 1, fields)).into_iter().chain([other]).collect();
    std::fs::write(
        repository.join("shop.json"),
        json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string(),
    )?;
    git(&["init"])?;
    git(&["add", "."])?;
    git(&["commit", "--message=Change the cluster"])?;
    Ok(git(&["rev-parse", "HEAD"])?.trim().to_owned())
}

/// Refreshes the Application, and waits until it is in sync with the revision and has this health.
async fn becomes(namespace: &str, revision: &str, health: &str) -> Result<()> {
    kubectl(&[
        "annotate",
        "--overwrite",
        "-n",
        namespace,
        "application/shop",
        "argocd.argoproj.io/refresh=normal",
    ])?;
    eventually(&format!("the Application is {health}"), SETTLE_WITHIN, async || {
        let status = get(namespace, "application/shop")?["status"].take();
        let found = [&status["sync"]["revision"], &status["sync"]["status"], &status["health"]["status"]];
        Ok(if found == [revision, "Synced", health] { Ok(()) } else { Err(status.to_string()) })
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn argo_cd_reports_each_state_and_prunes_no_volume() -> Result<()> {
    let _crds = Installed::crds(&[crd("Application", "applications"), crd("AppProject", "appprojects")])?;
    let (kind, repository, home) = (Kind::new("argocd").await?, TempDir::new()?, TempDir::new()?);
    let namespace = kind.namespace();
    let mut fields = json!({
        "resources": {"requests": {"cpu": "0.1"}, "limits": {"memory": "128Mi"}},
        "storage": {"volume": {"size": "1Gi", "maxSize": "2Gi"}},
        "tls": {}, "proxy": {"replicas": 1},
    });
    apply(namespace, &objects(namespace, repository.path())?)?;
    let revision = commit(repository.path(), Some(&fields))?;
    let _argocd = start_argocd(namespace, home.path())?;
    let is_healthy = async |revision: &str| {
        becomes(namespace, revision, "Healthy").await?;
        let view: View = serde_json::from_value(get(namespace, "kvcluster/shop")?).unwrap();
        assert!(view.settled(1, 2) && view.holds("UpToDate"), "{}", view.summary());
        Result::Ok(())
    };
    is_healthy(&revision).await?;
    let kept = || {
        kubectl(&[
            "get",
            "-n",
            namespace,
            "pvc/data-shop-0-0",
            "pvc/data-shop-0-1",
            "secret/shop-recovery",
            "-o",
            "jsonpath={..metadata['uid','deletionTimestamp']}",
        ])
    };
    let before = kept()?;

    fields["config"] = json!({"tcp-backlog": 256});
    is_healthy(&commit(repository.path(), Some(&fields))?).await?;
    for (field, value, health) in
        [("state", "Paused", "Suspended"), ("image", "127.0.0.1:1/absent:1", "Degraded")]
    {
        let mut changed = fields.clone();
        changed[field] = json!(value);
        becomes(namespace, &commit(repository.path(), Some(&changed))?, health).await?;
    }
    is_healthy(&commit(repository.path(), Some(&fields))?).await?;
    let history = get(namespace, "application/shop")?["status"]["history"].take();
    assert_eq!(history.as_array().unwrap().len(), 5, "{history}");

    becomes(namespace, &commit(repository.path(), None)?, "Healthy").await?;
    assert_eq!(kubectl(&["get", "-n", namespace, "kvclusters", "-o", "name"])?, "");
    assert_eq!(kept()?, before);
    Ok(())
}
