use std::sync::{Mutex, PoisonError};

use kv_api::AccessUser;
use kv_protocol::control::NodeReport;
use kv_protocol::shard::NodeAddress;
use kv_types::id::{ClusterUid, NodeId};
use kv_types::source::Source;
use serde_json::json;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use super::*;
use crate::execute::probe_all;
use crate::prober::Prober;
use crate::provider::{ErrorType, Login, SightedNode};
use crate::seen::tests::report;

/// A fake node that stores a user table and rejects rules containing `nonsense`.
struct Node {
    number: u8,
    table: Arc<Mutex<Table>>,
    port: u16,
}

impl Node {
    async fn start(number: u8) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let table = Arc::default();
        let served = Arc::clone(&table);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, number, Arc::clone(&served)));
            }
        });
        Self { number, table, port }
    }

    fn id(&self) -> NodeId {
        NodeId::from_bytes([self.number; 20])
    }

    fn table(&self) -> std::sync::MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sighted(&self) -> SightedNode {
        let address = NodeAddress { ip: "127.0.0.1".into(), port: self.port, ..NodeAddress::default() };
        SightedNode {
            ordinal: self.number.into(),
            address: Some(address),
            ..crate::testing::sighted(&format!("a-0-{}", self.number))
        }
    }
}

async fn serve(stream: TcpStream, number: u8, table: Arc<Mutex<Table>>) -> std::io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut read = BufReader::new(read);
    loop {
        let words = crate::testing::read_command(&mut read).await?;
        let answer = {
            let mut table = table.lock().unwrap();
            let words: Vec<_> = words.iter().map(String::as_str).collect();
            let of_json = |text| serde_json::from_str::<Table>(text).unwrap();
            match words[..] {
                [] => return Ok(()),
                ["KV", "USERS"] => json!(*table),
                ["KV", "USERS", "CHECK", new] => {
                    let new = of_json(new);
                    let wrong = new.rules().filter(|(_, rules)| rules.contains("nonsense"));
                    wrong.map(|(name, _)| (name.to_owned(), json!("'nonsense' is no rule"))).collect()
                }
                _ => {
                    if let ["KV", "USERS", new] = words[..] {
                        table.merge(of_json(new));
                    }
                    let id = NodeId::from_bytes([number; 20]);
                    json!(NodeReport { id, users_digest: Some(table.digest()), ..report(1) })
                }
            }
            .to_string()
        };
        write.write_all(format!("${}\r\n{answer}\r\n", answer.len()).as_bytes()).await?;
    }
}

fn user(index: usize, name: &str, rules: &str) -> AccessUser {
    let (name, rules) = (name.to_owned(), rules.to_owned());
    AccessUser { field: format!("spec.users[{index}]"), name, rules, passwords: Vec::new() }
}

async fn exchange(nodes: &[Node], users: Vec<AccessUser>, passwords: Passwords) -> Exchanged {
    let mut prober = Prober::new(ClusterUid("u".into()), "secret".into(), Arc::new(Notify::new()), None);
    prober.follow(&nodes.iter().map(Node::sighted).collect::<Vec<_>>());
    probe_all(prober.handles(), Duration::from_secs(10)).await;
    let peers = nodes.iter().map(|node| Peer {
        name: format!("a-0-{}", node.number),
        version: "1".into(),
        digest: Some(node.table().digest()),
        handle: prober.node(node.id()).unwrap(),
    });
    let access = Access { users, grace_ms: 1000, secrets: String::new() };
    // An engine that has just started.
    let exchange = Exchange {
        has_sites: false,
        access,
        delegated: Delegated { users: Some(Arc::default()), ..Delegated::default() },
        table: Table::default(),
        peers: peers.collect(),
        now_ms: now_ms(),
    };
    exchange.run(passwords).await.unwrap()
}

fn valid(hash: &str) -> Result<Vec<String>, Option<String>> {
    Ok(vec![hash.to_owned()])
}

#[tokio::test]
async fn all_nodes_get_the_users_of_the_spec_and_of_each_other() {
    let nodes = [Node::start(1).await, Node::start(2).await];
    nodes[0].table().change("vault", Some("on".into()), 5).unwrap();
    let users = || vec![user(0, "default", "~*"), user(1, "app", "+get")];
    let found = exchange(&nodes, users(), vec![valid("aa"), valid("bb")]).await;
    assert_eq!(found.problems, Vec::<String>::new());
    let expected = [("app", "on +get #bb"), ("default", "on ~* #aa"), ("vault", "on")];
    for node in &nodes {
        assert_eq!(node.table().rules().collect::<Vec<_>>(), expected);
    }

    // One user is modified manually and another is deleted.
    nodes[1].table().change("app", Some("on +@all".into()), now_ms()).unwrap();
    nodes[1].table().change("vault", None, now_ms()).unwrap();
    exchange(&nodes, users(), vec![valid("aa"), valid("bb")]).await;
    for node in &nodes {
        assert_eq!(node.table().rules().collect::<Vec<_>>(), expected[..2]);
    }
}

#[tokio::test]
async fn what_is_wrong_with_a_user_is_told_and_the_user_goes_on_with_what_it_had() {
    let nodes = [Node::start(1).await, Node::start(2).await];
    let users = |app: &str| vec![user(0, "default", "~*"), user(1, "app", app), user(2, "job", "+get")];
    exchange(&nodes, users("+get"), vec![valid("aa"), valid("bb"), valid("cc")]).await;
    let missing = "spec.users[2].passwordsFrom[0].secretRef of the user job: Secret job does not exist";
    let passwords = vec![valid("dd"), valid("bb"), Err(Some(missing.to_owned()))];
    let found = exchange(&nodes, users("+nonsense"), passwords).await;
    let refused = "spec.users[1].rules of the user app: 'nonsense' is no rule";
    assert_eq!(found.problems, [missing, refused]);
    let expected = [("app", "on +get #bb"), ("default", "on ~* #aa #dd"), ("job", "on +get #cc")];
    for node in &nodes {
        assert_eq!(node.table().rules().collect::<Vec<_>>(), expected);
    }
}

#[tokio::test]
async fn users_and_rules_that_leave_the_spec_are_warned_of_once() {
    let nodes = [Node::start(1).await];
    let users = vec![user(0, "default", "~* +@all -@dangerous"), user(1, "app", "+get")];
    assert_eq!(exchange(&nodes, users, vec![valid("aa"), valid("bb")]).await.removals, [""; 0]);
    let unnamed = || vec![AccessUser { field: "spec.auth".into(), ..user(0, "default", "~* +@all") }];
    let removals = exchange(&nodes, unnamed(), vec![valid("aa")]).await.removals;
    assert!(removals[0].ends_with(": app") && removals[1].contains("has full permissions"), "{removals:?}");
    assert_eq!(exchange(&nodes, unnamed(), vec![valid("cc")]).await.removals, [""; 0]);
}

/// A store with the Secrets `shop-auth` and `app`, which records the names that were read.
#[derive(Default)]
struct Secrets(Mutex<Vec<String>>);

impl ErrorType for Secrets {
    type Error = std::io::Error;
}

impl SecretStore for Secrets {
    async fn secret(&self, name: &str) -> std::io::Result<Option<SecretValues>> {
        self.0.lock().unwrap().push(name.to_owned());
        Ok(match name {
            "shop-auth" => Some([("password".into(), "abc\n".into())].into()),
            "app" => Some([("password".into(), "abc".into()), ("new".into(), Vec::new())].into()),
            _ => None,
        })
    }

    async fn issued_certificate(&self, _: &str) -> std::io::Result<Option<SecretValues>> {
        Ok(None)
    }

    async fn source_credentials(&self, _: &Source) -> std::io::Result<Login> {
        Ok(Login::default())
    }

    fn control_password(&self) -> Option<String> {
        None
    }

    fn proxy_password(&self) -> Option<String> {
        None
    }

    fn note_password(&self, _: &str) {}
}

#[tokio::test]
async fn passwords_are_read_from_secrets_and_missing_ones_are_named() {
    let provider = Secrets::default();
    let text = "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: shop}, spec: {shards: 1, users: [\
                {name: app, passwordsFrom: [{secretRef: {name: app}}]}, \
                {name: a, passwordsFrom: [{secretRef: {name: app, key: new}}]}, \
                {name: b, passwordsFrom: [{secretRef: {name: app}}, {secretRef: {name: app, key: old}}]}, \
                {name: c, passwordsFrom: [{secretRef: {name: none}}]}]}}";
    let access = kv_api::read(text).unwrap().access(Some("shop-auth".into()));
    let found = passwords(&provider, &access).await;
    // The standard SHA-256 test vector for "abc".
    let abc = valid("ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    let wrong = |index: usize, number: usize, name: &str, why: &str| {
        let field = format!("spec.users[{index}].passwordsFrom[{number}].secretRef");
        Err(Some(format!("{field} of the user {name}: {why}")))
    };
    let expected = vec![
        abc.clone(),
        abc,
        wrong(1, 0, "a", "the key new of Secret app is empty"),
        wrong(2, 1, "b", "Secret app has no key old"),
        wrong(3, 0, "c", "Secret none does not exist"),
    ];
    assert_eq!(found, expected);
    let reads = provider.0.lock().unwrap().iter().filter(|name| *name == "app").count();
    assert_eq!(reads, 1, "each Secret is read once");

    let lost = kv_api::read(text).unwrap().access(Some("lost".into()));
    assert_eq!(passwords(&provider, &lost).await[0], Err(None), "the operator makes its own Secret again");
}
