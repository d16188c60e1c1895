//! Leader election among operators, using a Lease.
//!
//! kube has no leader election, and the crates that provide it require older kube releases. An operator that
//! loses the Lease drops all work and rejoins the election as if it had just started. This is safe because it
//! keeps no essential state in memory, and epochs fence off late steps.

use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use kv_engine::lock;
use kv_engine::provider::tenure::{self, Tenure};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::explain;

/// How long a Lease is valid after it was renewed.
pub const DURATION: Duration = Duration::from_secs(10);

/// The holder steps down if it cannot renew the Lease for this long, well before another operator may take
/// over.
const RENEW_DEADLINE: Duration = tenure::LASTS;

/// How often the holder renews the Lease, and others check it.
const PERIOD: Duration = Duration::from_secs(2);

/// Delay before an on-demand renewal. It lets one renewal serve several waiters.
const SOON: Duration = Duration::from_millis(100);

/// If there is no response within this time, another renewal is sent. The first stays in flight, because the
/// API server may just be slow.
const LATE: Duration = Duration::from_millis(1500);

/// Delay before retrying a failed renewal.
const AGAIN: Duration = Duration::from_millis(250);

/// Timeout for acquiring or releasing the Lease.
const LIMIT: Duration = Duration::from_secs(6);

/// Annotation on the Lease of an operator that watches only some namespaces, as `TRANSITIONS/NAME,NAME`. The transition
/// count ties it to one holder, because older operators leave the annotation in place.
const NAMESPACES: &str = "kvcluster.io/namespaces";

/// The namespaces that the holder of a Lease watches. `None` means all, or unknown.
pub(crate) fn watched_namespaces(lease: &Lease) -> Option<Vec<String>> {
    let (transitions, names) = lease.metadata.annotations.as_ref()?.get(NAMESPACES)?.split_once('/')?;
    let is_current = transitions.parse() == Ok(lease.spec.as_ref()?.lease_transitions?);
    is_current.then(|| names.split(',').map(str::to_owned).collect())
}

/// Why the Lease is no longer held.
#[derive(Debug, thiserror::Error)]
pub enum Lost {
    /// Another operator holds the Lease.
    #[error("the lease {name} was taken over by {holder:?}")]
    Taken {
        /// Name of the Lease.
        name: String,
        /// The current holder, or empty if there is none.
        holder: String,
    },
    /// The Lease was deleted.
    #[error("the lease {name} was deleted")]
    Deleted {
        /// Name of the Lease.
        name: String,
    },
    /// The Lease could not be renewed in time.
    #[error("the lease {name} could not be renewed for {RENEW_DEADLINE:?}; last error: {last}")]
    Expired {
        /// Name of the Lease.
        name: String,
        /// The last error from the API server.
        last: String,
    },
}

/// One operator's view of the Lease.
pub struct Elector {
    api: Api<Lease>,
    name: String,
    identity: String,
    /// Empty if the operator watches all namespaces.
    namespaces: Vec<String>,
    /// The Lease's latest resource version, and when it was first seen on the local clock. Other hosts'
    /// clocks are not trusted.
    seen: Option<(String, Instant)>,
}

/// A Lease that this operator has acquired.
#[derive(Clone)]
pub struct Held {
    api: Api<Lease>,
    /// Name of the Lease.
    pub name: String,
    identity: String,
    /// The Lease's transition count at acquisition. A different count means that another operator has held
    /// the Lease since, or that this operator has restarted.
    transitions: i32,
    /// The Lease as this operator last wrote it. Knowing its resource version allows renewal in a single
    /// request.
    written: Arc<Mutex<Lease>>,
    /// The leadership term, on which the masters' leases depend.
    pub tenure: Arc<Tenure>,
}

impl Held {
    /// Asks the API server whether this operator still holds the Lease.
    ///
    /// # Errors
    /// Fails if the API server does not respond.
    pub async fn confirm(&self) -> Result<bool, kube::Error> {
        let lease = self.api.get_opt(&self.name).await?;
        Ok(lease.and_then(|lease| lease.spec).is_some_and(|spec| self.is_this(&spec)))
    }

    fn is_this(&self, spec: &LeaseSpec) -> bool {
        spec.holder_identity.as_ref() == Some(&self.identity)
            && spec.lease_transitions == Some(self.transitions)
    }

    /// Keeps renewing the Lease. Returns only when it is lost.
    pub async fn hold(&self) -> Lost {
        loop {
            let renewed = self.tenure.times().renewed;
            let mut last = "no response".to_owned();
            let renewal = async {
                tokio::select! {
                    () = sleep_until(renewed + PERIOD) => {}
                    () = self.tenure.hastened() => sleep(SOON).await,
                }
                self.renew(&mut last).await
            };
            let outcome = tokio::select! {
                biased;
                () = sleep_until(renewed + RENEW_DEADLINE) => None,
                outcome = renewal => Some(outcome),
            };
            match outcome {
                Some(Ok(())) => {}
                Some(Err(lost)) => return lost,
                None => return Lost::Expired { name: self.name.clone(), last },
            }
        }
    }

    /// Retries the renewal until it succeeds or the Lease is lost. The term is extended from the start of the
    /// first attempt. `last` receives the latest error.
    async fn renew(&self, last: &mut String) -> Result<(), Lost> {
        let requested_at = self.tenure.ask();
        let (mut under_way, mut next) = (FuturesUnordered::new(), requested_at);
        loop {
            tokio::select! {
                () = sleep_until(next) => {
                    under_way.push(self.try_renewal());
                    next = Instant::now() + LATE;
                }
                Some(answer) = under_way.next() => match answer {
                    Ok(outcome) => return outcome.map(|()| self.tenure.renew(requested_at)),
                    Err(error) => {
                        *last = explain(&error);
                        next = next.min(Instant::now() + AGAIN);
                    }
                },
            }
        }
    }

    /// Renews the Lease, or finds out that it is lost.
    async fn try_renewal(&self) -> Result<Result<(), Lost>, kube::Error> {
        let written = lock(&self.written).clone();
        match self.write(written).await {
            // The Lease has been modified, possibly by one of our own requests whose response was lost.
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => {}
            outcome => return outcome.map(Ok),
        }
        let name = self.name.clone();
        let Some(found) = self.api.get_opt(&name).await? else { return Ok(Err(Lost::Deleted { name })) };
        let spec = found.spec.clone().unwrap_or_default();
        if !self.is_this(&spec) {
            return Ok(Err(Lost::Taken { name, holder: spec.holder_identity.unwrap_or_default() }));
        }
        self.write(found).await.map(Ok)
    }

    /// Updates the renewal time. The API server rejects the write unless `lease` is the current version.
    async fn write(&self, mut lease: Lease) -> Result<(), kube::Error> {
        lease.spec.get_or_insert_default().renew_time = Some(MicroTime(Timestamp::now()));
        let written = self.api.replace(&self.name, &PostParams::default(), &lease).await?;
        *lock(&self.written) = written;
        Ok(())
    }

    /// Releases the Lease so that another operator does not have to wait for it to expire.
    pub async fn release(&self) {
        let release = async {
            let mut lease = self.api.get(&self.name).await?;
            let Some(spec) = lease.spec.as_mut().filter(|spec| self.is_this(spec)) else { return Ok(()) };
            spec.holder_identity = None;
            self.api.replace(&self.name, &PostParams::default(), &lease).await.map(drop)
        };
        if let Ok(Err(error)) = timeout(LIMIT, release).await {
            tracing::debug!(%error, "the lease could not be released");
        }
    }
}

impl Elector {
    /// Creates an elector for the operator with this identity.
    #[must_use]
    pub fn new(api: Api<Lease>, name: String, identity: String) -> Self {
        Self { api, name, identity, namespaces: Vec::new(), seen: None }
    }

    /// Tells other installations that this operator manages no cluster outside these namespaces.
    #[doc(hidden)]
    #[must_use]
    pub fn watching(self, namespaces: Vec<String>) -> Self {
        Self { namespaces, ..self }
    }

    /// Runs `act` whenever this operator holds the Lease, and drops its future when the Lease is lost.
    /// Returns when `act` returns, or when `stop` completes while waiting for the Lease.
    #[doc(hidden)]
    pub async fn run<F: Future<Output = ()>>(
        mut self,
        stop: impl Future<Output = ()> + Clone,
        mut act: impl FnMut(Held) -> F,
    ) {
        loop {
            let held = tokio::select! {
                biased;
                () = stop.clone() => return,
                held = self.acquire() => held,
            };
            tracing::info!(lease = %self.name, "this operator holds the lease and is now the leader");
            let lost = tokio::select! {
                biased;
                lost = held.hold() => Some(lost),
                () = act(held.clone()) => None,
            };
            let Some(lost) = lost else { return held.release().await };
            tracing::warn!(lease = %self.name, "{lost}; stepping down and rejoining the leader election");
        }
    }

    /// Waits until the Lease is held.
    pub async fn acquire(&mut self) -> Held {
        loop {
            match timeout(LIMIT, self.attempt()).await {
                Ok(Ok(Ok(held))) => return held,
                Ok(Ok(Err(holder))) => tracing::debug!(%holder, "another operator holds the lease"),
                Ok(Err(error)) => tracing::warn!(%error, lease = %self.name, "the lease cannot be acquired"),
                Err(_) => {
                    tracing::warn!(lease = %self.name, "the API server is not responding; retrying");
                    continue;
                }
            }
            sleep(PERIOD).await;
        }
    }

    /// Takes the Lease if nobody else holds it. Otherwise returns the holder.
    async fn attempt(&mut self) -> Result<Result<Held, String>, kube::Error> {
        let found = self.api.get_opt(&self.name).await?;
        let spec = found.as_ref().and_then(|lease| lease.spec.clone()).unwrap_or_default();
        let holder = spec.holder_identity.unwrap_or_default();
        let is_free = holder.is_empty() || holder == self.identity;
        let is_held = match &found {
            Some(lease) => !is_free && !self.ran_out(lease),
            // The holder of the deleted Lease may not know yet that it is gone.
            None => self.seen.as_ref().is_some_and(|(_, since)| since.elapsed() <= DURATION),
        };
        if is_held {
            return Ok(Err(holder));
        }
        let transitions = spec.lease_transitions.unwrap_or(0).saturating_add(1);
        let tenure = Arc::new(Tenure::new());
        let now = MicroTime(Timestamp::now());
        let next = LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(DURATION.as_secs()).ok(),
            acquire_time: Some(now.clone()),
            renew_time: Some(now),
            lease_transitions: Some(transitions),
            ..LeaseSpec::default()
        };
        let params = PostParams::default();
        let is_new = found.is_none();
        let metadata = ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() };
        let mut lease = Lease { metadata: found.map_or(metadata, |found| found.metadata), spec: Some(next) };
        if !self.namespaces.is_empty() {
            let value = format!("{transitions}/{}", self.namespaces.join(","));
            lease.metadata.annotations.get_or_insert_default().insert(NAMESPACES.to_owned(), value);
        }
        let written = match is_new {
            true => self.api.create(&params, &lease).await?,
            // The request includes the resource version, so if two operators race, one gets a conflict.
            false => self.api.replace(&self.name, &params, &lease).await?,
        };
        Ok(Ok(Held {
            api: self.api.clone(),
            name: self.name.clone(),
            identity: self.identity.clone(),
            transitions,
            written: Arc::new(Mutex::new(written)),
            tenure,
        }))
    }

    fn ran_out(&mut self, lease: &Lease) -> bool {
        let version = lease.metadata.resource_version.clone().unwrap_or_default();
        match &self.seen {
            Some((seen, since)) if *seen == version => since.elapsed() > DURATION,
            _ => {
                self.seen = Some((version, Instant::now()));
                false
            }
        }
    }
}
