//! Answers heartbeats, using one thread per connection.

use std::io::{self, BufReader, ErrorKind, Write};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kv_protocol::heartbeat::Addition;
use kv_types::id::{Epoch, NodeId};
use kv_wire::Token;
use kv_wire::blocking::read_reply;
use socket2::SockRef;

use super::Heartbeats;
use crate::peers::clock_ms;
use crate::resp::{Protocol, Reply};
use crate::tls::Socket;

/// Maximum number of heartbeat connections. A node needs one per peer in its shard and one for the operator.
const MAX_CONNECTIONS: usize = 64;

/// Idle timeout for a connection.
const SILENCE: Duration = Duration::from_secs(60);

/// Maximum request size in bytes.
const MAX_BYTES: usize = 256;

impl Heartbeats {
    /// Takes over a connection that has sent its first heartbeat, and answers all of its heartbeats,
    /// including the first. Fails and closes the connection if the connection limit is reached or a thread
    /// cannot be spawned.
    pub fn answer_on(self: &Arc<Self>, socket: Socket) -> io::Result<()> {
        if self.known().answered >= MAX_CONNECTIONS {
            return Err(io::Error::other(format!(
                "the limit of {MAX_CONNECTIONS} heartbeat connections has been reached"
            )));
        }
        let options = SockRef::from(&socket.tcp);
        options.set_nonblocking(false)?;
        options.set_read_timeout(Some(SILENCE))?;
        options.set_write_timeout(Some(SILENCE))?;
        let heartbeats = Arc::clone(self);
        let answer = move || {
            if let Err(error) = heartbeats.answer_all(socket) {
                crate::verbose!("Heartbeat connection closed: {error}");
            }
            heartbeats.known().answered -= 1;
        };
        let mut known = self.known();
        thread::Builder::new().name("kv-heartbeat".into()).stack_size(256 * 1024).spawn(answer)?;
        known.answered += 1;
        Ok(())
    }

    fn answer_all(&self, socket: Socket) -> io::Result<()> {
        let mut socket = BufReader::with_capacity(MAX_BYTES, socket);
        let mut from = None;
        loop {
            let replied = clock_ms();
            let Some(heartbeat) = self.reply(from, self.activity.state()) else { return Ok(()) };
            let mut reply = Vec::new();
            Reply::new(&mut reply, Protocol::Resp2).bulk(&serde_json::to_vec(&heartbeat)?);
            socket.get_mut().write_all(&reply)?;
            let addition;
            (from, addition) = sender(&read_reply(&mut socket, MAX_BYTES)?.0)?;
            let mut known = self.known();
            let is_requested = |addition: &Addition| match addition {
                Addition::Grant => heartbeat.requests_lease,
                Addition::Release(_) => heartbeat.revoked,
                Addition::Offset(_) => true,
            };
            let peer = from.filter(|(_, id)| known.targets.contains_key(id));
            if let Some((peer, addition)) = peer.zip(addition.filter(is_requested)) {
                known.state.on_addition(peer, addition, replied);
            }
        }
    }
}

/// The sender's epoch and ID.
type Sender = (Epoch, NodeId);

/// Parses `KV HEARTBEAT [id epoch [GRANT | OFFSET n | RELEASE n]]`. Fails for any other request.
fn sender(mut request: &[u8]) -> io::Result<(Option<Sender>, Option<Addition>)> {
    let invalid = || io::Error::new(ErrorKind::InvalidData, "only KV HEARTBEAT [id epoch] is allowed");
    let Ok(Token::Array(count)) = Token::take(&mut request) else { return Err(invalid()) };
    let word = |_| match Token::take(&mut request) {
        Ok(Token::Bulk(word)) => std::str::from_utf8(word).ok(),
        _ => None,
    };
    let words: Vec<_> = (0..count).map(word).collect::<Option<_>>().ok_or_else(invalid)?;
    match words.as_slice() {
        [_, name, ..] if !name.eq_ignore_ascii_case("heartbeat") => Err(invalid()),
        [_, _] => Ok((None, None)),
        [_, _, id, epoch, rest @ ..] => {
            let addition =
                (!rest.is_empty()).then(|| Addition::from_args(rest).ok_or_else(invalid)).transpose()?;
            Ok((Some(epoch.parse().ok().map(Epoch).zip(id.parse().ok()).ok_or_else(invalid)?), addition))
        }
        _ => Err(invalid()),
    }
}
