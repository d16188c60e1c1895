//! Subscriptions and `MONITOR`. The proxy tracks each client's subscriptions, and resubscribes when a node or
//! link changes.
//!
//! Every node in a cluster receives all published messages, so a single node, the client's *home*, delivers
//! them. The client is also subscribed on every master, because each master counts only its own subscribers
//! and sends notifications only for its own keys.
//!
//! A client is disconnected when a node that delivers its messages fails, because that is how libraries detect lost
//! messages.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use foldhash::{HashMap, HashSet};
use kv_data::command::Args;
use kv_data::resp::Protocol;
use kv_types::slot::key_slot;

use super::client::Phase;
use super::copies::Copies;
use super::link::{Expect, Lane, LinkKey};
use super::links::Unready;
use super::memory::UNCHECKED;
use super::serve::{Later, Serve};
use super::waiting::Wait;
use crate::freshness::Micros;
use crate::plan::{Handling, Local};
use crate::refusal::Refusal;
use crate::table::Command;
use crate::view::{Node, View};
use crate::wire::{self, Value};

/// Approximate memory overhead per subscription, excluding its name.
const OVERHEAD: usize = 64;

/// The type of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    Channel,
    Pattern,
    ShardChannel,
    Monitor,
}

impl Kind {
    const ALL: [Self; 4] = [Self::Channel, Self::Pattern, Self::ShardChannel, Self::Monitor];

    /// The subscribe and unsubscribe commands for this type.
    fn commands(self) -> (&'static str, &'static str) {
        match self {
            Self::Channel => ("subscribe", "unsubscribe"),
            Self::Pattern => ("psubscribe", "punsubscribe"),
            Self::ShardChannel => ("ssubscribe", "sunsubscribe"),
            Self::Monitor => ("monitor", ""),
        }
    }

    fn of(args: Args<'_>) -> Self {
        let is_named = |kind: &Self| args.is(0, kind.commands().0) || args.is(0, kind.commands().1);
        Self::ALL.into_iter().find(is_named).unwrap_or(Self::Channel)
    }
}

/// Channel names and patterns, by subscription type.
#[derive(Debug, Default)]
struct Names(HashMap<Kind, HashSet<Vec<u8>>>);

impl Names {
    fn has(&self, kind: Kind, name: &[u8]) -> bool {
        self.0.get(&kind).is_some_and(|names| names.contains(name))
    }

    fn add(&mut self, kind: Kind, name: &[u8]) -> bool {
        self.0.entry(kind).or_default().insert(name.to_vec())
    }

    fn remove(&mut self, kind: Kind, name: &[u8]) -> bool {
        self.0.get_mut(&kind).is_some_and(|names| names.remove(name))
    }

    fn count(&self, kind: Kind) -> usize {
        self.0.get(&kind).map_or(0, HashSet::len)
    }

    fn list(&self, kind: Kind) -> Vec<Vec<u8>> {
        self.0.get(&kind).into_iter().flatten().cloned().collect()
    }
}

/// The subscriptions of a client.
#[derive(Debug, Default)]
pub(super) struct Listening {
    /// The subscriptions confirmed to the client.
    confirmed: Names,
    bytes: usize,
    /// The subscriptions requested from each node, by node ID.
    requested: HashMap<u64, Names>,
    home: Option<Arc<Node>>,
    /// The ids of the KV nodes that were told to send no published messages.
    muted: HashSet<u64>,
    /// Whether subscribing failed on a master that is needed only for subscriber counts. Retried on a new
    /// view or link, and every second.
    pub is_uncounted: bool,
    copies: Copies,
    /// The error from a node that rejected a subscription.
    error: Option<Vec<u8>>,
}

impl Listening {
    pub fn count(&self, kind: Kind) -> usize {
        self.confirmed.count(kind)
    }

    pub fn is_subscriber(&self) -> bool {
        [Kind::Channel, Kind::Pattern, Kind::ShardChannel].into_iter().any(|kind| self.count(kind) > 0)
    }

    pub fn is_active(&self) -> bool {
        self.bytes > 0
    }

    pub fn memory(&self) -> usize {
        self.bytes * (1 + self.requested.len()) + self.copies.memory()
    }

    /// Clears the subscriptions requested from a node whose link has closed.
    pub fn forget(&mut self, node: u64) {
        self.requested.remove(&node);
        self.muted.remove(&node);
        self.home.take_if(|home| home.id == node);
    }

    /// Whether the client may miss messages if its link to this node fails.
    pub fn depends_on(&self, node: u64) -> bool {
        let requested = self.requested.get(&node).into_iter().flat_map(|names| &names.0);
        requested.filter(|(kind, _)| **kind != Kind::Monitor).any(|(&kind, names)| {
            names.iter().any(|name| self.confirmed.has(kind, name) && self.is_source(node, kind, name))
        })
    }

    fn needs_home(&self) -> bool {
        self.shown_count(Kind::Channel) > 0
    }

    pub fn forget_all(&mut self) {
        self.requested.clear();
        self.muted.clear();
    }

    /// The nodes that must have a subscription.
    fn nodes(&self, view: &View, kind: Kind, name: &[u8]) -> Vec<Arc<Node>> {
        match kind {
            Kind::ShardChannel => {
                view.shard(key_slot(name)).map(|(_, shard)| Arc::clone(&shard.master)).into_iter().collect()
            }
            Kind::Monitor => view.masters().cloned().collect(),
            Kind::Channel | Kind::Pattern => self
                .home
                .iter()
                .chain(view.masters().filter(|node| !self.is_home(node.id)))
                .cloned()
                .collect(),
        }
    }

    fn is_home(&self, node: u64) -> bool {
        self.home.as_ref().is_some_and(|home| home.id == node)
    }

    /// Whether a node may deliver messages for a subscription, rather than only count the subscriber.
    fn is_source(&self, node: u64, kind: Kind, name: &[u8]) -> bool {
        let literal =
            name.split(|byte| kind == Kind::Pattern && b"*?[\\".contains(byte)).next().unwrap_or_default();
        let may_notify = is_notification(literal)
            || (literal.len() < name.len() && NOTIFICATIONS.iter().any(|start| start.starts_with(literal)));
        may_notify || self.is_home(node) || matches!(kind, Kind::ShardChannel | Kind::Monitor)
    }

    /// The request, if one is needed, that mutes or unmutes a KV node so that only the home sends published
    /// messages.
    fn mute(&mut self, node: &Node) -> Option<Vec<u8>> {
        let is_home = self.is_home(node.id);
        let has_changed = if is_home { self.muted.remove(&node.id) } else { self.muted.insert(node.id) };
        has_changed
            .then(|| wire::request(&[b"HELLO", b"3", b"MESSAGES", if is_home { b"YES" } else { b"NO" }]))
    }

    /// The subscription count reported in a confirmation.
    fn shown_count(&self, kind: Kind) -> usize {
        if kind == Kind::ShardChannel {
            self.count(kind)
        } else {
            self.count(Kind::Channel) + self.count(Kind::Pattern)
        }
    }
}

const NOTIFICATIONS: [&[u8]; 2] = [b"__keyspace@", b"__keyevent@"];

fn is_notification(channel: &[u8]) -> bool {
    NOTIFICATIONS.iter().any(|start| channel.starts_with(start))
}

/// The key that a keyspace notification refers to.
fn notified_key<'a>(channel: &'a [u8], message: &'a [u8]) -> &'a [u8] {
    let rest =
        channel.strip_prefix(b"__keyspace@").and_then(|rest| rest.splitn(2, |byte| *byte == b':').nth(1));
    rest.unwrap_or(message)
}

impl Serve<'_> {
    fn listening(&mut self) -> &mut Listening {
        &mut self.client.extras().listening
    }

    /// Whether the client is in RESP2 subscriber mode, which restricts its commands.
    fn is_confined(&self) -> bool {
        self.client.protocol() == Protocol::Resp2
            && self.client.has(|extras| extras.listening.is_subscriber())
    }

    /// Rejects a command that is not allowed in subscriber mode. Returns whether it was rejected.
    pub fn refuses_subscriber(&mut self, command: &Command) -> bool {
        use Local::{Ping, Quit, Reset, Subscribe, Unsubscribe};
        let refuses = self.is_confined()
            && !matches!(command.handling, Handling::Local(Ping | Quit | Reset | Subscribe | Unsubscribe));
        if refuses {
            self.refuse(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            ));
        }
        refuses
    }

    pub fn ping(&mut self, text: Option<&[u8]>) {
        let is_confined = self.is_confined();
        self.answer(|reply| match text {
            _ if is_confined => {
                reply.array(2);
                reply.bulk(b"pong");
                reply.bulk(text.unwrap_or_default());
            }
            Some(text) => reply.bulk(text),
            None => reply.simple("PONG"),
        });
    }

    pub fn subscribe(&mut self, args: Args<'_>) -> Result<(), Later> {
        self.alone()?;
        let kind = Kind::of(args);
        // Each name is stored and buffered once for the client, and once for every node that gets the subscription.
        let nodes = if kind == Kind::ShardChannel { 1 } else { self.hub.view.shards.len() };
        let bytes: usize = args.from(1).iter().map(|name| 2 * name.len() + OVERHEAD).sum();
        let bytes = bytes.saturating_mul(1 + nodes);
        self.hub.report_memory();
        let budget = &self.hub.shared.budget;
        let reservation =
            if bytes > UNCHECKED { budget.reserve(bytes) } else { Some(budget.account_for(bytes)) };
        let Some(reservation) = reservation else {
            self.refuse(self.hub.shortfall("request", bytes).to_string());
            return Ok(());
        };
        let names = if kind == Kind::Monitor {
            vec![Vec::new()]
        } else {
            args.from(1).iter().map(|name| name.to_vec()).collect()
        };
        self.wait(Wait::Subscriptions { kind, names, since: self.hub.now, reservation });
        Ok(())
    }

    /// Replies to a subscribe request once all nodes have confirmed the subscription or any node has rejected it.
    /// Returns whether a reply was sent.
    pub fn join(&mut self, kind: Kind, names: &[Vec<u8>], since: Micros) -> bool {
        let error = match self
            .listening()
            .error
            .take()
            .map_or_else(|| self.request_from_nodes(kind, names), |error| Err(Unready::Denied(error)))
        {
            Ok(()) => None,
            Err(why) => match self.hopeless(why, since) {
                None => return false,
                error => error,
            },
        };
        if let Some(error) = error {
            for name in names {
                if !self.listening().confirmed.has(kind, name) {
                    self.leave(kind, name, |_| true);
                }
            }
            self.answer_with(&error);
            return true;
        }
        for name in names {
            if self.listening().confirmed.add(kind, name) {
                self.listening().bytes += name.len() + OVERHEAD;
            }
            match kind {
                Kind::Monitor => self.answer(|reply| reply.ok()),
                _ => self.confirm(kind, kind.commands().0, Some(name)),
            }
        }
        true
    }

    fn confirm(&mut self, kind: Kind, command: &str, name: Option<&[u8]>) {
        let count = self.listening().shown_count(kind);
        self.push(&wire::reply(self.client.protocol(), |reply| {
            reply.push(3);
            reply.bulk(command.as_bytes());
            reply.bulk_or_nil(name);
            reply.count(count);
        }));
    }

    /// Sends each node the subscriptions that it is missing. Succeeds once all are confirmed, ignoring unreachable
    /// masters that are needed only for subscriber counts.
    fn request_from_nodes(&mut self, kind: Kind, names: &[Vec<u8>]) -> Result<(), Unready> {
        let view = Rc::clone(&self.hub.view);
        let listening = self.listening();
        if listening.home.is_none() {
            listening.home = view.any_master().cloned();
        }
        let (mut wanted, mut outcome) = (HashMap::<u64, (Arc<Node>, Vec<&[u8]>)>::default(), Ok(()));
        for name in names {
            let nodes = listening.nodes(&view, kind, name);
            if nodes.is_empty() {
                outcome = Err(Unready::Failed("no master is serving the channel".into()));
            }
            for node in nodes {
                wanted.entry(node.id).or_insert((node, Vec::new())).1.push(name);
            }
        }
        for (node, mut names) in wanted.into_values() {
            let only_counts = !names.iter().any(|name| self.listening().is_source(node.id, kind, name));
            if only_counts && !node.answers.load(Relaxed) {
                let Listening { requested, is_uncounted, .. } = self.listening();
                *is_uncounted |= !requested
                    .get(&node.id)
                    .is_some_and(|requested| names.iter().all(|name| requested.has(kind, name)));
                continue;
            }
            let link = match self.hub.link(self.client, None, &node, Lane::Listener) {
                Ok(index) => self.hub.links.writable(index),
                Err(Unready::Failed(_)) if only_counts => {
                    self.listening().is_uncounted = true;
                    continue;
                }
                Err(why) => {
                    self.client
                        .extras()
                        .listening
                        .home
                        .take_if(|home| home.id == node.id && matches!(why, Unready::Failed(_)));
                    outcome = Err(why);
                    continue;
                }
            };
            let Some(link) = link else { continue };
            let listening = &mut self.client.extras().listening;
            if view.kind.is_kv
                && matches!(kind, Kind::Channel | Kind::Pattern)
                && let Some(request) = listening.mute(&node)
            {
                link.send(&request, Expect::Ignored, self.hub.now);
            }
            let requested = listening.requested.entry(node.id).or_default();
            names.retain(|name| requested.add(kind, name));
            // A node accepts shard channels from only one slot per command.
            for names in names.chunks(if kind == Kind::ShardChannel { 1 } else { usize::MAX }) {
                let name = kind.commands().0;
                match kind {
                    Kind::Monitor => {
                        link.send(&wire::request(&[name.as_bytes()]), Expect::Monitor, self.hub.now)
                    }
                    _ => {
                        let request = wire::request(&[&[name.as_bytes()], names].concat());
                        link.send(&request, Expect::Confirmations { name, count: names.len() }, self.hub.now);
                    }
                }
            }
            if !link.is_idle() {
                outcome = outcome.and(Err(Unready::Soon));
            }
        }
        outcome
    }

    pub fn unsubscribe(&mut self, args: Args<'_>) -> Result<(), Later> {
        self.alone()?;
        let kind = Kind::of(args);
        // Each name is copied, and repeated in a reply that is then copied to the output. Ending a subscription
        // frees memory, so that is always allowed.
        let confirmed = &self.listening().confirmed;
        let unknown = args.from(1).iter().filter(|name| !confirmed.has(kind, name));
        let bytes = unknown.map(|name| 3 * name.len() + OVERHEAD).sum();
        if self.refuses_size(bytes) {
            return Ok(());
        }
        let names: Vec<_> = match args.from(1) {
            [] => self.listening().confirmed.list(kind),
            names => names.iter().map(|name| name.to_vec()).collect(),
        };
        if names.is_empty() {
            self.confirm(kind, kind.commands().1, None);
        }
        for name in names {
            if self.listening().confirmed.remove(kind, &name) {
                self.listening().bytes -= name.len() + OVERHEAD;
                self.leave(kind, &name, |_| true);
            }
            self.confirm(kind, kind.commands().1, Some(&name));
        }
        Ok(())
    }

    /// Unsubscribes on the nodes whose IDs satisfy `at`.
    fn leave(&mut self, kind: Kind, name: &[u8], at: impl Fn(u64) -> bool) {
        let (owner, command) = (self.client.me.id, kind.commands().1);
        for (&node, requested) in &mut self.client.extras().listening.requested {
            if at(node) && requested.remove(kind, name) && kind != Kind::Monitor {
                let index = self.hub.links.find(&LinkKey::dedicated(owner, node, Lane::Listener));
                if let Some(link) = index.and_then(|index| self.hub.links.writable(index)) {
                    let expect = Expect::Confirmations { name: command, count: 1 };
                    link.send(&wire::request(&[command.as_bytes(), name]), expect, self.hub.now);
                }
            }
        }
    }

    /// Re-establishes subscriptions and tracking on the nodes that now need them.
    pub fn restore(&mut self) {
        let view = Rc::clone(&self.hub.view);
        // Every cluster node receives all messages, so a home that was demoted in a switchover can stay.
        let is_member =
            |home: &Node| home.answers.load(Relaxed) && view.nodes().any(|node| node.id == home.id);
        let is_fit = |home: &Node| view.is_master(home) || (view.kind.is_cluster && is_member(home));
        if let Some(home) = self.listening().home.take_if(|home| !is_fit(home)) {
            self.drop_listener(home.id);
        }
        if (self.listening().home.is_none() && self.listening().needs_home()) || self.has_failed_source() {
            return self.client.reach(Phase::Closing);
        }
        self.listening().is_uncounted = false;
        let mut outcome = self.restore_tracking();
        for kind in Kind::ALL {
            let names = self.listening().confirmed.list(kind);
            if names.is_empty() {
                continue;
            }
            outcome = match (self.request_from_nodes(kind, &names), outcome) {
                (denied @ Err(Unready::Denied(_)), _) => denied,
                (this, earlier) => earlier.and(this),
            };
            for name in names {
                let wanted = self.listening().nodes(&view, kind, &name);
                self.leave(kind, &name, |node| wanted.iter().all(|wanted| wanted.id != node));
            }
        }
        let is_joining =
            matches!(self.busy.wait.as_deref(), Some(Wait::Subscriptions { .. } | Wait::Tracking { .. }));
        let is_refused = !is_joining && self.listening().error.take().is_some();
        match outcome {
            // Like Redis, disconnect a subscriber whose user has lost permission.
            Err(Unready::Denied(_)) if !is_joining => self.client.reach(Phase::Closing),
            _ if is_refused => self.client.reach(Phase::Closing),
            Ok(()) => self.client.extras().needs_restoring = false,
            Err(_) => self.hub.park(self.client),
        }
    }

    /// Whether a node that delivers messages to the client is unresponsive, and has been replaced as master.
    fn has_failed_source(&mut self) -> bool {
        let (owner, hub) = (self.client.me.id, &*self.hub);
        let listening = &self.client.extras().listening;
        let links = listening
            .requested
            .keys()
            .filter_map(|node| hub.links.get(&LinkKey::dedicated(owner, *node, Lane::Listener)));
        links.map(|link| &link.node).any(|node| {
            !node.answers.load(Relaxed) && !hub.view.is_master(node) && listening.depends_on(node.id)
        })
    }

    /// Schedules a retry on the masters that do not count this subscriber yet.
    pub fn recount(&mut self) {
        if let Some(extras) = &mut self.client.extras {
            extras.needs_restoring |= extras.listening.is_uncounted;
        }
    }

    fn drop_listener(&mut self, node: u64) {
        let key = LinkKey::dedicated(self.client.me.id, node, Lane::Listener);
        self.hub.links.close(&key);
        self.client.extras().listening.forget(node);
        self.client.extras().needs_restoring = true;
        self.lose_tracking(key);
    }

    /// Handles the final reply to a subscription change.
    pub fn on_confirmed(&mut self, reply: &[u8], key: LinkKey) {
        match wire::error_text(reply) {
            Some(error) if Refusal::of(error).is_some() => {
                self.drop_listener(key.node);
                self.hub.links.remember(key, Unready::Failed(wire::shown(error)), self.hub.now);
                self.hub.alarm();
            }
            Some(_) => self.listening().error = Some(reply.to_vec()),
            None => {}
        }
        // Confirm the subscription now, because a message for it may follow in the same read.
        self.resume();
    }

    /// Forwards a push message from a node. If `knows_proxy` is set, the node sends published messages only
    /// as the home, and notifications only as a master.
    pub fn on_push(&mut self, bytes: &[u8], node: &Node, knows_proxy: bool) {
        let push = Value::parse(bytes);
        let (name, view) = (push.at(1).bytes(), Rc::clone(&self.hub.view));
        let (kind, channel) = match push.at(0).text() {
            "invalidate" => return self.on_invalidation(push.at(1)),
            "message" => (Kind::Channel, name),
            "pmessage" => (Kind::Pattern, push.at(2).bytes()),
            "smessage" => (Kind::ShardChannel, name),
            "sunsubscribe" => {
                // The slot has moved.
                if self
                    .listening()
                    .requested
                    .get_mut(&node.id)
                    .is_some_and(|requested| requested.remove(Kind::ShardChannel, name))
                {
                    self.client.extras().needs_restoring = true;
                }
                return self.hub.alarm();
            }
            _ if bytes.starts_with(b"+") => (Kind::Monitor, name),
            _ => return,
        };
        let listening = &mut self.client.extras().listening;
        // A master's last notifications may arrive after the view that demotes it.
        let is_wanted =
            knows_proxy && matches!(kind, Kind::Channel | Kind::Pattern) && is_notification(channel);
        let is_source = match kind {
            _ if is_wanted => true,
            Kind::ShardChannel => true,
            Kind::Monitor => view.is_master(node),
            _ if !is_notification(channel) => listening.is_home(node.id),
            _ if view.shards.len() < 2 || !view.is_master(node) => view.is_master(node),
            _ => {
                let key = notified_key(channel, push.items().last().map_or(&[][..], Value::bytes));
                let is_owner = view
                    .shard(view.kind.groups.slot(key))
                    .is_some_and(|(_, shard)| shard.master.id == node.id);
                !listening.copies.is_copy(self.hub.shared.hash(bytes), node.id, is_owner, self.hub.now)
            }
        };
        let was_requested =
            listening.requested.get(&node.id).is_some_and(|requested| requested.has(kind, name));
        if is_source && (is_wanted || was_requested) && listening.confirmed.has(kind, name) {
            match (self.client.protocol(), bytes.strip_prefix(b">")) {
                // As on a real server, a client that publishes to itself gets the reply before the message.
                (Protocol::Resp3, _) if self.busy.pipeline.front().is_some_and(|job| !job.traits.blocks) => {
                    self.push_behind(bytes, true)
                }
                (Protocol::Resp2, Some(items)) => self.push(&[b"*", items].concat()),
                _ => self.push(bytes),
            }
        }
    }
}
