//! The clients whose operations make up a history. None of them sends a request twice.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use fastrand::Rng;
use kv_types::slot::key_slot;
use redis::RedisError;
use redis::aio::MultiplexedConnection;

use super::operation::{self, Operation, Request};
use crate::cluster::{Error, POLL, Result};
use crate::ledger::route::{Access, Routes};
use crate::scenario::SETTLE_WITHIN;

/// How many keys are in use at a time. After [`OPERATIONS_PER_KEY`] operations a new key replaces the oldest, since the
/// checker's work for a key grows superlinearly with the number of operations.
const KEYS: u64 = 32;
const OPERATIONS_PER_KEY: u64 = 400;

pub(super) const PREFIX: &str = "key:";

const AFTER_ERROR: Duration = Duration::from_millis(20);

/// State shared by all clients.
pub(super) struct Shared {
    access: Access,
    proxy: String,
    began: Instant,
    /// Number of completed operations.
    completed: AtomicU64,
    last_value: AtomicU64,
    pub(super) ends: AtomicBool,
}

impl Shared {
    pub(super) fn new(access: Access, proxy: String) -> Self {
        let (completed, last_value, ends) = Default::default();
        Self { access, proxy, began: Instant::now(), completed, last_value, ends }
    }

    /// Waits until at least `count` operations have completed, and returns the actual count.
    pub(super) async fn complete(&self, count: u64) -> Result<u64> {
        let (mut completed, mut since) = (0, Instant::now());
        loop {
            let before = std::mem::replace(&mut completed, self.completed.load(Relaxed));
            if completed >= count {
                return Ok(completed);
            } else if completed > before {
                since = Instant::now();
            } else if since.elapsed() > SETTLE_WITHIN {
                return Err(Error::Unexpected(format!("no request has completed for {SETTLE_WITHIN:?}")));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Increments `count` keys that no client uses. Fails unless each reaches `expected`.
    pub(super) async fn increment_idle_keys(&self, count: u64, expected: u64) -> Result<()> {
        const BATCH: usize = 500;
        for first in (0..count).step_by(BATCH) {
            let (mut pipeline, mut connection) =
                (redis::pipe(), self.access.connect(&self.proxy, SETTLE_WITHIN).await?);
            (first..count)
                .take(BATCH)
                .for_each(|number| _ = pipeline.incr(format!("{PREFIX}idle:{number}"), 1));
            let values: Vec<u64> = pipeline.query_async(&mut connection).await?;
            if values.iter().any(|value| *value != expected) {
                return Err(Error::Unexpected(format!(
                    "idle keys from {first} are {values:?} instead of {expected}"
                )));
            }
        }
        Ok(())
    }

    fn oldest_key(&self) -> u64 {
        self.completed.load(Relaxed) / OPERATIONS_PER_KEY
    }
}

/// Where a client sends its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Proxied,
    /// Connects to the masters, and refreshes the topology after each error.
    Direct,
    /// Only reads from the masters. Stays with an unresponsive or partitioned master, to expose stale reads.
    Sticky,
}

impl Kind {
    /// The reply timeout.
    fn timeout(self) -> Duration {
        Duration::from_millis(match self {
            Self::Proxied => 10_000,
            Self::Direct => 1000,
            Self::Sticky => 100,
        })
    }

    fn leaves_after(self, error: &RedisError) -> bool {
        match self {
            Self::Proxied => false,
            Self::Direct => true,
            Self::Sticky => !error.is_timeout() && !matches!(error.code(), Some("UNCERTAIN" | "CLUSTERDOWN")),
        }
    }
}

pub(super) struct Client {
    id: usize,
    kind: Kind,
    shared: Arc<Shared>,
    random: Rng,
    routes: Routes,
    /// Each key's slot according to the last redirect, which reflects the key groups.
    slots: HashMap<String, u16>,
    connections: HashMap<String, MultiplexedConnection>,
    pub(super) history: Vec<Operation>,
}

impl Client {
    pub(super) fn new(id: usize, kind: Kind, shared: Arc<Shared>, random: Rng) -> Self {
        Self {
            id,
            kind,
            shared,
            random,
            routes: Routes::default(),
            slots: HashMap::new(),
            connections: HashMap::new(),
            history: Vec::new(),
        }
    }

    /// Makes random requests until the history ends, with a pause after each.
    pub(super) async fn run(mut self, pause: Duration) -> Vec<Operation> {
        while !self.shared.ends.load(Relaxed) {
            let (key, request) = self.draw();
            let is_answered = self.query(key, request).await;
            tokio::time::sleep(if is_answered { pause } else { AFTER_ERROR }).await;
        }
        self.history
    }

    /// Reads every key that was ever used, to also detect writes that were lost much later.
    pub(super) async fn read_all(&mut self) -> Result<()> {
        let began = Instant::now();
        for key in 0..self.shared.oldest_key() + KEYS {
            while !self.query(key, Request::Get).await {
                if began.elapsed() > SETTLE_WITHIN {
                    return Err(Error::Unexpected(format!("key {key} cannot be read after the last fault")));
                }
                tokio::time::sleep(AFTER_ERROR).await;
            }
        }
        Ok(())
    }

    fn draw(&mut self) -> (u64, Request) {
        let key = self.shared.oldest_key() + self.random.u64(..KEYS);
        let value = self.shared.last_value.fetch_add(1, Relaxed) + 1;
        let request = match self.random.u8(..if self.kind == Kind::Sticky { 5 } else { 10 }) {
            0 | 1 => Request::Get,
            2 => Request::GetInScript,
            3 => Request::GetInTransaction,
            4 => Request::Exists,
            5 => Request::Delete,
            6 => Request::SetIfMissing(value),
            7 => match self.history.last() {
                Some(&Operation {
                    key, request: Request::Get, returned: Some((expected @ 1.., _)), ..
                }) => {
                    return (key, Request::CompareAndSet { expected, value });
                }
                _ => Request::Swap(value),
            },
            _ => Request::Swap(value),
        };
        (key, request)
    }

    /// Sends a request and records it, unless it failed with no possible effect. Returns whether it
    /// completed.
    async fn query(&mut self, key: u64, request: Request) -> bool {
        let name = format!("{PREFIX}{key}");
        let Some((address, mut connection)) = self.connection(&name).await else {
            self.routes = Routes::default();
            return false;
        };
        let called = self.shared.began.elapsed().as_nanos();
        let replies = request.commands(&name).ignore_errors().query_async(&mut connection).await;
        let result = replies.and_then(operation::result);
        let returned = result.as_ref().ok().map(|result| (*result, self.shared.began.elapsed().as_nanos()));
        if result.as_ref().err().is_none_or(|error| request.is_uncertain_after(error)) {
            self.history.push(Operation { key, client: self.id, request, called, returned });
        }
        match &result {
            Ok(_) => _ = self.shared.completed.fetch_add(1, Relaxed),
            Err(error) => {
                self.slots.extend(error.redirect_node().map(|(_, slot)| (name, slot)));
                self.recover(&address, error);
            }
        }
        result.is_ok()
    }

    fn recover(&mut self, address: &str, error: &RedisError) {
        if error.is_unrecoverable_error() && !error.is_timeout() {
            self.connections.remove(address);
        }
        if self.kind.leaves_after(error) {
            self.routes = Routes::default();
        }
    }

    /// The address of the server to which the client routes `key`, and a connection to that server.
    async fn connection(&mut self, key: &str) -> Option<(String, MultiplexedConnection)> {
        let Shared { access, proxy, .. } = &*self.shared;
        let address = if self.kind == Kind::Proxied {
            proxy.clone()
        } else {
            if self.routes.shards.is_empty() {
                self.routes = access.routes_from(self.random.choice(&access.seeds)?).await.ok()?;
            }
            let slot = self.slots.get(key).copied().unwrap_or_else(|| key_slot(key.as_bytes()));
            self.routes.shard_of(slot)?.master.clone()
        };
        if !self.connections.contains_key(&address) {
            let connection = access.connect(&address, self.kind.timeout()).await.ok()?;
            self.connections.insert(address.clone(), connection);
        }
        self.connections.get(&address).cloned().map(|connection| (address, connection))
    }
}
