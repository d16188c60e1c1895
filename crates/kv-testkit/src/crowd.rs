//! Thousands of clients that one thread drives, for tests of memory limits.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_rustls::rustls::{self, ClientConfig, ClientConnection};

const CLIENTS: usize = 10_000;
const DURATION: Duration = Duration::from_secs(6);
const MIN_ROUNDS: usize = 10;

/// The size of the value that the clients read and write.
pub const VALUE: usize = 30_000;

/// A non-blocking connection of a crowd.
struct Client {
    socket: TcpStream,
    /// The handshake starts with the first request.
    tls: Option<ClientConnection>,
    /// How much of the current request has been sent.
    sent: usize,
}

impl Client {
    /// Sends `bytes` and receives into `room`, as far as that is possible without waiting. Returns the bytes sent.
    fn exchange(&mut self, bytes: &[u8], room: &mut [u8]) -> std::io::Result<usize> {
        let mut exchange = |stream: &mut dyn Stream| {
            let sent = stream.write(bytes);
            _ = (!room.is_empty()).then(|| stream.read(room));
            sent.or_else(|error| if error.kind() == ErrorKind::WouldBlock { Ok(0) } else { Err(error) })
        };
        match &mut self.tls {
            Some(tls) => exchange(&mut rustls::Stream::new(tls, &mut self.socket)),
            None => exchange(&mut self.socket),
        }
    }

    fn is_open(&self) -> bool {
        let mut start = [0; 4];
        self.socket.peek(&mut start).map_or_else(
            |error| error.kind() == ErrorKind::WouldBlock,
            |count| count > 0 && start != *b"-ERR",
        )
    }
}

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

/// What each client of a crowd does.
#[derive(Clone, Copy, Debug)]
pub enum Behavior {
    Idle,
    /// Writes and reads a value, in pieces of 16 kB.
    Active,
    /// Sends long requests in small pieces.
    Slow,
    /// Requests a value, and never reads.
    Stalled,
    /// Sends long pipelines of short writes.
    Pipelining,
    /// Subscribes to a pattern, and to keyspace notifications.
    Subscribing,
}

impl Behavior {
    /// The request that a client repeats, and the most bytes that it sends and reads in each round.
    fn traffic(self, key: &str) -> (String, usize, usize) {
        let set = |bytes: usize| {
            format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${bytes}\r\n{}\r\n", key.len(), "x".repeat(bytes))
        };
        match self {
            Self::Idle => ("PING\r\n".to_owned(), 0, 0),
            Self::Active => (format!("{}GET {key}\r\n", set(VALUE)), 16_000, 1 << 16),
            Self::Slow => (set(VALUE), 3000, 100),
            Self::Stalled => (format!("GET {key}\r\n").repeat(4), 100, 0),
            Self::Subscribing => ("PSUBSCRIBE news* __keyspace@0__:*\r\n".to_owned(), 100, 1 << 16),
            Self::Pipelining => (set(20).repeat(1000), 1 << 16, 1 << 16),
        }
    }

    /// Connects 10,000 clients to a port, and lets them use `key` for a few seconds. Calls `check` regularly.
    /// Returns how many clients were still connected at the end.
    pub fn run(
        self,
        port: u16,
        key: &str,
        tls: Option<&Arc<ClientConfig>>,
        mut check: impl FnMut(),
    ) -> usize {
        raise_open_file_limit();
        let connect = |_| {
            let socket = match TcpStream::connect(("127.0.0.1", port)) {
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return None, // refused
                other => other.expect("the server is running"),
            };
            socket.set_nonblocking(true).unwrap();
            let tls = tls.map(|config| {
                ClientConnection::new(Arc::clone(config), "127.0.0.1".try_into().unwrap()).unwrap()
            });
            Some(Client { socket, tls, sent: 0 })
        };
        let mut clients: Vec<_> = (0..CLIENTS).filter_map(connect).collect();
        let ((request, sends, reads), mut scratch) = (self.traffic(key), vec![0; 1 << 16]);
        let (started, mut rounds) = (Instant::now(), 0);
        // A TLS handshake takes several rounds.
        while started.elapsed() < DURATION || rounds < MIN_ROUNDS {
            clients.retain_mut(|client| {
                let rest = &request.as_bytes()[client.sent..];
                let sent = client.exchange(&rest[..rest.len().min(sends)], &mut scratch[..reads]);
                sent.map(|count| client.sent = (client.sent + count) % request.len()).is_ok()
            });
            check();
            rounds += 1;
        }
        clients.iter().filter(|client| client.is_open()).count()
    }
}

/// Lets this process open as many connections as its hard limit allows.
pub fn raise_open_file_limit() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
}
