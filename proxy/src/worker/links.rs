//! A worker's pool of links to nodes: lookup, connecting, and backoff after failures.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use foldhash::{HashMap, HashSet};
use mio::{Interest, Registry, Token};
use slab::Slab;

use super::client::Client;
use super::hub::Hub;
use super::link::{Expect, Lane, Link, LinkKey};
use super::login::Profile;
use super::long_replies::REVIEW_BYTES;
use super::sharing::Sharing;
use crate::freshness::Micros;
use crate::net::Socket;
use crate::shared::lock;
use crate::view::Node;
use crate::wire;

/// Reconnect backoff after a connection failure, and after a node rejects the setup.
const AFTER_FAILURE: Micros = 20_000;
const AFTER_DENIAL: Micros = 200_000;

/// Maximum number of distinct permission errors that a worker logs.
const MAX_LOGGED: usize = 100;

/// The socket that an event is for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    Client(usize),
    Link(usize),
}

impl Source {
    pub fn of(Token(token): Token) -> Self {
        if token % 2 == 0 { Self::Client(token / 2) } else { Self::Link(token / 2) }
    }

    pub fn token(self) -> Token {
        match self {
            Self::Client(key) => Token(key * 2),
            Self::Link(index) => Token(index * 2 + 1),
        }
    }
}

/// Why a link cannot accept a request right now.
#[derive(Clone, Debug)]
pub(super) enum Unready {
    /// The link is still being set up, or is saturated.
    Soon,
    /// The node cannot be reached, for this reason.
    Failed(String),
    /// The node rejected the setup with this error.
    Denied(Vec<u8>),
}

pub(super) struct Links {
    pub registry: Registry,
    pub all: Slab<Link>,
    /// The links that have something to write.
    pub dirty: Vec<usize>,
    /// The links that still have data to read after this iteration.
    pub unread: Vec<usize>,
    by_key: HashMap<LinkKey, usize>,
    /// The last failure for each link key, and when its backoff ends.
    failures: HashMap<LinkKey, (Unready, Micros)>,
    last_serial: u64,
    /// The permission errors already logged.
    logged: HashSet<Vec<u8>>,
}

impl Links {
    pub fn new(registry: Registry) -> Self {
        let (by_key, failures) = Default::default();
        Self {
            registry,
            all: Slab::new(),
            dirty: Vec::new(),
            unread: Vec::new(),
            by_key,
            failures,
            last_serial: 0,
            logged: HashSet::default(),
        }
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Handles a poll event for a link's socket.
    pub fn note(&mut self, index: usize, event: &mio::event::Event) {
        let Some(link) = self.all.get_mut(index) else { return };
        link.socket.note(event);
        if link.has_unsent() {
            self.writable(index);
        }
    }

    pub fn find(&self, key: &LinkKey) -> Option<usize> {
        self.by_key.get(key).copied()
    }

    pub fn get(&self, key: &LinkKey) -> Option<&Link> {
        self.all.get(self.find(key)?)
    }

    /// Returns a link for queuing requests, and schedules a flush at the end of the iteration.
    #[inline]
    pub fn writable(&mut self, index: usize) -> Option<&mut Link> {
        let link = self.all.get_mut(index)?;
        if !std::mem::replace(&mut link.is_dirty, true) {
            self.dirty.push(index);
        }
        Some(link)
    }

    /// Removes a link. Its socket closes when the caller drops it.
    pub fn close(&mut self, key: &LinkKey) -> Option<Link> {
        self.failures.remove(key);
        self.all.try_remove(self.by_key.remove(key)?)
    }

    /// Takes a link out of the pool, so that the next request opens a new one. Returns `None` if it is not in the pool.
    pub fn retire(&mut self, index: usize) -> Option<&Link> {
        let retired = Sharing::Retired(u32::try_from(index).ok()?);
        let link = self
            .all
            .get_mut(index)
            .filter(|link| link.key.lane.is_pooled() && link.key.sharing != retired)?;
        self.by_key.remove(&link.key);
        (link.key.sharing, link.unreviewed) = (retired, REVIEW_BYTES);
        self.by_key.insert(link.key, index);
        Some(link)
    }

    /// Closes a retired link once no client waits for its replies. An idle shared link that has not been replaced
    /// returns to the pool instead, because the node may be refusing new connections.
    pub fn close_if_finished(&mut self, index: usize) {
        let Some(link) = self.all.get(index) else { return };
        let key = link.key;
        if !matches!(key.sharing, Sharing::Retired(_)) || link.jobs().next().is_some() {
            return;
        }
        let shared = LinkKey { sharing: Sharing::All, ..key };
        let is_replaced = self.get(&shared).is_some_and(|other| other.is_ready);
        if is_replaced || link.opened_for != Sharing::All || !link.is_idle() {
            self.close(&key);
            return;
        }
        self.close(&shared);
        self.by_key.remove(&key);
        self.by_key.insert(shared, index);
        if let Some(link) = self.all.get_mut(index) {
            link.key = shared;
        }
    }

    /// Records a failure and starts the reconnect backoff for `key`.
    pub fn remember(&mut self, key: LinkKey, why: Unready, now: Micros) {
        let pause = if matches!(why, Unready::Denied(_)) { AFTER_DENIAL } else { AFTER_FAILURE };
        self.failures.insert(key, (why, now + pause));
    }

    /// Clears the failure for `key` after a successful setup.
    pub fn succeeded(&mut self, key: &LinkKey) {
        self.failures.remove(key);
    }

    /// Logs a NOPERM error for a request that the proxy sent on a client's behalf. Each distinct error is
    /// logged once.
    pub fn log_missing_right(&mut self, reply: &[u8]) {
        let Some(error) = wire::error_text(reply).filter(|error| error.starts_with(b"NOPERM ")) else {
            return;
        };
        if self.logged.len() < MAX_LOGGED && self.logged.insert(error.to_vec()) {
            tracing::warn!(
                "A client's user lacks permission for a command that the proxy sends on its behalf (see \
                 docs/reference/proxy.md): {}",
                wire::shown(error).escape_debug()
            );
        }
    }

    pub fn forget_failures(&mut self, now: Micros) {
        self.failures.retain(|_, (_, until)| *until > now);
    }
}

impl Hub {
    /// The index of the link for a client's request to `node`. Opens the link if there is none.
    #[inline]
    pub fn link(
        &mut self,
        client: &mut Client,
        profile: Option<&Profile>,
        node: &Arc<Node>,
        lane: Lane,
    ) -> Result<usize, Unready> {
        let owner = match lane {
            Lane::Master | Lane::Publisher | Lane::Replica | Lane::Check => {
                profile.unwrap_or(&client.profile).id
            }
            Lane::Login => 0,
            Lane::Own | Lane::Listener => client.me.id,
        };
        let sharing = if lane.is_pooled() { client.isolation.sharing } else { Sharing::All };
        let key = LinkKey { owner, node: node.id, lane, sharing };
        let Some(index) = self.links.find(&key) else { return Err(self.open(client, profile, node, key)) };
        let share = self.link_share();
        if self.links.all.get_mut(index).is_some_and(|link| link.is_ready && link.admits(share)) {
            Ok(index)
        } else {
            Err(self.links.failures.get(&key).map_or(Unready::Soon, |last| last.0.clone()))
        }
    }

    #[cold]
    fn open(
        &mut self,
        client: &mut Client,
        profile: Option<&Profile>,
        node: &Arc<Node>,
        key: LinkKey,
    ) -> Unready {
        let last = self.links.failures.get(&key).cloned();
        if let Some((why, _)) = last.clone().filter(|(_, until)| *until > self.now) {
            return why;
        }
        // Do not connect to an unresponsive node, or thousands of subscribers would each keep reconnecting.
        if key.lane == Lane::Listener && !node.answers.load(Relaxed) {
            node.hurry.notify_one();
            return Unready::Failed(format!("{} is not responding", node.address));
        }
        let (limits, is_dedicated) =
            (self.shared.update_limits(), matches!(key.lane, Lane::Own | Lane::Listener));
        if is_dedicated && !limits.admits_link {
            return Unready::Failed(
                "the proxy's memory limit allows no further connection to a node".to_owned(),
            );
        }
        let tracking = match key.lane {
            Lane::Own => self.tracking_setup(client, node),
            _ => Ok(None),
        };
        let tracking = match tracking {
            Ok(request) => request.map(|request| (request, Expect::Setup { is_optional: false })),
            Err(why) => return why,
        };
        let index = self.links.all.vacant_key();
        // Shared links are few, and all clients depend on their throughput.
        let is_pooled = (is_dedicated || matches!(key.sharing, Sharing::Leased(_))) && limits.counts_queues;
        let socket = Socket::connect(node, &lock(&self.shared.tls), is_pooled).and_then(|mut socket| {
            let interest = Interest::READABLE | Interest::WRITABLE;
            self.links.registry.register(&mut socket.tcp, Source::Link(index).token(), interest)?;
            Ok(socket)
        });
        let socket = match socket {
            Ok(socket) => socket,
            Err(error) => {
                let why = Unready::Failed(format!("cannot connect to {}: {error}", node.address));
                self.links.remember(key, why.clone(), self.now);
                self.alarm();
                return why;
            }
        };
        if key.sharing != Sharing::All && !is_pooled {
            socket.limit_receive_queue();
        }
        if limits.counts_queues {
            socket.limit_send_queue();
        }
        let owner = is_dedicated.then_some(client.me);
        if owner.is_some() && !client.extras().links.contains(&key) {
            client.extras().links.push(key);
        }
        self.links.last_serial += 1;
        let mut link = Link::new(key, self.links.last_serial, Arc::clone(node), owner, socket);
        link.counted = Arc::clone(&self.shared.links);
        link.db = profile.unwrap_or(&client.profile).identity.db;
        for (request, expect) in
            self.setup(profile.unwrap_or(&client.profile), key.lane).into_iter().chain(tracking)
        {
            link.send(&request, expect, self.now);
        }
        self.links.by_key.insert(key, self.links.all.insert(link));
        self.links.writable(index);
        last.map_or(Unready::Soon, |(why, _)| why)
    }

    /// The setup requests for a new link.
    fn setup(&self, profile: &Profile, lane: Lane) -> Vec<(Vec<u8>, Expect)> {
        if lane == Lane::Login {
            return vec![(wire::request(&[b"HELLO", b"2"]), Expect::Setup { is_optional: true })];
        }
        let (identity, kind) = (&profile.identity, &self.view.kind);
        let protocol: &[u8] = if identity.resp3 || lane == Lane::Listener { b"3" } else { b"2" };
        let mut hello: Vec<&[u8]> = vec![b"HELLO", protocol];
        if let Some((user, password)) = &identity.login {
            hello.extend([b"AUTH", user.as_slice(), password]);
        }
        if kind.is_kv {
            // The name distinguishes links from applications in the node's client list and slow log.
            hello.extend([b"SETNAME".as_slice(), b"kv-proxy"]);
        }
        let db = identity.db.to_string();
        let required = Expect::Setup { is_optional: false };
        let greeting = Expect::Greeting { is_cluster: kind.is_cluster };
        let steps: [(bool, &[&[u8]], Expect); 7] = [
            (true, &hello, required),
            (identity.db != 0 && lane != Lane::Listener, &[b"SELECT", db.as_bytes()], required),
            (lane == Lane::Replica && kind.is_cluster, &[b"READONLY"], required),
            (
                self.splits_for(identity) && kind.is_kv && lane.may_write(),
                &[b"HELLO", protocol, b"CROSSSLOT"],
                Expect::Setup { is_optional: true },
            ),
            (lane != Lane::Replica && kind.is_kv, &[b"HELLO", protocol, b"PROXY"], greeting),
            // After the greeting, a node accepts this request even while its notifications are disabled.
            (
                identity.resp3 && kind.is_kv && lane.may_write(),
                &[b"CLIENT", b"MAINT_NOTIFICATIONS", b"ON"],
                Expect::Setup { is_optional: true },
            ),
            (identity.no_touch, &[b"CLIENT", b"NO-TOUCH", b"ON"], required),
        ];
        let needed = steps.into_iter().filter(|(is_needed, ..)| *is_needed);
        needed.map(|(_, words, expect)| (wire::request(words), expect)).collect()
    }
}
