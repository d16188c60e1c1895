use kv_protocol::health::{Symptom, Verdict};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;

/// A fake proxy that replies to `PROXY INFO` with `info`, and forwards all other requests to the receiver as
/// text.
async fn proxy(name: &str, info: &'static str) -> (SightedProxy, UnboundedReceiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = sighted(name, listener.local_addr().unwrap().port());
    let (send_map, requests) = unbounded_channel();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut lines = BufReader::new(stream).lines();
            while let Ok(Some(head)) = lines.next_line().await {
                let mut words = Vec::new();
                for _ in 0..head[1..].parse().unwrap() {
                    lines.next_line().await.unwrap();
                    words.push(lines.next_line().await.unwrap().unwrap());
                }
                let answer = if words == ["PROXY", "INFO"] {
                    format!("${}\r\n{info}\r\n", info.len())
                } else {
                    _ = send_map.send(words.join(" "));
                    "+OK\r\n".to_owned()
                };
                _ = lines.get_mut().write_all(answer.as_bytes()).await;
            }
        }
    });
    (proxy, requests)
}

pub(super) fn sighted(name: &str, port: u16) -> SightedProxy {
    SightedProxy {
        name: name.into(),
        presence: Presence::Running,
        incarnation: "1".into(),
        address: Some(("127.0.0.1".into(), port)),
        zone: Some("eu".into()),
        problem: None,
    }
}

fn follow(proxies: &mut Proxies, instances: Vec<SightedProxy>) {
    let seen = SightedProxies { wanted: 2, instances, ..SightedProxies::default() };
    proxies.follow(Some(seen), Some("secret".into()), &Dialer::default());
}

fn send_map(proxies: &Proxies, map: &str) {
    let zones = [("shop-0-0".to_owned(), "us".to_owned())].into();
    proxies.news.send_replace(Some(Arc::new(RoutingUpdate {
        digest: map.into(),
        map: map.as_bytes().into(),
        zones,
    })));
}

#[tokio::test]
async fn a_proxy_gets_each_map_while_another_hangs_and_gets_it_again_after_a_restart() {
    let (good, mut requests) = proxy("good", "ready:1\r\nmaps_pushed:1\r\n").await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut proxies = Proxies::new(Arc::default());
    follow(&mut proxies, vec![sighted("frozen", silent.local_addr().unwrap().port()), good.clone()]);
    assert_eq!(requests.recv().await.unwrap(), "AUTH kv-proxy secret");
    let pushed = |map| format!(r#"PROXY MAP {map} {{"zone":"eu","zones":{{"shop-0-0":"us"}}}}"#);
    for map in ["first", "second"] {
        send_map(&proxies, map);
        assert_eq!(requests.recv().await.unwrap(), pushed(map));
    }
    follow(&mut proxies, vec![SightedProxy { incarnation: "2".into(), ..good }]);
    assert_eq!(requests.recv().await.unwrap(), "AUTH kv-proxy secret");
    assert_eq!(requests.recv().await.unwrap(), pushed("second"));
}

#[tokio::test]
async fn the_status_says_why_a_proxy_is_not_ready() {
    let (ready, _) =
        proxy("a", "ready:1\r\nnot_ready_reason:\r\nconnected_clients:4\r\ntls_digest:d\r\n").await;
    let (waiting, _) = proxy("b", "ready:0\r\nnot_ready_reason:shard 1 has no master\r\n").await;
    let broken =
        SightedProxy { presence: Presence::Exited, problem: Some("no image".into()), ..sighted("c", 0) };
    let wake = Arc::new(Notify::new());
    let mut proxies = Proxies::new(Arc::clone(&wake));
    follow(&mut proxies, vec![ready, waiting, broken]);
    while proxies.tls_digests().len() < 2 {
        wake.notified().await;
    }
    let status = proxies.status().unwrap();
    let shown: Vec<_> = status.instances.iter().map(|one| (one.clients, one.problem.as_deref())).collect();
    assert_eq!(shown, [(Some(3), None), (Some(0), Some("shard 1 has no master")), (None, Some("no image"))]);
    assert_eq!(status.ready, "1/2");
    assert_eq!(proxies.tls_digests(), [("a".into(), Some("d".into())), ("b".into(), None)].into());
}

#[tokio::test]
async fn all_proxies_but_the_terminating_ones_count_as_observers() {
    const INFO: &str = r#"verdicts:{"0101010101010101010101010101010101010101":{"Unhealthy":"Unreachable"}}"#;
    let (new, old) = (proxy("new", INFO).await.0, proxy("old", "ready:1").await.0);
    let leaving = SightedProxy { presence: Presence::Leaving, ..proxy("leaving", INFO).await.0 };
    let wake = Arc::new(Notify::new());
    let mut proxies = Proxies::new(Arc::clone(&wake));
    follow(&mut proxies, vec![leaving, new, old]);
    while !proxies.attendants.values().all(|task| task.heard().is_some_and(|heard| heard.is_ok())) {
        wake.notified().await;
    }
    let [suspected, other] = [1, 2].map(|byte| NodeId::from_bytes([byte; 20]));
    let mut health = [suspected, other].map(|id| (id, NodeEvidence::default())).into();
    proxies.add_verdicts(&mut health);
    let expected = [("new", Verdict::Unhealthy(Symptom::Unreachable)), ("old", Verdict::Uncertain)];
    assert_eq!(health[&suspected].proxies, expected.map(|(name, it)| (name.to_owned(), it)).into());
    assert!(health[&other].proxies.is_empty());
}

#[test]
fn no_proxy_is_blamed_for_a_master_that_is_silent_or_busy() {
    for (silent_ms, busy, all_answer) in
        [(0, "a-0-1", true), (SILENT_MS, "a-0-1", false), (0, "a-0-0", false)]
    {
        let (spec, mut observed) = crate::next_pass::tests::shard(3, 0);
        observed.shards[0].nodes[0].silent_ms = silent_ms;
        let plan = kv_plan::plan_cluster(&spec, &observed);
        let found = masters(&observed, &plan, &[(busy.to_owned(), String::new())].into());
        assert_eq!((found.any_serves, found.all_answer), (true, all_answer), "{silent_ms} {busy}");
    }
}
