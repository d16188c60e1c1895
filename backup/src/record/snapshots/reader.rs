//! Fetches a snapshot from a node, at the pace of the uploads.

use std::pin::pin;
use std::time::Duration;

use kv_client::Connection;
use kv_wire::Command;
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::Result;

/// How long to wait for a busy node in the middle of a snapshot.
const BUSY: Duration = Duration::from_secs(30);

/// The longest interval between requests. A node aborts a snapshot that is not fetched for a minute.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// The most that keepalive requests may buffer. At 256 kB per reply, this lasts for 12 minutes.
const MAX_BUFFERED: usize = 6 << 20;

pub(super) struct Reader<'a> {
    connection: &'a Connection,
    next: Command,
    requested_at: Instant,
    bytes: Vec<u8>,
    is_complete: bool,
}

impl<'a> Reader<'a> {
    /// `next` is the command that returns the next piece of the snapshot.
    pub(super) fn new(connection: &'a Connection, next: Command) -> Self {
        Self { connection, next, requested_at: Instant::now(), bytes: Vec::new(), is_complete: false }
    }

    /// Returns at least `size` bytes or the rest of the snapshot, and whether this is the last part.
    pub(super) async fn part(&mut self, size: usize) -> Result<(Vec<u8>, bool)> {
        while self.bytes.len() < size && !self.is_complete {
            // Polling too fast yields small pieces, each of which costs the node an event loop iteration.
            if self.fetch().await? < 128 * 1024 {
                sleep(Duration::from_millis(1)).await;
            }
        }
        Ok((std::mem::take(&mut self.bytes), self.is_complete))
    }

    /// Waits for `event`, and meanwhile keeps the snapshot alive, so that it outlasts an outage of the store.
    pub(super) async fn wait_for<T>(&mut self, event: impl Future<Output = T>) -> Result<T> {
        let mut event = pin!(event);
        loop {
            let may_fetch = !self.is_complete && self.bytes.len() < MAX_BUFFERED;
            tokio::select! {
                outcome = &mut event => return Ok(outcome),
                () = sleep_until(self.requested_at + KEEPALIVE), if may_fetch => {}
            }
            self.fetch().await?;
        }
    }

    /// Buffers the next piece, and returns its size.
    async fn fetch(&mut self) -> Result<usize> {
        self.requested_at = Instant::now();
        let reply = self.connection.call(&self.next, BUSY).await?;
        let value = reply.value();
        let flag = value.at(0).integer().ok_or_else(|| self.connection.failed("cannot parse its reply"))?;
        self.is_complete = flag == 1;
        self.bytes.extend_from_slice(value.at(1).bytes());
        Ok(value.at(1).bytes().len())
    }
}
