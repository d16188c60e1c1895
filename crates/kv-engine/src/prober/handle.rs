//! Sends requests to one node, and runs the loops that poll it.
//!
//! While a report is overdue, the prober requests heartbeats on a second connection, because the node may
//! just be busy or a packet may have been lost.

use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use kv_protocol::addresses;
use kv_protocol::heartbeat::Heartbeat;
use kv_protocol::sample::Sample;
use kv_protocol::shard::NodeAddress;
use kv_protocol::stop::StopRecord;
use kv_types::directive::SharedDirectives;
use kv_types::id::Epoch;
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::advice::{Constraints, Observation, ScriptReport};
use kv_types::key_groups::protocol::{Count, Order, Report};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::lock;
use crate::client::{ClientError, NodeClient, Request};
use crate::seen::{PERIOD, Seen, millis};

/// Requests are sent at multiples of this time, so that one timer serves many nodes.
pub(super) const GRID: Duration = Duration::from_millis(10);

/// Minimum interval between requests to a node that keeps closing its connections.
const SOON: Duration = Duration::from_millis(20);

/// Maximum interval between heartbeats. A node closes a connection that is idle for a minute.
const KEEP_OPEN: Duration = Duration::from_secs(20);

/// Interval between queries for the key prefixes that clients use together.
const LISTING: Duration = Duration::from_secs(1);

/// A handle for sending requests to a node. The prober also records the replies.
#[derive(Clone)]
pub struct NodeHandle {
    pub(super) client: Arc<NodeClient>,
    pub(super) seen: Arc<Mutex<Seen>>,
    pub(super) wake: Arc<Notify>,
    /// Notified to probe the node immediately.
    pub(super) hurry: Arc<Notify>,
    /// Notified when a heartbeat is needed.
    pub(super) late: Arc<Notify>,
    /// Notified when a node reports cross-slot requests from its clients.
    pub(super) combines: Arc<Notify>,
    /// Notified when the operator starts to check the node's health with new connections.
    pub(super) suspected: Arc<Notify>,
}

impl NodeHandle {
    /// Sends a request and records the reply.
    ///
    /// # Errors
    /// If no report is received.
    pub async fn call(&self, request: &Request) -> Result<(), ClientError> {
        let outcome = self.client.call_extended(request).await;
        let error = outcome.as_ref().err().cloned();
        if lock(&self.seen).record_extended(outcome) {
            self.wake.notify_one();
        }
        error.map_or(Ok(()), Err)
    }

    /// Sends a request whose reply is not a report.
    ///
    /// # Errors
    /// If no valid reply is received.
    pub async fn ask<T: DeserializeOwned>(&self, request: &Request) -> Result<T, ClientError> {
        self.client.ask(request).await
    }

    /// See [`NodeClient::order_groups`].
    pub(crate) async fn order_groups(&self, order: &Order) -> Result<Option<Report>, ClientError> {
        self.client.order_groups(order).await
    }

    /// See [`NodeClient::order_addresses`].
    pub(crate) async fn order_addresses(
        &self,
        order: Option<&addresses::Order>,
    ) -> Result<Option<addresses::Report>, ClientError> {
        self.client.order_addresses(order).await
    }

    /// See [`NodeClient::count_groups`].
    pub(crate) async fn count_groups(&self, groups: &KeyGroups) -> Result<Option<Count>, ClientError> {
        self.client.count_groups(groups).await
    }

    /// See [`NodeClient::exchange_advice`].
    pub(crate) async fn exchange_advice(&self, constraints: &Constraints) -> Option<ScriptReport> {
        self.client.exchange_advice("KV COMBINED", constraints).await
    }

    /// See [`NodeClient::persist`].
    pub(crate) async fn persist(&self) -> crate::lifecycle::Save {
        self.client.persist().await
    }

    /// See [`NodeClient::query_site`].
    pub(crate) async fn query_site(
        &self,
        name: &'static str,
        shard: u16,
        argument: Option<&[u8]>,
    ) -> Result<Vec<u8>, ClientError> {
        self.client.query_site(name, shard, argument).await
    }

    /// See [`NodeClient::cancel_persist`].
    pub(crate) async fn cancel_persist(&self) -> Result<(), ClientError> {
        self.client.cancel_persist().await
    }

    /// See [`NodeClient::share_directives`].
    pub(crate) async fn share_directives(
        &self,
        directives: &SharedDirectives,
    ) -> Result<Option<SharedDirectives>, ClientError> {
        self.client.share_directives(directives).await
    }

    /// See [`NodeClient::refuses_password`].
    pub(crate) async fn refuses_password(&self, password: &[u8]) -> bool {
        self.client.refuses_password(password).await
    }

    /// See [`NodeClient::damage`].
    pub(crate) async fn damage(&self) -> Result<Option<String>, ClientError> {
        self.client.damage().await
    }

    /// See [`NodeClient::revoke`]. The node's next report is requested immediately.
    pub(crate) async fn revoke(&self, shard: u16, epoch: Epoch) -> Result<(), ClientError> {
        self.client.revoke(shard, epoch).await.inspect(|()| self.hurry.notify_one())
    }

    /// The stop record in the node's last report.
    pub(crate) fn stop_record(&self) -> Option<StopRecord> {
        lock(&self.seen).stop
    }

    /// See [`NodeClient::send_stop_record`].
    pub(crate) async fn send_stop_record(&self, shard: u16, stop: &StopRecord) {
        self.client.send_stop_record(shard, stop).await;
    }

    /// The node's load counters, or `None` if it does not report them.
    pub(crate) async fn sample(&self) -> Option<Sample> {
        self.client.try_query("KV LOAD").await
    }

    /// Asks the node to release unused memory and its page cache.
    pub(crate) async fn release(&self) {
        self.client.try_query::<serde::de::IgnoredAny>("KV RELEASE").await;
    }

    /// Whether the node runs a release that accepts the directives of `maxLag`.
    pub(crate) fn supports_max_lag(&self) -> bool {
        lock(&self.seen).max_lag.is_some()
    }

    /// Whether the node runs a release without heartbeat support.
    pub(crate) fn refuses_heartbeats(&self) -> bool {
        lock(&self.seen).refuses_heartbeats
    }

    /// Polls for reports, and for heartbeats through the second client. The loops box their requests, so that the task
    /// takes little memory between them.
    pub(super) async fn watch(self, second: Box<NodeClient>) {
        tokio::join!(
            self.probe_forever(),
            self.beat_forever(&second),
            self.list_forever(),
            self.check_health_forever()
        );
    }

    /// Sends `KV PROBE` on new connections for as long as [`super::Prober::probe_suspects`] asks for it.
    async fn check_health_forever(&self) {
        loop {
            let next_probe = lock(&self.seen).next_probe();
            let Some((shard, id, timeout)) = next_probe else {
                self.suspected.notified().await;
                continue;
            };
            let sent = Instant::now();
            let outcome = Box::pin(self.client.probe(shard, id, timeout)).await;
            let (has_changed, next) = lock(&self.seen).record_probe(sent, outcome);
            if has_changed {
                self.wake.notify_one();
            }
            if lock(&self.seen).needs_heartbeats() {
                self.late.notify_one();
            }
            sleep_until(next).await;
        }
    }

    /// Polls for the key prefixes that clients use together, as long as reports indicate any.
    async fn list_forever(&self) {
        loop {
            self.combines.notified().await;
            if let Some(list) = Box::pin(self.client.try_query::<Vec<Observation>>("KV COMBINED")).await
                && std::mem::replace(&mut lock(&self.seen).combinations, list.clone()) != list
            {
                self.wake.notify_one();
            }
            sleep(LISTING).await;
        }
    }

    async fn beat_forever(&self, client: &NodeClient) {
        let mut fastest_ms = u64::MAX;
        loop {
            let sent = Instant::now();
            let mut outcome = Box::pin(client.heartbeat()).await;
            if let Ok(Some(Heartbeat { strain: Some(strain), .. })) = &mut outcome {
                strain.check_link(millis(sent.elapsed()), &mut fastest_ms);
            }
            let is_broken = outcome.is_err();
            if lock(&self.seen).record_heartbeat(outcome) {
                self.wake.notify_one();
            }
            let period = lock(&self.seen).period();
            sleep(period).await;
            if !is_broken && !lock(&self.seen).needs_heartbeats() {
                let _ = timeout(KEEP_OPEN, self.late.notified()).await;
            }
        }
    }

    /// Runs while a report is pending. Starts heartbeats once the report is overdue, and wakes the engine as
    /// soon as the node is considered down.
    async fn mind_silence(&self, began: Instant) -> std::convert::Infallible {
        let period = lock(&self.seen).period();
        sleep_until(together(began + period)).await;
        lock(&self.seen).is_late = true;
        self.late.notify_one();
        let down_at = || lock(&self.seen).down_at().filter(|at| *at > Instant::now());
        while let Some(at) = down_at() {
            sleep_until(at).await;
            if down_at().is_none() {
                self.wake.notify_one();
            }
        }
        std::future::pending().await
    }

    async fn probe(&self, began: Instant) {
        let request = lock(&self.seen).request(began);
        // `call` records the outcome.
        tokio::select! {
            biased;
            _ = self.call(&request) => {}
            _ = self.mind_silence(began) => {}
        }
    }

    async fn probe_forever(&self) {
        // Stagger the probes of nodes that were discovered at the same time.
        let mut early = PERIOD.mul_f64(share(self.client.address()));
        loop {
            let began = Instant::now();
            Box::pin(self.probe(began)).await;
            if lock(&self.seen).has_combined_keys() {
                self.combines.notify_one();
            }
            let pause = lock(&self.seen).pause(began).max(GRID);
            let next = together(began + pause.saturating_sub(std::mem::take(&mut early)));
            tokio::select! {
                () = sleep_until(next) => {}
                () = self.hurry.notified() => {}
                // A closed connection usually means that the process has exited. The next request confirms the
                // exit.
                () = self.client.hung_up() => sleep_until(next.min(began + SOON)).await,
            }
        }
    }
}

/// Hashes an address to a number between 0 and 1.
fn share(address: &NodeAddress) -> f64 {
    let text = format!("{}:{}", address.ip, address.port);
    let sum = text.bytes().fold(0_u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    f64::from(sum % 100) / 100.0
}

/// Rounds down to a multiple of [`GRID`], so that the probes of many nodes share one timer wakeup.
fn together(at: Instant) -> Instant {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    let since = at.saturating_duration_since(*FIRST);
    at - Duration::from_nanos((since.as_nanos() % GRID.as_nanos()) as u64)
}
