//! The proxy and nodes preserve single-server semantics for scripts on multi-shard clusters, retried blocking
//! reads, and replica reads.

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Result, patient_manifest};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_testkit::until;
use redis::{Connection, Value};
use serde_json::json;

fn connect(address: &str) -> Connection {
    let connection = redis::Client::open(format!("redis://{address}")).unwrap().get_connection().unwrap();
    connection.set_read_timeout(Some(SETTLE_WITHIN)).unwrap();
    connection
}

fn text(value: Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.into_iter().map(text).collect::<Vec<_>>().join(" ")),
        Value::ServerError(error) => format!("-{} {}", error.code(), error.details().unwrap_or_default()),
        Value::Nil => "nil".into(),
        other => redis::from_redis_value(other).unwrap(),
    }
}

/// Sends commands, one per line, in a single write.
fn send(connection: &mut Connection, commands: &str) {
    let words = commands.lines().map(|line| kv_types::directive::split_args(line.as_bytes()).unwrap());
    let bytes: Vec<u8> = words.flat_map(|words| redis::Cmd::new().arg(words).get_packed_command()).collect();
    connection.send_packed_command(&bytes).unwrap();
}

/// The replies to commands, separated by `, `.
fn query(connection: &mut Connection, commands: &str) -> String {
    send(connection, commands);
    commands.lines().map(|_| text(connection.recv_response().unwrap())).collect::<Vec<_>>().join(", ")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_reaches_the_shard_of_its_keys_and_never_takes_it_for_all() -> Result<()> {
    let local = Local::up(&patient_manifest(
        "scripts",
        3,
        0,
        &json!({"keyGroups": [{"prefix": "blog:"}], "proxy": {}}),
    ))
    .await?;
    let view = settled(&local, Size { shards: 3, nodes: 1 }).await?;
    let client = &mut connect(&local.proxy().await?);
    assert_eq!(query(client, "MSET a 1 b 2 c 3\nEVAL 'return #redis.call(\"time\")' 0"), "OK, 2");
    let documents =
        "JSON.MSET {a}j $ [1] {b}j $ [2] {c}j $ [3]\nJSON.MGET {c}j a {a}j {b}j [0]\nDEL {a}j {b}j {c}j";
    assert_eq!(query(client, documents), "OK, [3 nil 1 2], 3");

    for call in [
        "'keys', '*'",
        "'scan', 0, 'match', 'a*'",
        "'dbsize'",
        "'randomkey'",
        "'flushdb'",
        "'flushall'",
        "'info'",
        "'memory', 'stats'",
        "'cluster', 'countkeysinslot', 0",
        "'cluster', 'nodes'",
    ] {
        let reply =
            query(client, &format!("EVAL \"redis.pcall({call}) redis.pcall('del', KEYS[1]) return 1\" 1 a"));
        assert!(
            reply.contains("only one of several shards") && reply.ends_with("made no changes"),
            "{reply}"
        );
    }
    let reply = query(client, "EVAL \"redis.call('incr', 'a') return redis.call('incr', 'b')\" 0");
    assert!(
        reply.contains("non local key")
            && reply.contains("the same hash tag")
            && reply.ends_with("earlier writes were not rolled back"),
        "{reply}"
    );
    assert_eq!(query(client, "MGET a b c"), "[2 2 3]");
    let reply = query(client, "EVAL \"return redis.call('set', KEYS[1], 1)\" 2 '' a");
    assert!(reply.contains("the empty key is in a different slot"), "{reply}");
    assert_eq!(query(client, "EVAL \"return redis.call('cluster', 'keyslot', 'a')\" 1 a"), "15495");

    // The hash tags map to the three shards. The script does not declare its key.
    for tag in ["{a}", "{b}", "{c}", "blog:"] {
        let count = format!("\"return redis.pcall('incr', '{tag}n')\"");
        let pipeline =
            format!("SET {tag}n 1\nEVAL {count} 0\nINCR {tag}n\nEVAL {count} 1 ''\nEVAL {count} 2 '' {tag}n");
        assert_eq!(query(client, &pipeline), "OK, 2, 3, 4, 5");
        assert_eq!(
            query(client, &format!("MULTI\nEVAL {count} 0\nEVAL {count} 0\nEXEC")),
            "OK, QUEUED, QUEUED, [6 7]"
        );
        let clear = "\"return redis.call('del', unpack(redis.call('keys', ARGV[2])))\"";
        assert_eq!(query(client, &format!("EVAL {clear} 0 x {tag}*")), "1");
    }
    let forged = "EVAL \"redis.call('incr', KEYS[1]) return {err='MOVED 1'}\" 1 c\nGET c";
    assert!(query(client, forged).ends_with(", 4"));

    // Malformed requests get the same error as on a single server.
    assert!(!query(client, "OBJECT NOTHING a\nSET a 1").contains("TRYAGAIN"));
    assert!(!query(client, "SCAN -0").starts_with('-'));
    assert!(query(client, "XREAD STREAMS a b 0 0 0").starts_with("-ERR Unbalanced"));
    assert!(query(client, "MULTI\nXGROUP NOTHING a\nDISCARD").starts_with("OK, -ERR unknown subcommand"));

    // A cluster-aware client still gets each master's own keys.
    let own = local.run(view.master(0).unwrap(), &["EVAL", "return redis.call('keys', '*')", "0"]).await?;
    assert_eq!(text(own), "[b]");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_read_keeps_its_place_and_reads_at_replicas_count_as_uses() -> Result<()> {
    let config = json!({"maxmemory": "64mb", "maxmemory-policy": "allkeys-lfu", "lfu-decay-time": "0", "lfu-log-factor": "0"});
    let local = Local::up(&patient_manifest("reads", 1, 1, &json!({"config": config, "proxy": {}}))).await?;
    let view = settled(&local, Size { shards: 1, nodes: 2 }).await?;
    let (proxy, mut nodes) = (local.proxy().await?, local.processes().await?);
    nodes.retain(|process| view.role(&process.node).is_some());
    nodes.sort_by_key(|process| Some(process.node.as_str()) != view.master(0));
    let [master, replica] = &mut [0, 1].map(|index| connect(&format!("127.0.0.1:{}", nodes[index].port)));

    assert_eq!(query(master, "ACL SETUSER reader on nopass ~* +xread\nXADD {s}old 1-1 f v"), "OK, 1-1");
    for (read, key) in [("{s}old {s}none $ $", "{s}old"), ("{s}new +", "{s}new")] {
        let reader = &mut connect(&proxy);
        assert_eq!(query(reader, "AUTH reader any"), "OK");
        send(reader, &format!("XREAD BLOCK 0 STREAMS {read}"));
        until("the read waits", || query(master, "INFO clients").contains("blocked_clients:1"));
        query(master, &format!("MULTI\nCLIENT KILL FLAGS b\nXADD {key} 2-1 f v\nXADD {key} 3-1 f v\nEXEC"));
        assert_eq!(text(reader.recv_response()?), format!("[[{key} [[2-1 [f v]] [3-1 [f v]]]]]"));
    }

    assert_eq!(query(master, "SET hot 1\nSET cold 1\nWAIT 1 0"), "OK, OK, 1");
    assert_eq!(query(replica, "READONLY\nEXISTS cold\nGET hot\nGET hot\nSTRLEN hot"), "OK, 1, 1, 1, 1");
    until("the master counts three uses", || query(master, "OBJECT FREQ hot") == "8");
    assert_eq!(query(master, "OBJECT FREQ cold"), "5");

    let client = &mut connect(&proxy);
    assert_eq!(query(client, "BF.ADD b x\nCLIENT SETINFO LIB-NAME go-redis\nBF.INFO b ITEMS"), "1, OK, [1]");
    Ok(())
}
