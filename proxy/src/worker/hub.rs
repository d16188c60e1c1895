//! The part of a worker that all its clients use.

use std::rc::Rc;
use std::sync::Arc;

use kv_core::slot::SlotSet;
use mio::Registry;
use slab::Slab;

use super::client::{Busy, Client, ClientRef};
use super::crew::Crew;
use super::links::Links;
use super::login::Profiles;
use super::publishing::Publishing;
use crate::freshness::Micros;
use crate::shared::{Shared, lock, micros};
use crate::stats::Stats;
use crate::view::View;

/// The most bytes that are read from a socket at once.
const PIECE: usize = 64 * 1024;

/// How far the end of the process has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// A client is closed at a moment when it has no open request.
    Gentle,
    /// New requests are not taken any more, so that such a moment comes.
    Firm,
}

pub(super) struct Hub {
    pub shared: Arc<Shared>,
    /// A copy, so that threads do not count references to one view for each request.
    pub view: Rc<View>,
    /// The time of the last poll, or of the last read from a node.
    pub now: Micros,
    pub max_wait: Micros,
    /// The slots for which no request waits, see `outage.rs`.
    pub given_up: SlotSet,
    pub slow_log_over: Micros,
    pub links: Links,
    pub profiles: Profiles,
    pub publishing: Publishing,
    pub stats: Stats,
    pub random: fastrand::Rng,
    /// The clients that get a turn next.
    pub queue: Vec<ClientRef>,
    /// The clients that wait for a node. They get a turn every few milliseconds.
    pub parked: Vec<ClientRef>,
    /// The buffers that idle clients have given back.
    #[expect(clippy::vec_box, reason = "the boxes move to clients and back")]
    pub spare: Vec<Box<Busy>>,
    pub scratch: Box<[u8]>,
    /// The bytes that the clients of this worker hold.
    pub memory: usize,
    /// The part of them that open requests take.
    pub open_memory: usize,
    /// This worker's part of `maxMemory`.
    pub most_memory: usize,
    /// Until then the nodes are taken to need a password.
    pub closed_until: Micros,
    /// Until then commands with keys of several slots are taken apart, even for a single shard: it has refused one.
    pub splits_until: Micros,
    pub ending: Option<Ending>,
    pub crew: Crew,
    /// The place of this worker in the crew.
    pub index: usize,
    /// The keys of clients that were looked for by id.
    pub found: foldhash::HashMap<u64, usize>,
    last_client: u64,
}

impl Hub {
    pub fn new(
        shared: Arc<Shared>,
        view: View,
        (crew, index): (Crew, usize),
        registry: Registry,
        first_id: u64,
    ) -> Self {
        let config = &shared.config;
        Self {
            view: Rc::new(view),
            now: shared.now(),
            max_wait: micros(config.max_wait),
            given_up: SlotSet::default(),
            slow_log_over: micros(config.slow_log_over),
            links: Links::new(registry),
            profiles: Profiles::default(),
            publishing: Publishing::default(),
            stats: Stats::default(),
            random: fastrand::Rng::new(),
            queue: Vec::new(),
            parked: Vec::new(),
            spare: Vec::new(),
            scratch: vec![0; PIECE].into(),
            memory: 0,
            open_memory: 0,
            most_memory: config.max_memory / config.threads,
            closed_until: 0,
            splits_until: 0,
            ending: None,
            found: foldhash::HashMap::default(),
            last_client: first_id / crew.size() as u64,
            crew,
            index,
            shared,
        }
    }

    /// An id from which [`Self::worker_of`] finds this worker.
    pub fn next_client_id(&mut self) -> u64 {
        self.last_client += 1;
        self.last_client * self.crew.size() as u64 + self.index as u64
    }

    /// The worker that would have the client with this id.
    pub fn worker_of(&self, client: u64) -> usize {
        (client % self.crew.size() as u64) as usize
    }

    #[inline]
    pub fn enqueue(&mut self, client: &mut Client) {
        if !std::mem::replace(&mut client.is_queued, true) {
            self.queue.push(client.me);
        }
    }

    pub fn park(&mut self, client: &mut Client) {
        if !std::mem::replace(&mut client.is_parked, true) {
            self.parked.push(client.me);
        }
    }

    pub fn wake_parked(&mut self, clients: &mut Slab<Client>) {
        for parked in std::mem::take(&mut self.parked) {
            if let Some(client) = clients.get_mut(parked.key).filter(|client| client.me == parked) {
                client.is_parked = false;
                self.enqueue(client);
            }
        }
    }

    pub fn requires_tls(&self) -> bool {
        lock(&self.shared.tls).is_required
    }

    /// Asks the watcher for a new map.
    pub fn alarm(&self) {
        self.shared.alarm.notify_one();
    }
}
