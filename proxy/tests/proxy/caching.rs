//! Client-side caching.

use crate::support::{Proxy, Server, key_of};

#[test]
fn a_client_hears_of_its_keys_on_each_shard() {
    let cluster = Server::cluster(2);
    let proxy = Proxy::start(&cluster[0], "threads: 2");
    let (mut caching, mut writer, [a, b]) =
        (proxy.client(), proxy.client(), [0, 1].map(|shard| key_of(shard, 2)));
    caching.query("HELLO 3");
    caching.expect_part("CLIENT TRACKING ON PREFIX a", "-ERR PREFIX option requires BCAST");
    caching.expect(
        &format!("CLIENT TRACKING ON OPTIN\nGET unwanted\nCLIENT CACHING YES\nMGET {a} {b}"),
        "OK, nil, OK, [nil nil]",
    );
    writer.expect("SET unwanted 1", "OK");
    for key in [&a, &b] {
        writer.expect(&format!("SET {key} 1"), "OK");
        assert_eq!(caching.next(), format!(">[invalidate [{key}]]"));
    }
    caching.expect("CLIENT TRACKING OFF\nCLIENT TRACKING ON BCAST PREFIX key", "OK, OK");
    for shard in &cluster {
        shard.client().query("CLIENT KILL TYPE normal");
        assert_eq!(caching.next(), ">[invalidate nil]", "the node has forgotten the client");
        shard.until_info("tracking_clients:1");
    }
    cluster[1].client().expect(&format!("SET {b} 2"), "OK");
    assert_eq!(caching.next(), format!(">[invalidate [{b}]]"));

    let (mut listener, mut old) = (proxy.client(), proxy.client());
    let id = listener.query("CLIENT ID");
    listener.query("SUBSCRIBE __redis__:invalidate");
    old.expect_part("CLIENT TRACKING ON REDIRECT 1", "does not exist");
    old.expect(
        &format!("CLIENT TRACKING ON REDIRECT {id}\nCLIENT GETREDIR\nGET {b}"),
        &format!("OK, {id}, 2"),
    );
    cluster[1].client().expect(&format!("SET {b} 3"), "OK");
    assert_eq!(listener.next(), format!("[message __redis__:invalidate [{b}]]"));
    cluster[1].client().expect("FLUSHALL", "OK");
    let all = "*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n$-1\r\n";
    assert_eq!(listener.next_bytes(all.len()), all);
}
