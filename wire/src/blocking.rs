//! Connects and reads replies on a thread that may wait.

use std::io::{self, BufRead, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

use socket2::{Domain, Type};

use crate::{Reply, Scanner};

/// The step at which making a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// No host was given.
    #[error("the node's address is not known")]
    NoAddress,
    /// The name of this host has no address.
    #[error("cannot resolve {0}: {1}")]
    Resolve(String, io::Error),
    /// This address did not accept the connection.
    #[error("cannot connect to {0}: {1}")]
    Connect(SocketAddr, io::Error),
    /// TLS failed, or an option of the socket.
    #[error(transparent)]
    Setup(#[from] io::Error),
}

/// Connects to the first host that accepts a connection, and says which that is. The timeout applies to each address.
/// `from` is the address to come from; `None` lets the system choose.
///
/// # Errors
/// That of the last address. An unresolved name is reported only if no address was tried: a refusal says more about the server.
pub fn dial(
    hosts: &[(String, u16)],
    from: Option<IpAddr>,
    timeout: Duration,
) -> Result<(TcpStream, &str), DialError> {
    let (mut failed, mut unresolved) = (None, None);
    for (host, port) in hosts {
        let found = (host.as_str(), *port).to_socket_addrs().unwrap_or_else(|error| {
            unresolved = Some(DialError::Resolve(host.clone(), error));
            Default::default()
        });
        for address in found {
            match dial_from(&address, from, timeout) {
                Ok(stream) => return Ok((stream, host)),
                Err(error) => failed = Some(DialError::Connect(address, error)),
            }
        }
    }
    Err(failed.or(unresolved).unwrap_or(DialError::NoAddress))
}

/// Connects, from another address if this machine has not the one that is asked for.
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

/// Reads the next reply, and leaves the bytes behind it in `input`.
///
/// # Errors
/// If the input fails or ends. `InvalidData` if `Scanner::scan_within` refuses the reply.
pub fn read_reply(input: &mut impl BufRead, most_bytes: usize) -> io::Result<Reply> {
    let (mut bytes, mut scanner) = (Vec::new(), Scanner::default());
    loop {
        let before = bytes.len();
        match input.fill_buf() {
            Ok([]) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(piece) => bytes.extend_from_slice(piece),
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        }
        let end = scanner.scan_within(&bytes, most_bytes)?;
        bytes.truncate(end.unwrap_or(bytes.len()));
        input.consume(bytes.len() - before);
        if end.is_some() {
            return Ok(Reply(bytes));
        }
    }
}
