//! Isolation between proxy clients, with real nodes behind the proxy.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Result, patient_manifest};
use kv_e2e::scenario::{Size, settled};
use redis::{Connection, RedisResult, cmd};
use serde_json::json;

fn connect(url: &str) -> RedisResult<Connection> {
    redis::Client::open(url)?.get_connection()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_mislead_nobody_and_a_narrow_user_notices_no_switchover() -> Result<()> {
    let local = Local::up(&patient_manifest("trust", 1, 1, &json!({"proxy": {}}))).await?;
    let view = settled(&local, Size { shards: 1, nodes: 2 }).await?;
    let address = local.proxy().await?;
    let mut admin = connect(&format!("redis://{address}"))?;

    let master = local.process(view.master(0).unwrap()).await?.port;
    let moved = format!("MOVED 1 127.0.0.1:{master}");
    let mut runs = 0;
    for error in [moved.as_str(), "CLUSTERDOWN The cluster is down", "READONLY You can't write against"] {
        for end in ["return {err=ARGV[1]}", "error({err=ARGV[1]})"] {
            let script = format!("redis.call('incr', KEYS[1]) {end}");
            let reply = cmd("EVAL").arg(script).arg(1).arg("runs").arg(error).exec(&mut admin).unwrap_err();
            assert_eq!(reply.code(), error.split(' ').next(), "{reply}");
            runs += 1;
            assert_eq!(cmd("GET").arg("runs").query::<u32>(&mut admin)?, runs, "{error}");
        }
    }
    for call in ["'cluster', 'keyslot', 'a'", "'asking'", "'readonly'", "'clusterscan', '0'"] {
        cmd("EVAL").arg(format!("redis.pcall({call})")).arg(1).arg("a").exec(&mut admin)?;
        redis::pipe().atomic().set("a", 1).rename("a", "b").exec(&mut admin)?;
    }

    // An invalidation caused by a failed script must not be mistaken for its reply.
    let mut tracking = connect(&format!("redis://{address}?protocol=resp3"))?;
    tracking.set_read_timeout(Some(kv_e2e::scenario::SETTLE_WITHIN))?;
    redis::pipe().cmd("CLIENT").arg(&["TRACKING", "ON"]).get("runs").exec(&mut tracking)?;
    let script = "redis.call('incr', KEYS[1]) redis.call('lpush', KEYS[1], 'x')";
    let failed = cmd("EVAL").arg(script).arg(1).arg("runs").exec(&mut tracking).unwrap_err();
    assert_eq!(failed.code(), Some("WRONGTYPE"), "{failed}");

    let rules = ["SETUSER", "app", "on", ">pw", "~*", "+@read", "+@write", "+eval"];
    for process in local.processes().await? {
        cmd("ACL").arg(&rules).exec(&mut connect(&format!("redis://127.0.0.1:{}", process.port))?)?;
    }
    let mut app = connect(&format!("redis://app:pw@{address}"))?;
    let mut round = move |number: u32| -> RedisResult<()> {
        let mut requests = redis::pipe();
        requests.cmd("MSET").arg(&["a", "1", "b", "2"]).ignore();
        requests.cmd("EVAL").arg("return redis.call('incr', KEYS[1])").arg(1).arg("n");
        assert_eq!(requests.query::<(u32,)>(&mut app)?, (number,));
        Ok(())
    };
    round(1)?;
    static IS_OVER: AtomicBool = AtomicBool::new(false);
    let load =
        tokio::task::spawn_blocking(move || (2..).take_while(|_| !IS_OVER.load(Relaxed)).try_for_each(round));
    let switched = local.switchover(0, None).await;
    IS_OVER.store(true, Relaxed);
    load.await.unwrap()?;
    switched.map(drop)
}
