//! `kubectl kv cli`, `logs` and `report`, from a host that can reach only the API server.

use k8s_openapi::api::core::v1::{Event, Secret};
use kube::api::ListParams;
use kv_e2e::cluster::kind::Kind;

use kv_e2e::cluster::{Cluster, Programs, Result, manifest};
use kv_e2e::scenario::{self, Size};
use serde_json::json;
use tokio::process::Command;

const SIZE: Size = Size { shards: 2, nodes: 1 };

/// The output of the plugin, which must succeed.
async fn plugin(kind: &Kind, subcommand: &str, args: &[&str]) -> Result<String> {
    let mut command = Command::new(Programs::find()?.path("kubectl-kv"));
    let output =
        command.args([subcommand, "shop", "--namespace", kind.namespace()]).args(args).output().await?;
    assert!(output.status.success(), "{subcommand} {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_logs_and_a_report_are_one_command_each() -> Result<()> {
    let mut kind = Kind::new("chores").await?;
    let container = json!({"name": "node", "env": [{"name": "TOKEN", "value": "PLANTED-token"}]});
    let rest = json!({
        "tls": {},
        "config": {"slowlog-log-slower-than": "0"},
        "podTemplate": {"metadata": {"annotations": {"note": "PLANTED"}}, "spec": {"containers": [container]}},
    });
    kind.apply(&manifest("shop", SIZE.shards, SIZE.nodes - 1, &rest)).await?;
    scenario::settled(&kind, SIZE).await?;

    assert_eq!(
        plugin(&kind, "cli", &["--", "MSET", "{a}PLANTED", "PLANTED", "{b}PLANTED", "2"]).await?,
        "OK\n"
    );
    assert_eq!(plugin(&kind, "cli", &["--", "GET", "{b}PLANTED"]).await?, "2\n");
    assert_eq!(plugin(&kind, "cli", &["--", "DBSIZE"]).await?, "2\n");
    assert_eq!(plugin(&kind, "cli", &["--node", "shop-1-0", "--", "DBSIZE"]).await?, "1\n");

    let logs = plugin(&kind, "logs", &[]).await?;
    for name in ["shop-0-0 ", "shop-1-0 ", "operator "] {
        assert!(logs.lines().any(|line| line.starts_with(name)), "{name}: {logs}");
    }
    let events = kind.api::<Event>().list(&ListParams::default()).await?.items;
    let reasons: Vec<_> = events.into_iter().filter_map(|event| event.reason).collect();
    assert!(
        !reasons.iter().any(|reason| ["AgreeingOnChange", "InformingNodes"].contains(&&**reason)),
        "{reasons:?}"
    );

    let folder = tempfile::tempdir()?;
    let file = folder.path().join("report.tar.gz");
    plugin(&kind, "report", &["--file", file.to_str().unwrap()]).await?;
    let all = String::from_utf8(Command::new("tar").arg("-xzOf").arg(&file).output().await?.stdout).unwrap();
    let mut secrets = vec!["PLANTED".to_owned(), "PRIVATE KEY".to_owned()];
    for name in ["shop-auth", "shop-control"] {
        let values = kind.api::<Secret>().get(name).await?.data.unwrap().into_values();
        secrets.extend(values.map(|value| String::from_utf8(value.0).unwrap()));
    }
    for line in all.lines() {
        assert!(secrets.iter().all(|secret| !line.contains(secret)), "{line}");
    }
    for kept in
        ["kind: KvCluster", "db0:keys=1", "MSET with 2 arguments", "Founding", "Ready to accept connections"]
    {
        assert!(all.contains(kept), "{kept}: {all}");
    }
    Ok(())
}
