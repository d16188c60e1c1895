//! Subscriptions and `MONITOR` across shards and link failures.

use kv_testkit::until;

use crate::support::{Proxy, Server, key_of};

#[test]
fn a_subscriber_gets_each_message_and_each_notification_once() {
    let cluster = Server::cluster(3);
    let proxy = Proxy::start(&cluster[0], "");
    let (mut subscriber, mut other) = (proxy.client(), proxy.client());
    other.expect("CONFIG SET notify-keyspace-events E$", "OK");
    subscriber.expect("PSUBSCRIBE *\nSSUBSCRIBE c\nPING", "[psubscribe * 1], [ssubscribe c 1], [pong ]");
    subscriber.expect_part("GET a", "only (P|S)SUBSCRIBE");
    for shard in 0..3 {
        cluster[usize::from(shard)].client().query(&format!("PUBLISH news {shard}"));
        assert_eq!(subscriber.next(), format!("[pmessage * news {shard}]"));
        other.expect(&format!("SET {} 1", key_of(shard, 3)), "OK");
        assert_eq!(subscriber.next(), format!("[pmessage * __keyevent@0__:set {}]", key_of(shard, 3)));
    }
    other.expect("SPUBLISH c hi\nPUBSUB SHARDNUMSUB c", "1, [c 1]");
    assert_eq!(subscriber.next(), "[smessage c hi]");
    subscriber.expect(
        "PUNSUBSCRIBE\nSUNSUBSCRIBE\nUNSUBSCRIBE\nGET nothing",
        "[punsubscribe * 0], [sunsubscribe c 0], [unsubscribe nil 0], nil",
    );

    let mut monitor = proxy.client();
    monitor.expect("MONITOR", "OK");
    for shard in 0..3 {
        other.query(&format!("STRLEN {}", key_of(shard, 3)));
        until("the command shows", || {
            monitor.next().contains(&format!("\"STRLEN\" \"{}\"", key_of(shard, 3)))
        });
    }
}

#[test]
fn a_subscriber_that_may_have_lost_messages_is_closed() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "");
    let mut subscriber = proxy.client();
    subscriber.query("HELLO 3");
    subscriber.expect("SUBSCRIBE a\nSET k 1\nSUBSCRIBE b", ">[subscribe a 1], OK, >[subscribe b 2]");
    subscriber.expect("PUBLISH b hi", "1");
    assert_eq!(subscriber.next(), ">[message b hi]");
    server.client().expect("CLIENT KILL TYPE pubsub", "1");
    assert_eq!(subscriber.next(), "closed");
}

#[test]
fn a_subscriber_that_does_not_read_is_closed() {
    let server = Server::start("--client-output-buffer-limit pubsub 0 0 0");
    let proxy = Proxy::start(&server, "");
    let (mut subscriber, mut publisher, message) = (proxy.client(), server.client(), "x".repeat(1 << 20));
    subscriber.expect("SUBSCRIBE c", "[subscribe c 1]");
    (0..64).for_each(|_| drop(publisher.query(&format!("PUBLISH c {message}"))));
    until("the subscriber is closed", || proxy.metric("evicted_clients_total", &[]) == Some(1.0));
}
