//! Gives RDB files to nodes, as a master gives a snapshot to its replicas.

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

/// How many bytes of a file are sent at a time. They fit into the cache of a processor.
const PIECE: usize = 256 * 1024;

/// How often a node hears that its source is alive.
const PING: Duration = Duration::from_secs(1);

/// For how long a node may be silent. It acknowledges each second, once it has loaded its file.
const SILENCE: Duration = Duration::from_secs(300);

/// The files for the shards of a cluster. They are deleted with this value.
pub(crate) struct Source {
    /// The password of each shard's user.
    pub password: String,
    /// For each shard its file, and the id of a history that has only this data.
    pub files: Vec<(PathBuf, String)>,
    pub _folder: TempDir,
}

impl Source {
    /// The file and the history of the shard with this user.
    pub(crate) fn of(&self, user: &[u8]) -> Option<&(PathBuf, String)> {
        (0..)
            .zip(&self.files)
            .find(|(shard, _)| restore_user(*shard).as_bytes() == user)
            .map(|(_, file)| file)
    }
}

/// The answer to `INFO`.
pub(crate) fn info(replid: &str) -> String {
    format!("# Replication\r\nrole:master\r\nmaster_replid:{replid}\r\nmaster_repl_offset:0\r\n")
}

/// Answers `PSYNC`, and returns when the node is gone. A node that has the history needs no file: the stream has no data.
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
        // The files of tokio would copy each piece once more.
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
