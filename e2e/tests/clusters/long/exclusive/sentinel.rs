//! Unmodified Redis Sentinel clients follow the failovers of a local single-shard cluster.

use std::time::Duration;

use kv_e2e::clients::{self, Client, Program};
use kv_e2e::cluster::local::{FULL, Local};
use kv_e2e::cluster::{Cluster, Result, manifest};
use kv_e2e::ledger::route::Access;
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use serde_json::json;

const SIZE: Size = Size { shards: 1, nodes: 3 };

/// The writer programs. Each writes keys named `LANGUAGE:NUMBER`.
const WRITERS: [Program; 3] =
    [Program("python", "follow"), Program("go", "follow"), Program("node", "follow")];

/// Number of writes per client between faults.
const WRITES: usize = 100;

/// A fault to inject into the master.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The master dies and its connections close.
    Kill,
    /// Connections stay open but unresponsive. When the node resumes, it is no longer the master.
    Freeze,
    /// The master switches over and exits.
    Terminate,
    /// The master switches over but keeps running, so its connections stay open.
    FillDisk,
}

async fn writers(local: &Local) -> Result<Vec<Client>> {
    let processes = local.processes().await?;
    let sentinels: Vec<_> = processes.iter().map(|one| format!("127.0.0.1:{}", one.sentinel_port)).collect();
    clients::start(&WRITERS, &sentinels.join(","), "mymaster").await
}

/// Fails the master, waits until every client writes again, and clears the fault. Returns each client's
/// outage duration.
async fn lose_master(local: &Local, writers: &[Client], fault: Fault) -> Result<Vec<f64>> {
    let before = settled(local, SIZE).await?;
    let (old, epoch) = (before.master(0).unwrap().to_owned(), before.epoch(0));
    for writer in writers {
        writer.wait_for_more(WRITES).await?;
    }
    let counts: Vec<_> = writers.iter().map(|writer| writer.count() - 1).collect();
    match fault {
        Fault::Kill => local.kill(&old).await?,
        Fault::Freeze => local.freeze(&old).await?,
        Fault::Terminate => local.terminate(&old).await?,
        Fault::FillDisk => local.limit_files(&old, Some(FULL)).await?,
    }
    local
        .wait("a new master", SETTLE_WITHIN, |view| view.epoch(0) > epoch && view.master(0) != Some(&old))
        .await?;
    if matches!(fault, Fault::Freeze) {
        local.thaw(&old).await?;
    }
    for writer in writers {
        writer.wait_for_more(WRITES).await?;
    }
    if matches!(fault, Fault::FillDisk) {
        local.limit_files(&old, None).await?;
    }
    Ok(writers.iter().zip(counts).map(|(writer, count)| writer.longest_ms(count)).collect())
}

async fn missing(local: &Local, language: &str, numbers: &[u64]) -> Result<Vec<u64>> {
    let view = settled(local, SIZE).await?;
    let port = local.process(view.master(0).unwrap()).await?.port;
    let mut master = Access::default().connect(&format!("127.0.0.1:{port}"), Duration::from_secs(5)).await?;
    let keys: Vec<_> = numbers.iter().map(|number| format!("{language}:{number}")).collect();
    let mut missing = Vec::new();
    for (numbers, keys) in numbers.chunks(500).zip(keys.chunks(500)) {
        let mut pipeline = redis::pipe();
        for key in keys {
            pipeline.get(key);
        }
        let values: Vec<Option<u64>> = pipeline.query_async(&mut master).await?;
        missing.extend(
            numbers
                .iter()
                .zip(values)
                .filter(|(number, value)| *value != Some(**number))
                .map(|(number, _)| *number),
        );
    }
    Ok(missing)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_sentinel_follow_the_master_and_lose_nothing() -> Result<()> {
    let spec = json!({
        "replication": {"acknowledge": {"mode": "Quorum", "copies": 2}},
        "sentinel": {"masterNames": ["other", "mymaster"]},
    });
    let local = Local::up(&manifest("shop", SIZE.shards, SIZE.nodes - 1, &spec)).await?;
    settled(&local, SIZE).await?;
    let writers = writers(&local).await?;
    for fault in [Fault::Kill, Fault::Freeze, Fault::Terminate, Fault::FillDisk] {
        let held_up = lose_master(&local, &writers, fault).await?;
        let each = writers.iter().zip(held_up).map(|(writer, ms)| format!("{} {ms:.0} ms", writer.program.0));
        println!("{fault:?}: no write of {}", each.collect::<Vec<_>>().join(", "));
    }
    for writer in writers {
        let language = writer.program.0;
        let (numbers, refused) = writer.finish().await?;
        println!("{language}: {} writes acknowledged, {} refused", numbers.len(), refused.len());
        assert_eq!(missing(&local, language, &numbers).await?, Vec::<u64>::new(), "of {language}");
    }
    Ok(())
}
