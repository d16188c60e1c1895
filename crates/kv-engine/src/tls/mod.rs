//! Reconciles a cluster's TLS. Each round reads the Secrets, advances the state by one step and checks which
//! certificate each node serves. The state is stored in a Secret, so a new engine resumes where the previous
//! one stopped.

mod condition;
mod nodes;
mod round;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kv_plan::condition::Condition;
use kv_plan::{Observed, Presence, Problem};
use kv_protocol::control::NodeReport;
use tokio::time::Instant;

use self::nodes::{Handshakes, Node};
pub use self::round::Outcome;
use self::round::Round;
use super::jobs::{Done, Job};
use super::old_nodes::WithoutTls;
use super::{ClusterEngine, DesiredState};
use crate::certificates::{DesiredTls, State, Uptake, ca_secret, state_secret};
use crate::provider::Platform;

/// How often the Secrets are read. User-provided Secrets are not watched, because they have no label to
/// select them by.
const PERIOD: Duration = Duration::from_secs(10);

/// Initial delay while waiting for nodes or cert-manager. It doubles up to [`PERIOD`].
const SOON: Duration = Duration::from_secs(1);

/// The inputs to a TLS reconciliation round. Any change starts the next round immediately.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Facts {
    wanted: Option<Box<DesiredTls>>,
    hosts: BTreeSet<String>,
    nodes: Vec<Node>,
    /// The digest that each proxy reports, by name; `None` for one without TLS.
    proxies: BTreeMap<String, Option<String>>,
}

impl Facts {
    /// Names of the proxies whose TLS state does not match `digest`.
    fn lagging_proxies<'a>(&'a self, digest: &'a str) -> impl Iterator<Item = &'a String> {
        self.proxies
            .iter()
            .filter(move |(_, has)| has.as_ref().is_some_and(|has| has != digest))
            .map(|(name, _)| name)
    }

    /// How far the state with this digest has rolled out. Proxies pin certificates just like nodes, so a
    /// change also waits for them.
    fn uptake(&self, digest: &str) -> Uptake {
        let of_proxies = if self.lagging_proxies(digest).next().is_some() {
            Uptake::Partial
        } else if self.proxies.values().any(Option::is_none) {
            Uptake::Running
        } else {
            Uptake::All
        };
        nodes::uptake(&self.nodes, digest).min(of_proxies)
    }
}

/// The engine's view of the cluster's TLS.
pub(super) struct Tls {
    /// Whether the stored state was read.
    is_loaded: bool,
    /// Whether the workloads had TLS when the engine started. Used while there is no stored state.
    was_on: bool,
    state: Option<Arc<State>>,
    /// The inputs to the last round.
    facts: Option<Facts>,
    handshakes: Handshakes,
    without_tls: WithoutTls,
    /// When the next round is due, and the current backoff delay.
    due: (Instant, Duration),
}

impl Tls {
    pub fn new() -> Self {
        Self {
            is_loaded: false,
            was_on: false,
            state: None,
            facts: None,
            handshakes: Handshakes::default(),
            without_tls: WithoutTls::default(),
            due: (Instant::now(), SOON),
        }
    }

    fn is_on(&self) -> bool {
        self.state.as_ref().map_or(self.was_on, |state| state.mode.is_some())
    }

    /// Whether TLS can start in its final mode, because there are no plaintext nodes to migrate.
    fn begins_at_once(&self, observed: &Observed) -> bool {
        is_new(observed) || (self.was_on && reports(observed).all(|report| report.tls.is_some()))
    }

    /// Whether workloads must wait for the first certificate, so that their nodes do not start without TLS.
    pub fn holds_workloads(&self, wanted: &DesiredState, observed: &Observed) -> bool {
        wanted.tls.is_some() && self.state.is_none() && is_new(observed)
    }

    /// The warning to report while the nodes still use TLS after its removal from the spec.
    pub fn removal(&self, wanted: &DesiredState) -> Option<Problem> {
        (wanted.tls.is_none() && self.is_on()).then(|| Problem {
            reason: "TlsRemoved".to_owned(),
            message:
                "spec.tls was removed, so the nodes will restart without TLS and TLS clients will not be \
                 able to connect; set spec.tls to keep TLS enabled"
                    .to_owned(),
        })
    }

    /// The certificates that a node may serve now or soon, in PEM; `None` without TLS.
    pub fn certificates(&self) -> Option<String> {
        let pinned = self.state.as_ref().filter(|_| self.is_on())?.bundle().pinned().ok()?;
        Some(kv_tls::write_certificates(&pinned))
    }

    /// When the next round is due.
    pub fn due(&self) -> Instant {
        self.due.0
    }
}

/// Whether the cluster has no workloads yet. Nodes of a previous cluster with the same name may still be
/// terminating.
fn is_new(observed: &Observed) -> bool {
    observed.shards.iter().all(|shard| {
        shard.workload_nodes.is_none()
            && shard.nodes.iter().all(|node| matches!(node.presence, Presence::Leaving | Presence::Exited))
    })
}

fn reports(observed: &Observed) -> impl Iterator<Item = &NodeReport> {
    let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
    nodes.filter_map(|node| node.report.as_ref()).filter(|report| report.uid == observed.uid)
}

impl<P: Platform + 'static> ClusterEngine<P> {
    /// Loads the stored state on the first call. The engine needs it to connect to nodes and to start them.
    pub(super) async fn load_tls(&mut self) -> Result<(), P::TlsError> {
        if !self.tls.is_loaded {
            let values = self.provider.own_secret(&state_secret(&self.identity.name)).await?;
            self.tls.was_on = self.provider.has_tls();
            // A corrupt TLS state is reported by the first reconciliation round.
            self.use_tls(State::of_secret(values.as_ref()).ok().flatten().map(Arc::new));
            self.tls.is_loaded = true;
        }
        Ok(())
    }

    fn use_tls(&mut self, state: Option<Arc<State>>) {
        self.sight.prober.dialer.follow(state.as_deref());
        self.tls.state = state;
        self.provider.start_with_tls(self.tls.is_on());
    }

    /// Starts a round if one is due. Returns whether a round has processed the current spec.
    pub(super) fn start_tls(&mut self, wanted: &DesiredState, observed: &Observed) -> bool {
        if wanted.tls.is_none() && !self.tls.is_on() {
            self.reporter.failures.remove(&Job::Tls);
            self.tls.facts = None;
            return true;
        }
        if let Some(problem) = self.tls.without_tls.observe(observed).filter(|_| !self.tls.is_on()) {
            self.reporter.failed(Job::Tls, &[problem]);
            self.tls.facts = None;
            return true;
        }
        let facts = Facts {
            wanted: wanted.tls.clone(),
            hosts: self.provider.hosts(),
            nodes: nodes::of(observed),
            proxies: self.proxies.tls_digests(),
        };
        let is_due = Instant::now() >= self.tls.due();
        if is_due || self.tls.facts.as_ref() != Some(&facts) {
            let round = Round {
                provider: Arc::clone(&self.provider),
                cluster: self.identity.name.clone(),
                facts,
                state: self.tls.state.clone(),
                at_once: self.tls.begins_at_once(observed),
                is_due,
                problems: Vec::new(),
            };
            let handshakes = self.tls.handshakes.clone();
            self.jobs.start(Job::Tls, async move { Ok(Done::Tls(Box::new(round.run(handshakes).await))) });
        }
        self.tls.facts.as_ref().is_some_and(|facts| facts.wanted == wanted.tls)
    }

    /// Applies the result of a TLS reconciliation round.
    pub(super) fn take_tls(&mut self, outcome: Outcome) {
        self.reporter.failed(Job::Tls, &outcome.problems);
        let has_changed = outcome.state != self.tls.state;
        if has_changed || outcome.was_due {
            let pause = if has_changed { SOON } else { PERIOD.min(self.tls.due.1 * 2) };
            self.tls.due = (Instant::now() + pause, pause);
        }
        if let Some(text) = condition::renewal(self.tls.state.as_deref(), outcome.state.as_deref()) {
            self.reporter.event(None, false, "CertificateRenewed", text);
        }
        if has_changed && self.tls.state.is_none() && self.tls.was_on {
            let (lost, ca) = (state_secret(&self.identity.name), ca_secret(&self.identity.name));
            let text = format!(
                "Secret {lost} was missing and has been recreated; clients may need to reload the CA from \
                 Secret {ca}"
            );
            self.reporter.event(None, true, "TlsStateLost", text);
        }
        if has_changed {
            self.use_tls(outcome.state);
        }
        (self.tls.facts, self.tls.handshakes) = (Some(outcome.facts), outcome.handshakes);
    }

    /// Returns the Secure condition, and whether the cluster is still transitioning to the spec's TLS mode.
    /// Returns `None` for a cluster without TLS.
    pub(super) fn secure(&self, wanted: &DesiredState, observed: &Observed) -> Option<(Condition, bool)> {
        (wanted.tls.is_some() || self.tls.is_on() || reports(observed).any(|report| report.tls.is_some()))
            .then(|| {
                let seen = condition::Seen {
                    goal: round::mode(wanted.tls.as_deref()),
                    requires_certificates: wanted
                        .tls
                        .as_ref()
                        .is_some_and(|tls| tls.spec.requires_certificates()),
                    nodes: &nodes::of(observed),
                    handshakes: &self.tls.handshakes,
                    problem: self.reporter.failures.get(&Job::Tls),
                    now: jiff::Timestamp::now().as_second(),
                };
                seen.condition(self.tls.state.as_deref())
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_waits_for_a_proxy_with_older_certificates() {
        for (has, expected) in
            [(Some("new"), Uptake::Running), (None, Uptake::Running), (Some("old"), Uptake::Partial)]
        {
            let proxies = [("proxy".to_owned(), has.map(str::to_owned))].into();
            let facts = Facts { wanted: None, hosts: BTreeSet::new(), nodes: Vec::new(), proxies };
            assert_eq!(facts.uptake("new"), expected, "{has:?}");
        }
    }
}
