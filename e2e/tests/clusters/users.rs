//! ACL users on a local cluster: password rotation under load, users created by clients, and users defined in
//! the spec.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::ledger::route::Access;
use kv_e2e::scenario::{self, Size};
use redis::{RedisResult, cmd};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

const ANSWER: Duration = Duration::from_secs(10);

/// A cluster of one shard, and the Secret with its password.
fn with_password(password: &str) -> Value {
    let cluster = patient_manifest(
        "login",
        1,
        2,
        &json!({"auth": {"secretRef": {"name": "login", "key": "redis-password"}}}),
    );
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "login"}, "stringData": {"redis-password": password},
    });
    json!({"apiVersion": "v1", "kind": "List", "items": [secret, cluster]})
}

/// The clients' shared credentials and request results.
#[derive(Default)]
struct Clients {
    /// The passwords given to applications, oldest first.
    passwords: Mutex<Vec<String>>,
    requests: AtomicU64,
    refused: Mutex<Vec<String>>,
    stop: AtomicBool,
}

/// Repeatedly authenticates to every node and writes to the master. `late` is how many rotations behind the
/// application's password is.
async fn work(clients: Arc<Clients>, nodes: Vec<String>, master: String, late: usize) {
    while !clients.stop.load(Ordering::Relaxed) {
        let password = {
            let known = clients.passwords.lock().unwrap();
            known[known.len().saturating_sub(late + 1)].clone()
        };
        for node in &nodes {
            if let Err(error) = request(node, &password, *node == master).await {
                clients.refused.lock().unwrap().push(format!("{node}: {error}"));
            }
            clients.requests.fetch_add(1, Ordering::Relaxed);
        }
        sleep(Duration::from_millis(2)).await;
    }
}

async fn request(node: &str, password: &str, writes: bool) -> RedisResult<()> {
    let access = Access { seeds: Vec::new(), password: Some(password.to_owned()) };
    let mut connection = access.connect(node, ANSWER).await?;
    let command = if writes { cmd("INCR").arg("writes").clone() } else { cmd("PING") };
    command.exec_async(&mut connection).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_is_refused_while_the_password_changes() -> Result<()> {
    let rotations = scenario::number("KV_ROTATIONS", 5)?;
    let mut local = Local::up(&with_password("secret-0")).await?;
    let view = scenario::settled(&local, Size { shards: 1, nodes: 3 }).await?;
    let before = local.processes().await?;
    let address = |name: &str| {
        let process = before.iter().find(|process| process.node == name).unwrap();
        format!("127.0.0.1:{}", process.port)
    };
    let nodes: Vec<_> = view.nodes().map(|node| address(&node.name)).collect();
    let master = address(view.master(0).unwrap());
    let clients = Arc::new(Clients::default());
    clients.passwords.lock().unwrap().push("secret-0".to_owned());
    let tasks: Vec<_> = [0, 0, 1, 2]
        .into_iter()
        .map(|late| tokio::spawn(work(clients.clone(), nodes.clone(), master.clone(), late)))
        .collect();

    let mut seconds = Vec::new();
    for number in 1..=rotations {
        let password = format!("secret-{number}");
        let began = Instant::now();
        local.apply(&with_password(&password)).await?;
        let accepted = join_all(nodes.iter().map(async |node| {
            while request(node, &password, false).await.is_err() {
                sleep(Duration::from_millis(10)).await;
            }
        }));
        timeout(scenario::SETTLE_WITHIN, accepted).await.expect("all nodes accept the new password");
        seconds.push(began.elapsed().as_secs_f64());
        let done = clients.requests.load(Ordering::Relaxed);
        clients.passwords.lock().unwrap().push(password);
        while clients.requests.load(Ordering::Relaxed) < done + 50 {
            sleep(Duration::from_millis(5)).await;
        }
    }
    clients.stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.unwrap();
    }
    let (requests, refused) =
        (clients.requests.load(Ordering::Relaxed), clients.refused.lock().unwrap().clone());
    println!(
        "{rotations} new passwords: on the last node after {:.2} s (median), {:.2} s (longest); {requests} logins, {} refused",
        scenario::median(&seconds),
        seconds.iter().copied().fold(0.0, f64::max),
        refused.len(),
    );
    assert_eq!(refused, Vec::<String>::new());
    let pids = |all: &[kv_e2e::cluster::local::Process]| all.iter().map(|one| one.pid).collect::<Vec<_>>();
    assert_eq!(pids(&local.processes().await?), pids(&before), "no node was restarted");
    Ok(())
}

/// Authenticates to a node and runs a command. Returns the error code, or `OK`.
async fn outcome(port: u16, (user, password): (&str, &str), line: &str) -> String {
    let tried = async {
        let mut connection = Access::default().connect(&format!("127.0.0.1:{port}"), ANSWER).await?;
        cmd("AUTH").arg(user).arg(password).exec_async(&mut connection).await?;
        redis::Cmd::new().arg(line.split(' ').collect::<Vec<_>>()).exec_async(&mut connection).await
    };
    tried.await.map_or_else(|error| error.code().unwrap_or("no answer").to_owned(), |()| "OK".to_owned())
}

/// Waits until a command of a user has this outcome at every node.
async fn everywhere(local: &Local, login: (&str, &str), line: &str, wanted: &str) -> Result<()> {
    let deadline = Instant::now() + scenario::SETTLE_WITHIN;
    let processes = local.processes().await?;
    assert!(!processes.is_empty());
    for process in processes {
        loop {
            let found = outcome(process.port, login, line).await;
            if found == wanted {
                break;
            }
            assert!(
                Instant::now() < deadline,
                "{line} as {} at {}: {found}, not {wanted}",
                login.0,
                process.node
            );
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

/// A cluster whose `default` user is disabled. The user `app` has the ACL rules `rules`, and its password is in the
/// Secret named `secret`. Only the Secret `app` is created.
fn with_app(rules: &str, secret: &str) -> Value {
    let users = json!({"users": [
        {"name": "app", "rules": rules, "passwordsFrom": [{"secretRef": {"name": secret}}]},
        {"name": "default", "rules": "off"},
        {"name": "admin", "rules": "nopass +acl"},
    ]});
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "app"}, "stringData": {"password": "pass"},
    });
    json!({"apiVersion": "v1", "kind": "List", "items": [secret, patient_manifest("ruled", 1, 1, &users)]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_of_the_spec_keeps_its_rules_against_clients_and_wrong_specs() -> Result<()> {
    let (app, rules) = (("app", "pass"), "~app:* +@all -@dangerous");
    let mut local = Local::up(&with_app(rules, "app")).await?;
    let view = scenario::settled(&local, Size { shards: 1, nodes: 2 }).await?;
    let master = local.process(view.master(0).unwrap()).await?.port;
    assert_eq!(outcome(master, app, "SET app:1 x").await, "OK");
    assert_eq!(outcome(master, app, "FLUSHALL").await, "NOPERM");
    assert_eq!(outcome(master, ("default", "any"), "PING").await, "WRONGPASS");

    assert_eq!(outcome(master, ("admin", "any"), "ACL SETUSER app allkeys").await, "OK");
    everywhere(&local, app, "GET other", "NOPERM").await?;

    for (spec, problem) in [
        (
            with_app("~* +@all +nonsense", "app"),
            "spec.users[0].rules of the user app: Error in ACL rule '+nonsense'",
        ),
        (
            with_app(rules, "none"),
            "spec.users[0].passwordsFrom[0].secretRef of the user app: Secret none does not exist",
        ),
    ] {
        local.apply(&spec).await?;
        let says = |view: &View| view.condition("Degraded").is_some_and(|it| it.message.contains(problem));
        local.wait(problem, scenario::SETTLE_WITHIN, says).await?;
        everywhere(&local, app, "PING", "OK").await?;
        everywhere(&local, app, "GET other", "NOPERM").await?;
    }
    local.apply(&with_app("+get", "app")).await?;
    everywhere(&local, app, "PING", "NOPERM").await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn users_that_a_client_makes_at_one_node_belong_to_the_cluster() -> Result<()> {
        let (kept, gone, size) = (("kept", "pass"), ("gone", "pass"), Size { shards: 2, nodes: 3 });
        let mut local = Local::up(&patient_manifest("made", 2, 1, &json!({}))).await?;
        let view = scenario::settled(&local, Size { nodes: 2, ..size }).await?;
        let (first, other) = (view.master(0).unwrap(), view.master(1).unwrap());
        for name in ["kept", "gone"] {
            local.run(first, &["ACL", "SETUSER", name, "on", ">pass", "+ping", "(+get ~app:*)"]).await?;
        }
        everywhere(&local, gone, "PING", "OK").await?;

        local.apply(&patient_manifest("made", 2, 2, &json!({}))).await?;
        scenario::settled(&local, size).await?;
        everywhere(&local, gone, "PING", "OK").await?;

        // The node on which the users were created is replaced, misses a deletion, and returns with its old user
        // table.
        local.freeze(first).await?;
        let replaced = |view: &View| view.master(0).is_some_and(|master| master != first);
        local.wait("another master", scenario::SETTLE_WITHIN, replaced).await?;
        local.run(other, &["ACL", "DELUSER", "gone"]).await?;
        local.kill(first).await?;
        scenario::settled(&local, size).await?;
        everywhere(&local, gone, "PING", "WRONGPASS").await?;

        // After this, the users exist only in the nodes' files.
        assert!(local.stop_operator().await?, "{}", local.log());
        local.start_operator()?;
        scenario::settled(&local, size).await?;
        everywhere(&local, kept, "PING", "OK").await?;
        everywhere(&local, kept, "GET other", "NOPERM").await?;
        everywhere(&local, gone, "PING", "WRONGPASS").await
    }
}
