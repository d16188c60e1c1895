//! Publish and subscribe: all subscriptions, and the delivery of messages.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use kv_types::id::NodeId;
use kv_types::slot::key_slot;

use crate::command::glob::glob_match;
use crate::command::{Args, CommandError, CommandResult};
use crate::config::Tunables;
use crate::memory::budget;
use crate::outside::Address;
use crate::resp::Reply;
use crate::sentinel::Sentinel;
use crate::server::clients::streamed::StreamedReply;
use crate::server::clients::subscriptions::{OVERHEAD, Scope, send};
use crate::server::routing::Route;
use crate::server::{ClientKey, Clients, Routing, Server, Side};

/// Size in bytes above which the per-subscriber copies of a message are checked against the memory budget.
const LARGE_MESSAGE: usize = 4096;

/// The subscribers of each channel or pattern.
pub type Subscribers = HashMap<Arc<[u8]>, BTreeSet<ClientKey>, hashbrown::DefaultHashBuilder>;

/// All subscriptions.
#[derive(Debug, Default)]
pub struct PubSub {
    channels: Subscribers,
    patterns: Subscribers,
    shards: Subscribers,
}

impl PubSub {
    /// The subscribers of each channel or pattern in `scope`. Entries without subscribers are removed.
    #[must_use]
    pub fn of(&self, scope: Scope) -> &Subscribers {
        match scope {
            Scope::Channel => &self.channels,
            Scope::Pattern => &self.patterns,
            Scope::Shard => &self.shards,
        }
    }

    fn of_mut(&mut self, scope: Scope) -> &mut Subscribers {
        match scope {
            Scope::Channel => &mut self.channels,
            Scope::Pattern => &mut self.patterns,
            Scope::Shard => &mut self.shards,
        }
    }

    fn add(&mut self, scope: Scope, name: &Arc<[u8]>, key: ClientKey) {
        self.of_mut(scope).entry(Arc::clone(name)).or_default().insert(key);
    }

    /// Whether there is any subscription to a channel or a pattern.
    #[must_use]
    pub fn has_listeners(&self) -> bool {
        !(self.channels.is_empty() && self.patterns.is_empty())
    }

    /// Checks that there is memory to copy a message to each of this node's subscribers.
    pub(crate) fn check_memory(
        &self,
        scope: Scope,
        channel: &[u8],
        message: &[u8],
    ) -> Result<(), kv_data::resp::Shortfall> {
        if message.len() <= LARGE_MESSAGE {
            return Ok(());
        }
        let receivers = match scope {
            Scope::Shard => self.of(scope).get(channel).map_or(0, BTreeSet::len),
            _ => self.receivers(channel),
        };
        // The extra quarter covers framing and allocator overhead, so that `send` disconnects nobody.
        budget::check_incoming((message.len() / 4 * 5).saturating_mul(receivers + 1), 0)
    }

    /// How many subscribers get a message to this channel.
    fn receivers(&self, channel: &[u8]) -> usize {
        let patterns = self.patterns.iter().filter(|(pattern, _)| glob_match(pattern, channel));
        let by_pattern: usize = patterns.map(|(_, keys)| keys.len()).sum();
        by_pattern + self.of(Scope::Channel).get(channel).map_or(0, BTreeSet::len)
    }

    fn remove(&mut self, scope: Scope, name: &[u8], key: ClientKey) {
        let all = self.of_mut(scope);
        if let Some(keys) = all.get_mut(name) {
            keys.remove(&key);
            if keys.is_empty() {
                all.remove(name);
            }
        }
    }
}

impl Clients {
    /// Adds the messages that a client published itself to its output, unless a reply is being written.
    pub(super) fn send_own_messages(&mut self, key: ClientKey) {
        if let Some(client) = self.get_mut(key)
            && let Some(session) = client.session.as_mut().filter(|session| !session.executing)
        {
            StreamedReply::message_buffer(&mut client.rest, &mut client.output)
                .append(&mut session.own_messages);
        }
    }
}

/// Keeps each client's subscriptions consistent with the channel tables.
pub(crate) struct Registrar<'a> {
    clients: &'a mut Clients,
    pubsub: &'a mut PubSub,
    sentinel: &'a mut Sentinel,
    routing: &'a Routing,
    tunables: &'a Tunables,
}

impl Registrar<'_> {
    /// Subscribes a client to the given channels or patterns, and sends a confirmation for each.
    pub(crate) fn subscribe(&mut self, key: ClientKey, scope: Scope, names: &[&[u8]]) -> CommandResult {
        let Some(client) = self.clients.get_mut(key) else { return Ok(()) };
        let subscriptions = &mut client.session.get_or_insert_default().subscriptions;
        let more = names.iter().map(|name| name.len() + OVERHEAD).sum::<usize>();
        if subscriptions.bytes.saturating_add(more) > self.tunables.query_buffer {
            self.clients.tidy_session(key);
            return Err(CommandError::text(
                "ERR the subscriptions are larger than client-query-buffer-limit",
            ));
        }
        let mut reply = Reply::new(&mut client.output, client.protocol);
        for name in names {
            if let Some(name) = subscriptions.add(scope, name) {
                let space =
                    if client.sentinel { self.sentinel.channels(client.side) } else { &mut *self.pubsub };
                space.add(scope, &name, key);
            }
            confirm(&mut reply, scope.subscribed(), Some(name), subscriptions.count(scope));
        }
        self.clients.queue_write(key);
        Ok(())
    }

    /// Unsubscribes a client from `names`, or from everything in `scope` if `names` is empty. Sends a
    /// confirmation for each.
    pub(crate) fn unsubscribe(&mut self, key: ClientKey, scope: Scope, names: &[&[u8]]) {
        let Some(client) = self.clients.get_mut(key) else { return };
        let subscriptions = &mut client.session.get_or_insert_default().subscriptions;
        let mut reply =
            Reply::new(StreamedReply::message_buffer(&mut client.rest, &mut client.output), client.protocol);
        let all: Vec<_> = subscriptions.of(scope).iter().cloned().collect();
        let all: Vec<&[u8]> =
            if names.is_empty() { all.iter().map(AsRef::as_ref).collect() } else { names.to_vec() };
        let space = if client.sentinel { self.sentinel.channels(client.side) } else { &mut *self.pubsub };
        for name in &all {
            if subscriptions.remove(scope, name) {
                space.remove(scope, name, key);
            }
            confirm(&mut reply, scope.unsubscribed(), Some(name), subscriptions.count(scope));
        }
        if all.is_empty() {
            confirm(&mut reply, scope.unsubscribed(), None, subscriptions.count(scope));
        }
        self.clients.queue_write(key);
        self.clients.tidy_session(key);
    }

    /// Removes all of a client's subscriptions without replying.
    pub(super) fn forget_subscriptions(&mut self, key: ClientKey) {
        let Some(client) = self.clients.get_mut(key) else { return };
        let Some(session) = client.session.as_mut() else { return };
        let gone = std::mem::take(&mut session.subscriptions);
        let space = if client.sentinel { self.sentinel.channels(client.side) } else { &mut *self.pubsub };
        for scope in [Scope::Channel, Scope::Pattern, Scope::Shard] {
            gone.of(scope).iter().for_each(|name| space.remove(scope, name, key));
        }
    }

    /// Called when slot ownership changes. Unsubscribes clients from shard channels that are now served
    /// elsewhere.
    pub(crate) fn drop_foreign_channels(&mut self) {
        let foreign = |name: &&Arc<[u8]>| {
            matches!(self.routing.route(key_slot(name), false, true, Side::Internal), Route::Elsewhere(_))
        };
        let gone: Vec<_> = self.pubsub.shards.keys().filter(foreign).cloned().collect();
        for name in gone {
            for key in self.pubsub.shards.get(&name).cloned().unwrap_or_default() {
                self.unsubscribe(key, Scope::Shard, &[&*name]);
            }
        }
    }
}

impl Server {
    pub(crate) fn registrar(&mut self) -> Registrar<'_> {
        Registrar {
            clients: &mut self.clients,
            pubsub: &mut self.pubsub,
            sentinel: &mut self.sentinel,
            routing: &self.routing,
            tunables: &self.tunables,
        }
    }

    /// Delivers a message that was published on another node to all local subscribers.
    pub(crate) fn deliver(&mut self, scope: Scope, channel: &[u8], message: &[u8]) {
        let Self { pubsub, clients, tunables, .. } = self;
        deliver_in(pubsub, clients, tunables, (scope, channel, message), Origin::Published, None);
    }

    /// Sends a keyspace notification to all subscribers on this node. `by` is the client that caused it. If it is a
    /// subscriber itself, it gets the message after its reply.
    pub(super) fn deliver_notification(&mut self, channel: &[u8], message: &[u8], by: Option<ClientKey>) {
        let origin = if self.is_below_master() { Origin::KeyOfReplica } else { Origin::KeyOfMaster };
        let Self { pubsub, clients, tunables, .. } = self;
        deliver_in(pubsub, clients, tunables, (Scope::Channel, channel, message), origin, by);
    }

    /// Sends a message to all subscribers on the internal or external Sentinel port.
    pub(crate) fn announce(&mut self, side: Side, channel: &str, message: &str) {
        let Self { sentinel, clients, tunables, .. } = self;
        let message = (Scope::Channel, channel.as_bytes(), message.as_bytes());
        deliver_in(sentinel.channels(side), clients, tunables, message, Origin::Published, None);
    }

    /// Publishes a message for a client. It is delivered here, added to the stream, and sent to the other shards unless
    /// the channel is a shard channel. A replica passes the message to its master, so that each node of the shard gets
    /// it once.
    pub(crate) fn publish_for(&mut self, key: ClientKey, scope: Scope, channel: &[u8], message: &[u8]) {
        let is_sent = scope == Scope::Channel && self.send_message(None, channel, message);
        let receivers = match is_sent && self.is_below_master() {
            true => self.pubsub.receivers(channel),
            false => {
                let Self { pubsub, clients, tunables, .. } = self;
                let receivers = deliver_in(
                    pubsub,
                    clients,
                    tunables,
                    (scope, channel, message),
                    Origin::Published,
                    Some(key),
                );
                if is_sent && receivers.are_elsewhere {
                    self.gate.publishers.hold(&mut self.clients, key);
                }
                receivers.count
            }
        };
        let name: &[u8] = if scope == Scope::Shard { b"SPUBLISH" } else { b"PUBLISH" };
        let before = self.log.offset();
        self.replicate_beat(&[name, channel, message]);
        self.clients.note_written(&self.log, key, before);
        self.reply(key).count(receivers);
        self.clients.send_own_messages(key);
    }

    /// Whether this node replicates from its shard's master.
    fn is_below_master(&self) -> bool {
        self.replication.link().is_some() && self.replication.adoption().is_none()
    }

    /// Sends a message to the other masters of the cluster. With `only` it goes to that master alone, which must not
    /// pass it on. Returns whether there are any masters to send it to.
    fn send_message(&mut self, only: Option<NodeId>, channel: &[u8], message: &[u8]) -> bool {
        if !self.tunables.cluster_enabled {
            return false;
        }
        if !self.execution.bus.is_current() {
            self.execution.bus.follow(self.masters());
        }
        if self.execution.bus.is_empty() {
            return false;
        }
        let mut words: Vec<&[u8]> =
            if self.routing.is_managed() { vec![b"KV", b"PUBLISH"] } else { vec![b"CLUSTER", b"KV-PUBLISH"] };
        words.extend([channel, message]);
        words.extend(only.map(|_| &b"LAST"[..]));
        let mut command = Vec::new();
        crate::resp::encode(&mut command, &words);
        let nodes = if only.is_some() { 1 } else { self.execution.bus.len() };
        self.stats.publications.count_sent(channel.len() + message.len(), nodes);
        if let Err(error) = self.execution.bus.send(&command, only) {
            crate::warning!("Cannot start a thread to send messages to another shard: {error}");
        }
        true
    }

    /// The other masters in the cluster, with their addresses and credentials.
    fn masters(&self) -> BTreeMap<NodeId, Address> {
        let knows_peers = self.config.control_password.is_some() && self.routing.is_managed();
        let address = |id| match knows_peers {
            true => self.address(id),
            false => Address {
                hosts: self.routing.addresses(id),
                login: self.config.peer_login(&self.tunables),
                tls: self.tls.peer_identity(&self.config, &self.routing),
            },
        };
        let masters = self.routing.shards().map(|config| config.master).filter(|id| *id != self.routing.id());
        masters.map(|id| (id, address(id))).collect()
    }

    /// Handles a pub/sub message from another node. If this node is no longer the master, it forwards the
    /// message to the new master, at most once.
    pub(crate) fn hear_message(&mut self, args: Args<'_>) {
        let (channel, message, is_last) = (args.at(2), args.at(3), args.len() > 4);
        self.stats.publications.count_received(channel.len() + message.len());
        let me = self.routing.id();
        let own = self.routing.shards().find(|config| config.member(me).is_some());
        let master = own.map(|config| config.master).filter(|_| !is_last && self.is_below_master());
        if master.is_none_or(|master| !self.send_message(Some(master), channel, message)) {
            self.deliver(Scope::Channel, channel, message);
            self.replicate_beat(&[b"PUBLISH", channel, message]);
        }
    }
}

/// The source of a message. This cannot be inferred from the channel name, because clients can publish to any
/// channel.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Published,
    KeyOfMaster,
    /// A keyspace notification on a replica. Proxies receive it from the master instead.
    KeyOfReplica,
}

/// The subscribers of a message.
#[derive(Default)]
struct Receivers {
    count: usize,
    /// Whether some subscribers receive the message through another node.
    are_elsewhere: bool,
}

/// Sends a message (scope, channel and text) to all subscribers in `pubsub`.
fn deliver_in(
    pubsub: &PubSub,
    clients: &mut Clients,
    tunables: &Tunables,
    (scope, channel, message): (Scope, &[u8], &[u8]),
    origin: Origin,
    from: Option<ClientKey>,
) -> Receivers {
    // Keyspace notifications and shard channel messages are not broadcast to other shards.
    let is_everywhere = scope == Scope::Channel && origin == Origin::Published;
    let mut receivers = Receivers::default();
    let mut send = |keys: &BTreeSet<ClientKey>, words: &[&[u8]]| {
        let frame = frame(words);
        for key in keys {
            let Some(client) = clients.get(*key) else { continue };
            if is_everywhere && client.listens_elsewhere {
                receivers.are_elsewhere = true;
            } else if !(origin == Origin::KeyOfReplica && client.is_proxy) {
                send(clients, *key, &frame, from == Some(*key), tunables);
            }
        }
        receivers.count += keys.len();
    };
    if let Some(keys) = pubsub.of(scope).get(channel) {
        let kind: &[u8] = if scope == Scope::Shard { b"smessage" } else { b"message" };
        send(keys, &[kind, channel, message]);
    }
    if scope == Scope::Channel {
        for (pattern, keys) in pubsub.patterns.iter().filter(|(pattern, _)| glob_match(pattern, channel)) {
            send(keys, &[b"pmessage", pattern, channel, message]);
        }
    }
    receivers
}

/// Encodes a message in RESP2. The RESP3 encoding differs only in the first byte.
fn frame(words: &[&[u8]]) -> Vec<u8> {
    let mut frame = Vec::new();
    crate::resp::encode(&mut frame, words);
    frame
}

fn confirm(reply: &mut Reply<'_>, kind: &[u8], name: Option<&[u8]>, count: usize) {
    reply.push(3);
    reply.bulk(kind);
    reply.bulk_or_nil(name);
    reply.count(count);
}
