//! Forwards new connections to the new master after a switchover or failover. A Kubernetes Service may keep
//! routing clients here until every Kubernetes node has seen the new endpoint, and non-cluster-aware clients
//! would not understand a redirect. A forwarded connection is called a "passage".

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kv_cgroup::receive_buffer::{POOL, ReceiveBuffer};
use kv_cgroup::sockets;
use kv_protocol::control;

use crate::memory::budget;
use crate::outside::{Address, connect};
use crate::server::{Ending, Event, Mailbox, Server};
use crate::{tls, verbose};

/// Maximum number of forwarded connections. Further clients are redirected.
const MAX: usize = 256;

/// Timeout for connecting to the master.
const CONNECTING: Duration = Duration::from_secs(1);

/// How long a client may take to send its first data.
const SILENCE: Duration = Duration::from_secs(5);

/// How many initial bytes of a connection to peek at. This is more than enough to recognise nodes and the
/// operator.
const PEEKED: usize = 4096;

/// A connection counts as idle after this long without traffic.
const IDLE: Duration = Duration::from_millis(50);

/// How long the last reply of a connection that is being closed may take, in addition to any wait for replicas.
const LAST_REPLY: Duration = Duration::from_secs(5);

/// How long an exiting node waits for the last replies. This must fit into the end of the termination grace period.
const EXITING: Duration = Duration::from_secs(3);

/// All forwarded connections.
#[derive(Debug, Default)]
pub(crate) struct Passages {
    /// When another node last took over as master from this one.
    demoted_at: Option<Instant>,
    open: Arc<Open>,
}

impl Passages {
    /// Stops forwarding requests, and waits up to [`EXITING`] for the replies to those already forwarded.
    pub(in crate::server) fn close(&self) {
        let mut state = self.open.state();
        state.is_ending = true;
        let _ended = self.open.changed.wait_timeout_while(state, EXITING, |state| state.count > 0);
    }

    /// Records that another node has taken over as master.
    pub(crate) fn note_demotion(&mut self, now: Instant) {
        self.demoted_at = Some(now);
    }

    /// Whether another node took over as master less than `linger` ago, so that clients may still be routed here.
    pub(in crate::server) fn is_recently_demoted(&self, now: Instant, linger: Duration) -> bool {
        self.demoted_at.is_some_and(|at| now.saturating_duration_since(at) < linger)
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

    /// Acquires a permit for one more connection. Returns `None` at the limit.
    fn enter(self: &Arc<Self>) -> Option<Place> {
        let mut state = self.state();
        (state.count < MAX).then(|| {
            state.count += 1;
            Place(Arc::clone(self))
        })
    }
}

/// A permit for one connection, released on drop.
struct Place(Arc<Open>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.state().count -= 1;
        self.0.changed.notify_all();
    }
}

impl Server {
    /// The address of the master to forward new clients to, or `None` if they should not be forwarded.
    fn successor(&self) -> Option<Address> {
        // The operator and nodes are recognised by their AUTH command, so this requires a control password.
        let knows_peers = self.config.control_password.is_some();
        let leaves = matches!(self.ending, Ending::Leaving { .. });
        let (passages, linger) = (&self.connections.passages, self.tunables.patience.linger);
        let lingers = leaves && !linger.is_zero() && passages.demoted_at.is_some();
        let is_sought = lingers || passages.is_recently_demoted(self.clock.instant, linger);
        let may = is_sought && knows_peers && self.routing.has_all_slots();
        let master = self.routing.config()?.master;
        let passes = may && master != self.routing.id();
        passes.then(|| Address { hosts: self.routing.addresses(master), ..Address::default() })
    }

    /// Forwards a new client to the master. Returns the connection if it should be served locally instead.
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
        let limits_queues = budget::socket_queues().is_some();
        let hold_ms = self.routing.config().and_then(|config| config.acknowledge.timeout_ms());
        let reply_timeout = LAST_REPLY + Duration::from_millis(hold_ms.unwrap_or(0));
        let passage = Passage { client, peer, master, mailbox, until, reply_timeout, place, limits_queues };
        // If the thread cannot be spawned, the connection is closed and the client retries.
        let begun =
            thread::Builder::new().name("kv-passage".into()).stack_size(256 * 1024).spawn(|| passage.begin());
        if let Err(error) = begun {
            verbose!("Cannot forward a client to the new master: {error}");
        }
        None
    }
}

/// A client connection that is forwarded to the master.
struct Passage {
    client: TcpStream,
    peer: SocketAddr,
    master: Address,
    mailbox: Mailbox,
    /// After this time the connection is closed as soon as it is idle. By then the client can reach the
    /// master directly.
    until: Instant,
    /// How long to wait for the master's last reply.
    reply_timeout: Duration,
    place: Place,
    /// Whether the container is charged for socket queues.
    limits_queues: bool,
}

impl Passage {
    fn begin(self) {
        let master = match self.is_client() {
            Ok(true) => connect(&self.master, CONNECTING).ok(),
            Ok(false) => None,
            Err(_) => return, // the client disconnected or sent nothing
        };
        if let Some(master) = master {
            let _ = self.connect(master.stream());
        } else if self.client.set_nonblocking(true).is_ok() {
            self.mailbox.send(Event::Arrived(self.client, self.peer));
        }
    }

    /// Whether this is an ordinary client rather than a node or the operator. Does not consume any input.
    fn is_client(&self) -> io::Result<bool> {
        let login = format!("*3\r\n$4\r\nAUTH\r\n${}\r\n{}\r\n", control::USER.len(), control::USER);
        let mut said = vec![0; PEEKED];
        self.client.set_nonblocking(false)?;
        self.client.set_read_timeout(Some(IDLE))?;
        let end = Instant::now() + SILENCE;
        while Instant::now() < end && !self.is_ending() {
            let len = match self.client.peek(&mut said) {
                Err(error) if is_idle(&error) => continue,
                peeked => peeked?,
            };
            let said = said.get(..len).unwrap_or_default();
            let is_of_cluster = match said.first() {
                None => return Err(ErrorKind::UnexpectedEof.into()),
                // All nodes serve the same certificate, so TLS traffic can be forwarded without decrypting
                // it.
                Some(&tls::HANDSHAKE) => tls::is_of_cluster(said).or((len == PEEKED).then_some(false)),
                _ if !login.bytes().zip(said).all(|(one, other)| one.eq_ignore_ascii_case(other)) => {
                    Some(false)
                }
                _ => (len >= login.len()).then_some(true),
            };
            match is_of_cluster {
                Some(is_of_cluster) => return Ok(!is_of_cluster),
                None => thread::sleep(Duration::from_millis(1)), // wait for more bytes
            }
        }
        Err(ErrorKind::TimedOut.into())
    }

    /// Whether this node is about to exit.
    fn is_ending(&self) -> bool {
        self.place.0.state().is_ending
    }

    /// Relays data in both directions until either side closes. Stops forwarding requests once the client is idle after
    /// the deadline, or immediately if this node exits. The master then answers the requests that it has completed,
    /// and closes the connection.
    fn connect(&self, master: &TcpStream) -> io::Result<()> {
        for stream in [&self.client, master] {
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(IDLE))?;
        }
        let mut requests = ReceiveBuffer::default();
        if self.limits_queues {
            requests = ReceiveBuffer::new(self.client.as_raw_fd(), &POOL);
            [&self.client, master].iter().for_each(|stream| sockets::limit_send_queue(stream.as_raw_fd()));
        }
        let is_due = |is_idle| (is_idle && Instant::now() >= self.until) || self.is_ending();
        let (requests_ended, replies_ended) = (OnceLock::new(), OnceLock::new());
        let is_overdue = |is_idle| is_idle && has_passed(&requests_ended, self.reply_timeout);
        thread::scope(|scope| {
            thread::Builder::new().stack_size(256 * 1024).spawn_scoped(scope, || {
                Self::carry(&self.client, master, requests, is_due);
                requests_ended.get_or_init(Instant::now);
                self.discard_requests(&replies_ended);
            })?;
            Self::carry(master, &self.client, ReceiveBuffer::default(), is_overdue);
            replies_ended.get_or_init(Instant::now);
            Ok(())
        })
    }

    /// Discards the client's input until it has received all replies. Closing the socket earlier could reset the connection,
    /// which would drop the replies in the send queue.
    fn discard_requests(&self, replies_ended: &OnceLock<Instant>) {
        let is_delivered =
            || replies_ended.get().is_some() && sockets::send_queue(self.client.as_raw_fd()) == 0;
        let mut buffer = vec![0; 16 * 1024];
        while !is_delivered() && !has_passed(replies_ended, LAST_REPLY) {
            if !(&self.client).read(&mut buffer).map_or_else(|error| is_idle(&error), |len| len > 0) {
                break;
            }
        }
    }

    /// Copies data until `from` closes or `may_stop` returns true. Its argument says whether `from` is idle.
    fn carry(
        mut from: &TcpStream,
        mut to: &TcpStream,
        mut receive_buffer: ReceiveBuffer,
        may_stop: impl Fn(bool) -> bool,
    ) {
        let mut buffer = vec![0; 16 * 1024];
        loop {
            let is_idle = match from.read(&mut buffer) {
                Ok(0) => break,
                Ok(len) if to.write_all(buffer.get(..len).unwrap_or_default()).is_ok() => {
                    receive_buffer.note_read(from.as_raw_fd(), len);
                    false
                }
                Err(error) if is_idle(&error) => true,
                Ok(_) | Err(_) => break,
            };
            if may_stop(is_idle) {
                break;
            }
        }
        // The half-close eventually ends the other direction too, but lets in-flight replies arrive.
        let _ = to.shutdown(Shutdown::Write);
    }
}

/// Whether a read failed only because no data has arrived yet.
fn is_idle(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}

/// Whether `event` happened at least `time` ago.
fn has_passed(event: &OnceLock<Instant>, time: Duration) -> bool {
    event.get().is_some_and(|at| at.elapsed() >= time)
}
