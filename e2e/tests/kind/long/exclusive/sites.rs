//! Two sites in two namespaces, each with its own operator. They reach each other as from another Kubernetes cluster: through
//! `spec.service.external`, with TLS and a user of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::ResourceExt;
use kube::api::{ListParams, PostParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::kind::absent::NoOperator;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::rotation::{Credentials, Target};
use kv_e2e::scenario::SETTLE_WITHIN;
use redis::FromRedisValue;
use redis::aio::MultiplexedConnection;
use serde_json::{Value, json};

use crate::long::chart::{CHART, run};

const NAME: &str = "shop";
const SITES: [&str; 2] = ["eu", "us"];
const LISTS: usize = 50;

/// A namespace with a release of the chart, and a cluster.
struct Site {
    kind: Kind,
    shards: usize,
    spec: Value,
}

impl Site {
    async fn new(kind: Kind, shards: usize) -> Result<Self> {
        let login = json!([{"secretRef": {"name": "link"}}]);
        let spec = json!({
            "service": {"external": {"type": "NodePort"}},
            "tls": {},
            "networkPolicy": {},
            "users": [{"name": "link", "rules": "+sitesync", "passwordsFrom": login}],
        });
        let site = Self { kind, shards, spec };
        let namespace = site.kind.namespace();
        let values = format!("--set=watchNamespace={namespace},crds.install=false,replicas=1");
        run(site.helm("install").args([CHART, &values, "--wait"]))?;
        site.create_secret("link", json!({"password": format!("{:x}", fastrand::u128(..))})).await?;
        Ok(site)
    }

    fn helm(&self, command: &str) -> Command {
        let mut helm = Command::new("helm");
        helm.args([command, "--namespace", self.kind.namespace(), self.kind.namespace()]);
        helm
    }

    async fn create_secret(&self, name: &str, entries: Value) -> Result<()> {
        let secret = serde_json::from_value(json!({"metadata": {"name": name}, "stringData": entries}));
        self.kind.api::<Secret>().create(&PostParams::default(), &secret.unwrap()).await?;
        Ok(())
    }

    async fn secret(&self, name: &str, key: &str) -> Result<String> {
        let entries = self.kind.api::<Secret>().get(name).await?.data.unwrap();
        Ok(String::from_utf8(entries[key].0.clone()).unwrap())
    }

    async fn change(&mut self, change: impl FnOnce(&mut Value)) -> Result<()> {
        let mut spec = self.spec.clone();
        change(&mut spec);
        self.kind.apply(&patient_manifest(NAME, self.shards, 1, &spec)).await?;
        self.spec = spec;
        Ok(())
    }

    /// Waits until the site is reachable externally, and returns a client.
    async fn client(&self) -> Result<Client> {
        let is = |view: &View| view.settled(self.shards, 2) && view.holds("Exposed") && view.holds("Secure");
        self.kind.wait("an exposed cluster", 2 * SETTLE_WITHIN, is).await?;
        let external = &self.kind.kvclusters().get(NAME).await?.data["status"]["external"];
        let start = format!("{}:{}", external["host"].as_str().unwrap(), external["port"]);
        let (ca, password) =
            (self.secret("shop-ca", "ca.crt").await?, self.secret("shop-auth", "password").await?);
        Ok(Client { start, credentials: Credentials { ca, password }, lines: BTreeMap::new() })
    }

    /// Copies another site's Secrets into this namespace. Returns the `spec.sites.peers` entry for that site.
    async fn peer(&self, name: &str, other: &Self) -> Result<Value> {
        let Client { start, credentials, .. } = other.client().await?;
        let password = other.secret("link", "password").await?;
        self.create_secret(name, json!({"username": "link", "password": password})).await?;
        let ca = format!("{name}-ca");
        self.create_secret(&ca, json!({"ca.crt": credentials.ca})).await?;
        Ok(json!({"name": name, "address": start, "secretRef": {"name": name}, "caSecretRef": {"name": ca}}))
    }

    async fn is_in_sync(&self, words: &str) -> Result<()> {
        let says = |view: &View| {
            view.condition("SitesInSync")
                .is_some_and(|one| one.reason == "InSync" && one.message.contains(words))
        };
        self.kind.wait(words, SETTLE_WITHIN, says).await.map(drop)
    }

    async fn pod_uids(&self) -> Result<BTreeSet<String>> {
        Ok(self.kind.pods().await?.iter().filter_map(ResourceExt::uid).collect())
    }

    fn log(&self, selector: &str) -> String {
        let arguments = ["logs", "--tail=60", "--namespace", self.kind.namespace(), "--selector", selector];
        run(Command::new("kubectl").args(arguments)).unwrap_or_else(|error| error.to_string())
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        println!("{}", self.log("kvcluster.io/backup-of"));
        println!("{}", self.log("app.kubernetes.io/component=operator"));
        // Uninstall the release, because its cluster-scoped permissions would outlive the namespace.
        if let Err(error) = run(&mut self.helm("uninstall")) {
            eprintln!("{error}");
        }
    }
}

/// A Redis Cluster client with TLS.
struct Client {
    start: String,
    credentials: Credentials,
    lines: BTreeMap<String, MultiplexedConnection>,
}

impl Client {
    async fn query<T: FromRedisValue>(&mut self, words: &[&str]) -> Result<T> {
        let mut address = self.start.clone();
        loop {
            let mut line = match self.lines.remove(&address) {
                Some(line) => line,
                None => {
                    let name = address.rsplit_once(':').unwrap().0.to_owned();
                    Target { address: address.clone(), name }.connect(&self.credentials).await?.0
                }
            };
            let reply = redis::cmd(words[0]).arg(&words[1..]).query_async(&mut line).await;
            if !reply.as_ref().is_err_and(|error| error.code().is_none()) {
                self.lines.insert(address, line);
            }
            match reply.as_ref().err().and_then(redis::RedisError::redirect_node) {
                Some((master, _)) => address = master.to_owned(),
                None => return Ok(reply?),
            }
        }
    }

    /// The numbers in all lists, sorted.
    async fn numbers(&mut self) -> Result<Vec<usize>> {
        let mut all = Vec::new();
        for list in 0..LISTS {
            all.extend(self.query::<Vec<usize>>(&["LRANGE", &format!("list:{list}"), "0", "-1"]).await?);
        }
        all.sort_unstable();
        Ok(all)
    }
}

/// Writes numbers to the two sites alternately. Returns each acknowledged number and its site.
async fn write(clients: &mut [Client; 2], count: &AtomicUsize, ends: &AtomicBool) -> Vec<(usize, usize)> {
    let mut acknowledged = Vec::new();
    for number in (0..).take_while(|_| !ends.load(Ordering::Relaxed)) {
        let (site, list) = (number % 2, format!("list:{}", number / 2 % LISTS));
        if clients[site].query::<()>(&["RPUSH", &list, &number.to_string()]).await.is_ok() {
            acknowledged.push((number, site));
            count.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_follows_and_switches_over_and_back_without_a_lost_write() -> Result<()> {
    let (eu, us) = (Kind::new("site-eu").await?, Kind::new("site-us").await?);
    let common = NoOperator::begin(&eu).await?;
    let mut sites = [Site::new(eu, 2).await?, Site::new(us, 3).await?];
    for site in &mut sites {
        site.change(|_| {}).await?;
    }
    let mut clients = [sites[0].client().await?, sites[1].client().await?];
    // kube-proxy opens the port a moment after the first pod is ready.
    eventually("a write", SETTLE_WITHIN, async || {
        Ok(Ok(sites[0].client().await?.query::<()>(&["SET", "before", "1"]).await?))
    })
    .await?;

    let active = json!({"self": "eu", "mode": "ActiveActive", "primary": "eu", "peers": []});
    let refusal = sites[0].change(|spec| spec["sites"] = active).await.unwrap_err();
    assert!(refusal.to_string().contains("cannot be changed to or from ActiveActive"), "{refusal}");

    let pods = [sites[0].pod_uids().await?, sites[1].pod_uids().await?];
    for own in 0..2 {
        let peer = sites[own].peer(SITES[1 - own], &sites[1 - own]).await?;
        let field = json!({"self": SITES[own], "primary": "eu", "peers": [peer]});
        sites[own].change(|spec| spec["sites"] = field).await?;
    }
    for (field, value, words) in [("self", "us", "must differ"), ("primary", "asia", "name of a peer")] {
        let refusal = sites[0].change(|spec| spec["sites"][field] = json!(value)).await.unwrap_err();
        assert!(refusal.to_string().contains(words), "{refusal}");
    }
    sites[1].is_in_sync("is the standby in site epoch 1;").await?;
    assert_eq!(clients[1].query::<u8>(&["GET", "before"]).await?, 1);

    let (count, ends) = (AtomicUsize::new(0), AtomicBool::new(false));
    let more_writes = async || {
        let wanted = count.load(Ordering::Relaxed) + 200;
        let has =
            async || Ok((count.load(Ordering::Relaxed) >= wanted).then_some(()).ok_or_else(String::new));
        eventually("acknowledged writes", SETTLE_WITHIN, has).await
    };
    let switch = async {
        for (epoch, to) in [(2, 1), (3, 0)] {
            more_writes().await?;
            for site in &mut sites {
                site.change(|spec| spec["sites"]["primary"] = json!(SITES[to])).await?;
            }
            sites[to].is_in_sync(&format!("is the primary in site epoch {epoch};")).await?;
            sites[1 - to].is_in_sync(&format!("is the standby in site epoch {epoch};")).await?;
        }
        more_writes().await
    };
    let switch = async {
        let outcome = switch.await;
        ends.store(true, Ordering::Relaxed);
        outcome
    };
    let (writes, outcome) = tokio::join!(write(&mut clients, &count, &ends), switch);
    outcome?;

    let changes = writes.windows(2).filter(|pair| pair[0].1 != pair[1].1).count();
    assert_eq!(changes, 2, "both sites have taken writes at one time");
    let numbers = clients[0].numbers().await?;
    assert!(numbers.is_sorted_by(|one, next| one < next), "a write is there twice");
    let lost = writes.iter().filter(|(number, _)| numbers.binary_search(number).is_err()).count();
    assert_eq!(lost, 0, "of {} writes", writes.len());
    eventually("equal data", SETTLE_WITHIN, async || {
        let found = sites[1].client().await?.numbers().await?;
        Ok(if found == numbers { Ok(()) } else { Err(format!("{} of {}", found.len(), numbers.len())) })
    })
    .await?;
    assert_eq!([sites[0].pod_uids().await?, sites[1].pod_uids().await?], pods, "a node has restarted");
    println!("{} writes, none lost", writes.len());
    drop(sites);
    common.end().await
}

/// Changes to an active-active cluster that the API server must reject, with the expected error text.
fn forbidden_changes() -> [(&'static str, Value, &'static str); 7] {
    let alone = |own: &str| json!({"self": own, "mode": "ActiveActive", "primary": "eu", "peers": []});
    let peer = json!({"name": "us", "address": "us.example:6379", "secretRef": {"name": "us"}});
    [
        ("sites", Value::Null, "spec.sites.mode cannot be changed to or from"),
        (
            "sites",
            json!({"self": "eu", "mode": "Standby", "primary": "eu", "peers": [peer]}),
            "spec.sites.mode cannot be changed to or from",
        ),
        ("sites", alone("ap"), "spec.sites.self cannot be changed with"),
        ("keyGroups", json!([{"prefix": "rq:"}]), "spec.keyGroups cannot be changed with"),
        ("config", json!({"databases": "4"}), "spec.config.databases cannot be changed with"),
        (
            "restore",
            json!({"policy": "IfArchiveExists", "store": {"url": "s3://backups/kv"}}),
            "spec.restore.policy must be Required with",
        ),
        (
            "storage",
            json!({"volume": {"size": "1Gi"}, "tiering": {}}),
            "spec.storage.tiering cannot be used with",
        ),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn active_active_sites_both_take_writes_and_become_equal() -> Result<()> {
    const ROUNDS: usize = 200;
    let (eu, us) = (Kind::new("active-eu").await?, Kind::new("active-us").await?);
    let common = NoOperator::begin(&eu).await?;
    let mut sites = [Site::new(eu, 2).await?, Site::new(us, 3).await?];
    for (site, name) in sites.iter_mut().zip(SITES) {
        let field = json!({"self": name, "mode": "ActiveActive", "primary": "eu", "peers": []});
        site.change(|spec| spec["sites"] = field).await?;
    }
    for (field, value, words) in forbidden_changes() {
        let change = |spec: &mut Value| match value {
            Value::Null => _ = spec.as_object_mut().unwrap().remove(field),
            value => spec[field] = value,
        };
        let refusal = sites[0].change(change).await.unwrap_err();
        assert!(refusal.to_string().contains(words), "{field}: {refusal}");
    }

    // Each site writes before it knows of the other. kube-proxy opens the port a moment after the first pod is ready.
    for (site, name) in sites.iter().zip(SITES) {
        site.client().await?;
        eventually("a write", SETTLE_WITHIN, async || {
            Ok(Ok(site.client().await?.query::<()>(&["SADD", "before", name]).await?))
        })
        .await?;
    }
    let pods = [sites[0].pod_uids().await?, sites[1].pod_uids().await?];
    for own in 0..2 {
        let peer = sites[own].peer(SITES[1 - own], &sites[1 - own]).await?;
        sites[own].change(|spec| spec["sites"]["peers"] = json!([peer])).await?;
    }
    for own in 0..2 {
        sites[own].is_in_sync(&format!("it is lagging behind {}", SITES[1 - own])).await?;
    }

    let mut clients = [sites[0].client().await?, sites[1].client().await?];
    let refusal = clients[1].query::<()>(&["RPUSH", "list:0", "0"]).await.unwrap_err();
    assert!(refusal.to_string().contains("the site 'eu'"), "{refusal}");
    for round in 0..ROUNDS {
        let (key, number) = (round % LISTS, round.to_string());
        clients[0].query::<()>(&["RPUSH", &format!("list:{key}"), &number]).await?;
        for (client, name) in clients.iter_mut().zip(SITES) {
            client.query::<()>(&["INCR", &format!("counter:{key}")]).await?;
            client.query::<()>(&["HSET", &format!("hash:{key}"), &format!("{name}:{round}"), "1"]).await?;
            client.query::<()>(&["SET", &format!("string:{key}"), &format!("{name}:{round}")]).await?;
        }
    }
    eventually("equal data", SETTLE_WITHIN, async || {
        let mut strings = Vec::new();
        for site in &sites {
            let (mut client, mut counts, mut own) = (site.client().await?, Vec::new(), Vec::<String>::new());
            for key in 0..LISTS {
                counts.push(client.query::<usize>(&["GET", &format!("counter:{key}")]).await?);
                counts.push(client.query(&["HLEN", &format!("hash:{key}")]).await?);
                own.push(client.query(&["GET", &format!("string:{key}")]).await?);
            }
            let (before, numbers) =
                (client.query::<usize>(&["SCARD", "before"]).await?, client.numbers().await?);
            if before != 2
                || counts != [2 * ROUNDS / LISTS; 2 * LISTS]
                || !numbers.iter().copied().eq(0..ROUNDS)
            {
                return Ok(Err(format!(
                    "{before} earlier members, {} items, counts {counts:?}",
                    numbers.len()
                )));
            }
            strings.push(own);
        }
        Ok(if strings[0] == strings[1] { Ok(()) } else { Err(format!("{strings:?}")) })
    })
    .await?;
    assert_eq!([sites[0].pod_uids().await?, sites[1].pod_uids().await?], pods, "a node has restarted");
    drop(sites);
    common.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_replicator_reports_from_its_own_container_while_backups_fail() -> Result<()> {
    let mut kind = Kind::new("replicator").await?;
    let entries = json!({"AWS_ACCESS_KEY_ID": "none", "AWS_SECRET_ACCESS_KEY": "none"});
    let secret = serde_json::from_value(json!({"metadata": {"name": "store"}, "stringData": entries}));
    kind.api::<Secret>().create(&PostParams::default(), &secret.unwrap()).await?;
    let store = json!({"url": "s3://backups", "endpoint": "http://127.0.0.1:1", "credentials": {"secretRef": {"name": "store"}}});
    let resources = json!({"limits": {"memory": "100Mi"}});
    let sites =
        json!({"self": "eu", "mode": "ActiveActive", "primary": "eu", "peers": [], "resources": resources});
    // The backup container cannot start with this limit.
    let backup = json!({"store": store, "resources": {"limits": {"memory": "1Mi"}}});
    kind.apply(&patient_manifest(NAME, 1, 0, &json!({"tls": {}, "sites": sites, "backup": backup}))).await?;
    let is_independent = |view: &View| {
        view.holds("SitesInSync")
            && view.condition("Restorable").is_some_and(|one| one.reason == "BackupNotRunning")
    };
    kind.wait("a replicator without a backup container", 2 * SETTLE_WITHIN, is_independent).await?;
    let pods = kind.api::<Pod>().list(&ListParams::default().labels("kvcluster.io/backup-of")).await?;
    let replicator = json!(pods.items[0].spec.as_ref().unwrap().containers[1]);
    assert_eq!([&replicator["name"], &replicator["resources"]["limits"]["memory"]], ["replicator", "100Mi"]);
    Ok(())
}
