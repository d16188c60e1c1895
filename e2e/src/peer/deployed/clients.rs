//! Closed-loop clients that send the next pipeline once all replies have arrived. Unlike the peers' load
//! generator, they authenticate before the measurement, and can end a pipeline with `WAIT`.

use std::io::{self, ErrorKind, Read};
use std::time::Instant;

use fastrand::Rng;
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};

use crate::peer::link::{Link, encode, encode_line};
use crate::peer::throughput::{CONNECTIONS, Load};
use crate::peer::{client, fill};

const ANSWER_WITHIN_MS: u16 = 30_000;

/// The pipelines for one run. They are built in advance, because the clients share a core with the replicas.
pub(super) struct Script {
    pipelines: Vec<Vec<u8>>,
    replies: Replies,
    pub requests: usize,
}

impl Script {
    pub(super) fn new(load: &Load, waits: bool) -> Self {
        let (is_read, mut random) = (load.command == "GET", Rng::with_seed(1));
        let mut pipelines = vec![Vec::new(); load.requests.div_ceil(load.pipeline)];
        for out in &mut pipelines {
            for _ in 0..load.pipeline {
                let key = client::key(random.usize(..load.keys));
                if is_read {
                    encode(&[b"GET", key.as_bytes()], out);
                } else {
                    encode(&[b"SET", key.as_bytes(), &fill::text(random.usize(..), load.bytes)], out);
                }
            }
            if waits {
                encode_line("WAIT 1 0", out);
            }
        }
        let one = if is_read {
            format!("${}\r\n{}\r\n", load.bytes, "?".repeat(load.bytes))
        } else {
            "+OK\r\n".into()
        };
        let replies = one.repeat(load.pipeline) + if waits { ":?\r\n" } else { "" };
        Self { requests: pipelines.len() * load.pipeline, pipelines, replies: Replies(replies.into()) }
    }

    /// Sends all pipelines, and returns the requests per second.
    pub(super) fn run(&self, links: &mut [Link]) -> io::Result<f64> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let (mut unsent, mut open) = (self.pipelines.iter(), self.pipelines.len());
        let (mut clients, mut room) = (Vec::new(), vec![0; 1 << 16]);
        let mut events = [EpollEvent::empty(); CONNECTIONS];
        let began = Instant::now();
        for (link, pipeline) in links.iter_mut().zip(&mut unsent) {
            epoll.add(&*link, EpollEvent::new(EpollFlags::EPOLLIN, clients.len() as u64))?;
            link.send(pipeline)?;
            clients.push((link, 0));
        }
        while open > 0 {
            let ready = match epoll.wait(&mut events, ANSWER_WITHIN_MS) {
                Ok(0) => return Err(ErrorKind::TimedOut.into()),
                Err(Errno::EINTR) => continue,
                ready => ready?,
            };
            for event in events.iter().take(ready) {
                let Some((link, received)) = clients.get_mut(event.data() as usize) else { continue };
                let read = link.read(&mut room)?;
                *received = self.replies.advance(*received, room.get(..read).unwrap_or_default())?;
                if *received == 0 {
                    open -= 1;
                    unsent.next().map_or(Ok(()), |pipeline| link.send(pipeline))?;
                }
            }
        }
        Ok(self.requests as f64 / began.elapsed().as_secs_f64())
    }
}

/// The expected replies to a pipeline. `?` matches any byte.
struct Replies(Vec<u8>);

impl Replies {
    /// Matches `bytes` at position `from`. Returns the new position, or 0 if the replies are complete.
    fn advance(&self, from: usize, bytes: &[u8]) -> io::Result<usize> {
        if bytes.is_empty() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let to = from + bytes.len();
        let fits =
            |wanted: &[u8]| wanted.iter().zip(bytes).all(|(wanted, byte)| *wanted == b'?' || wanted == byte);
        if self.0.get(from..to).is_some_and(fits) {
            return Ok(to % self.0.len());
        }
        Err(io::Error::other(format!("unexpected replies: {:.200}", bytes.escape_ascii().to_string())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replies(command: &'static str, waits: bool) -> Replies {
        Script::new(&Load { command, requests: 2, pipeline: 2, bytes: 3, keys: 1 }, waits).replies
    }

    #[test]
    fn a_pipeline_that_waits_ends_with_the_reply_to_wait() {
        assert_eq!(replies("SET", false).advance(0, b"+OK\r\n+OK\r\n").unwrap(), 0);
        assert_eq!(replies("SET", true).advance(0, b"+OK\r\n+OK\r\n").unwrap(), 10);
        assert_eq!(replies("SET", true).advance(10, b":2\r\n").unwrap(), 0);
    }

    #[test]
    fn errors_and_missing_keys_do_not_count_as_answers() {
        assert_eq!(replies("GET", false).advance(0, b"$3\r\nabc\r\n").unwrap(), 9);
        for bad in ["$-1\r\n", "-MOVED", ""] {
            assert!(replies("GET", false).advance(0, bad.as_bytes()).is_err());
        }
    }
}
