//! Live migration from a running Redis to a local cluster, under write load.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::time::Duration;

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::view::{Node, Shard, View};
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{self, Size};
use kv_e2e::turnover::{self, Route, Server, Writer};
use kv_testkit::Process;
use kv_testkit::peers::{self, Peer};
use kv_types::slot::SlotSet;
use serde_json::{Value, json};

const NAME: &str = "adopted";
const NODES: usize = 2;
const SIZE: Size = Size { shards: 1, nodes: NODES };
const KEYS: u64 = 100_000;
const WITHIN: Duration = Duration::from_secs(60);

/// Starts a Redis or Valkey server that requires a password.
fn start_source(program: &str, more: &[&str]) -> Process {
    Process::other(program, &[&["--requirepass", "closed", "--repl-diskless-sync-delay", "0"], more].concat())
}

fn connect(port: u16, password: Option<&str>) -> redis::RedisResult<redis::Connection> {
    let password = password.map(|password| format!(":{password}@")).unwrap_or_default();
    let client = redis::Client::open(format!("redis://{password}127.0.0.1:{port}"))?;
    client.get_connection_with_timeout(WITHIN)
}

/// The cutover route from a source server to the cluster's nodes.
async fn route(source: &Process, local: &Local) -> Result<Route> {
    let address = |port: u16| format!("127.0.0.1:{port}");
    let source = Server { address: address(source.port), password: Some("closed".into()) };
    // Only running nodes are listed, and any of them may be the master at the end.
    let answers = |node: &&Node| node.id.is_some();
    local.wait("all nodes run", WITHIN, |view| view.nodes().filter(answers).count() == NODES).await?;
    let nodes = local.processes().await?.into_iter();
    let nodes: Vec<_> = nodes.map(|node| Server { address: address(node.port), password: None }).collect();
    assert_eq!(nodes.len(), NODES);
    Ok(Route { slots: SlotSet::all(), source, nodes })
}

fn spec(source: Option<Value>) -> Value {
    patient_manifest(
        NAME,
        SIZE.shards,
        NODES - 1,
        &source.map_or(json!({}), |source| json!({"source": source})),
    )
}

fn alone(redis: &Process) -> Value {
    json!({"host": "127.0.0.1", "port": redis.port, "secretRef": {"name": "old"}})
}

/// Waits for the cluster to report that the source's password is missing, then provides it.
async fn put_secret(local: &Local) -> Result<()> {
    let told = |view: &View| view.condition("Degraded").is_some_and(|it| it.message.contains("secretRef"));
    local.wait("the missing secret is named", WITHIN, told).await?;
    let folder = local.dir().join("secrets/old");
    std::fs::create_dir_all(&folder)?;
    Ok(std::fs::write(folder.join("password"), "closed\n")?)
}

/// Whether every shard is replicating from its source with little lag.
fn follows(view: &View) -> bool {
    let reason = view.condition("Adopting").map(|it| it.reason.as_str());
    let near = |shard: &Shard| {
        let lag = shard.source.as_ref().and_then(|source| source.lag_bytes);
        lag.is_some_and(|bytes| bytes < 1 << 20)
    };
    reason == Some("FollowingSource") && view.status.shards.iter().all(near)
}

/// Removes `spec.source`, and verifies the writes acknowledged by both sides.
async fn cut_over(
    local: &mut Local,
    routes: &[Route],
    mut expected: BTreeMap<String, u64>,
    writer: Writer,
) -> Result<()> {
    local.apply(&spec(None)).await?;
    let is_over = |view: &View| view.condition("Adopting").is_none() && view.settled(SIZE.shards, NODES);
    local.wait("the cluster is one of its own", WITHIN, is_over).await?;
    let outcome = writer.finish(WITHIN)?;
    expected.extend(outcome.kept);
    println!("adopted {} keys; no write was taken for {:?} at the cut-over", expected.len(), outcome.gap);
    let missing = turnover::missing(routes, &expected)?;
    assert!(missing.is_empty(), "{} are lost, first of all {}", missing.len(), missing[0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redis_is_taken_over_under_writes_and_nothing_is_lost() -> Result<()> {
    for Peer { program, .. } in peers::all() {
        println!("{}", program.display());
        let redis = start_source(program.to_str().unwrap(), &[]);
        let mut local = Local::up(&spec(Some(alone(&redis)))).await?;
        put_secret(&local).await?;

        let routes = vec![route(&redis, &local).await?];
        let expected = turnover::fill(&routes, KEYS)?;
        let writer = Writer::start(routes.clone());
        let view = local.wait("it follows", WITHIN, follows).await?;
        assert!(!view.ready() && !view.holds("Degraded"), "{}", view.summary());

        // A standalone server's stream can contain commands that a cluster would reject from clients.
        let mut connection = connect(redis.port, Some("closed")).unwrap();
        for line in
            ["RPUSH sorted:from 1 2", "MSET by:1 2 by:2 1", "SORT sorted:from BY by:* STORE sorted:to"]
        {
            let mut words = line.split(' ');
            let () = redis::cmd(words.next().unwrap())
                .arg(words.collect::<Vec<_>>())
                .query(&mut connection)
                .unwrap();
        }

        // Killing the master loses nothing, because another node takes over replication from the source.
        // Without a complete copy at the replica, the shard would wait for the master.
        local.wait("the replica has a copy", WITHIN, |view| view.status.ready == "2/2").await?;
        let master = view.master(0).expect("a master").to_owned();
        local.kill(&master).await?;
        let moved = |view: &View| view.master(0).is_some_and(|now| now != master) && follows(view);
        local.wait("another node follows", WITHIN, moved).await?;
        local.wait("both are in sync", WITHIN, |view| view.status.ready == "2/2").await?;
        cut_over(&mut local, &routes, expected, writer).await?;
        let sorted = local.processes().await?.into_iter().filter_map(|node| {
            let mut connection = connect(node.port, None).ok()?;
            redis::cmd("LRANGE").arg(&["sorted:to", "0", "-1"]).query::<Vec<String>>(&mut connection).ok()
        });
        assert_eq!(sorted.collect::<Vec<_>>(), [["2", "1"]], "the master has it");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_source_is_refused_by_a_cluster_that_has_data() -> Result<()> {
    let redis = start_source("redis-server", &[]);
    let mut local = Local::up(&spec(None)).await?;
    let view = scenario::settled(&local, SIZE).await?;
    let port = local.process(view.master(0).expect("a master")).await?.port;
    let () = redis::cmd("SET").arg("ours").arg(1).query(&mut connect(port, None)?)?;
    local.apply(&spec(Some(alone(&redis)))).await?;
    let told = |view: &View| view.condition("Degraded").is_some_and(|it| it.reason == "SourceRefused");
    let view = local.wait("the source is refused", WITHIN, told).await?;
    assert!(view.ready(), "{}", view.summary());
    let kept: Option<u64> = redis::cmd("GET").arg("ours").query(&mut connect(port, None)?)?;
    assert_eq!(kept, Some(1));
    local.apply(&spec(None)).await?;
    scenario::settled(&local, SIZE).await?;
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_source_that_speaks_tls_is_taken_over_from() -> Result<()> {
        // A self-signed certificate, which is common, acts as its own CA. It also serves as the node's
        // certificate.
        let signed = rcgen::generate_simple_self_signed(["old.example".to_owned()]).expect("a certificate");
        let folder = tempfile::tempdir()?;
        let file = |name: &str| folder.path().join(name).display().to_string();
        std::fs::write(file("tls.crt"), signed.cert.pem())?;
        std::fs::write(file("tls.key"), signed.signing_key.serialize_pem())?;
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let (certificate, key, tls_port) = (file("tls.crt"), file("tls.key"), port.to_string());
        let args = ["--tls-port", &tls_port, "--tls-cert-file", &certificate, "--tls-key-file", &key];
        let redis =
            start_source("redis-server", &[&args[..], &["--tls-ca-cert-file", &certificate]].concat());

        let mut source = alone(&redis);
        source["port"] = port.into();
        source["tls"] = json!({"secretRef": {"name": "old-tls"}});
        let mut local = Local::up(&spec(Some(source))).await?;
        put_secret(&local).await?;
        let told =
            |view: &View| view.condition("Degraded").is_some_and(|it| it.message.contains("tls.secretRef"));
        local.wait("the missing certificates are named", WITHIN, told).await?;
        let secret = local.dir().join("secrets/old-tls");
        std::fs::create_dir_all(&secret)?;
        for (from, to) in [("tls.crt", "ca.crt"), ("tls.key", "tls.key"), ("tls.crt", "tls.crt")] {
            std::fs::copy(file(from), secret.join(to))?;
        }

        let routes = vec![route(&redis, &local).await?];
        let expected = turnover::fill(&routes, KEYS)?;
        let writer = Writer::start(routes.clone());
        local.wait("it follows", WITHIN, follows).await?;
        cut_over(&mut local, &routes, expected, writer).await
    }
}
