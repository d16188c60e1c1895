//! Every master counts the subscribers, and each message reaches them once.

use kv_testkit::until;
use rustix::process::Signal;

use crate::support::{Proxy, Server, key_of};

#[test]
fn scripts_and_transactions_of_each_shard_count_the_subscribers_of_all_proxies() {
    let cluster = Server::cluster(3);
    let proxies = [(); 2].map(|()| Proxy::start(&cluster[0], ""));
    let [mut one, mut other] = proxies.each_ref().map(Proxy::client);
    one.expect("SUBSCRIBE news", "[subscribe news 1]");
    other.expect("PSUBSCRIBE n*", "[psubscribe n* 1]");
    let mut client = proxies[0].client();
    for key in (0..3).map(|shard| key_of(shard, 3)) {
        client.expect(&format!("EVAL \"return redis.call('publish', 'news', 'a')\" 1 {key}"), "2");
        client.expect(&format!("MULTI\nSET {key} 1\nPUBLISH news b\nEXEC"), "OK, QUEUED, QUEUED, [OK 2]");
        assert_eq!([one.next(), one.next()], ["[message news a]", "[message news b]"]);
        assert_eq!([other.next(), other.next()], ["[pmessage n* news a]", "[pmessage n* news b]"]);
    }
    client.expect("PUBSUB NUMSUB news\nPUBSUB NUMPAT\nPUBSUB CHANNELS", "[news 1], 1, [news]");
}

#[test]
fn a_message_on_the_channel_of_a_notification_arrives_once() {
    let cluster = Server::cluster(3);
    let proxy = Proxy::start(&cluster[0], "");
    let (mut subscriber, mut client) = (proxy.client(), proxy.client());
    client.expect("CONFIG SET notify-keyspace-events K$", "OK");
    subscriber.expect("PSUBSCRIBE __keyspace@0__:*", "[psubscribe __keyspace@0__:* 1]");
    let mut witnesses: Vec<_> = cluster.iter().map(Server::client).collect();
    witnesses
        .iter_mut()
        .for_each(|it| it.expect("SUBSCRIBE __keyspace@0__:x", "[subscribe __keyspace@0__:x 1]"));
    client.expect("PUBLISH __keyspace@0__:x hi", "2");
    witnesses.iter_mut().for_each(|it| assert_eq!(it.next(), "[message __keyspace@0__:x hi]"));
    assert_eq!(subscriber.next(), "[pmessage __keyspace@0__:* __keyspace@0__:x hi]");
    // A duplicate would arrive before that master's next notification.
    for key in (0..3).map(|shard| key_of(shard, 3)) {
        client.expect(&format!("SET {key} 1"), "OK");
        assert_eq!(subscriber.next(), format!("[pmessage __keyspace@0__:* __keyspace@0__:{key} set]"));
    }
}

#[test]
fn a_subscriber_rests_while_a_master_stands_still_and_is_counted_there_afterwards() {
    let cluster = Server::cluster(2);
    let proxy = Proxy::start(&cluster[0], "");
    let (mut subscriber, mut client) = (proxy.client(), proxy.client());
    cluster[1].process.signal(Signal::STOP);
    client.expect_part("ROLE", "[master ");
    until("the proxy knows of the silence", || client.query("PROXY INFO").contains("answers=0"));
    subscriber.expect("SUBSCRIBE news", "[subscribe news 1]");
    until("no client is tried again and again", || client.query("PROXY INFO").contains("waiting_clients:0"));
    cluster[1].process.signal(Signal::CONT);
    until("the master counts the subscriber", || {
        cluster[1].client().query("PUBSUB NUMSUB news") == "[news 1]"
    });
}

#[test]
fn a_failed_master_disconnects_exactly_the_subscribers_that_it_served() {
    let cluster = Server::cluster(3);
    let proxy = Proxy::start(&cluster[0], "");
    let [lost, kept] = [0, 1].map(|shard| key_of(shard, 3));
    let subscribe = |request: &str| {
        let mut subscriber = proxy.client();
        subscriber.expect_part(request, " 1]");
        subscriber
    };
    let affected = ["PSUBSCRIBE __keyevent@*", &format!("SSUBSCRIBE {lost}")].map(subscribe);
    let mut unaffected = subscribe(&format!("SSUBSCRIBE {kept}"));
    cluster[0].process.signal(Signal::KILL);
    for mut subscriber in affected {
        assert_eq!(subscriber.next(), "closed");
    }
    cluster[1].client().expect(&format!("SPUBLISH {kept} hi"), "1");
    assert_eq!(unaffected.next(), format!("[smessage {kept} hi]"));
}
