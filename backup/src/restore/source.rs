//! Serves RDB files to nodes in the same way that a master sends a snapshot to its replicas.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::Duration;

use kv_core::backup::orders::restore_user;
use kv_data::command::Args;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::block_in_place;
use tokio::time::{interval, timeout};

use crate::port::Socket;

/// Number of bytes to send at a time. Small enough to fit in the CPU cache.
const PIECE: usize = 256 * 1024;

/// Interval between keepalive pings to a node.
const PING: Duration = Duration::from_secs(1);

/// Timeout for an unresponsive node. After loading its file, a node sends an acknowledgement every second.
const SILENCE: Duration = Duration::from_secs(300);

/// The RDB files for a cluster's shards. They are deleted on drop.
pub(crate) struct Source {
    /// The password of each shard's user.
    pub password: String,
    /// Each shard's file, and a replication ID that is unique to its contents.
    pub files: Vec<(PathBuf, String)>,
    pub _folder: TempDir,
}

impl Source {
    /// Returns the file and replication ID of the shard that authenticates as `user`.
    pub(crate) fn of(&self, user: &[u8]) -> Option<&(PathBuf, String)> {
        (0..)
            .zip(&self.files)
            .find(|(shard, _)| restore_user(*shard).as_bytes() == user)
            .map(|(_, file)| file)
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
    (path, replid): &(PathBuf, String),
    args: Args<'_>,
) -> io::Result<()> {
    if args.at(1) == replid.as_bytes() {
        socket.write_all(format!("+CONTINUE {replid}\r\n").as_bytes()).await?;
    } else {
        let (mut file, mut piece) = (File::open(path)?, vec![0; PIECE]);
        let length = file.metadata()?.len();
        socket.write_all(format!("+FULLRESYNC {replid} 0\r\n${length}\r\n").as_bytes()).await?;
        // `tokio::fs` would make an extra copy of each piece.
        while let count @ 1.. = block_in_place(|| file.read(&mut piece))? {
            socket.write_all(piece.get(..count).unwrap_or_default()).await?;
        }
    }
    let (mut reader, mut writer) = tokio::io::split(socket);
    let listen = async {
        let mut room = [0; 1024];
        while timeout(SILENCE, reader.read(&mut room)).await?? > 0 {}
        Ok(())
    };
    let ping = async {
        let mut period = interval(PING);
        loop {
            period.tick().await;
            writer.write_all(b"*1\r\n$4\r\nPING\r\n").await?;
            writer.flush().await?;
        }
    };
    tokio::select! {
        ended = listen => ended,
        ended = ping => ended,
    }
}
