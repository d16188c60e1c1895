//! A socket that never blocks, and behaves alike with and without TLS.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::sync::Arc;
use std::time::Duration;

use mio::net::TcpStream;
use socket2::{SockRef, TcpKeepalive};
use tokio_rustls::rustls::{ClientConnection, Connection, ServerConfig, ServerConnection};

use crate::tls::Tls;
use crate::view::Node;

/// The most bytes that are encrypted ahead of what the system accepts.
const PIECE: usize = 64 * 1024;

/// The first byte of a TLS handshake. No request begins with it.
const HANDSHAKE: u8 = 0x16;

/// After this silence the system checks whether the other end still exists.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// A connection to a client or to a node.
#[derive(Debug)]
pub struct Socket {
    pub tcp: TcpStream,
    layer: Layer,
    /// Whether a read may find something. Events come only with new data, so the socket remembers them.
    is_readable: bool,
    /// Whether the other end has closed. A short read then does not mean that nothing is left.
    has_hung_up: bool,
}

#[derive(Debug)]
enum Layer {
    Plain,
    /// The first byte of the client decides.
    Either(Arc<ServerConfig>),
    Tls(Box<Connection>),
}

/// The result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Got {
    Bytes(usize),
    Nothing,
    End,
}

impl Socket {
    fn new(tcp: TcpStream, layer: Layer) -> Self {
        // The connection works without these options, too.
        let _ = tcp.set_nodelay(true);
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 6);
        let _ = SockRef::from(&tcp).set_tcp_keepalive(&keepalive);
        Self { tcp, layer, is_readable: false, has_hung_up: false }
    }

    /// The socket of a new client.
    pub fn accepted(tcp: TcpStream, tls: &Tls) -> Self {
        Self::new(tcp, tls.server.clone().map_or(Layer::Plain, Layer::Either))
    }

    /// Begins to connect to a node.
    pub fn connect(node: &Node, tls: &Tls) -> io::Result<Self> {
        let session = tls.toward(&node.host)?.map(|(config, name)| ClientConnection::new(config, name));
        let layer =
            session.transpose().map_err(io::Error::other)?.map_or(Layer::Plain, |tls| Layer::of(tls.into()));
        Ok(Self::new(TcpStream::connect(node.address)?, layer))
    }

    /// Takes note of an event of this socket.
    #[inline]
    pub fn note(&mut self, event: &mio::event::Event) {
        self.has_hung_up |= event.is_read_closed() || event.is_error();
        self.is_readable |= event.is_readable() || self.has_hung_up;
    }

    /// Has reads go on until the end of the connection, without a further event.
    pub fn expect_end(&mut self) {
        (self.is_readable, self.has_hung_up) = (true, true);
    }

    pub fn is_readable(&self) -> bool {
        self.is_readable
    }

    pub fn has_hung_up(&self) -> bool {
        self.has_hung_up
    }

    /// Whether the other end is known to speak plaintext.
    pub fn is_plain(&self) -> bool {
        matches!(self.layer, Layer::Plain)
    }

    /// Whether a client of TLS has not finished its handshake.
    pub fn is_handshaking(&self) -> bool {
        matches!(&self.layer, Layer::Tls(tls) if tls.is_handshaking())
    }

    /// Whether encrypted bytes wait for the system.
    pub fn has_unsent(&self) -> bool {
        matches!(&self.layer, Layer::Tls(tls) if tls.wants_write())
    }

    /// Reads once.
    #[inline]
    pub fn read(&mut self, room: &mut [u8]) -> io::Result<Got> {
        let outcome = match &mut self.layer {
            Layer::Plain => self.tcp.read(room).inspect(|count| {
                self.is_readable = *count == room.len() || self.has_hung_up;
            }),
            Layer::Tls(tls) => decrypt(tls, &self.tcp, room),
            Layer::Either(config) => match self.tcp.peek(room.get_mut(..1).unwrap_or_default()) {
                Ok(count) => {
                    self.layer = if count > 0 && room.first() == Some(&HANDSHAKE) {
                        Layer::of(ServerConnection::new(Arc::clone(config)).map_err(io::Error::other)?.into())
                    } else {
                        Layer::Plain
                    };
                    return self.read(room);
                }
                Err(error) => Err(error),
            },
        };
        match outcome {
            Ok(0) => {
                self.is_readable = false;
                Ok(Got::End)
            }
            Ok(count) => Ok(Got::Bytes(count)),
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(Got::Nothing),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.is_readable = false;
                Ok(Got::Nothing)
            }
            Err(error) => Err(error),
        }
    }

    /// Writes as much as the system takes, and returns how much that was. An event tells when it takes more.
    #[inline]
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.layer {
            Layer::Tls(tls) => {
                let mut taken = 0;
                while flush(tls, &self.tcp)? && taken < bytes.len() {
                    let rest = bytes.get(taken..).unwrap_or_default();
                    taken += tls.writer().write(rest.get(..PIECE).unwrap_or(rest))?;
                }
                Ok(taken)
            }
            _ if bytes.is_empty() => Ok(0),
            _ => blocked_as(0, self.tcp.write(bytes)),
        }
    }

    /// Tells the other end that nothing more comes.
    pub fn finish(&mut self) {
        if let Layer::Tls(tls) = &mut self.layer {
            tls.send_close_notify();
            let _ = flush(tls, &self.tcp);
        }
        let _ = self.tcp.shutdown(Shutdown::Write);
    }

    /// Has the system drop what it has not sent yet when the socket is closed.
    pub fn abandon(&self) {
        let _ = SockRef::from(&self.tcp).set_linger(Some(Duration::ZERO));
    }
}

impl Layer {
    fn of(mut tls: Connection) -> Self {
        tls.set_buffer_limit(None);
        Self::Tls(Box::new(tls))
    }
}

fn blocked_as<T>(value: T, outcome: io::Result<T>) -> io::Result<T> {
    match outcome {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::NotConnected) => Ok(value),
        outcome => outcome,
    }
}

/// Sends the encrypted bytes. Returns whether the system has taken all.
fn flush(tls: &mut Connection, mut tcp: &TcpStream) -> io::Result<bool> {
    while tls.wants_write() {
        if blocked_as(0, tls.write_tls(&mut tcp))? == 0 {
            return Ok(false);
        }
    }
    Ok(true)
}

fn decrypt(tls: &mut Connection, mut tcp: &TcpStream, room: &mut [u8]) -> io::Result<usize> {
    loop {
        match tls.reader().read(room) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // Most clients close without a word of TLS. A request that was cut off stays incomplete, and never runs.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
            outcome => return outcome,
        }
        tls.read_tls(&mut tcp)?;
        let processed = tls.process_new_packets();
        // The other end gets the next step of the handshake, or the reason of its failure.
        let flushed = flush(tls, tcp);
        processed.map_err(io::Error::other)?;
        flushed?;
    }
}
