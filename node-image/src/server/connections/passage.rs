//! Connects new clients through to the new master, while a former master is about to end. A Kubernetes Service may
//! still send clients here, until every machine knows the new master. Clients that know nothing of a cluster would not
//! understand a redirection.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kv_core::control;

use crate::outside::{Address, connect};
use crate::server::{Ending, Event, Mailbox, Server};
use crate::{tls, verbose};

/// The most connections at a time. Further clients are redirected.
const MOST: usize = 256;

/// The time limit for connecting to the master.
const CONNECTING: Duration = Duration::from_secs(1);

/// How long a client may take to send its first data.
const SILENCE: Duration = Duration::from_secs(5);

/// How many of the first bytes of a connection are looked at. Nodes and the operator are recognised by fewer.
const PEEKED: usize = 4096;

/// After this silence a connection counts as idle, when this node is about to end.
const IDLE: Duration = Duration::from_millis(50);

/// All connections through this node.
#[derive(Debug, Default)]
pub(in crate::server) struct Passages {
    /// Whether another node has taken over as master from this one.
    was_master: bool,
    open: Arc<Open>,
}

impl Passages {
    /// Closes all connections, each after the reply to its last request. Waits for that no longer than `patience`.
    pub(in crate::server) fn close(&self, patience: Duration) {
        let mut state = self.open.state();
        state.is_ending = true;
        let _ended = self.open.changed.wait_timeout_while(state, patience, |state| state.count > 0);
    }
}

/// The number of open connections.
#[derive(Debug, Default)]
struct Open {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    count: usize,
    is_ending: bool,
}

impl Open {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a place for one more connection. `None` if there are too many.
    fn enter(self: &Arc<Self>) -> Option<Place> {
        let mut state = self.state();
        (state.count < MOST).then(|| {
            state.count += 1;
            Place(Arc::clone(self))
        })
    }
}

/// A place for one connection. It becomes free when this value is dropped.
struct Place(Arc<Open>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.state().count -= 1;
        self.0.changed.notify_all();
    }
}

impl Server {
    /// Records that another node has taken over as master.
    pub(crate) fn note_relief(&mut self) {
        self.connections.passages.was_master = true;
    }

    /// The address of the master to which new clients should be connected. `None` if they should not be.
    fn successor(&self) -> Option<Address> {
        // The operator and nodes are recognised by their login, so there must be a password for them.
        let knows_peers = self.config.control_password.is_some();
        let leaves = matches!(self.ending, Ending::Leaving { .. });
        let lingers = leaves && !self.tunables.patience.linger.is_zero();
        let may = lingers && self.connections.passages.was_master && knows_peers && self.is_single_shard();
        let master = self.routing.config()?.master;
        let passes = may && master != self.routing.id();
        passes.then(|| Address { hosts: self.routing.addresses(master), ..Address::default() })
    }

    /// Connects a new client through to the master. If the client should not go there, returns its connection.
    pub(super) fn conduct(
        &mut self,
        stream: mio::net::TcpStream,
        peer: SocketAddr,
    ) -> Option<mio::net::TcpStream> {
        // A connection from within the same pod is meant for this node.
        let is_own = stream.local_addr().is_ok_and(|local| local.ip() == peer.ip());
        let Some(master) = self.successor().filter(|_| !is_own) else { return Some(stream) };
        let Some(place) = self.connections.passages.open.enter() else { return Some(stream) };
        let (client, mailbox) = (stream.into(), self.mailbox.clone());
        let until = self.clock.instant + self.tunables.patience.linger;
        let passage = Passage { client, peer, master, mailbox, until, place };
        // Without a thread the connection is closed, and the client tries again.
        let begun =
            thread::Builder::new().name("kv-passage".into()).stack_size(256 * 1024).spawn(|| passage.begin());
        if let Err(error) = begun {
            verbose!("A client is not connected through: {error}");
        }
        None
    }
}

/// A client that is being connected to the master.
struct Passage {
    client: TcpStream,
    peer: SocketAddr,
    master: Address,
    mailbox: Mailbox,
    /// After this time the connection is closed as soon as it is idle. By then the client finds the master itself.
    until: Instant,
    place: Place,
}

impl Passage {
    fn begin(self) {
        let master = match self.is_client() {
            Ok(true) => connect(&self.master, CONNECTING).ok(),
            Ok(false) => None,
            Err(_) => return, // it has gone, or said nothing
        };
        if let Some(master) = master {
            let _ = self.connect(master.stream());
        } else if self.client.set_nonblocking(true).is_ok() {
            self.mailbox.send(Event::Arrived(self.client, self.peer));
        }
    }

    /// Whether this is an ordinary client, not a node or the operator. The data that was checked can still be read.
    fn is_client(&self) -> io::Result<bool> {
        let login = format!("*3\r\n$4\r\nAUTH\r\n${}\r\n{}\r\n", control::USER.len(), control::USER);
        let mut said = vec![0; PEEKED];
        self.client.set_nonblocking(false)?;
        self.client.set_read_timeout(Some(SILENCE))?;
        let end = Instant::now() + SILENCE;
        loop {
            let len = self.client.peek(&mut said)?;
            let said = said.get(..len).unwrap_or_default();
            let is_of_cluster = match said.first() {
                _ if len == 0 || Instant::now() >= end => return Err(ErrorKind::TimedOut.into()),
                // All nodes serve the same certificate, so the encrypted bytes of a client can pass as they are.
                Some(&tls::HANDSHAKE) => tls::is_of_cluster(said).or((len == PEEKED).then_some(false)),
                _ if !login.bytes().zip(said).all(|(one, other)| one.eq_ignore_ascii_case(other)) => {
                    Some(false)
                }
                _ => (len >= login.len()).then_some(true),
            };
            match is_of_cluster {
                Some(is_of_cluster) => return Ok(!is_of_cluster),
                None => thread::sleep(Duration::from_millis(1)), // the rest is on its way
            }
        }
    }

    /// Passes data between both sides until one of them closes the connection. After the time is over, it ends as soon
    /// as no request is running.
    fn connect(&self, master: &TcpStream) -> io::Result<()> {
        for stream in [&self.client, master] {
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(IDLE))?;
        }
        thread::scope(|scope| {
            let there = thread::Builder::new().stack_size(256 * 1024);
            there.spawn_scoped(scope, || self.carry(&self.client, master))?;
            self.carry(master, &self.client);
            Ok(())
        })
    }

    fn carry(&self, mut from: &TcpStream, mut to: &TcpStream) {
        let mut buffer = vec![0; 16 * 1024];
        loop {
            match from.read(&mut buffer) {
                Ok(0) => break,
                Ok(len) if to.write_all(buffer.get(..len).unwrap_or_default()).is_ok() => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    if Instant::now() >= self.until || self.place.0.state().is_ending {
                        break;
                    }
                }
                Ok(_) | Err(_) => break,
            }
        }
        // This ends the other direction, too. Replies that are on their way still arrive.
        let _ = to.shutdown(Shutdown::Write);
    }
}
