//! Through the proxy, pub/sub and configuration behave as on a single server, even while masters and shards
//! change.

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::until;
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_testkit::short_or_long;
use kv_types::slot::{even_share, key_slot};
use redis::{Connection, FromRedisValue, cmd};
use serde_json::{Value, json};

fn connect(address: &str) -> Connection {
    let connection = redis::Client::open(format!("redis://{address}")).unwrap().get_connection().unwrap();
    connection.set_read_timeout(Some(SETTLE_WITHIN)).unwrap();
    connection
}

fn query<T: FromRedisValue>(connection: &mut Connection, request: &str) -> redis::RedisResult<T> {
    let mut command = redis::Cmd::new();
    request.split(' ').for_each(|word| _ = command.arg(word));
    command.query(connection)
}

/// Checks that a subscriber receives messages in order when they are published from a script, from a transaction and
/// directly, both with and without pipelining.
fn messages_keep_their_order(client: &mut Connection, subscriber: &mut Connection) -> Result<()> {
    const SCRIPT: &str = "return redis.call('publish', 'orders', ARGV[1])";
    let key_of = |shard| {
        (0..).map(|n| format!("key{n}")).find(|key| even_share(shard, 2).contains(key_slot(key.as_bytes())))
    };
    let (rounds, mut pipeline) = (short_or_long(25, 5000), redis::pipe());
    for round in 0..2 * rounds {
        let (key, n) = (key_of(round % 2).unwrap(), round * 4);
        let mut requests = redis::pipe();
        requests.cmd("EVAL").arg(SCRIPT).arg(1).arg(&key).arg(n).publish("orders", n + 1);
        requests
            .cmd("MULTI")
            .cmd("DEL")
            .arg(&key)
            .publish("orders", n + 2)
            .cmd("EXEC")
            .publish("orders", n + 3);
        for request in requests.cmd_iter() {
            if round >= rounds {
                pipeline.add_command(request.clone());
                continue;
            }
            match request.query(client)? {
                redis::Value::Int(count) => assert_eq!(count, 1),
                redis::Value::Array(replies) => assert_eq!(replies[1], redis::Value::Int(1)),
                _ => {}
            }
        }
    }
    pipeline.exec(client)?;
    for n in 0..8 * rounds {
        let message: Vec<String> = redis::from_redis_value(subscriber.recv_response()?).unwrap();
        assert_eq!(message, ["message", "orders", &n.to_string()]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_are_counted_and_messages_keep_their_order_under_each_master() -> Result<()> {
    let size = Size { shards: 2, nodes: 2 };
    let local = Local::up(&patient_manifest("chat", 2, 1, &json!({"proxy": {}}))).await?;
    let mut view = settled(&local, size).await?;
    let address = local.proxy().await?;
    let mut client = connect(&address);
    // `b` belongs to the first shard.
    let subscribe = || {
        ["SUBSCRIBE orders", "PSUBSCRIBE news.*", "SSUBSCRIBE b"].map(|request| {
            let mut subscriber = connect(&address);
            query::<redis::Value>(&mut subscriber, request).unwrap();
            subscriber
        })
    };
    let mut subscribers = subscribe();
    query::<()>(&mut client, "CONFIG SET notify-keyspace-events K$")?;
    query::<redis::Value>(&mut subscribers[0], "SUBSCRIBE __keyspace@0__:b")?;
    for change in ["switchover", "switchover back", "kill"] {
        if change == "kill" {
            local.kill(view.master(0).unwrap()).await?;
            local.wait("a new master", SETTLE_WITHIN, |now| now.epoch(0) > view.epoch(0)).await?;
        } else {
            local.switchover(0, None).await?;
        }
        view = settled(&local, size).await?;
        if change == "kill" {
            for index in [0, 2] {
                assert!(!subscribers[index].recv_response().unwrap_err().is_timeout(), "still connected");
            }
            subscribers = subscribe();
            query::<redis::Value>(&mut subscribers[0], "SUBSCRIBE __keyspace@0__:b")?;
        }
        let mut master =
            connect(&format!("127.0.0.1:{}", local.process(view.master(0).unwrap()).await?.port));
        for connection in [&mut master, &mut client] {
            until(&format!("all subscribers count after: {change}"), async || {
                let one = |name: &str| Some((name.to_owned(), 1));
                query(connection, "PUBSUB NUMSUB orders").ok() == one("orders")
                    && query(connection, "PUBSUB SHARDNUMSUB b").ok() == one("b")
                    && query(connection, "PUBSUB NUMPAT").ok() == Some(1)
            })
            .await;
        }
        // A duplicate of either message would show up ahead of a later one.
        for (request, text) in [("SET b 1", "set"), ("PUBLISH __keyspace@0__:b hi", "hi")] {
            query::<()>(&mut client, request)?;
            let message: Vec<String> = redis::from_redis_value(subscribers[0].recv_response()?).unwrap();
            assert_eq!(message, ["message", "__keyspace@0__:b", text]);
        }
        messages_keep_their_order(&mut client, &mut subscribers[0])?;

        // The node delays replies on a connection that has published, so other requests use a separate
        // connection.
        query::<()>(&mut client, "EVAL return(redis.call('publish','c','')) 1 b")?;
        query::<()>(&mut client, "STRLEN b")?;
        let links: String = query(&mut master, "CLIENT LIST")?;
        assert!(links.contains("cmd=eval ") && links.contains("cmd=strlen "), "{links}");
    }
    Ok(())
}

fn sessions(shards: usize, replicas: usize, config: &Value) -> Value {
    patient_manifest("sessions", shards, replicas, &json!({"proxy": {}, "config": config}))
}

/// Waits until a directive has this value on every node.
async fn all_have(local: &Local, name: &str, value: &str) -> Result<()> {
    for process in local.processes().await? {
        until(&format!("{} has {name} {value}", process.node), async || {
            let reply = local.run(&process.node, &["CONFIG", "GET", name]).await.ok();
            reply
                .and_then(|reply| redis::from_redis_value::<(String, String)>(reply).ok())
                .is_some_and(|it| it.1 == value)
        })
        .await;
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn directives_functions_scripts_and_users_reach_later_nodes() -> Result<()> {
        let mut local = Local::up(&sessions(1, 0, &json!({"hz": "11"}))).await?;
        settled(&local, Size { shards: 1, nodes: 1 }).await?;
        let address = local.proxy().await?;
        let mut client = connect(&address);
        query::<()>(&mut client, "CONFIG SET notify-keyspace-events E$ maxmemory-samples 7")?;
        let refusal = query::<()>(&mut client, "CONFIG SET hz 12").unwrap_err().to_string();
        assert!(refusal.contains("spec.config"), "{refusal}");
        query::<()>(&mut client, "ACL SETUSER app on >pw ~* +@all")?;
        local.run("sessions-0-0", &["CONFIG", "SET", "lfu-log-factor", "3"]).await?;

        // Only the node's file has the directives now.
        local.kill_operator().await?;
        local.kill("sessions-0-0").await?;
        local.start_operator()?;
        let mut client = connect(&local.proxy().await?);
        until("the node serves again", async || query::<()>(&mut client, "SET a 1").is_ok()).await;
        let sha: String = cmd("SCRIPT").arg("LOAD").arg("return 1").query(&mut client)?;
        let library = "#!lua name=lib\nredis.register_function('two', function() return 2 end)";
        cmd("FUNCTION").arg("LOAD").arg(library).exec(&mut client)?;
        let replicas = short_or_long(0, 1);
        local.apply(&sessions(2, replicas, &json!({"hz": "11"}))).await?;
        let size = Size { shards: 2, nodes: replicas + 1 };
        settled(&local, size).await?;
        all_have(&local, "notify-keyspace-events", "$E").await?;
        all_have(&local, "lfu-log-factor", "10").await?;
        query::<()>(&mut client, "AUTH app pw")?;
        for key in ["a", "b"] {
            assert_eq!(query::<u8>(&mut client, &format!("EVALSHA {sha} 1 {key}"))?, 1);
            assert_eq!(query::<u8>(&mut client, &format!("FCALL two 1 {key}"))?, 2);
        }

        for (config, samples) in [(json!({"maxmemory-samples": "9"}), "9"), (json!({}), "5")] {
            local.apply(&sessions(2, replicas, &config)).await?;
            all_have(&local, "maxmemory-samples", samples).await?;
        }
        // A value that the spec overrode does not come back after a restart, but a newly set value takes effect.
        local.kill("sessions-0-0").await?;
        all_have(&local, "notify-keyspace-events", "$E").await?;
        all_have(&local, "maxmemory-samples", "5").await?;
        settled(&local, size).await?;
        query::<()>(&mut client, "CONFIG SET maxmemory-samples 8")?;
        all_have(&local, "maxmemory-samples", "8").await?;

        local.apply(&sessions(2, replicas, &json!({"timeout": "1"}))).await?;
        let end = client.recv_response().unwrap_err();
        assert!(!end.is_timeout(), "an idle client stays: {end}");
        Ok(())
    }
}
