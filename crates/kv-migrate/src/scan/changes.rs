//! The thread that receives the names of changed keys. It never waits for the copy, because the server would buffer
//! the messages meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use kv_source::{ChangeSource, Connection, subscribe};
use kv_wire::Value;

use crate::error::{Error, Result};
use crate::lock;
use crate::session::{Server, Session};

const PING_INTERVAL: Duration = Duration::from_millis(20);

/// Handle to the thread, which exits when this is dropped.
pub(super) struct Listener {
    pub source: ChangeSource,
    pongs: Arc<AtomicU64>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Listener {
    pub fn start(session: &Arc<Session>, server: &Server) -> Result<Self> {
        let (mut connection, source) = subscribe(&server.address(), &session.context.access()?)?;
        let (pongs, session, index) = (Arc::new(AtomicU64::new(0)), Arc::clone(session), server.index);
        let counter = Arc::downgrade(&pongs);
        let listen = move || {
            while let Some((pongs, server)) = counter.upgrade().zip(session.servers.get(index)) {
                receive(&mut connection, &session, server)?;
                pongs.fetch_add(1, Ordering::SeqCst);
                session.sleep(PING_INTERVAL)?;
            }
            Ok(())
        };
        Ok(Self { source, pongs, thread: (source != ChangeSource::None).then(|| std::thread::spawn(listen)) })
    }

    /// Fails if messages may have been lost.
    pub fn check(&mut self) -> Result<()> {
        let finished = self.thread.take_if(|thread| thread.is_finished());
        finished.map_or(Ok(()), |thread| thread.join().unwrap_or(Err(Error::Panicked)))
    }

    /// Returns once all earlier changes have been noted. One ping may already be on its way, and the server may answer
    /// the next before it sends the messages of the same event loop iteration.
    pub fn synchronize(&mut self) -> Result<()> {
        let needed = self.pongs.load(Ordering::SeqCst) + 3;
        while self.thread.is_some() && self.pongs.load(Ordering::SeqCst) < needed {
            self.check()?;
            std::thread::sleep(PING_INTERVAL / 4);
        }
        Ok(())
    }
}

/// Sends a ping, and handles the messages that precede the reply.
fn receive(connection: &mut Connection, session: &Session, server: &Server) -> Result<()> {
    let note = |key: &[u8]| session.placement.of(key).into_iter().for_each(|_| server.mark_changed(key));
    connection.push(&[b"PING"]);
    loop {
        let reply = connection.reply()?;
        match reply.value().items() {
            [Value::Text(b"invalidate"), Value::List(keys)] => keys.iter().for_each(|key| note(key.bytes())),
            [Value::Text(b"invalidate"), _] => lock(&server.changed).is_incomplete = true,
            [Value::Text(b"pmessage"), _, Value::Text(channel), Value::Text(message)] => {
                let suffix = channel.splitn(2, |byte| *byte == b':').nth(1).unwrap_or_default();
                note(if channel.starts_with(b"__keyspace@") { suffix } else { message });
            }
            [] | [Value::Text(b"pong"), ..] => return Ok(()),
            _ => {}
        }
    }
}
