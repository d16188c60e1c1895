//! Serves RDB files to nodes in the same way that a master sends a snapshot to its replicas.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::Duration;

use kv_archive::restore_user;
use kv_data::command::Args;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::block_in_place;
use tokio::time::{interval, timeout};

use super::cluster::notify;
use super::staging::Staging;
use crate::port::Socket;
use crate::state::State;

/// Number of bytes to send at a time. Small enough to fit in the CPU cache.
const PIECE: usize = 256 * 1024;

/// Interval between keepalive pings to a node.
const PING: Duration = Duration::from_secs(1);

/// Timeout for an unresponsive node. After loading its file, a node sends an acknowledgement every second.
const SILENCE: Duration = Duration::from_secs(300);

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
    Staged(Box<Staging>),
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
    socket: &mut Box<dyn Socket>,
    state: &State,
    source: &Source,
    (shard, replid): &(usize, String),
    args: Args<'_>,
) -> io::Result<()> {
    if args.at(1) == replid.as_bytes() {
        socket.write_all(format!("+CONTINUE {replid}\r\n").as_bytes()).await?;
        if let Content::Staged(staging) = &source.content {
            staging.claim(*shard);
        }
    } else {
        socket.write_all(format!("+FULLRESYNC {replid} 0\r\n").as_bytes()).await?;
        match &source.content {
            Content::Unavailable => return Ok(()),
            Content::File(path) => send(socket, File::open(path)?).await?,
            Content::Staged(staging) => {
                let opened = tokio::select! {
                    biased;
                    opened = staging.open(*shard) => opened,
                    ended = keep_alive(socket, b"\n") => return ended,
                };
                let opened =
                    opened.inspect_err(|error| tracing::warn!("cannot restore shard {shard}: {error}"));
                notify(state, |report| report.problem = opened.as_ref().err().map(|error| error.problem()));
                let (file, _in_use) = opened.map_err(io::Error::other)?;
                send(socket, file).await?;
            }
        }
    }
    let (mut reader, mut writer) = tokio::io::split(socket);
    let listen = async {
        let mut room = [0; 1024];
        while timeout(SILENCE, reader.read(&mut room)).await?? > 0 {}
        Ok(())
    };
    tokio::select! {
        ended = listen => ended,
        ended = keep_alive(&mut writer, b"*1\r\n$4\r\nPING\r\n") => ended,
    }
}

async fn send(socket: &mut Box<dyn Socket>, mut file: File) -> io::Result<()> {
    let mut piece = vec![0; PIECE];
    socket.write_all(format!("${}\r\n", file.metadata()?.len()).as_bytes()).await?;
    // `tokio::fs` would make an extra copy of each piece.
    while let count @ 1.. = block_in_place(|| file.read(&mut piece))? {
        timeout(SILENCE, socket.write_all(piece.get(..count).unwrap_or_default())).await??;
    }
    Ok(())
}

/// Sends `message` periodically, until that fails.
async fn keep_alive(writer: &mut (impl AsyncWriteExt + Unpin), message: &[u8]) -> io::Result<()> {
    let mut period = interval(PING);
    loop {
        period.tick().await;
        writer.write_all(message).await?;
        writer.flush().await?;
    }
}
