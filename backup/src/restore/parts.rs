//! Downloads the parts of a snapshot for a blocking reader.

use std::io::{self, BufRead, Read};
use std::sync::{Arc, Mutex};

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use kv_protocol::backup::catalog::Snapshot;
use tokio::sync::mpsc;

use crate::archive::Archive;
use crate::error::Result;
use crate::state::lock;

/// The buffers of parts that have been read. The allocator would return them to the kernel, and every part would then
/// cost a page fault for every 4 kB.
type FreeBuffers = Arc<Mutex<Vec<Vec<u8>>>>;

pub(super) struct Sender {
    parts: mpsc::Sender<Vec<u8>>,
    free: FreeBuffers,
}

/// A blocking reader over the parts of a snapshot.
pub(super) struct Reader {
    parts: mpsc::Receiver<Vec<u8>>,
    part: io::Cursor<Vec<u8>>,
    free: FreeBuffers,
}

pub(super) fn channel() -> (Sender, Reader) {
    let ((sender, receiver), free) = (mpsc::channel(1), FreeBuffers::default());
    (
        Sender { parts: sender, free: Arc::clone(&free) },
        Reader { parts: receiver, part: io::Cursor::default(), free },
    )
}

/// Downloads the parts of a snapshot and sends them in order, if there is a `sender`. Stops if the reader is dropped.
pub(super) async fn fetch(
    archive: &Archive,
    snapshot: &Snapshot,
    downloads: usize,
    sender: Option<Sender>,
    count: impl FnMut(u64),
) -> Result<()> {
    let free = FreeBuffers::default();
    let download = |part, buffer| {
        let (archive, snapshot, free) = (archive.clone(), snapshot.clone(), Arc::clone(&free));
        let download = lock(&free).pop().unwrap_or_default();
        async move {
            let (part, download) = archive.part(&snapshot, part, buffer, download).await?;
            lock(&free).push(download);
            Ok(part)
        }
    };
    fetch_each(0..snapshot.parts, download, downloads, sender, count).await
}

/// Like [`fetch`], for any `parts`. `download` receives a part and a buffer to reuse.
pub(super) async fn fetch_each<P, F: Future<Output = Result<Vec<u8>>> + Send + 'static>(
    parts: impl Iterator<Item = P>,
    download: impl Fn(P, Vec<u8>) -> F,
    downloads: usize,
    sender: Option<Sender>,
    mut count: impl FnMut(u64),
) -> Result<()> {
    // Spawn each request so that it makes progress while the reader is busy, which can last longer than the
    // request timeout.
    let fetch = |part| {
        let buffer = sender.as_ref().and_then(|sender| lock(&sender.free).pop()).unwrap_or_default();
        let (task, download) = download(part, buffer).remote_handle();
        tokio::spawn(task);
        download
    };
    let mut parts = stream::iter(parts).map(fetch).buffered(downloads);
    while let Some(part) = parts.try_next().await? {
        count(part.len() as u64);
        if let Some(sender) = &sender
            && sender.parts.send(part).await.is_err()
        {
            break;
        }
    }
    Ok(())
}

impl BufRead for Reader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.part.fill_buf()?.is_empty() {
            let used = std::mem::take(&mut self.part).into_inner();
            lock(&self.free).extend((used.capacity() > 0).then_some(used));
            let Some(next) = self.parts.blocking_recv() else { break };
            self.part = io::Cursor::new(next);
        }
        self.part.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.part.consume(amount);
    }
}

impl Read for Reader {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.part.read(room)
    }
}
