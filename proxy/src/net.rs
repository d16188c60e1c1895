//! A non-blocking socket with the same interface for plaintext and TLS.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use kv_cgroup::receive_buffer::{POOL, ReceiveBuffer};
use kv_cgroup::sockets;
use kv_tls::Session;
use mio::net::TcpStream;
use rustix::io::Errno;
use socket2::{Domain, SockRef, TcpKeepalive, Type};
use tokio_rustls::rustls::{ClientConnection, Connection, ServerConfig, ServerConnection};

use crate::tls::Tls;
use crate::view::Node;

/// The first byte of a TLS handshake. No request begins with it.
const HANDSHAKE: u8 = 0x16;

/// Idle time before TCP keepalive probes start.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// The size of the kernel's receive queue for a streamed reply. It counts toward the container's memory limit, and would
/// otherwise grow to several megabytes for each slow reader.
const STREAM_QUEUE: usize = 192 << 10;

/// A connection to a client or to a node.
#[derive(Debug)]
pub struct Socket {
    pub tcp: TcpStream,
    layer: Layer,
    /// Whether a read may return data. Events are edge-triggered, so readiness must be remembered.
    is_readable: bool,
    /// Whether the peer has closed its side. If so, reading must continue after a short read.
    has_hung_up: bool,
    /// The bytes read and written since [`Socket::take_traffic`].
    traffic: usize,
    receive_buffer: ReceiveBuffer,
}

#[derive(Debug)]
enum Layer {
    Plain,
    /// Plaintext or TLS, as determined by the client's first byte.
    Either(Arc<ServerConfig>),
    Tls(Box<Session>),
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
        // These options are best-effort.
        let _ = tcp.set_nodelay(true);
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 6);
        let _ = SockRef::from(&tcp).set_tcp_keepalive(&keepalive);
        Self {
            tcp,
            layer,
            is_readable: false,
            has_hung_up: false,
            traffic: 0,
            receive_buffer: ReceiveBuffer::default(),
        }
    }

    /// The socket of a new client.
    pub fn accepted(tcp: TcpStream, tls: &Tls) -> Self {
        Self::new(tcp, tls.server.clone().map_or(Layer::Plain, Layer::Either))
    }

    /// Starts a non-blocking connect to a node. `is_pooled` applies [`Self::limit_queues`].
    pub fn connect(node: &Node, tls: &Tls, is_pooled: bool) -> io::Result<Self> {
        let session = tls.toward(&node.host)?.map(|(config, name)| ClientConnection::new(config, name));
        let layer = session.transpose().map_err(io::Error::other)?.map_or(Layer::Plain, Layer::of);
        let socket = socket2::Socket::new(Domain::for_address(node.address), Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        if is_pooled {
            POOL.prepare(socket.as_raw_fd());
        }
        if let Err(error) = socket.connect(&node.address.into())
            && Errno::from_io_error(&error) != Some(Errno::INPROGRESS)
        {
            return Err(error);
        }
        let mut this = Self::new(TcpStream::from_std(socket.into()), layer);
        if is_pooled {
            this.limit_queues();
        }
        Ok(this)
    }

    /// Updates readiness from a poll event.
    #[inline]
    pub fn note(&mut self, event: &mio::event::Event) {
        self.has_hung_up |= event.is_read_closed() || event.is_error();
        self.is_readable |= event.is_readable() || self.has_hung_up;
    }

    /// Keeps reading until EOF, without waiting for another event.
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

    /// Whether a TLS handshake is still in progress.
    pub fn is_handshaking(&self) -> bool {
        matches!(&self.layer, Layer::Tls(tls) if tls.is_handshaking())
    }

    /// Whether encrypted bytes are waiting to be written.
    pub fn has_unsent(&self) -> bool {
        matches!(&self.layer, Layer::Tls(tls) if tls.has_unsent())
    }

    /// Reads once.
    #[inline]
    pub fn read(&mut self, room: &mut [u8]) -> io::Result<Got> {
        let outcome = match &mut self.layer {
            Layer::Plain => self.tcp.read(room).inspect(|count| {
                self.is_readable = *count == room.len() || self.has_hung_up;
            }),
            Layer::Tls(tls) => tls.read(&mut self.tcp, room),
            Layer::Either(config) => match self.tcp.peek(room.get_mut(..1).unwrap_or_default()) {
                // If clients time out and retry during a burst, their abandoned handshakes would delay all others.
                Ok(1..) if self.has_hung_up && room.first() == Some(&HANDSHAKE) => Ok(0),
                Ok(count) => {
                    self.layer = if count > 0 && room.first() == Some(&HANDSHAKE) {
                        Layer::of(ServerConnection::new(Arc::clone(config)).map_err(io::Error::other)?)
                    } else {
                        Layer::Plain
                    };
                    return self.read(room);
                }
                Err(error) => Err(error),
            },
        };
        let got = match outcome {
            Ok(0) => Got::End,
            Ok(count) => {
                self.traffic += count;
                self.receive_buffer.note_read(self.tcp.as_raw_fd(), count);
                return Ok(Got::Bytes(count));
            }
            Err(error) => match error.kind() {
                ErrorKind::Interrupted => return Ok(Got::Nothing),
                ErrorKind::WouldBlock => Got::Nothing,
                // Most clients close without a TLS close_notify. This is safe, because a truncated request
                // never runs.
                ErrorKind::UnexpectedEof => Got::End,
                _ => return Err(error),
            },
        };
        self.is_readable = false;
        Ok(got)
    }

    /// Writes until the socket would block, and returns the number of bytes written. A writable event signals
    /// when to continue.
    #[inline]
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let outcome = match &mut self.layer {
            Layer::Tls(tls) => tls.write(&mut self.tcp, bytes),
            _ if bytes.is_empty() => Ok(0),
            _ => match self.tcp.write(bytes) {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::NotConnected) => {
                    Ok(0)
                }
                outcome => outcome,
            },
        };
        outcome.inspect(|count| self.traffic += count)
    }

    /// Shuts down the write side.
    pub fn finish(&mut self) {
        if let Layer::Tls(tls) = &mut self.layer {
            tls.close(&mut self.tcp);
        }
        let _ = self.tcp.shutdown(Shutdown::Write);
    }

    /// Limits the unsent data that the kernel accepts.
    pub fn limit_send_queue(&self) {
        sockets::limit_send_queue(self.tcp.as_raw_fd());
    }

    /// Limits the unread data that the kernel accepts.
    pub fn limit_receive_queue(&self) {
        let _ = SockRef::from(&self.tcp).set_recv_buffer_size(STREAM_QUEUE);
    }

    /// Limits the send queue, and takes the receive buffer from the process's pool.
    pub fn limit_queues(&mut self) {
        self.receive_buffer = ReceiveBuffer::new(self.tcp.as_raw_fd(), &POOL);
        self.limit_send_queue();
    }

    /// The kernel memory of unsent and unacknowledged data, in bytes.
    pub fn send_queue(&self) -> usize {
        sockets::send_queue(self.tcp.as_raw_fd())
    }

    /// The bytes that were read and written since the last call.
    #[inline]
    pub fn take_traffic(&mut self) -> usize {
        std::mem::take(&mut self.traffic)
    }

    /// Makes the kernel discard unsent data when the socket is closed.
    pub fn abandon(&self) {
        sockets::discard_on_close(self.tcp.as_raw_fd());
    }
}

impl Layer {
    fn of(tls: impl Into<Connection>) -> Self {
        Self::Tls(Box::new(Session::new(tls)))
    }
}
