//! Serves RDB files to nodes in the same way that a master sends a snapshot to its replicas.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use kv_archive::restore_user;
use kv_data::command::Args;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{interval, timeout};

use super::cluster::notify;
use super::preload::Preload;
use super::transfer::{PING, SILENCE, send_range};
use crate::port::Socket;
use crate::state::State;

/// The data for a cluster's shards.
pub(crate) struct Source {
    /// The password of each shard's user.
    pub password: String,
    /// For each shard, a replication ID that is unique to its data. Empty if the shard is not restored.
    pub replids: Vec<String>,
    pub content: Content,
}

pub(crate) enum Content {
    /// The RDB file of the only shard that is restored.
    File(PathBuf),
    Staged(Arc<Preload>),
    /// The data can no longer be read. Masters that have already loaded it can still be cut over.
    Unavailable,
}

impl Source {
    /// Returns the index and replication ID of the shard that authenticates as `user`.
    pub(crate) fn of(&self, user: &[u8]) -> Option<(usize, String)> {
        let (shard, replid) =
            (0..).zip(&self.replids).find(|(shard, _)| restore_user(*shard).as_bytes() == user)?;
        (!replid.is_empty()).then(|| (shard.into(), replid.clone()))
    }
}

/// The reply to `INFO`.
pub(crate) fn info(replid: &str) -> String {
    format!("# Replication\r\nrole:master\r\nmaster_replid:{replid}\r\nmaster_repl_offset:0\r\n")
}

/// Handles `PSYNC`, and returns when the node disconnects. A node that already has the replication ID is up
/// to date, because the stream carries no data.
pub(crate) async fn feed(
    socket: &mut dyn Socket,
    state: &State,
    source: &Source,
    (shard, replid): &(usize, String),
    args: Args<'_>,
) -> io::Result<()> {
    if args.at(1) == replid.as_bytes() {
        socket.write_all(format!("+CONTINUE {replid}\r\n").as_bytes()).await?;
    } else {
        socket.write_all(format!("+FULLRESYNC {replid} 0\r\n").as_bytes()).await?;
        match &source.content {
            Content::Unavailable => return Ok(()),
            Content::File(path) => send(socket, &File::open(path)?).await?,
            Content::Staged(preload) => send_staged(socket, state, preload, *shard).await?,
        }
    }
    let (mut reader, mut writer) = tokio::io::split(socket);
    let claim = async {
        if let Content::Staged(preload) = &source.content {
            preload.released().await.claim(*shard);
        }
        std::future::pending().await
    };
    let listen = async {
        let mut room = [0; 1024];
        while timeout(SILENCE, reader.read(&mut room)).await?? > 0 {}
        Ok(())
    };
    tokio::select! {
        ended = claim => ended,
        ended = listen => ended,
        ended = keep_alive(&mut writer, b"*1\r\n$4\r\nPING\r\n") => ended,
    }
}

async fn send_staged(
    socket: &mut dyn Socket,
    state: &State,
    preload: &Preload,
    shard: usize,
) -> io::Result<()> {
    let open = async {
        let opened = preload.released().await.open(shard).await;
        let opened = opened.inspect_err(|error| tracing::warn!("cannot restore shard {shard}: {error}"));
        notify(state, |report| report.problem = opened.as_ref().err().map(|error| error.problem()));
        opened.map_err(io::Error::other)
    };
    if let Some(growing) = before_snapshot(socket, preload.open(shard)).await? {
        return growing.send(socket, open).await;
    }
    let (file, _in_use) = before_snapshot(socket, open).await??;
    send(socket, &file).await
}

async fn send(socket: &mut dyn Socket, file: &File) -> io::Result<()> {
    let length = file.metadata()?.len();
    socket.write_all(format!("${length}\r\n").as_bytes()).await?;
    send_range(socket, file, 0..length).await
}

/// Runs `work` while the node waits for the start of its snapshot.
async fn before_snapshot<T>(socket: &mut dyn Socket, work: impl Future<Output = T>) -> io::Result<T> {
    tokio::select! {
        biased;
        outcome = work => Ok(outcome),
        Err(error) = keep_alive(socket, b"\n") => Err(error),
    }
}

/// Sends `message` periodically, until that fails.
async fn keep_alive(writer: &mut (impl AsyncWriteExt + Unpin + ?Sized), message: &[u8]) -> io::Result<()> {
    let mut period = interval(PING);
    loop {
        period.tick().await;
        writer.write_all(message).await?;
        writer.flush().await?;
    }
}
