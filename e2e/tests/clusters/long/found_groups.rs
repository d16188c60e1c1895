//! The cluster finds the key groups that its clients need.

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use redis::{Connection, RedisResult, cmd, pipe};
use serde_json::{Value, json};

/// Parses the YAML at the end of a plan.
pub(crate) fn advised_spec(plan: &str) -> Value {
    serde_saphyr::from_str(plan.split_once("\nspec:\n").expect(plan).1).expect(plan)
}

/// Waits until the advice has been checked and contains `text`.
async fn advice_with(local: &Local, text: &str) -> Result<()> {
    let has = |message: &str| message.contains(text) && !message.contains("not yet checked");
    local
        .wait(text, SETTLE_WITHIN, |view| view.condition("Shardable").is_some_and(|it| has(&it.message)))
        .await
        .map(drop)
}

/// Runs a script that accesses an undeclared key, as Dramatiq does.
fn append(connection: &mut Connection, named: &str, used: &str) -> RedisResult<()> {
    cmd("EVAL").arg("return redis.call('rpush', ARGV[1], 1)").arg(1).arg(named).arg(used).exec(connection)
}

fn work(connection: &mut Connection) -> RedisResult<()> {
    pipe().atomic().hset("rq:job:secret", "a", 1).rpush("rq:queue:default", 1).exec(connection)?;
    append(connection, "dramatiq", "dramatiq:default.msgs")?;
    cmd("EVAL").arg("return redis.call('incr', KEYS[2])").arg(2).arg("").arg("conj:a").exec(connection)?;
    pipe().atomic().incr("cart:{42}", 1).incr("bill:{42}", 1).exec(connection)?;
    cmd("EVAL").arg("return redis.call('keys', 'rl*')").arg(0).exec(connection)?;
    cmd("WATCH").arg("stock:1").exec(connection)?;
    pipe().atomic().incr("order:1", 1).exec(connection)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_groups_that_the_plan_lists_let_a_cluster_grow_and_errors_name_further_ones() -> Result<()> {
    let mut local = Local::up(&patient_manifest("found", 1, 0, &json!({"proxy": {}}))).await?;
    settled(&local, Size { shards: 1, nodes: 1 }).await?;
    let mut connection =
        redis::Client::open(format!("redis://{}", local.proxy().await?))?.get_connection()?;
    (0..3).try_for_each(|_| work(&mut connection))?;
    advice_with(&local, r#"{prefix: "stock:""#).await?;
    let groups: Value = json!([
        {"prefix": "dramatiq"}, {"prefix": "order:"}, {"prefix": "stock:", "hashTag": "order:"},
        {"prefix": "rl"}, {"prefix": "rq:"},
    ]);
    assert_eq!(advised_spec(&local.plan(2).await?), json!({"keyGroups": groups}));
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
async fn one_edit_fixes_the_refused_requests_and_breaks_no_others() -> Result<()> {
    let mut local = Local::up(&patient_manifest("refused", 2, 0, &json!({}))).await?;
    settled(&local, Size { shards: 2, nodes: 1 }).await?;
    let address = local.proxy().await?;
    let connect = |db: u8| redis::Client::open(format!("redis://{address}/{db}"))?.get_connection();
    let script = |keys: [&str; 2]| cmd("EVAL").arg("return 1").arg(2).arg(&keys).exec(&mut connect(0)?);
    let heartbeat = |db| {
        pipe().atomic().sadd("processes", 1).hset("laptop:7:4313e25a11c3", "a", 1).exec(&mut connect(db)?)
    };
    let undeclared = || (0..8).try_for_each(|n| append(&mut connect(0)?, "bull:id", &format!("bull:{n}")));
    let reset =
        || cmd("EVAL").arg("return redis.call('keys', KEYS[1])").arg(1).arg("LIMITS*").exec(&mut connect(0)?);

    // Only the proxy knows that "lock:" relies on hash tags, and only the masters know that "cart:" does.
    script(["lock:{a}", "owner:{a}"])?;
    // Only the masters see undeclared keys. "counter" and "tally:a" are in different slots of one shard.
    let working = || {
        append(&mut connect(0)?, "acct:{a}", "temp:{a}")?;
        cmd("DEL").arg("temp:{a}").exec(&mut connect(0)?)?;
        append(&mut connect(0)?, "counter", "tally:a")
    };
    working()?;
    pipe().set("cart:{a}", 1).set("spring:1", 1).set("spring:2", 1).exec(&mut connect(0)?)?;
    assert!(script(["lock:1", "lock:2"]).unwrap_err().to_string().contains("would separate"));
    script(["once:1", "once:2"]).unwrap_err();
    for _ in 0..3 {
        heartbeat(1).unwrap_err();
        assert!(reset().unwrap_err().to_string().contains(r#"add {prefix: "LIMITS"}"#));
        undeclared().unwrap_err();
        for prefix in ["test", "lock:", "cart:", "temp:", "tally:", "spring:"] {
            script([&format!("{prefix}1"), &format!("{prefix}2")]).unwrap_err();
        }
    }
    advice_with(&local, r#"{prefix: "spring:"}  # 2 keys, "#).await?;
    advice_with(&local, r#"{prefix: "bull:"}"#).await?;
    advice_with(&local, r#"{prefix: "LIMITS"}"#).await?;
    let spec = advised_spec(&local.plan(2).await?);
    let groups = json!([
        {"prefix": "LIMITS"},
        {"prefix": "bull:"}, {"prefix": "counter"}, {"prefix": "tally:", "hashTag": "counter"}, {"prefix": "spring:"},
    ]);
    assert_eq!(spec, json!({"keyGroups": groups, "proxy": {"splitTransactionsFor": {"databases": [1]}}}));
    let carts = || (0..8).try_for_each(|n| append(&mut connect(0)?, "cart:x", &format!("cart:{n}")));
    let warns = || carts().is_err_and(|error| error.to_string().contains("would separate"));
    local.wait("the constraints on the masters", SETTLE_WITHIN, |_| warns()).await?;

    local.apply(&patient_manifest("refused", 2, 0, &spec)).await?;
    settled(&local, Size { shards: 2, nodes: 1 }).await?;
    local.wait("the new proxy settings", SETTLE_WITHIN, |_| heartbeat(1).is_ok()).await?;
    heartbeat(0).unwrap_err();
    undeclared()?;
    reset()?;
    working()?;
    script(["spring:1", "spring:2"])?;
    Ok(script(["lock:{a}", "cart:{a}"])?)
}
