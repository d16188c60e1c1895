//! The cluster finds the key groups that its clients need.

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use redis::{Connection, RedisResult, cmd, pipe};
use serde_json::{Value, json};

/// Runs a script that accesses an undeclared key, as Dramatiq does.
fn append(connection: &mut Connection, named: &str, used: &str) -> RedisResult<()> {
    cmd("EVAL").arg("return redis.call('rpush', ARGV[1], 1)").arg(1).arg(named).arg(used).exec(connection)
}

fn work(connection: &mut Connection) -> RedisResult<()> {
    pipe().atomic().hset("rq:job:secret", "a", 1).rpush("rq:queue:default", 1).exec(connection)?;
    append(connection, "dramatiq", "dramatiq:default.msgs")?;
    cmd("EVAL").arg("return redis.call('incr', KEYS[2])").arg(2).arg("").arg("conj:a").exec(connection)?;
    pipe().atomic().incr("cart:{42}", 1).incr("bill:{42}", 1).exec(connection)?;
    cmd("WATCH").arg("stock:1").exec(connection)?;
    pipe().atomic().incr("order:1", 1).exec(connection)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_groups_that_the_plan_lists_let_a_cluster_grow_and_errors_name_further_ones() -> Result<()> {
    let mut local = Local::up(&patient_manifest("found", 1, 0, &json!({"proxy": {}}))).await?;
    settled(&local, Size { shards: 1, nodes: 1 }).await?;
    let mut connection =
        redis::Client::open(format!("redis://{}", local.proxy().await?))?.get_connection()?;
    work(&mut connection)?;
    local.wait("the last prefix", SETTLE_WITHIN, |view| format!("{view:?}").contains("stock:")).await?;
    let plan = local.plan(2).await?;
    let (_, yaml) = plan.split_once("\nspec:\n").expect(&plan);
    let expected = r#"  keyGroups:
    - {prefix: "dramatiq"}
    - {prefix: "order:"}
    - {prefix: "stock:", hashTag: "order:"}
    - {prefix: "rq:"}"#;
    assert_eq!(yaml.trim_end(), expected);

    let groups: Value = json!([
        {"prefix": "dramatiq"}, {"prefix": "order:"}, {"prefix": "stock:", "hashTag": "order:"}, {"prefix": "rq:"},
    ]);
    local.apply(&patient_manifest("found", 2, 0, &json!({"proxy": {}, "keyGroups": groups}))).await?;
    let view = settled(&local, Size { shards: 2, nodes: 1 }).await?;
    assert!(!format!("{view:?}").contains("Shardable"));
    work(&mut connection)?;

    let error = |outcome: RedisResult<()>| outcome.unwrap_err().to_string();
    let renamed = error(cmd("RENAME").arg("rq:a").arg("log:secret").exec(&mut connection));
    assert!(renamed.contains(r#"add {prefix: "log:", hashTag: "rq:"} to spec.keyGroups"#), "{renamed}");
    let queued = error(pipe().atomic().incr("arq:job:1", 1).incr("arq:queue", 1).exec(&mut connection));
    assert!(queued.contains(r#"add {prefix: "arq:"} to spec.keyGroups"#), "{queued}");
    let mut unnamed = (0..).map(|n| append(&mut connection, "bull:mail:id", &format!("bull:mail:{n}")));
    let unnamed = error(unnamed.find(RedisResult::is_err).unwrap());
    assert!(unnamed.contains(r#"add {prefix: "bull:"} to spec.keyGroups"#), "{unnamed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_that_would_be_split_are_listed_and_keys_with_hash_tags_get_no_group() -> Result<()> {
    let shop = |shards| {
        patient_manifest("split", shards, 0, &json!({"proxy": {"transactionsAcrossShards": "Split"}}))
    };
    let mut local = Local::up(&shop(1)).await?;
    settled(&local, Size { shards: 1, nodes: 1 }).await?;
    let connection =
        &mut redis::Client::open(format!("redis://{}", local.proxy().await?))?.get_connection()?;
    pipe().atomic().set("page:a", 1).set("page:b", 1).exec(connection)?;
    pipe().atomic().incr("cart:{7}", 1).incr("cart:{8}", 1).exec(connection)?;
    pipe().atomic().hset("rq:job:1", "a", 1).rpush("rq:queue:default", 1).exec(connection)?;
    local.wait("the last prefix", SETTLE_WITHIN, |view| format!("{view:?}").contains("rq:")).await?;
    let plan = local.plan(2).await?;
    let expected = r#"  keyGroups:
    - {prefix: "rq:"}
# Some keys ("cart:") have different hash tags"#;
    assert!(plan.contains(expected) && !plan.contains("page:"), "{plan}");

    // None of the cross-slot transactions above blocks the slot migration.
    local.apply(&shop(2)).await?;
    settled(&local, Size { shards: 2, nodes: 1 }).await.map(drop)
}
