//! Three shards behind the proxy must behave like a single server.

use std::collections::BTreeSet;

use crate::support::{Proxy, Server, key_of};

/// Replies with an unspecified order are compared as sets of tokens.
const COMMANDS: &str = r##"SET a 1
MSET a 1 b 2 c 3 {a}x 4 a 5
MGET a nothing b {a}x c a
EXISTS a b nothing a
TOUCH a b nothing
MSET a 1 b
GET
NOSUCH a b
CONFIG NOSUCH
SADD s1 1 2 3
SADD s2 2 3 4
SADD s3 3 4 5
SINTER s1 s2 s3
SUNION s1 s2 nothing
SDIFF s1 s2
SINTERCARD 2 s1 s2 LIMIT 1
SINTER s1 a
ZADD z1 1 a 2 b
ZADD z2 3 b 4.5 c
ZUNION 3 z1 z2 s1 WEIGHTS 1 2 3 WITHSCORES
ZINTER 2 z1 z2 AGGREGATE MAX WITHSCORES
ZDIFF 2 z1 z2
ZINTERCARD 2 z1 z2
ZUNION 9 z1 z2
PFADD h1 a b c
PFADD h2 c d
PFCOUNT h1 h2
MSET t1 ohmytext t2 mynewtext
LCS t1 t2
BITCOUNT t1
XADD x1 1-1 f v
XADD x2 2-1 g w
XREAD COUNT 1 STREAMS x1 nothing x2 0 0 0
XREAD STREAMS x1 x2 9 9
HSET h f v
HGETALL h
OBJECT ENCODING h
RPUSH l 1 2
BLPOP l 0
BLPOP nothing 0.01
EVAL "return redis.call('get', KEYS[1])" 1 b
EVAL "return redis.error_reply('TRYAGAIN')" 1 b
SCRIPT LOAD "return KEYS[1]"
SCRIPT EXISTS 4a2267357833227dd98abdedb8cf24b15a986445 0000000000000000000000000000000000000000
EVALSHA 4a2267357833227dd98abdedb8cf24b15a986445 1 a
EVALSHA 0000000000000000000000000000000000000000 1 a
FUNCTION LOAD REPLACE "#!lua name=l\nredis.register_function('f', function(k) return k[1] end)"
FCALL f 1 a
FCALL f 1 b
FCALL f 1 c
DBSIZE
KEYS [sz]*
DEL a b nothing
UNLINK c s1
PING
PING hi
ECHO hi
CLIENT SETNAME me
CLIENT GETNAME
CLIENT SETNAME "a b"
SELECT 0
CLUSTER SLOTS
SCAN x
FLUSHALL
RANDOMKEY
SET only 1
RANDOMKEY"##;

#[test]
fn three_shards_answer_as_one_server() {
    let (cluster, single) = (Server::cluster(3), Server::start(""));
    let proxy = Proxy::start(&cluster[0], "threads: 2");
    for protocol in ["HELLO 2", "HELLO 3"] {
        let (mut ours, mut theirs) = (proxy.client(), single.client());
        for client in [&mut ours, &mut theirs] {
            client.expect_part(&format!("FLUSHALL\n{protocol}"), "mode standalone role master");
            client.send(COMMANDS);
        }
        for command in COMMANDS.lines() {
            let (our, their) = (ours.next(), theirs.next());
            if command.starts_with("KEYS") || command.starts_with("SUNION") {
                let words =
                    |text: &str| text.split(['[', ' ', ']']).map(String::from).collect::<BTreeSet<_>>();
                assert_eq!(words(&our), words(&their), "{command}");
            } else {
                assert_eq!(our, their, "{command} after {protocol}");
            }
        }
    }

    let mut client = proxy.client();
    for command in ["RENAME a b", "MSETNX a 1 b 2", "SUNIONSTORE a b", "BLPOP a b 0", "EVAL x 2 a b"] {
        client.expect_part(
            command,
            "-CROSSSLOT Keys in request don't hash to the same slot, and the proxy cannot",
        );
    }
    client.expect("EXISTS a b", "0");
    proxy.client().expect("SELECT 1\nPING", "-ERR SELECT is not allowed in cluster mode, closed");
    client.expect_part("SHUTDOWN", "connect to the node itself");

    // A script sent to one shard is available on the others.
    client.expect(&format!("EVAL \"return 1\" 1 {}", key_of(0, 3)), "1");
    client.expect(&format!("EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 {}", key_of(2, 3)), "1");

    let pairs: String = (0..500).map(|n| format!(" k{n} {n}")).collect();
    client.expect(&format!("FLUSHALL\nMSET{pairs}"), "OK, OK");
    client.expect_part("INFO", "db0:keys=500,");
    client.expect_part("INFO cluster", "cluster_enabled:0");
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    while cursor != "0" || found.is_empty() {
        let reply = client.query(&format!("SCAN {cursor} COUNT 20"));
        let mut words = reply.split(['[', ' ', ']']).filter(|word| !word.is_empty()).map(String::from);
        cursor = words.next().unwrap();
        found.extend(words);
    }
    assert_eq!(found.len(), 500);
}

#[test]
fn one_master_keeps_its_databases_and_its_keys_together() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "");
    let (mut first, mut second) = (proxy.client(), proxy.client());
    first.expect(
        "SELECT 3\nMSETNX a 1 b 2\nRENAME a c\nSELECT 99\nDBSIZE",
        "OK, 1, OK, -ERR DB index is out of range, 2",
    );
    second.expect("DBSIZE\nSELECT 3\nGET c\nRESET\nGET c", "0, OK, 1, RESET, nil");
    first.send("CLIENT REPLY SKIP\nINCR n\nINCR n\nCLIENT REPLY OFF\nINCR n\nCLIENT REPLY ON\nGET n");
    assert_eq!([first.next(), first.next(), first.next()], ["2", "OK", "3"]);
}

#[test]
fn requests_may_be_inline_large_many_or_malformed() {
    let server = Server::start("--proto-max-bulk-len 4mb");
    let proxy = Proxy::start(&server, "");
    let (mut client, value) = (proxy.client(), "x".repeat(3 << 20));
    client.expect(&format!("SET large {value}"), "OK");
    assert!(client.query("GET large") == value);
    // Like most libraries, the client writes the whole pipeline before reading.
    client.send_bytes("INCR n\r\n\r\n".repeat(50_000).as_bytes());
    assert!((1..=50_000).all(|n| client.next() == n.to_string()));
    client.send_bytes(b"INCR n\r\n*1\r\n:1\r\nINCR n\r\n");
    assert_eq!(
        [client.next(), client.next(), client.next()],
        ["50001", "-ERR Protocol error: expected '$', got ':'", "closed"]
    );

    let socket = crate::support::Client::socket(proxy.port);
    let mut piped = crate::support::Client::over(socket.try_clone().unwrap());
    piped.send("INCR n\nGET n");
    socket.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!([piped.next(), piped.next(), piped.next()], ["50002", "50002", "closed"]);
}

#[test]
fn a_blocked_client_holds_up_nobody_and_takes_nothing_once_it_is_gone() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "threads: 2");
    let (mut blocked, mut other, mut gone) = (proxy.client(), proxy.client(), proxy.client());
    let id = blocked.query("CLIENT ID");
    blocked.send("BLPOP list 0\nBLPOP list 0\nPING");
    gone.send("BLPOP other 0");
    server.until_info("blocked_clients:2");
    drop(gone);
    server.until_info("blocked_clients:1");
    other.expect("RPUSH other kept\nLLEN other\nRPUSH list a", "1, 1, 1");
    assert_eq!(blocked.next(), "[list a]");
    server.until_info("blocked_clients:1");
    other.expect_part(&format!("CLIENT LIST ID {id}"), "flags=b");
    other.expect(&format!("CLIENT UNBLOCK {id}"), "1");
    assert_eq!([blocked.next(), blocked.next()], ["nil", "PONG"]);
    other.expect(&format!("CLIENT KILL ID {id}"), "1");
    assert_eq!(blocked.next(), "closed");
}
