//! A writer that covers all slots through the `redis` crate's cluster client, including its redirects and
//! retries, as an application would. Each key is written once, so retries are idempotent.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use redis::cluster::ClusterClient;
use redis::cluster_async::ClusterConnection;
use tokio::time::sleep;

use super::book::{Attempt, Book, Outcome};
use super::lane::{PATIENT_ANSWER, Shared, code, enter};
use super::route::Access;

/// Timeout for the initial connection. Pod DNS names resolve only some time after the pods start, and later
/// still after an API server outage.
const FOUND_WITHIN: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(250);

/// Connects to the cluster, using the library's defaults except for timeouts.
///
/// # Errors
/// If no seed node returns the slot map.
pub async fn connect(access: &Access) -> redis::RedisResult<ClusterConnection> {
    connect_as(access, true).await
}

/// Like [`connect`], but requests time out after two seconds unless `patient` is set.
pub async fn connect_as(access: &Access, patient: bool) -> redis::RedisResult<ClusterConnection> {
    let urls: Vec<String> = access.seeds.iter().map(|seed| format!("redis://{seed}")).collect();
    let mut builder = ClusterClient::builder(urls)
        .connection_timeout(Duration::from_secs(1))
        .response_timeout(if patient { PATIENT_ANSWER } else { Duration::from_secs(2) });
    if let Some(password) = &access.password {
        builder = builder.password(password);
    }
    let (client, until) = (builder.build()?, Instant::now() + FOUND_WITHIN);
    loop {
        match client.get_async_connection().await {
            Err(_) if Instant::now() < until => sleep(PAUSE).await,
            outcome => return outcome,
        }
    }
}

/// Writes until told to stop.
pub async fn run(book: Arc<Mutex<Book>>, mut connection: ClusterConnection, shared: Shared) {
    let mut ticks = shared.ticks();
    let mut seq = 0;
    while !*shared.stop.borrow() {
        ticks.tick().await;
        let (key, value) = {
            let book = book.lock().unwrap_or_else(PoisonError::into_inner);
            (book.key(seq), book.value(seq))
        };
        let began_us = shared.clock.now_us();
        let reply = redis::cmd("SET").arg(&key).arg(&value).query_async::<()>(&mut connection).await;
        let (outcome, error) = match reply {
            Ok(()) => (Outcome::Acked, None),
            // The library does not report whether an earlier, unanswered attempt may have been applied.
            Err(error) => (Outcome::Unknown, Some(code(&error))),
        };
        enter(&book, Attempt { began_us, ended_us: shared.clock.now_us(), outcome }, error);
        seq += 1;
    }
}
