//! Tracks proxy health for the conditions of a cluster that depends on proxies. Performs no I/O; the caller
//! supplies the time.
//!
//! Kubernetes takes almost a minute to notice a failed Kubernetes node, and the Service keeps routing clients
//! to it meanwhile. The conditions are therefore based on the operator's own probes.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_api::KvClusterStatus;
use kv_plan::Presence;
use tokio::time::Instant;

use super::attendant::ProbeResult;
use crate::provider::{SightedProxies, SightedProxy};

/// How long a previously healthy proxy may fail before it is considered down.
const PASSING: Duration = Duration::from_secs(3);

/// How long a newly started proxy may take to become ready.
const STARTING: Duration = Duration::from_secs(30);

/// Maximum number of proxies listed in a message.
const SHOWN: usize = 3;

/// Prefix of the problem message for a proxy that serves only some shards.
const MISSES_SLOTS: &str = "it reaches no master for";

/// Master availability as seen by the operator.
#[derive(Clone, Copy, Debug)]
pub(super) struct Masters {
    /// Whether any shard has a serving master.
    pub any_serves: bool,
    /// Whether every shard's master is currently responding to clients. Only then is a proxy blamed for not
    /// reaching a master.
    pub all_answer: bool,
}

/// The health of a proxy that should be serving.
#[derive(Clone, Debug, Default)]
struct Standing {
    has_served: bool,
    /// When the proxy started failing for reasons other than unavailable masters.
    failing: Option<Instant>,
    /// Why the proxy counts as down.
    down: Option<String>,
    is_ready: bool,
}

impl Standing {
    fn deadline(&self) -> Option<Instant> {
        let timeout = if self.has_served { PASSING } else { STARTING };
        self.failing.filter(|_| self.down.is_none()).map(|since| since + timeout)
    }

    /// Why the proxy counts as down, though it serves some shards.
    fn missed_slots(&self) -> Option<&String> {
        self.down.as_ref().filter(|why| why.starts_with(MISSES_SLOTS))
    }

    fn note(&mut self, proxy: &SightedProxy, heard: Option<ProbeResult>, masters: Masters, now: Instant) {
        let problem = match (proxy.presence, heard) {
            (Presence::Running, Some(Ok(info))) => match info.not_ready {
                None => {
                    let misses = info.slots_down > 0;
                    let down = self.missed_slots().filter(|_| misses).cloned();
                    let failing = self.failing.filter(|_| self.has_served && self.down == down);
                    *self = Self { has_served: true, is_ready: proxy.problem.is_none(), down, failing };
                    (misses && masters.all_answer)
                        .then(|| format!("{MISSES_SLOTS} {} slots", info.slots_down))
                }
                why => why.filter(|_| masters.all_answer),
            },
            (Presence::Running, Some(Err(error))) => Some(error.to_string()),
            // A new operator has not polled the proxy yet.
            (Presence::Running, None) => return,
            (Presence::Exited, _) => Some("it is not running".to_owned()),
            (Presence::Starting | Presence::Leaving, _) => None,
        };
        self.failing = problem.as_ref().map(|_| self.failing.unwrap_or(now));
        if problem.is_some() && self.deadline().is_none_or(|deadline| deadline <= now) {
            self.down = problem;
        }
        self.is_ready &= self.down.is_none();
    }
}

/// Proxy health carried over between reconciliation passes.
#[derive(Debug, Default)]
pub(super) struct Health {
    standings: BTreeMap<String, Standing>,
    /// Whether the Service has had a ready proxy since the last time that all shards were down.
    has_served: bool,
}

impl Health {
    /// Resumes from the previous engine's status, so that an operator restart does not change the conditions.
    pub fn of(before: Option<&KvClusterStatus>) -> Self {
        let degraded =
            before.iter().flat_map(|before| &before.conditions).find(|one| one.type_ == "Degraded");
        let instances = before.iter().flat_map(|before| &before.proxy).flat_map(|proxy| &proxy.instances);
        let standings = instances.map(|proxy| {
            let is_named = degraded.is_some_and(|degraded| degraded.message.contains(&proxy.name));
            let down = proxy.problem.clone().filter(|_| is_named);
            (
                proxy.name.clone(),
                Standing { has_served: proxy.ready, is_ready: proxy.ready, down, failing: None },
            )
        });
        let standings: BTreeMap<_, _> = standings.collect();
        let was_out = degraded.is_some_and(|degraded| degraded.reason == NO_PROXY);
        Self { has_served: was_out || standings.values().any(|one| one.has_served), standings }
    }

    /// Records the provider's view and the latest poll results.
    pub fn note(
        &mut self,
        seen: &SightedProxies,
        heard: impl Fn(&SightedProxy) -> Option<ProbeResult>,
        masters: Masters,
        now: Instant,
    ) {
        let mut before = std::mem::take(&mut self.standings);
        for proxy in seen.instances.iter().filter(|proxy| proxy.presence != Presence::Leaving) {
            let mut standing = before.remove(&proxy.name).unwrap_or_default();
            standing.note(proxy, heard(proxy), masters, now);
            self.standings.insert(proxy.name.clone(), standing);
        }
        self.has_served = (self.has_served || seen.outage.is_none()) && seen.wanted > 0 && masters.any_serves;
    }

    /// Why a proxy that reports itself as ready is considered down.
    pub fn missed_slots(&self, proxy: &str) -> Option<&String> {
        self.standings.get(proxy)?.missed_slots()
    }

    /// The next time at which a failing proxy will be considered down.
    pub fn next_change(&self) -> Option<Instant> {
        self.standings.values().filter_map(Standing::deadline).min()
    }

    /// Summarizes proxy health for the conditions.
    pub fn summary(&self, seen: &SightedProxies) -> ProxyHealth {
        let down = self.standings.iter().filter_map(|(name, one)| Some((name, one.down.as_ref()?)));
        let down: Vec<_> = down.take(SHOWN).map(|(name, why)| (name.clone(), why.clone())).collect();
        let is_out = |one: &Standing| one.down.is_some() && one.missed_slots().is_none();
        let none_answers = (!down.is_empty() && self.standings.values().all(is_out))
            .then(|| format!("no proxy is available at {}", seen.address));
        let outage = seen.outage.clone().or(none_answers);
        let ready = self.standings.values().filter(|one| one.is_ready).count();
        let shortage = (ready < usize::from(seen.wanted))
            .then(|| format!("{ready} of {} proxies are ready", seen.wanted));
        ProxyHealth { outage, shortage, rollout: seen.rollout.clone(), down, has_served: self.has_served }
    }
}

/// Proxy health as it affects the conditions.
#[derive(Debug, Default)]
pub(crate) struct ProxyHealth {
    /// Why clients cannot reach any proxy.
    pub outage: Option<String>,
    /// Set if fewer proxies are ready than specified.
    pub shortage: Option<String>,
    /// The progress of a rolling update.
    pub rollout: Option<String>,
    /// The first few proxies that are down, each with the cause.
    pub down: Vec<(String, String)>,
    /// Whether a proxy has been available before. Until then, an outage is part of starting up.
    pub has_served: bool,
}

/// Condition reason used while clients cannot reach any proxy.
pub(crate) const NO_PROXY: &str = "NoProxyReady";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::attendant::Info;
    use super::*;
    use crate::conditions::Inputs;
    use crate::conditions::tests::healthy;

    const SERVES: Option<&str> = Some("ready:1");
    const FAILS: Option<&str> = Some("ready:0\r\nnot_ready_reason:cut off");
    const MISSES: Option<&str> = Some("ready:1\r\nslots_down:8192");

    struct Scene {
        health: Health,
        start: Instant,
        outage: Option<String>,
        masters: Masters,
    }

    impl Scene {
        fn new(before: Option<&KvClusterStatus>) -> Self {
            let masters = Masters { any_serves: true, all_answer: true };
            Self { health: Health::of(before), start: Instant::now(), outage: None, masters }
        }

        /// Feeds in these replies from proxies `a` and `b`, and returns whichever of Ready and Degraded
        /// indicate a problem.
        fn at(&mut self, second: u64, answers: [Option<&str>; 2]) -> Vec<String> {
            let instances = ["a", "b"].map(|name| super::super::tests::sighted(name, 1)).into();
            let (address, outage) = ("there".into(), self.outage.clone());
            let seen = SightedProxies { wanted: 2, address, instances, outage, rollout: None };
            let heard =
                |proxy: &SightedProxy| answers[usize::from(proxy.name == "b")].map(Info::read).map(Ok);
            self.health.note(&seen, heard, self.masters, self.start + Duration::from_secs(second));
            let nodes = healthy();
            let conditions =
                Inputs { proxies: self.health.summary(&seen), ..Inputs::of(&nodes) }.while_running();
            let unwell = conditions.iter().filter(|one| !nodes.conditions().contains(one));
            unwell.map(|one| format!("{}: {}", one.reason, one.message)).collect()
        }
    }

    const ONE_DOWN: [&str; 2] = ["ProxiesNotReady: 1 of 2 proxies are ready", "ProxyDown: proxy b: cut off"];

    #[test]
    fn a_proxy_that_has_served_is_down_after_a_moment() {
        let mut scene = Scene::new(None);
        assert_eq!(scene.at(0, [SERVES, SERVES]), [""; 0]);
        assert_eq!(scene.at(1, [SERVES, FAILS]), [""; 0]);
        assert_eq!(scene.health.next_change(), Some(scene.start + Duration::from_secs(4)));
        assert_eq!(scene.at(4, [SERVES, FAILS]), ONE_DOWN);
        scene.at(5, [FAILS, FAILS]);
        let both = "ProxyDown: no proxy is available at there; proxy a: cut off; proxy b: cut off";
        assert_eq!(scene.at(8, [FAILS, FAILS]), ["NoProxyReady: no proxy is available at there", both]);
        assert_eq!(scene.at(9, [SERVES, SERVES]), [""; 0]);
    }

    #[test]
    fn a_proxy_that_starts_or_waits_for_a_shard_is_no_fault() {
        let mut scene = Scene::new(None);
        scene.masters.all_answer = false;
        scene.at(0, [SERVES, FAILS]);
        assert_eq!(scene.at(100, [SERVES, FAILS]), ONE_DOWN[..1]);
        scene.masters.all_answer = true;
        scene.at(101, [SERVES, FAILS]);
        assert_eq!(scene.at(130, [SERVES, FAILS]), ONE_DOWN[..1]);
        assert_eq!(scene.at(131, [SERVES, FAILS]), ONE_DOWN);
    }

    #[test]
    fn a_proxy_that_misses_a_master_which_answers_others_is_down() {
        let missed = |proxy: &str| format!("proxy {proxy}: it reaches no master for 8192 slots");
        let one = [ONE_DOWN[0].to_owned(), format!("ProxyDown: {}", missed("b"))];
        let mut scene = Scene::new(None);
        scene.masters.all_answer = false;
        scene.at(0, [MISSES, MISSES]);
        assert_eq!(scene.at(100, [MISSES, MISSES]), [""; 0], "the shard is at fault");
        scene.masters.all_answer = true;
        assert_eq!(scene.at(101, [SERVES, MISSES]), [""; 0]);
        assert_eq!(scene.at(104, [SERVES, MISSES]), one);
        scene.masters.all_answer = false;
        assert_eq!(scene.at(105, [MISSES, MISSES]), one, "a switchover ends no fault");
        scene.masters.all_answer = true;
        assert_eq!(scene.at(106, [MISSES, MISSES]), one);
        let both = format!("ProxyDown: {}; {}", missed("a"), missed("b"));
        assert_eq!(
            scene.at(109, [MISSES, MISSES]),
            ["ProxiesNotReady: 0 of 2 proxies are ready", both.as_str()]
        );
        assert_eq!(scene.at(110, [SERVES, SERVES]), [""; 0]);
    }

    #[test]
    fn a_proxy_that_is_back_while_a_shard_is_away_is_well() {
        let mut scene = Scene::new(None);
        scene.at(0, [SERVES, SERVES]);
        scene.at(1, [SERVES, FAILS]);
        assert_eq!(scene.at(4, [SERVES, FAILS]), ONE_DOWN);
        scene.masters.all_answer = false;
        assert_eq!(scene.at(5, [MISSES, MISSES]), [""; 0]);
    }

    #[test]
    fn a_service_that_has_lost_its_proxies_degrades_the_cluster() {
        let mut scene = Scene::new(None);
        scene.outage = Some("none".into());
        assert_eq!(scene.at(0, [None, None]), ["NoProxyReady: none"], "it never had any");
        scene.outage = None;
        scene.at(1, [SERVES, SERVES]);
        scene.outage = Some("none".into());
        assert_eq!(scene.at(2, [None, None]), ["NoProxyReady: none"; 2]);
    }

    #[test]
    fn a_new_operator_goes_on_from_the_status() {
        let degraded = json!({ "type": "Degraded", "status": "True", "reason": "ProxyDown",
            "message": "proxy b: cut off", "lastTransitionTime": "2026-01-01T00:00:00Z" });
        let instances = json!([{ "name": "a", "ready": true }, { "name": "b", "problem": "cut off" }]);
        let before = json!({ "conditions": [degraded], "proxy": { "instances": instances } });
        let mut scene = Scene::new(Some(&serde_json::from_value(before).unwrap()));
        assert_eq!(scene.at(0, [None, None]), ONE_DOWN);
        assert_eq!(scene.at(1, [SERVES, FAILS]), ONE_DOWN);
    }
}
