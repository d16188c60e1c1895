//! Periodic worker tasks: retries, timeouts for unresponsive nodes, and cleanup of unused resources.

use std::sync::atomic::Ordering::Relaxed;

use foldhash::HashSet;
use kv_maintenance::CHECK_INTERVAL;

use super::client::{Client, Phase};
use super::link::{Lane, Link};
use super::login::Login;
use super::sharing::Sharing;
use super::{CHECK, RETRY, Worker};
use crate::freshness::Micros;
use crate::shared::micros;
use crate::view::Node;

const SECOND: Micros = 1_000_000;

/// If in-flight requests get no response for this long, the watcher looks for a new master.
const SUSPECT: Micros = 200_000;

/// A link is dropped after this long without a response, if its node also fails probes and is no longer the
/// master.
const ABANDON: Micros = 300_000;

/// Like [`ABANDON`], for a link that can carry writes, which would become `UNCERTAIN`. A switchover pauses writes, so a shorter silence
/// is normal.
const ABANDON_WRITES: Micros = SECOND;

/// A former master redirects its pending requests promptly. Its link is dropped after this long without a response,
/// even if the node answers probes.
const REDIRECTING: Micros = 2 * SECOND;

/// Each waiting client adds this much to the retry interval.
const PER_WAITING_CLIENT: Micros = 200;

/// Idle timeout for links that no client needs.
const UNUSED: Micros = 30 * SECOND;

/// Timeouts for a client's TLS handshake, and for the client to close its side of the connection.
const HANDSHAKE: Micros = 10 * SECOND;
const LEAVING: Micros = 2 * SECOND;

/// Hot key counts decay by 1/N every second, so a count converges to N times the request rate.
pub(super) const KEYS_REMEMBERED_SECONDS: u64 = 10;

/// When each periodic task is next due.
#[derive(Debug, Default)]
pub(super) struct Timers {
    retry: Micros,
    check: Micros,
    sweep: Micros,
    relocation: Micros,
    delays: Micros,
}

fn is_due(timer: &mut Micros, now: Micros, period: Micros) -> bool {
    let is_due = now >= *timer;
    if is_due {
        *timer = now + period;
    }
    is_due
}

/// The node's idle client timeout, if enabled.
fn timeout(node: &Node) -> Option<Micros> {
    Some(node.timeout.load(Relaxed).saturating_mul(SECOND)).filter(|timeout| *timeout > 0)
}

/// Whether a link to a former master has been unresponsive for too long since the node was replaced.
fn is_left_behind(link: &Link, now: Micros) -> bool {
    let replaced_at = link.node.replaced_at.load(Relaxed);
    link.key.lane.may_write()
        && replaced_at > 0
        && now.saturating_sub(replaced_at.max(link.heard)) > REDIRECTING
}

/// Whether `timeout` applies to a client. As in Redis, subscribers and clients waiting for a reply are
/// exempt.
fn may_time_out(client: &Client) -> bool {
    let waits = client.busy.as_ref().is_some_and(|busy| !busy.pipeline.is_empty() || busy.wait.is_some());
    !waits && client.login != Login::Own && !client.has(|extras| extras.listening.is_active())
}

impl Worker {
    #[inline]
    pub(super) fn keep_up(&mut self) {
        let now = self.hub.now;
        // This comes first, because it looks at the parked clients.
        if !self.hub.delays.is_empty() && is_due(&mut self.timers.delays, now, micros(CHECK_INTERVAL)) {
            self.review_delays();
        }
        // A new view or link wakes waiting clients immediately, so polling can slow down when there are many.
        let period = (self.hub.parked.len() as u64 * PER_WAITING_CLIENT).clamp(micros(RETRY), micros(CHECK));
        if !self.hub.parked.is_empty() && is_due(&mut self.timers.retry, now, period) {
            self.hub.wake_parked(&mut self.clients);
        }
        if self.hub.relocation.is_some() && is_due(&mut self.timers.relocation, now, micros(2 * RETRY)) {
            self.review_relocation();
        }
        if is_due(&mut self.timers.check, now, micros(CHECK)) {
            self.check_links();
            self.check_paused_links();
            self.keep_links_open();
        }
        if is_due(&mut self.timers.sweep, now, SECOND) {
            self.sweep_clients();
            self.sweep_links();
            self.measure_container();
            self.evict_stalled_clients();
            self.recount_subscribers();
            self.hub.spare.trim();
            self.hub.found.clear();
            self.hub.history.record(now, self.hub.traffic());
            self.hub.stats.reduce_keys(|count| count - count.div_ceil(KEYS_REMEMBERED_SECONDS));
        }
    }

    /// Drops links to unresponsive nodes.
    fn check_links(&mut self) {
        let (hub, mut silent) = (&self.hub, Vec::new());
        for (index, link) in &hub.links.all {
            let silence = hub.now.saturating_sub(link.heard);
            let is_expected = !link.is_idle() && !link.is_blocked();
            if silence < SUSPECT || link.socket.is_readable() || link.is_paused {
                continue;
            }
            let is_replaced = !link.node.answers.load(Relaxed) && !hub.view.is_master(&link.node);
            // Replica reads can safely be retried on the master.
            let is_slow_replica = link.key.lane == Lane::Replica
                && is_expected
                && silence > SECOND
                && link.node.weight.load(Relaxed) == 0;
            if is_expected {
                hub.alarm();
            }
            let has_substitute =
                || hub.view.masters().any(|other| other.id != link.node.id && other.answers.load(Relaxed));
            if matches!(link.key.lane, Lane::Check | Lane::Login)
                && is_expected
                && silence > ABANDON
                && has_substitute()
            {
                link.node.answers.store(false, Relaxed);
                silent.push((index, silence));
                continue;
            }
            let is_needed = !link.is_idle() || link.key.lane == Lane::Listener;
            let patience = if link.key.lane.may_write() { ABANDON_WRITES } else { ABANDON };
            if (is_replaced && is_needed && silence > patience)
                || hub.leads_into_outage(link)
                || is_slow_replica
                || (is_expected && is_left_behind(link, hub.now))
                || (is_expected && silence > hub.max_wait.max(link.node.busy_timeout.load(Relaxed)))
            {
                silent.push((index, silence));
            }
        }
        for (index, silence) in silent {
            self.fail_link(index, &format!("the node has not responded for {} ms", silence / 1000));
        }
    }

    /// Sends keepalives so that nodes do not close idle links after `timeout`. A write that raced with the
    /// close would be `UNCERTAIN`, and a tracking client would lose its cache.
    fn keep_links_open(&mut self) {
        let now = self.hub.now;
        let is_due = |link: &Link| {
            let quiet = now.saturating_sub(link.heard.max(link.kept_open));
            link.is_idle() && timeout(&link.node).is_some_and(|max| quiet > max / 2)
        };
        let due: Vec<_> =
            self.hub.links.all.iter().filter(|(_, link)| is_due(link)).map(|(index, _)| index).collect();
        for index in due {
            if let Some(link) = self.hub.links.writable(index) {
                link.keep_open(now);
            }
        }
    }

    fn sweep_clients(&mut self) {
        self.close_idle_clients();
        let (now, requires_tls) = (self.hub.now, self.hub.requires_tls());
        let is_over = |client: &Client| match client.phase {
            Phase::Leaving => now.saturating_sub(client.active) > LEAVING,
            _ if client.socket.is_handshaking() => now.saturating_sub(client.connected) > HANDSHAKE,
            phase => requires_tls && client.socket.is_plain() && phase == Phase::Open,
        };
        let over: Vec<_> = self
            .clients
            .iter()
            .filter(|(_, client)| is_over(client))
            .map(|(_, client)| (client.me, client.phase))
            .collect();
        for (client, phase) in over {
            let is_plain = self.clients.get(client.key).is_some_and(|client| client.socket.is_plain());
            match phase == Phase::Open && is_plain {
                true => self.wake(client, |serve| serve.client.reach(Phase::Closing)),
                false => self.close(client),
            }
        }
    }

    /// Retries subscriptions on masters that were unreachable.
    fn recount_subscribers(&mut self) {
        let all = self.clients.iter().map(|(_, client)| client);
        let uncounted = all.filter(|client| client.has(|extras| extras.listening.is_uncounted));
        for client in uncounted.map(|client| client.me).collect::<Vec<_>>() {
            self.wake(client, |serve| serve.recount());
        }
    }

    /// Applies the nodes' `timeout` setting to idle clients.
    fn close_idle_clients(&mut self) {
        let Some(max) = self.hub.view.any_master().and_then(|node| timeout(node)) else { return };
        let is_over =
            |client: &&Client| self.hub.now.saturating_sub(client.active) > max && may_time_out(client);
        let over: Vec<_> =
            self.clients.iter().map(|(_, client)| client).filter(is_over).map(|client| client.me).collect();
        over.into_iter().for_each(|client| self.close(client));
    }

    fn sweep_links(&mut self) {
        let hub = &self.hub;
        let profiles: HashSet<u64> = hub.profiles.in_use().collect();
        let nodes: HashSet<u64> = hub.view.nodes().map(|node| node.id).collect();
        let is_needed = |link: &Link| match link.client.and_then(|client| self.clients.get(client.key)) {
            Some(client) => client.has(|extras| {
                extras.watch.is_some() || extras.tracking.is_some() || extras.listening.is_active()
            }),
            None => {
                link.key.lane == Lane::Login
                    || (link.key.sharing == Sharing::All && profiles.contains(&link.key.owner))
            }
        };
        let is_unused = |link: &Link| {
            link.is_idle()
                && hub.now.saturating_sub(link.heard) > UNUSED
                && !(nodes.contains(&link.node.id) && is_needed(link))
        };
        let unused: Vec<_> = hub
            .links
            .all
            .iter()
            .filter(|(_, link)| is_unused(link))
            .map(|(_, link)| (link.key, link.client))
            .collect();
        for (key, client) in unused {
            self.hub.links.close(&key);
            if let Some(client) = client {
                self.wake(client, |serve| serve.on_link_lost(key, true));
            }
        }
        let linked: HashSet<u64> = self.hub.links.all.iter().map(|(_, link)| link.key.owner).collect();
        self.hub.profiles.forget_unused(|id| linked.contains(&id));
        self.hub.links.forget_failures(self.hub.now.saturating_sub(SECOND));
    }
}
