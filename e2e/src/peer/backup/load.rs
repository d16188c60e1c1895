//! The benchmark dataset, and a client that records request latencies.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kv_types::slot::{SlotSet, key_slot};
use redis::Connection;

use super::each_shard;
use crate::cluster::local::Local;
use crate::cluster::{Error, Result};
use crate::peer::stats::percentile;
use crate::peer::{client, fill, pin_to};
use crate::scenario::SETTLE_WITHIN;

/// Value size in bytes.
pub(super) const VALUE: usize = 1000;

/// Interval between probe requests.
const PACE: Duration = Duration::from_micros(200);

/// The slots and the address of each master.
#[derive(Clone)]
pub(super) struct Masters(pub Vec<(SlotSet, String)>);

impl Masters {
    pub(super) async fn of(local: &Local) -> Result<Self> {
        let routes = local.access().await?.routes(&[], SETTLE_WITHIN).await?;
        Ok(Self(routes.shards.into_iter().map(|shard| (shard.slots, shard.master)).collect()))
    }

    pub(super) fn connect(&self) -> Result<Vec<(SlotSet, Connection)>> {
        let connect = |(slots, address): &(SlotSet, String)| -> Result<_> {
            Ok((slots.clone(), redis::Client::open(format!("redis://{address}"))?.get_connection()?))
        };
        self.0.iter().map(connect).collect()
    }

    pub(super) fn fill(&self, keys: usize) -> Result<()> {
        let filled = each_shard(|shard| {
            let Some((slots, mut connection)) = self.connect()?.into_iter().nth(shard.into()) else {
                return Ok(());
            };
            let own: Vec<_> =
                (0..keys).filter(|n| slots.contains(key_slot(client::key(*n).as_bytes()))).collect();
            client::send(&mut connection, own.len(), |at| {
                let number = own.get(at).copied().unwrap_or_default();
                redis::Cmd::set(client::key(number), fill::text(number, VALUE))
            })
        });
        filled.map(drop)
    }

    /// Fails unless the masters have exactly `keys` keys in total.
    pub(super) fn have(&self, keys: usize) -> Result<()> {
        let mut found = 0;
        for (_, mut connection) in self.connect()? {
            found += redis::cmd("DBSIZE").query::<usize>(&mut connection)?;
        }
        if found == keys {
            Ok(())
        } else {
            Err(Error::Unexpected(format!("{found} of {keys} keys are restored")))
        }
    }
}

/// A client that alternates between reading and writing random keys.
pub(super) struct Prober {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<Vec<(Instant, Duration)>>>,
}

impl Prober {
    pub(super) fn start(masters: &Masters, keys: usize, cores: &'static [usize]) -> Result<Self> {
        let (mut connections, stop) = (masters.connect()?, Arc::new(AtomicBool::new(false)));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::Builder::new().name("prober".into()).spawn(move || {
            // Raise the priority, so that the prober measures server pauses rather than its own scheduling
            // delays. Requires root.
            let _ = rustix::process::setpriority_process(None, -20);
            pin_to(cores)?;
            let mut requests = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                let number = fastrand::usize(..keys.max(1));
                let key = client::key(number);
                let master =
                    connections.iter_mut().find(|(slots, _)| slots.contains(key_slot(key.as_bytes())));
                let Some((_, connection)) = master else { continue };
                let command = if requests.len().is_multiple_of(2) {
                    redis::Cmd::set(&key, fill::text(number, VALUE))
                } else {
                    redis::Cmd::get(&key)
                };
                let sent = Instant::now();
                command.exec(connection)?;
                requests.push((sent, sent.elapsed()));
                std::thread::sleep(PACE);
            }
            Ok(requests)
        })?;
        Ok(Self { stop, thread })
    }

    /// Stops the prober, and returns the p99 latency before and after `time`.
    pub(super) fn p99_ms_around(self, time: Instant) -> Result<(f64, f64)> {
        self.stop.store(true, Ordering::Relaxed);
        let requests = self.thread.join().map_err(|_| Error::Unexpected("the prober panicked".into()))??;
        let p99 = |is_before: bool| {
            let some = requests.iter().filter(|(sent, took)| (*sent + *took < time) == is_before);
            let mut times: Vec<_> = some.map(|(_, took)| took.as_secs_f64() * 1000.0).collect();
            times.sort_by(f64::total_cmp);
            percentile(&times, 99.0)
        };
        Ok((p99(true), p99(false)))
    }
}
