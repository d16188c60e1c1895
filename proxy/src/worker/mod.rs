//! Worker threads. Each worker has its own clients and its own connections to nodes (*links*).
//!
//! A request flows through these modules: `serve` reads it, `requests` turns it into jobs, `dispatch` sends
//! them, `replies` handles the nodes' replies, and `finish` writes the client's reply. `sharing`,
//! `long_replies`, `long_merges` and `streaming` handle replies that are too long to buffer. The other modules
//! implement connection-level commands.

mod admin;
mod audit;
mod blocking;
mod client;
mod container;
mod copies;
mod counting;
mod crew;
mod cross_slot;
mod dispatch;
mod finish;
mod flush;
mod hash_tags;
mod hub;
mod job;
mod large_requests;
mod link;
mod links;
mod listening;
mod listing;
mod login;
mod long_merges;
mod long_replies;
mod maintenance;
mod memory;
mod outage;
mod popping;
mod publishing;
mod relocation;
mod replies;
mod reports;
mod requests;
mod resending;
mod rights;
mod script_errors;
mod script_loading;
mod scripting;
mod serve;
mod sharing;
mod split_transaction;
mod streaming;
mod tracking;
mod transaction;
mod upkeep;
mod waiting;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::Duration;

pub use audit::KnownUsers;
use client::{Client, ClientRef};
pub use crew::Crew;
use crew::{Mail, WAKER};
pub use hub::Ending;
use hub::Hub;
use links::Source;
use mio::{Events, Interest, Poll};
use relocation::Cause;
use serve::Serve;
use slab::Slab;

use crate::net::Socket;
use crate::shared::{Shared, lock};
use crate::stats::Stats;
use crate::view::View;

/// Retry interval for waiting requests.
const RETRY: Duration = Duration::from_millis(4);

/// How often to check for unresponsive links.
const CHECK: Duration = Duration::from_millis(100);

/// The state of one thread.
pub struct Worker {
    clients: Slab<Client>,
    hub: Hub,
    timers: upkeep::Timers,
}

impl Worker {
    /// Serves clients until the process exits.
    fn run(&mut self, mut poll: Poll, mail: &mpsc::Receiver<Mail>) -> io::Result<()> {
        let mut events = Events::with_capacity(1024);
        loop {
            let timeout = match &self.hub {
                hub if !hub.queue.is_empty() || !hub.links.unread.is_empty() => Duration::ZERO,
                hub if !hub.parked.is_empty() || hub.relocation.is_some() || !hub.delays.is_empty() => RETRY,
                _ => CHECK,
            };
            match poll.poll(&mut events, Some(timeout)) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => self.hub.now = self.hub.shared.now(),
            }
            for index in std::mem::take(&mut self.hub.links.unread) {
                self.resume_link(index);
                self.limit_memory();
            }
            let mut has_mail = false;
            for event in &events {
                match Source::of(event.token()) {
                    _ if event.token() == WAKER => has_mail = true,
                    Source::Client(key) => {
                        if let Some(client) = self.clients.get_mut(key) {
                            client.socket.note(event);
                            self.hub.enqueue(client);
                        }
                    }
                    Source::Link(index) => {
                        self.hub.links.note(index, event);
                        self.read_link(index);
                        self.limit_memory();
                    }
                }
            }
            // A new client may reuse the key of a closed one, so it must not receive the events above.
            if has_mail {
                mail.try_iter().for_each(|errand| errand(self));
            }
            self.keep_up();
            self.serve_queue();
            self.flush_links();
            self.limit_memory();
        }
    }

    fn serve_queue(&mut self) {
        let mut queue = std::mem::take(&mut self.hub.queue);
        for client in queue.drain(..) {
            if self.with_client(client, |serve| serve.turn()) == Some(false) {
                self.close(client);
            }
            self.limit_memory();
        }
        if self.hub.queue.is_empty() {
            self.hub.queue = queue;
        }
    }

    /// Runs `work` on a client, if it still exists.
    #[inline]
    fn with_client<T>(&mut self, which: ClientRef, work: impl FnOnce(&mut Serve<'_>) -> T) -> Option<T> {
        let client = self.clients.get_mut(which.key).filter(|client| client.me == which)?;
        let mut busy = client.busy.take().unwrap_or_else(|| self.hub.spare.take());
        let result = work(&mut Serve { client, busy: &mut busy, hub: &mut self.hub });
        if client.is_queued || !busy.is_idle() {
            client.busy = Some(busy);
        } else {
            self.hub.spare.keep(busy, self.hub.fair_share);
        }
        Some(result)
    }

    /// Runs `work` on a client, and schedules the client for I/O.
    #[inline]
    fn wake(&mut self, which: ClientRef, work: impl FnOnce(&mut Serve<'_>)) {
        self.with_client(which, |serve| {
            serve.hub.enqueue(serve.client);
            work(serve);
        });
    }

    fn everybody(&self) -> Vec<ClientRef> {
        self.clients.iter().map(|(_, client)| client.me).collect()
    }

    /// Takes over a new connection.
    pub fn adopt(&mut self, tcp: std::net::TcpStream, address: SocketAddr) {
        let mut socket = Socket::accepted(mio::net::TcpStream::from_std(tcp), &lock(&self.hub.shared.tls));
        if self.hub.shared.update_limits().counts_queues {
            socket.limit_queues();
        }
        self.hub.fair_share = self.hub.shared.budget.limit() / self.hub.shared.config.threads;
        let me = ClientRef { key: self.clients.vacant_key(), id: self.hub.next_client_id() };
        let token = Source::Client(me.key).token();
        match self.hub.links.registry.register(
            &mut socket.tcp,
            token,
            Interest::READABLE | Interest::WRITABLE,
        ) {
            Ok(()) => {
                let profile = self.hub.profiles.get(login::Identity::default());
                let mut client = Client::new(socket, address, me, profile, self.hub.now);
                client.port = self.hub.note_port(&client.socket);
                self.clients.insert(client);
            }
            Err(error) => {
                tracing::warn!("Cannot serve a new client: {error}");
                self.hub.shared.clients.fetch_sub(1, Relaxed);
            }
        }
    }

    fn close(&mut self, which: ClientRef) {
        if self.clients.get(which.key).is_none_or(|client| client.me != which) {
            return;
        }
        let mut client = self.clients.remove(which.key);
        self.end_lease(&mut client);
        self.hub.links.unread.extend(client.busy.iter().flat_map(|busy| &busy.paused_links));
        for key in client.extras.iter().flat_map(|extras| &extras.links) {
            self.hub.links.close(key);
        }
        self.hub.memory -= client.charged;
        self.hub.open_memory -= client.charged_open;
        self.hub.shared.clients.fetch_sub(1, Relaxed);
    }

    /// Switches routing to a new view.
    pub fn show(&mut self, view: View) {
        let has_moved = view.map != self.hub.view.map;
        self.hub.publishing.follow(&self.hub.view, &view, self.hub.now);
        self.hub.view = view.into();
        self.hub.wake_parked(&mut self.clients);
        let with_links = self.clients.iter().filter(|(_, client)| client.extras.is_some());
        for client in with_links.map(|(_, client)| client.me).collect::<Vec<_>>() {
            self.wake(client, |serve| {
                if has_moved {
                    serve.invalidate_all();
                }
                serve.client.extras().needs_restoring = true;
            });
        }
    }

    /// Starts closing each client as soon as it has no request in flight.
    pub fn end(&mut self, ending: Ending) {
        self.hub.ending = Some(ending);
        if ending == Ending::Gentle {
            self.begin_relocation(Cause::Shutdown);
        }
        self.review_delays();
        for client in self.everybody() {
            self.wake(client, |_| ());
        }
    }

    /// This worker's statistics.
    pub fn stats(&self) -> Stats {
        let Hub { stats, memory, links, parked, .. } = &self.hub;
        let traffic = self.hub.traffic();
        Stats {
            recent: self.hub.history.recent(traffic.clone()),
            traffic,
            memory: *memory,
            links: links.len(),
            waiting_clients: parked.len(),
            ..stats.clone()
        }
    }
}

/// Starts the worker threads. `failed` is called if one of them hits a fatal error.
pub fn start(shared: &Arc<Shared>, view: &View, failed: fn(io::Error)) -> io::Result<Crew> {
    let polls = (0..shared.config.threads).map(|_| Poll::new()).collect::<io::Result<Vec<_>>>()?;
    let (crew, mailboxes) = Crew::new(&polls)?;
    // A random base makes client ID collisions unlikely between proxies behind the same address.
    let first_id = fastrand::u64(1..1 << 20) << 32;
    for (index, (poll, mail)) in polls.into_iter().zip(mailboxes).enumerate() {
        let (shared, view, crew) = (Arc::clone(shared), view.clone(), crew.clone());
        let registry = poll.registry().try_clone()?;
        std::thread::Builder::new().name(format!("kv-proxy-{index}")).spawn(move || {
            let hub = Hub::new(shared, view, (crew, index), registry, first_id);
            let mut worker = Worker { clients: Slab::new(), hub, timers: upkeep::Timers::default() };
            if let Err(error) = worker.run(poll, &mail) {
                failed(error);
            }
        })?;
    }
    Ok(crew)
}
