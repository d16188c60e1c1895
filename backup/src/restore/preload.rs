//! Lets the masters load their files while the first pass over the archive is still writing them.
//!
//! A node discards a snapshot unless the snapshot arrives completely. The end of every file is withheld until the whole
//! recovery point has been verified, so no master adopts data that a later failure would invalidate.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use kv_client::Nodes;
use tokio::io::AsyncWriteExt;
use tokio::sync::{SetOnce, watch};
use tokio::time::sleep;

use super::files::{Extent, Layout};
use super::room;
use super::staging::Staging;
use super::transfer::{PING, send_range};
use crate::port::Socket;

/// Ends a snapshot whose length was not announced. A node finds the end by parsing, so the mark may occur in the data.
const EOF_MARK: &str = "kv-backup-kv-backup-kv-backup-kv-backup-";

/// The bytes that are held back from a growing file. A snapshot cannot contain pings, so one of these bytes is sent
/// whenever the connection has been idle for [`PING`]. They last for 18 hours.
const KEEPALIVE_BYTES: u64 = 64 * 1024;

/// The most bytes that are sent between two checks for the release. Until a transfer has seen the release, its file may be
/// replaced by that of another shard.
const MAX_RANGE: u64 = 4 << 20;

/// Poll interval while a shard has no master that reports its `maxmemory`.
const POLL: Duration = Duration::from_millis(50);

/// The files of a restore, from the start of the first pass.
pub(crate) struct Preload {
    nodes: Arc<Nodes>,
    files: Vec<(PathBuf, watch::Receiver<Option<Extent>>)>,
    staging: SetOnce<Staging>,
}

impl Preload {
    /// Follows the files that are written with `layout`.
    pub(super) fn new(nodes: Arc<Nodes>, layout: &mut Layout) -> Self {
        let channel = |(path, _): &(PathBuf, _)| {
            let (sender, receiver) = watch::channel(Some(Extent::default()));
            (sender, (path.clone(), receiver))
        };
        let files;
        (layout.extents, files) = layout.shares.iter().map(channel).unzip();
        Self { nodes, files, staging: SetOnce::new() }
    }

    /// Lets the masters finish loading. Call this only when all data has been verified, and fits in their memory.
    pub(super) fn release(&self, staging: Staging) {
        let _ = self.staging.set(staging);
    }

    /// Waits for [`Self::release`].
    pub(super) async fn released(&self) -> &Staging {
        self.staging.wait().await
    }

    /// Waits until a part of the shard's file can be sent. Returns `None` if the master must wait for the whole file.
    pub(super) async fn open(&self, shard: usize) -> Option<GrowingFile> {
        let (path, mut extent) = self.files.get(shard)?.clone();
        let open = async {
            let is_decided = |extent: &Option<Extent>| extent.is_none_or(|it| it.bytes > KEEPALIVE_BYTES);
            drop(extent.wait_for(is_decided).await.ok()?);
            let maxmemory = loop {
                match room::maxmemory(&self.nodes, shard.try_into().ok()?).await {
                    Ok(bytes) => break bytes,
                    Err(_) => sleep(POLL).await,
                }
            };
            let available = extent.borrow().filter(|extent| extent.fits(maxmemory))?.bytes;
            Some(GrowingFile { file: File::open(path).ok()?, extent, available, maxmemory })
        };
        tokio::select! {
            biased;
            _ = self.released() => None,
            file = open => file,
        }
    }
}

/// A file that the first pass is writing.
pub(super) struct GrowingFile {
    file: File,
    extent: watch::Receiver<Option<Extent>>,
    /// The size of an extent that was known to fit when the file was opened.
    available: u64,
    /// Until the release, the master receives no more data than fits in this many bytes. 0 means no limit.
    maxmemory: u64,
}

impl GrowingFile {
    /// Sends the file as it grows, and its end once `release` has completed. Fails if the file is deleted first.
    pub(super) async fn send<T>(
        mut self,
        socket: &mut dyn Socket,
        release: impl Future<Output = io::Result<T>>,
    ) -> io::Result<()> {
        let deleted = || io::Error::other("the file was deleted before it was complete");
        socket.write_all(format!("$EOF:{EOF_MARK}\r\n").as_bytes()).await?;
        let mut release = std::pin::pin!(release);
        let (mut sent, mut available, mut is_idle) = (0, self.available, false);
        let _in_use = loop {
            let extent = self.extent.borrow().ok_or_else(deleted)?;
            if extent.fits(self.maxmemory) {
                available = extent.bytes;
            }
            let end = available.saturating_sub(KEEPALIVE_BYTES).max(sent + u64::from(is_idle)).min(available);
            let range = sent..end.min(sent + MAX_RANGE);
            sent = range.end;
            send_range(socket, &self.file, range).await?;
            let has_news = |now: &Option<Extent>| {
                now.is_none_or(|now| now.bytes > available && now.fits(self.maxmemory))
            };
            // The channel closes when the pass ends, which only disables its branch.
            is_idle = tokio::select! {
                biased;
                released = &mut release => break released?,
                () = std::future::ready(()), if sent < end => false,
                true = self.extent.wait_for(has_news).map(|news| news.is_ok()) => false,
                () = sleep(PING) => true,
            };
        };
        self.extent.borrow().ok_or_else(deleted)?;
        send_range(socket, &self.file, sent..self.file.metadata()?.len()).await?;
        socket.write_all(EOF_MARK.as_bytes()).await
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tokio::io::{AsyncReadExt, DuplexStream};
    use tokio::sync::oneshot;
    use tokio::task::JoinHandle;

    use super::*;

    const FILE_BYTES: usize = 1 << 20;
    const MAXMEMORY: u64 = 1000;

    impl Socket for DuplexStream {}

    /// A complete file that is being sent to `node`, as far as `extent` allows.
    struct Transfer {
        content: Vec<u8>,
        extent: watch::Sender<Option<Extent>>,
        release: oneshot::Sender<()>,
        node: DuplexStream,
        task: JoinHandle<io::Result<()>>,
    }

    impl Transfer {
        /// Returns once the node has received all of the first `bytes` except for the keepalive bytes.
        async fn start(bytes: u64) -> Self {
            let (mut file, mut content) = (tempfile::tempfile().unwrap(), vec![0; FILE_BYTES]);
            fastrand::fill(&mut content);
            file.write_all(&content).unwrap();
            let (extent, receiver) = watch::channel(Some(Extent { bytes, memory: MAXMEMORY }));
            let ((mut socket, mut node), (release, released)) = (tokio::io::duplex(4096), oneshot::channel());
            let growing = GrowingFile { file, extent: receiver, available: bytes, maxmemory: MAXMEMORY };
            let released = released.map(|outcome| outcome.map_err(io::Error::other));
            let task = tokio::spawn(async move { growing.send(&mut socket, released).await });
            let rest = content.split_off((bytes - KEEPALIVE_BYTES) as usize);
            let expected = [format!("$EOF:{EOF_MARK}\r\n").into_bytes(), content].concat();
            let mut received = vec![0; expected.len()];
            node.read_exact(&mut received).await.unwrap();
            assert!(received == expected);
            Self { content: rest, extent, release, node, task }
        }

        /// Releases the file, and returns whether it was sent, and what the node has received since the start.
        async fn release(mut self) -> (bool, Vec<u8>) {
            let (_, mut received) = (self.release.send(()), Vec::new());
            self.node.read_to_end(&mut received).await.unwrap();
            (self.task.await.unwrap().is_ok(), received)
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_master_that_waits_for_the_release_keeps_receiving_bytes() {
        let mut transfer = Transfer::start(100_000).await;
        let first = transfer.node.read_u8().await.unwrap();
        let expected = [&transfer.content, EOF_MARK.as_bytes()].concat();
        let (is_sent, rest) = transfer.release().await;
        assert!(is_sent && [vec![first], rest].concat() == expected);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_slow_master_sees_the_release_before_it_has_read_the_whole_extent() {
        let (file, bytes) = (tempfile::tempfile().unwrap(), 3 * MAX_RANGE);
        file.set_len(bytes).unwrap();
        // The file has outgrown `maxmemory` since it was opened.
        let (_extent, extent) = watch::channel(Some(Extent { bytes, memory: MAXMEMORY + 1 }));
        let growing = GrowingFile { file, extent, available: bytes, maxmemory: MAXMEMORY };
        let (mut socket, mut node) = tokio::io::duplex(bytes as usize);
        let refused = std::future::ready(Err::<(), _>(io::Error::other("released")));
        growing.send(&mut socket, refused).await.unwrap_err();
        drop(socket);
        let received = node.read_to_end(&mut Vec::new()).await.unwrap();
        assert_eq!(received - format!("$EOF:{EOF_MARK}\r\n").len(), MAX_RANGE as usize);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_deleted_file_is_never_completed() {
        let transfer = Transfer::start(100_000).await;
        transfer.extent.send_replace(None);
        let (is_sent, received) = transfer.release().await;
        assert!(!is_sent && received.len() <= KEEPALIVE_BYTES as usize);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn keys_that_exceed_maxmemory_are_withheld() {
        let mut transfer = Transfer::start(100_000).await;
        transfer.extent.send_replace(Some(Extent { bytes: 900_000, memory: MAXMEMORY + 1 }));
        // The next byte is a keepalive byte, after which the new extent has been seen.
        transfer.node.read_u8().await.unwrap();
        let Transfer { release, mut node, .. } = transfer;
        drop(release);
        assert!(node.read_to_end(&mut Vec::new()).await.unwrap() < KEEPALIVE_BYTES as usize);
    }
}
