//! CPU-intensive reads that follow the master, so that a failover does not remove the load.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::writer::Discovery;
use crate::cluster::Result;

const CLIENTS: u32 = 8;
/// Interval between the starts of a client's requests. A master with a whole core keeps up easily.
const PACE: Duration = Duration::from_millis(400);
/// Each request sorts a set whose size is chosen to take this long, so that the load needs a fifth of a core with
/// any server, build and host.
const COST: Duration = Duration::from_millis(10);
/// Size of the set with which the server's speed is measured.
const SAMPLE: u32 = 2000;
/// The clients wait this long for a reply, so that their requests do not pile up.
const PATIENCE: Duration = Duration::from_secs(30);
const KEY: &str = "load";

/// The clients, stopped on drop.
pub struct Load {
    _clients: JoinSet<()>,
}

impl Load {
    /// Writes the data that the clients read, and starts them.
    ///
    /// # Errors
    /// If the data cannot be written.
    pub async fn start(sentinels: &[String]) -> Result<Self> {
        let mut master = Discovery::new(sentinels).wait_for_master().await?;
        redis::cmd("SADD").arg(KEY).arg(Vec::from_iter(0..SAMPLE)).exec_async(&mut master).await?;
        let mut fastest = COST;
        for _ in 0..20 {
            let sent = Instant::now();
            sort().exec_async(&mut master).await?;
            fastest = fastest.min(sent.elapsed());
        }
        let members = (f64::from(SAMPLE) * COST.div_duration_f64(fastest)) as u32;
        redis::cmd("SADD").arg(KEY).arg(Vec::from_iter(0..members)).exec_async(&mut master).await?;
        let mut clients = JoinSet::new();
        for _ in 0..CLIENTS {
            clients.spawn(read(Discovery::new(sentinels)));
            // Otherwise, all requests would arrive together.
            tokio::time::sleep(PACE / CLIENTS).await;
        }
        Ok(Self { _clients: clients })
    }
}

fn sort() -> redis::Cmd {
    let mut sort = redis::cmd("SORT");
    sort.arg(KEY).arg("ALPHA").arg("LIMIT").arg(0).arg(10);
    sort
}

async fn read(mut discovery: Discovery) {
    let mut ticks = interval(PACE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if let Ok((_, mut master)) = discovery.master(PATIENCE).await {
            while sort().exec_async(&mut master).await.is_ok() {
                ticks.tick().await;
            }
        }
    }
}
