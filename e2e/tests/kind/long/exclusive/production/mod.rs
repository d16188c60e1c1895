//! A cluster with TLS, proxies, tiering, a key group, backups and a standby site, through an upgrade and a soak test.

mod growth;
mod soak;
mod upgrade;

use std::process::Stdio;
use std::time::Duration;

use k8s_openapi::api::core::v1::{LimitRange, Pod, Secret};
use kube::ResourceExt;
use kube::api::{ListParams, PostParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, info_number, manifest};
use kv_e2e::large_data::client::{GROUP, rows};
use kv_e2e::scenario::SETTLE_WITHIN;
use serde_json::{Value, from_value, json};

use crate::long::backup::s3::S3;
use crate::long::backup::{archived, query};

const HEAL_WITHIN: Duration = Duration::from_secs(900);

/// Messages of nodes that exit on purpose. A force-deleted pod can still hold the volume's lock when its replacement starts, and a
/// master with a failed disk exits once it has been replaced.
const EXPECTED_EXITS: [&str; 2] = ["another kv-node is using", "cannot store its new role"];

/// A KvCluster in its own namespace, in which every container has a memory limit.
struct Site {
    kind: Kind,
    spec: Value,
}

impl Site {
    async fn new(purpose: &str, password: &str) -> Result<Self> {
        let spec = json!({
            "shards": 1,
            "replicasPerShard": 0,
            "storage": {"volume": {"size": "8Gi", "retention": "Delete"}, "tiering": {}},
            "resources": {"limits": {"memory": "256Mi"}},
            "config": {"auto-aof-rewrite-min-size": "8mb"},
            "keyGroups": [{"prefix": GROUP}],
            "proxy": {"replicas": 1},
            // Plaintext is allowed because the test clients do not support TLS.
            "tls": {"plaintext": "Allow"},
            "auth": {"secretRef": {"name": "shop-auth"}},
        });
        let site = Self { kind: Kind::new(purpose).await?, spec };
        // Without a CPU request, a pod gets almost no CPU time on a busy host.
        let limits =
            json!([{"type": "Container", "default": {"memory": "256Mi"}, "defaultRequest": {"cpu": "100m"}}]);
        let range = from_value(json!({"metadata": {"name": "memory"}, "spec": {"limits": limits}})).unwrap();
        site.kind.api::<LimitRange>().create(&PostParams::default(), &range).await?;
        site.create_secret("shop-auth", json!({"password": password})).await?;
        Ok(site)
    }

    async fn create_secret(&self, name: &str, entries: Value) -> Result<()> {
        let secret = from_value(json!({"metadata": {"name": name}, "stringData": entries})).unwrap();
        self.kind.api::<Secret>().create(&PostParams::default(), &secret).await?;
        Ok(())
    }

    /// Replaces top-level fields of the spec, and applies it.
    async fn set(&mut self, fields: &Value) -> Result<()> {
        self.spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        self.kind.apply(&manifest("shop", 1, 0, &self.spec)).await
    }

    async fn connect(&mut self, own: &str, name: &str, other: &Self) -> Result<()> {
        let ca = other.kind.api::<Secret>().get("shop-ca").await?.data.unwrap().remove("ca.crt").unwrap();
        self.create_secret("peer-ca", json!({"ca.crt": String::from_utf8(ca.0).unwrap()})).await?;
        let peer = json!({
            "name": name,
            "address": format!("shop.{}.svc.cluster.local:6379", other.kind.namespace()),
            "secretRef": {"name": "shop-auth"},
            "caSecretRef": {"name": "peer-ca"},
        });
        self.set(&json!({"sites": {"self": own, "primary": "eu", "peers": [peer]}})).await
    }

    /// Waits until the cluster has its specified size, and these conditions are true.
    async fn settled(&self, conditions: &[&str]) -> Result<View> {
        let number = |path| self.spec.pointer(path).and_then(Value::as_u64).unwrap_or(0) as usize;
        let shards = number("/shards").max(number("/autoscaling/shards/min"));
        let is_settled = |view: &View| {
            view.settled(shards, number("/replicasPerShard") + 1)
                && view.proxy(number("/proxy/replicas")).is_some()
                && ["UpToDate"].iter().chain(conditions).all(|condition| view.holds(condition))
        };
        self.kind.wait(&format!("a settled cluster with {conditions:?}"), HEAL_WITHIN, is_settled).await
    }

    /// The pods that the operator has created.
    async fn pods(&self) -> Result<Vec<Pod>> {
        let selector = ListParams::default().labels("app.kubernetes.io/instance=shop");
        Ok(self.kind.api::<Pod>().list(&selector).await?.items)
    }

    /// Runs `kv-e2e large-data` through the proxy.
    async fn dataset(&self, action: &str, megabytes: usize) -> Result<()> {
        let line = ["/kv-e2e", "large-data", "--address=shop-proxy:6379", "--password-file=/auth/password"];
        let mut command = self.kind.client_command(&line).await?;
        let output =
            command.args([action, &rows(megabytes).to_string()]).stdin(Stdio::null()).output().await?;
        assert!(output.status.success(), "{action} in {}: {output:?}", self.kind.namespace());
        Ok(())
    }
}

/// Both sites, their object store, and the data that they must keep.
struct Production {
    primary: Site,
    standby: Site,
    s3: S3,
    password: String,
    megabytes: usize,
    stock: String,
    oom_kills: u64,
}

impl Production {
    /// Creates and fills both sites. `fields` replace those of the primary's spec.
    async fn start(purpose: &str, megabytes: usize, fields: &Value) -> Result<Self> {
        let (password, oom_kills) = (format!("{:032x}", fastrand::u128(..)), oom_kills()?);
        let mut primary = Site::new(&format!("{purpose}-eu"), &password).await?;
        let mut standby = Site::new(&format!("{purpose}-us"), &password).await?;
        let s3 = S3::start(&primary.kind).await?;
        (primary.spec["backup"], primary.spec["podTemplate"]) = s3.introduce(&primary.kind).await?;
        primary.spec["backup"]["schedule"] = json!({"cron": "*/10 * * * *"});
        primary.spec["backup"]["retention"] = json!("20m");
        (primary.spec["shards"], primary.spec["replicasPerShard"]) = (json!(2), json!(2));
        primary.spec["replication"] = json!({"acknowledge": {"mode": "Quorum", "timeout": "10s"}});
        primary.spec["proxy"] = json!({"replicas": 2});
        primary.set(fields).await?;
        standby.set(&json!({"replicasPerShard": 1, "failover": {"downAfter": "15s"}})).await?;
        primary.settled(&[]).await?;
        standby.settled(&[]).await?;
        let stock = primary.kind.stock(true).await?;
        primary.dataset("fill", megabytes).await?;
        primary.connect("eu", "us", &standby).await?;
        standby.connect("us", "eu", &primary).await?;

        let production = Self { primary, standby, s3, password, megabytes, stock, oom_kills };
        production.healthy().await?;
        let mut cold_bytes = 0;
        for node in ["shop-0-0", "shop-1-0"] {
            cold_bytes +=
                info_number(&production.primary.kind.info(node).await?, "tiering_cold_bytes").unwrap();
        }
        assert!(cold_bytes > 0, "the data must exceed the memory");
        Ok(production)
    }

    fn sites(&self) -> [&Site; 2] {
        [&self.primary, &self.standby]
    }

    /// Waits until both sites are healthy, and returns the primary's status. Fails if any process has crashed or
    /// was OOM-killed.
    async fn healthy(&self) -> Result<View> {
        self.standby.settled(&["SitesInSync"]).await?;
        let view = self.primary.settled(&["SitesInSync", "Restorable"]).await?;
        assert_eq!(oom_kills()?, self.oom_kills, "a process was OOM-killed");
        for site in self.sites() {
            for pod in site.pods().await? {
                let statuses =
                    pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
                for exit in statuses.filter_map(|status| status.last_state.as_ref()?.terminated.as_ref()) {
                    let is_expected = |log: &String| EXPECTED_EXITS.iter().any(|reason| log.contains(reason));
                    assert!(
                        exit.exit_code == 137 || exit.message.as_ref().is_some_and(is_expected),
                        "{} crashed: {exit:?}",
                        pod.name_any()
                    );
                }
            }
        }
        Ok(view)
    }

    /// Checks the data that was written at the start.
    async fn verify(&self, site: &Site) -> Result<()> {
        assert_eq!(site.kind.stock(false).await?, self.stock, "{}", site.kind.namespace());
        site.dataset("verify", self.megabytes).await
    }

    /// Checks that the standby and a restored cluster have the initial data, and as many keys as the primary.
    /// All writers must have stopped.
    async fn verify_copies(&self) -> Result<()> {
        archived(&self.primary.kind).await?;
        let mut restored = Site::new("restored", &self.password).await?;
        let (mut restore, template) = self.s3.introduce(&restored.kind).await?;
        restore["cluster"] = json!("shop");
        restored.set(&json!({"restore": restore, "podTemplate": template})).await?;
        restored.settled(&["Restored"]).await?;
        let keys = query(&self.primary.kind, "DBSIZE")?;
        for site in [&self.standby, &restored] {
            eventually(&format!("{keys} keys in {}", site.kind.namespace()), SETTLE_WITHIN, async || {
                let found = query(&site.kind, "DBSIZE")?;
                Ok(if found == keys { Ok(()) } else { Err(found) })
            })
            .await?;
            self.verify(site).await?;
        }
        self.healthy().await.map(drop)
    }
}

/// The kernel's count of OOM kills. Unlike pod statuses, it includes pods that have been replaced since.
fn oom_kills() -> Result<u64> {
    let counters = std::fs::read_to_string("/proc/vmstat")?;
    Ok(counters.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).unwrap())
}
