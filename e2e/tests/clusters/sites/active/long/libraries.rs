//! Session stores, a cache and a rate limiter with their default settings, on two sites whose memory is full.

use kv_e2e::clients::{self, Program};
use kv_e2e::cluster::containers::Limits;

use super::super::*;

const PROGRAMS: [Program; 2] = [Program("node", "site_sessions"), Program("python", "django_sites")];

/// More rounds than fit in the TTL of the programs' sessions.
const ROUNDS: usize = 400;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn libraries_lose_no_session_and_serve_no_cleared_value_through_partitions_at_scale() -> Result<()> {
    let config = json!({"maxmemory": "16mb", "maxmemory-policy": "allkeys-lru", "repl-backlog-size": "1mb"});
    let containers = Containers::new(Limits::each(64 << 20))?;
    let mesh = Mesh { containers: Some(Arc::clone(&containers)), ..Mesh::without_sites() };
    let mesh = mesh.with(&[ONE, ONE], &json!({"config": config})).await?;
    let (eu, us, filler) = (&mesh.sites[EU], &mesh.sites[US], "x".repeat(10_000));
    for number in 0..2000 {
        eu.run(&["SET", &format!("filler:{number}"), &filler]).await;
    }
    until("a flush", async || us.query::<()>(1, &["FLUSHDB"]).await.is_ok()).await;
    let mut running = Vec::new();
    for addresses in [[&eu.proxy, &us.proxy], [&us.proxy, &eu.proxy]] {
        running.extend(clients::start(&PROGRAMS, &addresses.map(String::as_str).join(","), "").await?);
    }
    let evictions = async || {
        let of = async |site: &Site, node| {
            kv_e2e::cluster::info_number(&site.local.info(node).await.unwrap(), "evicted_keys")
        };
        [of(eu, "eu-0-0").await, of(us, "us-0-0").await]
    };
    for is_cut in [false, true, false, true, false] {
        let before = evictions().await;
        mesh.cut(|_, _| is_cut);
        for waited in futures::future::join_all(running.iter().map(|it| it.wait_for_more(ROUNDS))).await {
            waited?;
        }
        let after = evictions().await;
        assert!(
            before.iter().zip(&after).all(|(before, after)| before < after),
            "a site is not full: {after:?}"
        );
    }
    mesh.in_sync().await?;
    for client in running {
        let (program, (done, errors)) = (client.program, client.finish().await?);
        println!("{program}: {} rounds", done.len());
        assert!(errors.is_empty(), "{program}: {errors:?}");
    }
    assert!(!containers.usage().iter().any(|usage| usage.exceeded()));
    Ok(())
}
