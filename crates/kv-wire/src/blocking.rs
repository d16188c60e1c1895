//! Blocking I/O: connecting to a server and reading replies.

mod fallback;

use std::collections::BTreeSet;
use std::io::{self, BufRead, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

use socket2::{Domain, Type};

#[doc(hidden)]
pub use fallback::resolve_fallback;

use crate::{Reply, Scanner};

/// Why connecting failed.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// No host was given.
    #[error("the node's address is not known")]
    NoAddress,
    /// The host name could not be resolved.
    #[error("cannot resolve {0}: {1}")]
    Resolve(String, io::Error),
    /// This address did not accept the connection.
    #[error("cannot connect to {0}: {1}")]
    Connect(SocketAddr, io::Error),
    /// TLS setup or setting a socket option failed.
    #[error(transparent)]
    Setup(#[from] io::Error),
}

/// Connects to the first reachable host, and returns the stream and that host's name. The timeout applies per
/// address. `from` is the source address; `None` lets the OS choose. The hosts after the first are fallbacks, which
/// are skipped while DNS does not answer.
///
/// # Errors
/// Returns the error for the last address. A DNS error is reported only if no address was tried, because a
/// connection error is more informative.
pub fn dial(
    hosts: &[(String, u16)],
    from: Option<IpAddr>,
    timeout: Duration,
) -> Result<(TcpStream, &str), DialError> {
    let (mut failed, mut unresolved, mut tried) = (None, None, BTreeSet::new());
    for (index, (host, port)) in hosts.iter().enumerate() {
        let found = if index > 0 {
            resolve_fallback(host, *port)
        } else {
            (host.as_str(), *port).to_socket_addrs().map(Vec::from_iter).unwrap_or_else(|error| {
                unresolved = Some(DialError::Resolve(host.clone(), error));
                Vec::new()
            })
        };
        for address in found.into_iter().filter(|address| tried.insert(*address)) {
            match dial_from(&address, from, timeout) {
                Ok(stream) => return Ok((stream, host)),
                Err(error) => failed = Some(DialError::Connect(address, error)),
            }
        }
    }
    Err(failed.or(unresolved).unwrap_or(DialError::NoAddress))
}

/// Connects from the source address `from`, or from the default address if binding to it fails.
fn dial_from(to: &SocketAddr, from: Option<IpAddr>, time: Duration) -> io::Result<TcpStream> {
    let bound = from.filter(|from| from.is_ipv4() == to.is_ipv4()).and_then(|from| {
        let socket = socket2::Socket::new(Domain::for_address(*to), Type::STREAM, None).ok()?;
        socket.bind(&SocketAddr::new(from, 0).into()).ok()?;
        Some(socket)
    });
    match bound {
        Some(socket) => socket.connect_timeout(&(*to).into(), time).map(|()| socket.into()),
        None => TcpStream::connect_timeout(to, time),
    }
}

/// Reads the next reply, leaving any following bytes in `input`.
///
/// # Errors
/// On an I/O error or EOF. `InvalidData` if `Scanner::scan_within` rejects the reply.
pub fn read_reply(input: &mut impl BufRead, max_bytes: usize) -> io::Result<Reply> {
    let (mut bytes, mut scanner) = (Vec::new(), Scanner::default());
    loop {
        let before = bytes.len();
        match input.fill_buf() {
            Ok([]) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(piece) => bytes.extend_from_slice(piece),
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        }
        let end = scanner.scan_within(&bytes, max_bytes)?;
        bytes.truncate(end.unwrap_or(bytes.len()));
        input.consume(bytes.len() - before);
        if end.is_some() {
            return Ok(Reply(bytes));
        }
    }
}
