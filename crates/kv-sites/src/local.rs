//! Requests to the masters of this site.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_client::{Connection, Master, Nodes, TIMEOUT};
use kv_protocol::backup::orders::Problem;
use kv_protocol::sites::{Loss, Order, Sizes};
use kv_protocol::users::Table;
use kv_wire::{Command, Reply};
use serde::Serialize;
use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::masters::MasterState;

/// How long to retry a batch while the master has paused writes. Backup marks and the end of a slot migration
/// pause them for less time.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for a batch grows by one second per this many bytes.
const BYTES_PER_SECOND: usize = 4 << 20;

pub(crate) struct LocalMaster {
    nodes: Arc<Nodes>,
    master: Master,
}

pub(crate) fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

impl LocalMaster {
    pub(crate) fn new(nodes: Arc<Nodes>, shard: u16) -> Self {
        Self { nodes, master: Master::new(shard) }
    }

    pub(crate) fn command(&self, word: &str) -> Command {
        self.nodes.command_of("KV SITE", word, self.master.shard)
    }

    async fn send(&mut self, command: &Command, limit: Duration) -> Result<()> {
        Ok(self.master.call_within(&self.nodes, command, limit, |_, _| Ok(())).await?)
    }

    pub(crate) async fn status<T: MasterState>(&mut self) -> Result<T> {
        Ok(self.master.query(&self.nodes, &self.command(T::SUBCOMMAND)).await?)
    }

    pub(crate) async fn sizes(&mut self) -> Result<Sizes> {
        Ok(self.master.query(&self.nodes, &self.command("SIZES")).await?)
    }

    pub(crate) async fn enter(&mut self, order: &Order) -> Result<()> {
        self.send(self.command("ENTER").bytes(&json(order)), TIMEOUT).await
    }

    pub(crate) async fn note_synced(&mut self, epoch: u64, time_ms: u64) -> Result<()> {
        self.send(self.command("SYNCED").arg(epoch).arg(time_ms), TIMEOUT).await
    }

    pub(crate) async fn note_loss(&mut self, epoch: u64, loss: &Loss) -> Result<()> {
        self.send(self.command("LOST").arg(epoch).bytes(&json(loss)), TIMEOUT).await
    }

    pub(crate) async fn replace_libraries(&mut self, epoch: u64, payload: &[u8]) -> Result<()> {
        self.send(self.command("LIBRARIES").arg(epoch).bytes(payload), TIMEOUT).await
    }

    /// Sends `users` to the master, except those defined in the local spec. The operator distributes them to
    /// all nodes.
    pub(crate) async fn merge_users(&mut self, users: &Table) -> Result<()> {
        let own: Table = self.master.query(&self.nodes, &Command::new("KV USERS")).await?;
        self.send(Command::new("KV USERS").bytes(&json(&users.beside_spec_of(&own))), TIMEOUT).await
    }

    /// Applies a batch. It may have been applied even if this fails; check the master's status to find out.
    pub(crate) async fn apply(&mut self, batch: &impl Serialize, commands: &[u8]) -> Result<()> {
        let mut command = self.command("APPLY");
        self.offer(command.bytes(&json(batch)).bytes(commands), commands.len(), |_, _| Ok(())).await
    }

    /// Sends a command with a payload of `bytes` bytes, retrying while writes are paused.
    pub(crate) async fn offer<T>(
        &mut self,
        command: &Command,
        bytes: usize,
        read: impl Fn(&Connection, Reply) -> kv_client::Result<T>,
    ) -> Result<T> {
        let (began, limit) =
            (Instant::now(), TIMEOUT + Duration::from_secs((bytes / BYTES_PER_SECOND) as u64));
        loop {
            match self.master.call_within(&self.nodes, command, limit, &read).await.map_err(Error::from) {
                Err(Error::Node { why, .. })
                    if why.starts_with("TRYAGAIN") && began.elapsed() < PAUSE_TIMEOUT =>
                {
                    sleep(Duration::from_millis(10)).await;
                }
                Err(Error::Node { node, why }) if why.starts_with("OOM") => {
                    let message = format!(
                        "{node} does not have enough memory for the other site's data and cannot evict \
                         keys ({why}); raise maxmemory or the memory limit, or add shards"
                    );
                    return Err(Error::Sites(Problem { reason: "NoRoomForData".to_owned(), message }));
                }
                outcome => return outcome,
            }
        }
    }
}
