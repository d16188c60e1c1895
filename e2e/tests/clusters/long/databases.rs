//! Databases through the proxy of a local cluster that grows, loses a master, and shrinks.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use redis::{Commands, Connection};
use serde_json::{Value, json};

const KEYS: usize = 200;

fn shop(shards: usize) -> Value {
    let acknowledge = json!({"mode": "SemiSync", "timeout": "30s"});
    let rebalance = json!({"batchSlots": 8192});
    let spec = json!({"replication": {"acknowledge": acknowledge}, "rebalance": rebalance, "proxy": {}});
    patient_manifest("shop", shards, 1, &spec)
}

fn connect(address: &str, db: usize) -> Connection {
    redis::Client::open(format!("redis://{address}/{db}")).unwrap().get_connection().unwrap()
}

/// Database `db` has the keys `0` to `KEYS + db`, each with the value `db`.
fn check(address: &str) {
    for db in 0..3 {
        let mut client = connect(address, db);
        let keys: BTreeSet<String> = (0..KEYS + db).map(|n| n.to_string()).collect();
        assert_eq!(client.keys::<_, BTreeSet<String>>("*").unwrap(), keys);
        assert_eq!(client.scan::<String>().unwrap().map(|key| key.unwrap()).collect::<BTreeSet<_>>(), keys);
        assert_eq!(redis::cmd("DBSIZE").query::<usize>(&mut client).unwrap(), keys.len());
        assert!(keys.iter().all(|key| client.get::<_, usize>(key).unwrap() == db));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn databases_stay_apart_while_shards_and_masters_change() -> Result<()> {
    let size = |shards| Size { shards, nodes: 2 };
    let mut local = Local::up(&shop(1)).await?;
    settled(&local, size(1)).await?;
    let address = local.proxy().await?.to_string();
    for db in 0..3 {
        let mut client = connect(&address, db);
        (0..KEYS + db).for_each(|n| client.set::<_, _, ()>(n, db).unwrap());
    }

    // Counters go back and forth between two databases while their slots move.
    let stop = std::sync::Arc::new(AtomicBool::new(false));
    let (stopped, mut pair) = (stop.clone(), [connect(&address, 4), connect(&address, 5)]);
    let mover = std::thread::spawn(move || {
        for round in (0..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
            for key in ["a", "b", "c", "d"] {
                let client = &mut pair[round % 2];
                assert_eq!(client.incr::<_, _, usize>(key, 1).unwrap(), round + 1);
                assert!(redis::cmd("MOVE").arg(key).arg(5 - round % 2).query::<bool>(client).unwrap());
            }
            std::thread::sleep(std::time::Duration::from_millis(5)); // paces the writes
        }
    });
    local.apply(&shop(2)).await?;
    let grown = settled(&local, size(2)).await;
    stop.store(true, Ordering::Relaxed);
    mover.join().unwrap();
    let grown = grown?;
    check(&address);

    let mut cache = connect(&address, 7);
    assert_eq!(redis::cmd("RANDOMKEY").query::<Option<String>>(&mut cache)?, None);
    redis::cmd("CONFIG").arg(&["SET", "notify-keyspace-events", "E$"]).exec(&mut cache)?;
    let mut listener = connect(&address, 0);
    let mut events = listener.as_pubsub();
    events.set_read_timeout(Some(SETTLE_WITHIN))?;
    events.subscribe("__keyevent@7__:set")?;
    connect(&address, 6).set::<_, _, ()>("other", 1)?;
    cache.mset::<_, _, ()>(&[("a", 1), ("b", 1)])?;
    let heard: BTreeSet<String> =
        (0..2).map(|_| events.get_message().unwrap().get_payload().unwrap()).collect();
    assert_eq!(heard, ["a".into(), "b".into()].into());
    drop(events);
    let info: String = redis::cmd("INFO").arg("keyspace").query(&mut cache)?;
    assert!(info.contains("db7:keys=2,") && info.contains("db6:keys=1,"), "{info}");
    assert!(redis::cmd("SELECT").arg(16).exec(&mut cache).is_err());
    redis::cmd("FLUSHDB").exec(&mut cache)?;
    assert_eq!(cache.exists::<_, usize>(&["a", "b"])?, 0);

    local.kill(grown.master(1).unwrap()).await?;
    local.wait("a new master", SETTLE_WITHIN, |view| view.epoch(1) > grown.epoch(1)).await?;
    settled(&local, size(2)).await?;
    check(&address);
    local.apply(&shop(1)).await?;
    settled(&local, size(1)).await?;
    check(&address);
    Ok(())
}
