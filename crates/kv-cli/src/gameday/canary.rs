//! Canary writes. Every node in a shard is continuously sent writes under its own key prefix. Only a master
//! accepts them, so the acknowledgements show which node was master at what time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kv_engine::lock;
use kv_types::slot::{SlotSet, key_slot};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisConnectionInfo, RedisResult};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::ClusterAccess;
use super::judge::Ack;

/// Delay between writes to a node.
const PACE: Duration = Duration::from_millis(20);

/// Timeout for connecting and authenticating.
const CONNECT_WITHIN: Duration = Duration::from_secs(1);

/// Reply timeout. A frozen node only replies once the fault is over.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(90);

/// TTL of canary keys in seconds, so that a killed game day leaves nothing behind.
const LIVES_S: u64 = 900;

/// How many keys are read or deleted in one request.
const BATCH: usize = 256;

/// The canary writers for one shard's nodes.
pub struct Canaries {
    /// Names of the shard's nodes.
    pub nodes: Vec<String>,
    /// Prefix of the canary keys.
    prefix: String,
    log: Arc<Mutex<Log>>,
    writers: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Log {
    acks: Vec<Ack>,
    /// How many writes were sent to each node.
    sent: Vec<u64>,
    /// How many writes failed with each error code. Replicas always redirect, so redirects do not count.
    errors: BTreeMap<String, u64>,
}

/// Finds a hash tag that maps to one of `slots`. Returns `None` if the set is empty.
pub(crate) fn tag(slots: &SlotSet) -> Option<String> {
    let all = (0_u32..).map(|n| format!("gameday-{n}")).take(1 << 20);
    all.into_iter().find(|tag| !slots.is_empty() && slots.contains(key_slot(tag.as_bytes())))
}

/// Connects to a node and authenticates.
///
/// # Errors
/// Fails if the node times out or rejects the connection.
pub async fn connect(access: &impl ClusterAccess, node: &str) -> RedisResult<MultiplexedConnection> {
    let connecting = async {
        let stream = access.dial(node).await?;
        let mut login = RedisConnectionInfo::default().set_skip_set_lib_name();
        if let Some(password) = access.password() {
            login = login.set_password(password);
        }
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(Some(ANSWER_WITHIN));
        let (mut connection, driver) = MultiplexedConnection::new_with_config(&login, stream, config).await?;
        tokio::spawn(driver);
        // A client that has sent a cluster command is redirected to a new master. Other clients may be disconnected.
        redis::cmd("CLUSTER").arg("MYID").query_async::<()>(&mut connection).await?;
        Ok(connection)
    };
    timeout(CONNECT_WITHIN, connecting)
        .await
        .unwrap_or_else(|_| Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into()))
}

impl Canaries {
    /// Starts writing to `nodes`, using keys with the hash tag `tag`. `run` is unique to each game day.
    pub fn start<G: ClusterAccess>(
        access: &Arc<G>,
        nodes: Vec<String>,
        tag: &str,
        run: &str,
        began: Instant,
    ) -> Self {
        let prefix = format!("kv-gameday:{{{tag}}}:{run}");
        let log = Arc::new(Mutex::new(Log { sent: vec![0; nodes.len()], ..Log::default() }));
        let writer = |(node, name): (usize, &String)| {
            let (access, name, log) = (Arc::clone(access), name.clone(), Arc::clone(&log));
            let prefix = format!("{prefix}:{node}");
            tokio::spawn(async move { write(&*access, node, &name, &prefix, &log, began).await })
        };
        let writers = nodes.iter().enumerate().map(writer).collect();
        Self { nodes, prefix, log, writers }
    }

    /// The writes that were acknowledged.
    pub fn acks(&self) -> Vec<Ack> {
        lock(&self.log).acks.clone()
    }

    /// The number of failed writes by error code.
    pub fn errors(&self) -> BTreeMap<String, u64> {
        lock(&self.log).errors.clone()
    }

    /// Whether a write that was sent after `since` was acknowledged.
    pub fn takes_writes(&self, since: Duration) -> bool {
        lock(&self.log).acks.iter().any(|ack| ack.sent > since)
    }

    /// Counts the writes in `acks` that are missing on the master. Fails if the master does not reply.
    pub(crate) async fn missing(
        &self,
        master: &mut MultiplexedConnection,
        acks: &[Ack],
    ) -> RedisResult<usize> {
        let mut missing = 0;
        for batch in acks.chunks(BATCH) {
            let mut command = redis::cmd("EXISTS");
            batch.iter().for_each(|ack| _ = command.arg(self.key(ack.node, ack.number)));
            missing += batch.len().saturating_sub(command.query_async::<usize>(master).await?);
        }
        Ok(missing)
    }

    /// Deletes all canary keys. Fails if the master does not reply.
    pub(crate) async fn clean(&self, master: &mut MultiplexedConnection) -> RedisResult<()> {
        let sent = lock(&self.log).sent.clone();
        let keys = |(node, count): (usize, u64)| (0..count).map(move |number| self.key(node, number));
        let keys: Vec<String> = sent.into_iter().enumerate().flat_map(keys).collect();
        for batch in keys.chunks(BATCH) {
            redis::cmd("UNLINK").arg(batch).query_async::<()>(master).await?;
        }
        Ok(())
    }

    fn key(&self, node: usize, number: u64) -> String {
        format!("{}:{node}:{number}", self.prefix)
    }

    /// Stops writing.
    pub fn stop(&self) {
        self.writers.iter().for_each(JoinHandle::abort);
    }
}

impl Drop for Canaries {
    fn drop(&mut self) {
        self.stop();
    }
}

async fn write(
    access: &impl ClusterAccess,
    node: usize,
    name: &str,
    prefix: &str,
    log: &Mutex<Log>,
    began: Instant,
) {
    let mut connection = None;
    loop {
        let Some(open) = &mut connection else {
            connection = connect(access, name).await.ok();
            sleep(PACE).await;
            continue;
        };
        let number = {
            let mut log = lock(log);
            let Some(count) = log.sent.get_mut(node) else { return };
            *count += 1;
            *count - 1
        };
        let sent = began.elapsed();
        let mut command = redis::cmd("SET");
        command.arg(format!("{prefix}:{number}")).arg(number).arg("EX").arg(LIVES_S);
        match command.query_async::<()>(open).await {
            Ok(()) => lock(log).acks.push(Ack { node, number, sent, answered: began.elapsed() }),
            Err(error) if error.is_io_error() || error.is_connection_dropped() => connection = None,
            Err(error) => {
                if let Some(code) = error.code().filter(|code| *code != "MOVED") {
                    *lock(log).errors.entry(code.to_owned()).or_default() += 1;
                }
            }
        }
        sleep(PACE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_lies_in_one_of_the_slots() {
        let one: SlotSet = std::iter::once(12345).collect();
        let tag = tag(&one).unwrap();
        assert_eq!(key_slot(format!("kv-gameday:{{{tag}}}:x:1:2").as_bytes()), 12345);
        assert_eq!(super::tag(&SlotSet::default()), None);
    }
}
