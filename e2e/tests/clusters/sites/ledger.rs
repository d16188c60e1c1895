//! Writers that alternate between the two sites, and record which site acknowledged each write. Each write
//! appends its number to a list, which exposes lost, duplicated and reordered writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use redis::aio::MultiplexedConnection;
use tokio::task::JoinHandle;

use super::{connect, until};

const WRITERS: u64 = 3;
const LISTS: u64 = 100;

#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub number: u64,
    pub site: usize,
    pub sent: Timestamp,
    pub acked: Timestamp,
}

#[derive(Default)]
struct Shared {
    acked: Mutex<Vec<Write>>,
    count: AtomicU64,
    ends: AtomicBool,
}

pub struct Writers(Arc<Shared>, Vec<JoinHandle<()>>);

fn list(number: u64) -> String {
    format!("ledger:{}", number % (WRITERS * LISTS))
}

impl Writers {
    pub fn start(proxies: &[String]) -> Self {
        let shared = Arc::new(Shared::default());
        let tasks = (0..WRITERS)
            .map(|writer| tokio::spawn(write(shared.clone(), proxies.to_vec(), writer)))
            .collect();
        Self(shared, tasks)
    }

    /// Waits for `count` further acknowledged writes.
    pub async fn write(&self, count: u64) {
        let wanted = self.0.count.load(Ordering::Relaxed) + count;
        until("acknowledged writes", async || self.0.count.load(Ordering::Relaxed) >= wanted).await;
    }

    /// The acknowledged writes, in the order of their replies.
    pub async fn stop(self) -> Vec<Write> {
        self.0.ends.store(true, Ordering::Relaxed);
        futures::future::try_join_all(self.1).await.unwrap();
        self.0.acked.lock().unwrap().clone()
    }
}

async fn write(shared: Arc<Shared>, proxies: Vec<String>, writer: u64) {
    let mut lines: BTreeMap<usize, MultiplexedConnection> = BTreeMap::new();
    for (turn, site) in (0..).zip((0..proxies.len()).cycle()) {
        if shared.ends.load(Ordering::Relaxed) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(3)).await;
        let Some(mut line) = (match lines.remove(&site) {
            None => connect(&proxies[site]).await.ok(),
            line => line,
        }) else {
            continue;
        };
        let (number, sent) = (turn * WRITERS + writer, Timestamp::now());
        match redis::cmd("RPUSH").arg(list(number)).arg(number).exec_async(&mut line).await {
            Ok(()) => {
                shared.acked.lock().unwrap().push(Write { number, site, sent, acked: Timestamp::now() });
                shared.count.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) if error.code().is_none() => continue,
            Err(_) => {}
        }
        lines.insert(site, line);
    }
}

/// Reads the sequence numbers stored at a site. Panics if a number is duplicated or out of order.
pub async fn read(proxy: &str) -> BTreeSet<u64> {
    let mut pipe = redis::pipe();
    (0..WRITERS * LISTS).for_each(|number| _ = pipe.lrange(list(number), 0, -1));
    let lists: Vec<Vec<u64>> = pipe.query_async(&mut connect(proxy).await.unwrap()).await.unwrap();
    lists.iter().for_each(|list| assert!(list.is_sorted_by(|a, b| a < b), "{list:?}"));
    lists.into_iter().flatten().collect()
}

/// The write outage at each change of the acknowledging site. Writers alternate between sites, so a
/// split-brain would show up as a change on every write.
pub fn changes(writes: &[Write]) -> Vec<Duration> {
    let of = |writer| {
        let own: Vec<_> = writes.iter().filter(|write| write.number % WRITERS == writer).collect();
        let changes = own.windows(2).filter(|pair| pair[0].site != pair[1].site);
        changes.map(|pair| pair[1].acked.duration_since(pair[0].acked).unsigned_abs()).collect::<Vec<_>>()
    };
    (0..WRITERS).map(of).max_by_key(Vec::len).unwrap()
}
