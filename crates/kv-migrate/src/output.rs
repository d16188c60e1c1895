//! Collects the commands of one worker for each shard.

use kv_data::resp::encode;
use kv_data::transfer::push_select;

use crate::error::Result;
use crate::session::{Server, Session};

/// The buffered bytes are passed to the feeds once there are this many.
const FLUSH_AT: usize = 256 << 10;

#[derive(Default)]
struct Buffer {
    commands: Vec<u8>,
    db: Option<u64>,
}

pub(crate) struct Output<'a> {
    session: &'a Session,
    server: &'a Server,
    buffers: Vec<Buffer>,
    buffered: usize,
    /// The databases and names of the buffered keys, if other servers could have them too.
    written: Option<Vec<(u64, Vec<u8>)>>,
}

impl<'a> Output<'a> {
    pub fn new(session: &'a Session, server: &'a Server) -> Self {
        let buffers = session.feeds.iter().map(|_| Buffer::default()).collect();
        Self { session, server, buffers, buffered: 0, written: session.topology.may_overlap().then(Vec::new) }
    }

    /// Sends a command to the shard of `key`, unless that key is not copied.
    pub fn command(&mut self, db: u64, key: &[u8], words: &[&[u8]]) -> Result<()> {
        self.write(db, key, |out| encode(out, words))
    }

    /// Like [`Self::command`], for commands that `write` appends.
    pub fn write(&mut self, db: u64, key: &[u8], write: impl FnOnce(&mut Vec<u8>)) -> Result<()> {
        let Some(feed) = self.session.placement.of(key) else { return Ok(()) };
        self.note_key(db, key);
        self.append(feed, db, write);
        if self.buffered >= FLUSH_AT { self.flush() } else { Ok(()) }
    }

    /// Notes a key that the next command changes.
    pub fn note_key(&mut self, db: u64, key: &[u8]) {
        if let Some(written) = &mut self.written {
            self.session.findings.note_key(self.server, key);
            written.push((db, key.to_vec()));
        }
    }

    /// Sends a command to all shards.
    pub fn broadcast(&mut self, db: u64, words: &[&[u8]]) -> Result<()> {
        (0..self.buffers.len()).for_each(|feed| self.append(feed, db, |out| encode(out, words)));
        self.flush()
    }

    fn append(&mut self, feed: usize, db: u64, write: impl FnOnce(&mut Vec<u8>)) {
        let Some(buffer) = self.buffers.get_mut(feed) else { return };
        let before = buffer.commands.len();
        if buffer.db.replace(db) != Some(db) {
            push_select(&mut buffer.commands, db as usize);
        }
        write(&mut buffer.commands);
        self.buffered += buffer.commands.len() - before;
    }

    /// Fails only if the session has ended, so a transient error never leaves a command half handled.
    pub fn flush(&mut self) -> Result<()> {
        self.buffered = 0;
        for (buffer, feed) in self.buffers.iter_mut().zip(&self.session.feeds) {
            if !buffer.commands.is_empty() {
                let mut commands = std::mem::take(buffer).commands;
                commands.shrink_to_fit();
                feed.append(commands)?;
            }
        }
        let Some(written) = self.written.as_mut().map(std::mem::take) else { return Ok(()) };
        self.session.findings.check_written(self.session, self.server, written)
    }
}
