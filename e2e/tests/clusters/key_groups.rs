//! Key group changes that migrate keys, combined with other operations.

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::ledger::route::Access;
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_e2e::store::Store;
use kv_types::slot::key_slot;
use redis::aio::MultiplexedConnection;
use redis::{cmd, pipe};
use serde_json::{Value, json};

const KEYS: usize = 300;

async fn connect(local: &Local) -> Result<MultiplexedConnection> {
    Ok(Access::default().connect(&local.proxy().await?, SETTLE_WITHIN).await?)
}

fn names() -> impl Iterator<Item = String> {
    (0..KEYS / 3).flat_map(|n| [format!("job:{n}"), format!("lock:{{job:{n}}}"), format!("other:{n}")])
}

/// An incompressible value that depends on the key.
fn value(key: &str, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    fastrand::Rng::with_seed(key_slot(key.as_bytes()).into()).fill(&mut value);
    value
}

/// A cluster with [`KEYS`] keys of `bytes` bytes each.
struct Filled {
    local: Local,
    cluster: Value,
    bytes: usize,
}

impl Filled {
    async fn start(shards: usize, bytes: usize, rest: Value) -> Result<Self> {
        let cluster = patient_manifest("shop", shards, 0, &rest);
        let local = Local::up(&cluster).await?;
        settled(&local, Size { shards, nodes: 1 }).await?;
        let mut client = connect(&local).await?;
        for key in names() {
            cmd("SET").arg(&key).arg(value(&key, bytes)).arg(("EX", 9000)).exec_async(&mut client).await?;
        }
        Ok(Self { local, cluster, bytes })
    }

    /// Replaces fields of the spec.
    async fn edit(&mut self, fields: Value) -> Result<()> {
        self.cluster["spec"].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        self.local.apply(&self.cluster).await
    }

    async fn says(&self, kind: &str, words: &str) -> Result<View> {
        let says = |view: &View| view.condition(kind).is_some_and(|one| one.message.contains(words));
        self.local.wait(words, SETTLE_WITHIN, says).await
    }

    async fn check_values(&self) -> Result<()> {
        let mut client = connect(&self.local).await?;
        for key in names() {
            let (found, ttl): (Vec<u8>, i64) = pipe().get(&key).ttl(&key).query_async(&mut client).await?;
            assert!(found == value(&key, self.bytes) && ttl > 0, "{key}");
        }
        Ok(())
    }

    /// Waits for the specified state, and checks that each key exists once and is in the right slot.
    async fn check(&self, is_grouped: bool) -> Result<()> {
        let shards = serde_json::from_value(self.cluster["spec"]["shards"].clone()).unwrap();
        settled(&self.local, Size { shards, nodes: 1 }).await?;
        self.check_values().await?;
        let slot = key_slot(if is_grouped { b"job:" } else { b"job:1" });
        let node = &self.local.processes().await?[0].node;
        assert_eq!(
            self.local.run(node, &["CLUSTER", "KEYSLOT", "lock:{job:1}"]).await?,
            redis::Value::Int(slot.into())
        );
        let mut client = connect(&self.local).await?;
        let purged = async {
            while cmd("DBSIZE").query_async(&mut client).await != Ok(KEYS) {
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(SETTLE_WITHIN, purged).await.expect("each key exists once");
        Ok(())
    }
}

#[tokio::test]
async fn a_change_is_previewed_and_waits_for_enough_memory() -> Result<()> {
    let mut shop = Filled::start(2, 100_000, json!({"config": {"maxmemory": "22mb"}})).await?;
    let preview = shop
        .local
        .cli(&["plan", "--key-groups", "[{prefix: 'job:'}, {prefix: 'lock:', hashTag: '{job:}'}]"])
        .await?;
    println!("{preview}");
    assert!(preview.contains("keys with 9.") && preview.contains("the change would be refused"), "{preview}");
    assert!(!preview.contains("Warning"), "{preview}");
    let preview = shop.local.cli(&["plan", "--key-groups", "[{prefix: 'lock:'}]"]).await?;
    assert!(preview.contains(r#"Warning: 100 keys with the prefix "lock:""#), "{preview}");

    shop.edit(json!({"keyGroups": [{"prefix": "job:"}]})).await?;
    shop.says("Degraded", "spec.keyGroups cannot be applied: shard").await?;
    shop.check_values().await?;
    shop.edit(json!({"config": {"maxmemory": "50mb"}})).await?;
    shop.check(true).await
}

mod long {
    use super::*;

    #[tokio::test]
    async fn blocked_clients_follow_their_keys_while_groups_and_shards_change_in_one_edit() -> Result<()> {
        let mut shop = Filled::start(2, 10, json!({"rebalance": {"batchSlots": 8192}})).await?;
        let mut waiting = Vec::new();
        for number in 0..8 {
            let (mut client, pop) =
                (connect(&shop.local).await?, redis::Cmd::blpop(format!("job:queue:{number}"), 0.0));
            waiting.push(tokio::spawn(async move { pop.query_async::<(String, usize)>(&mut client).await }));
        }
        shop.edit(json!({"shards": 3, "keyGroups": [{"prefix": "job:"}]})).await?;
        shop.check(true).await?;
        let mut client = connect(&shop.local).await?;
        for (number, popped) in waiting.into_iter().enumerate() {
            cmd("RPUSH").arg(format!("job:queue:{number}")).arg(number).exec_async(&mut client).await?;
            assert_eq!(popped.await.unwrap()?.1, number);
        }
        shop.edit(json!({"shards": 2, "keyGroups": []})).await?;
        shop.check(false).await
    }

    #[tokio::test]
    async fn a_half_finished_change_can_be_restored_and_undone() -> Result<()> {
        let store = Store::folder()?;
        let slowly = json!({"maxBytesPerSecond": "1Mi"});
        let mut shop =
            Filled::start(4, 100_000, json!({"backup": store.spec(json!({})), "rebalance": slowly})).await?;
        shop.local.archived().await?;
        shop.edit(json!({"keyGroups": [{"prefix": "job:"}]})).await?;
        let has_moved = |view: &View| {
            view.status
                .shards
                .iter()
                .any(|shard| shard.slots.iter().any(|it| it.ends_with("-4094") || it.ends_with("-8190")))
        };
        shop.local.wait("a migrated staging slot", SETTLE_WITHIN, has_moved).await?;
        shop.edit(json!({"rebalance": {"paused": true}})).await?;
        shop.says("Progressing", "paused").await?;
        shop.says("Progressing", "keys are being migrated").await?;
        shop.check_values().await?;
        shop.local.archived().await?;

        let cluster =
            patient_manifest("copy", 2, 0, &json!({"restore": store.spec(json!({"cluster": "shop"}))}));
        Filled { local: shop.local.beside(&cluster)?, cluster, bytes: shop.bytes }.check(true).await?;

        shop.edit(json!({"keyGroups": [], "rebalance": {}})).await?;
        shop.check(false).await
    }
}
