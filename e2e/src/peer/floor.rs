//! The "floor" is a minimal server that gives a lower bound on CPU cost. It does one read and one write per
//! ready connection, and sends fixed replies.
//!
//! It runs as a thread on the server's core. Its sockets are blocking, so clients must read their replies and
//! perform TLS handshakes one at a time.

mod replies;

use std::io::{self, ErrorKind, Read};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::net::UnixStream;
use std::sync::mpsc;

use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use super::link::Link;
use super::process::Clock;
use super::throughput::Target;
use super::tls::Tls;
use super::{SERVER_CORE, pin_to};
use crate::cluster::Result;
use replies::Replies;

const LISTENER: u64 = u64::MAX;
const STOP: u64 = u64::MAX - 1;
/// Read buffer size. Larger than any pipeline, so that one read drains the socket.
const ROOM: usize = 1 << 20;

/// A running floor server, stopped on drop.
pub(super) struct Floor {
    pub target: Target,
    _stop: UnixStream,
}

impl Floor {
    /// Starts a floor server that returns values of `bytes` bytes.
    pub(super) fn start(bytes: usize, tls: Option<Tls>) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let ((stop, stopped), (notify, started)) = (UnixStream::pair()?, mpsc::channel());
        std::thread::Builder::new().name("floor".into()).spawn(move || {
            let _ = notify.send(pin_to(&[SERVER_CORE]).map(|()| Clock::of_this_thread()));
            if let Err(error) = serve(&listener, &stopped, &Replies::new(bytes), tls.as_ref()) {
                eprintln!("kv-e2e: the floor has failed: {error}");
            }
        })?;
        let clock = started.recv().map_err(io::Error::other)??;
        Ok(Self { target: Target { address, clock }, _stop: stop })
    }
}

fn serve(listener: &TcpListener, stop: &UnixStream, replies: &Replies, tls: Option<&Tls>) -> io::Result<()> {
    let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
    epoll.add(listener, EpollEvent::new(EpollFlags::EPOLLIN, LISTENER))?;
    epoll.add(stop, EpollEvent::new(EpollFlags::EPOLLIN, STOP))?;
    // Edge triggering is cheaper, but TLS reads only one record at a time.
    let readable =
        if tls.is_some() { EpollFlags::EPOLLIN } else { EpollFlags::EPOLLIN | EpollFlags::EPOLLET };
    let (mut clients, mut room, mut out) = (Vec::new(), vec![0; ROOM], Vec::new());
    let mut events = [EpollEvent::empty(); 128];
    loop {
        let ready = match epoll.wait(&mut events, EpollTimeout::NONE) {
            Err(Errno::EINTR) => continue,
            ready => ready?,
        };
        for event in events.iter().take(ready) {
            match event.data() {
                STOP => return Ok(()),
                LISTENER => {
                    let link = Link::new(listener.accept()?.0, tls.map(Tls::server).transpose()?)?;
                    epoll.add(&link, EpollEvent::new(readable, clients.len() as u64))?;
                    clients.push(Some(Client { link, unfinished: Vec::new() }));
                }
                number => {
                    if let Some(place) = clients.get_mut(number as usize) {
                        place.take_if(|client| client.answer(replies, &mut room, &mut out).is_err());
                    }
                }
            }
        }
    }
}

struct Client {
    link: Link,
    /// A partially received request.
    unfinished: Vec<u8>,
}

impl Client {
    fn answer(&mut self, replies: &Replies, room: &mut [u8], out: &mut Vec<u8>) -> io::Result<()> {
        let (old, new) = room.split_at_mut_checked(self.unfinished.len()).ok_or(ErrorKind::InvalidData)?;
        old.copy_from_slice(&self.unfinished);
        let len = match self.link.read(new)? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            read => old.len() + read,
        };
        out.clear();
        replies.answer(room.get(..len).unwrap_or_default(), out).clone_into(&mut self.unfinished);
        self.link.send(out)
    }
}
