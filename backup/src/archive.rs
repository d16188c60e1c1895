//! The archive of one cluster: its objects under the prefix `NAME/UID` in an object store.
//!
//! | object | contents |
//! |---|---|
//! | `backups/NAME.json` | a [`Manifest`], with a checksum over its other fields |
//! | `stream/THOUSANDS/NUMBER` | a segment: the length of its [`Index`] (8 bytes, little-endian), the index as JSON, then its chunks |
//! | `snapshots/SEGMENT-ID/PART` | one part of an RDB snapshot |
//! | `drill` | the result of the last drill, as JSON |
//! | `probe` | used to test whether the store supports conditional writes |
//!
//! Everything except manifests and the probe is wrapped in an [envelope](crate::envelope). Segments are
//! written in order and never overwritten, so two archivers of the same cluster cannot interleave their
//! streams.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use futures::{StreamExt, stream};
use kv_archive::Drill;
use kv_core::backup::catalog::{Index, Manifest, Snapshot, VERSION};
use object_store::{PutMode, PutPayload};
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::envelope::CRC;
use crate::error::{Error, Result};
use crate::store::Store;

/// Number of segments per directory. Keeps listings short.
const IN_FOLDER: u64 = 1000;

/// Number of small objects to read concurrently.
pub(crate) const READERS: usize = 16;

/// The `nice` value of the threads that compress snapshots.
const NICENESS: i32 = 10;

pub(crate) const CHECKSUM: &str = "checksum";

#[derive(Clone)]
pub(crate) struct Archive {
    pub store: Arc<Store>,
    /// `NAME/UID`
    pub cluster: String,
}

/// A segment that is still compressed, or has yet to be downloaded.
pub(crate) struct Prefetched {
    number: u64,
    object: Option<Vec<u8>>,
}

/// A segment downloaded from the store.
pub(crate) struct Segment {
    pub index: Index,
    content: Vec<u8>,
    start: usize,
}

impl Segment {
    /// The bytes of all chunks.
    pub(crate) fn bytes(&self) -> &[u8] {
        self.content.get(self.start..).unwrap_or_default()
    }
}

fn segment_name(number: u64) -> String {
    format!("stream/{:09}/{number:012}", number / IN_FOLDER)
}

fn snapshot_folder(snapshot: &Snapshot) -> String {
    format!("snapshots/{:012}-{}", snapshot.segment, snapshot.id)
}

pub(crate) fn manifest_checksum(fields: &BTreeMap<String, Value>) -> Value {
    format!("{:016x}", crc_fast::checksum(CRC, &serde_json::to_vec(fields).unwrap_or_default())).into()
}

/// Runs `work` on a low-priority thread, so that it does not slow down the recording of recovery points (which pauses
/// client writes) or nodes on the same cores. Uses a dedicated thread instead of the pool because a thread cannot raise
/// its priority again.
fn with_low_priority<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            // On Linux this affects only the calling thread. If it fails, the work runs at normal priority.
            let _ = rustix::process::nice(NICENESS);
            work()
        });
        thread?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

impl Archive {
    fn name(&self, object: &str) -> String {
        format!("{}/{object}", self.cluster)
    }

    /// The URL of the archive, for messages.
    pub(crate) fn url(&self) -> String {
        self.store.url(&self.cluster)
    }

    pub(crate) fn snapshot_url(&self, snapshot: &Snapshot) -> String {
        self.store.url(&self.name(&snapshot_folder(snapshot)))
    }

    async fn seal(&self, object: String, pieces: Vec<Vec<u8>>) -> Result<PutPayload> {
        let (keys, url) = (Arc::clone(&self.store.keys), self.store.url(&self.name(&object)));
        let is_part = object.starts_with("snapshots/");
        let cluster = self.cluster.clone();
        let seal = move || keys.seal(&cluster, &object, &pieces);
        let sealed = spawn_blocking(move || if is_part { with_low_priority(seal) } else { seal() }).await?;
        sealed.map(Into::into).map_err(|error| Error::Store {
            action: "write",
            object: url,
            why: error.to_string(),
        })
    }

    async fn read(&self, object: String) -> Result<Vec<u8>> {
        let bytes = self.store.get(&self.name(&object)).await?;
        self.open(object, bytes).await
    }

    async fn open(&self, object: String, bytes: Vec<u8>) -> Result<Vec<u8>> {
        let (keys, url) = (Arc::clone(&self.store.keys), self.store.url(&self.name(&object)));
        let cluster = self.cluster.clone();
        spawn_blocking(move || keys.open(&cluster, &object, &url, bytes)).await?
    }

    async fn overwrite(&self, object: String, content: Vec<u8>) -> Result<()> {
        let name = self.name(&object);
        self.store.put(&name, self.seal(object, vec![content]).await?, PutMode::Overwrite).await
    }

    /// Checks that the store is writable and rejects the creation of an existing object. Returns the store's
    /// current time.
    pub(crate) async fn probe(&self) -> Result<u64> {
        let (name, content) = (self.name("probe"), PutPayload::from_static(b"kv-backup\n"));
        self.store.put(&name, content.clone(), PutMode::Overwrite).await?;
        match self.store.put(&name, content, PutMode::Create).await {
            Ok(()) => Err(Error::IgnoresConditions(self.url())),
            Err(Error::Taken(_)) => self.store.written_ms(&name).await,
            Err(error) => Err(error),
        }
    }

    /// Encodes a segment for storage. Every retry of the upload must use the same bytes.
    pub(crate) async fn seal_segment(&self, index: &Index, chunks: Vec<Vec<u8>>) -> Result<PutPayload> {
        let json = serde_json::to_vec(index).unwrap_or_default();
        let head = [(json.len() as u64).to_le_bytes().to_vec(), json];
        self.seal(segment_name(index.number), head.into_iter().chain(chunks).collect()).await
    }

    pub(crate) async fn put_segment(&self, number: u64, sealed: PutPayload) -> Result<()> {
        self.store.create(&self.name(&segment_name(number)), sealed).await
    }

    pub(crate) async fn segment(&self, number: u64) -> Result<Segment> {
        self.open_segment(Prefetched { number, object: None }).await
    }

    /// Downloads a segment ahead of its use, unless that would take more than `most` bytes of memory.
    pub(crate) async fn prefetch_segment(&self, number: u64, most: usize) -> Result<Prefetched> {
        Ok(Prefetched {
            number,
            object: self.store.get_if_small(&self.name(&segment_name(number)), most).await?,
        })
    }

    pub(crate) async fn open_segment(&self, Prefetched { number, object }: Prefetched) -> Result<Segment> {
        let content = match object {
            Some(bytes) => self.open(segment_name(number), bytes).await?,
            None => self.read(segment_name(number)).await?,
        };
        let damaged = |why: &dyn std::fmt::Display| {
            Error::damaged(&self.store.url(&self.name(&segment_name(number))), why)
        };
        let json = content.split_first_chunk::<8>();
        let json =
            json.and_then(|(length, rest)| rest.get(..usize::try_from(u64::from_le_bytes(*length)).ok()?));
        let json = json.ok_or_else(|| damaged(&"the index is missing"))?;
        let (index, start) = (serde_json::from_slice(json).map_err(|error| damaged(&error))?, 8 + json.len());
        Ok(Segment { index, content, start })
    }

    /// The number of the newest segment, if there is any.
    pub(crate) async fn last_segment(&self) -> Result<Option<u64>> {
        let (folders, _) = self.store.list(&self.name("stream")).await?;
        for folder in folders.iter().rev() {
            let (_, objects) = self.store.list(&self.name(&format!("stream/{folder}"))).await?;
            if let Some(number) = objects.iter().filter_map(|name| name.parse().ok()).max() {
                return Ok(Some(number));
            }
        }
        Ok(None)
    }

    pub(crate) async fn put_part(&self, snapshot: &Snapshot, part: u32, bytes: Vec<u8>) -> Result<()> {
        self.overwrite(format!("{}/{part:06}", snapshot_folder(snapshot)), bytes).await
    }

    pub(crate) async fn part(&self, snapshot: &Snapshot, part: u32) -> Result<Vec<u8>> {
        self.read(format!("{}/{part:06}", snapshot_folder(snapshot))).await
    }

    pub(crate) async fn delete_snapshot(&self, snapshot: &Snapshot) -> Result<()> {
        self.delete_in(&snapshot_folder(snapshot), |_| true).await
    }

    async fn delete_in(&self, folder: &str, is_due: impl Fn(&String) -> bool) -> Result<()> {
        let folder = self.name(folder);
        let (_, mut objects) = self.store.list(&folder).await?;
        objects.retain(is_due);
        self.store.delete(&folder, &objects).await
    }

    /// Deletes all segments before `segment`, and the snapshots that depend on them.
    pub(crate) async fn delete_before(&self, segment: u64) -> Result<()> {
        let is_below = |number: &str, limit: u64| number.parse().is_ok_and(|number: u64| number < limit);
        for folder in self.store.list(&self.name("snapshots")).await?.0 {
            if folder.split_once('-').is_some_and(|(number, _)| is_below(number, segment)) {
                self.delete_in(&format!("snapshots/{folder}"), |_| true).await?;
            }
        }
        for folder in self.store.list(&self.name("stream")).await?.0 {
            if is_below(&folder, segment.div_ceil(IN_FOLDER)) {
                self.delete_in(&format!("stream/{folder}"), |name| is_below(name, segment)).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn put_manifest(&self, manifest: &Manifest) -> Result<()> {
        let fields = serde_json::to_value(manifest).and_then(serde_json::from_value);
        let mut fields: BTreeMap<String, Value> = fields.unwrap_or_default();
        fields.insert(CHECKSUM.to_owned(), manifest_checksum(&fields));
        let json = serde_json::to_vec_pretty(&fields).unwrap_or_default();
        self.store.create(&self.name(&format!("backups/{}.json", manifest.name)), json.into()).await
    }

    pub(crate) async fn manifest(&self, backup: &str) -> Result<Manifest> {
        let name = self.name(&format!("backups/{backup}.json"));
        let (json, url) = (self.store.get(&name).await?, self.store.url(&name));
        let mut fields: BTreeMap<String, Value> =
            serde_json::from_slice(&json).map_err(|error| Error::damaged(&url, error))?;
        if fields.get("version").and_then(Value::as_u64).is_some_and(|version| version > VERSION.into()) {
            return Err(Error::Later(url));
        }
        if fields.remove(CHECKSUM) != Some(manifest_checksum(&fields)) {
            return Err(Error::damaged(&url, "its checksum does not match"));
        }
        serde_json::from_slice(&json).map_err(|error| Error::damaged(&url, error))
    }

    /// Returns the backups, oldest first, along with an error if any manifest is unreadable.
    pub(crate) async fn manifests(&self) -> Result<(Vec<Manifest>, Option<Error>)> {
        let (_, objects) = self.store.list(&self.name("backups")).await?;
        let names: Vec<_> =
            objects.iter().filter_map(|name| name.strip_suffix(".json")).map(str::to_owned).collect();
        let read = |name: String| async move { self.manifest(&name).await };
        let (mut all, mut unreadable) = (Vec::new(), None);
        for outcome in stream::iter(names).map(read).buffered(READERS).collect::<Vec<_>>().await {
            match outcome {
                Ok(manifest) => all.push(manifest),
                Err(Error::Missing(_)) => {} // retention has just deleted it
                Err(error) if error.is_unreadable() => unreadable = Some(error),
                Err(error) => return Err(error),
            }
        }
        all.sort_by_key(|manifest| (manifest.last_segment, manifest.time_ms));
        Ok((all, unreadable))
    }

    pub(crate) async fn delete_manifest(&self, backup: &str) -> Result<()> {
        self.store.delete(&self.name("backups"), &[format!("{backup}.json")]).await
    }

    /// The result of the last drill (restore test); `None` if there was none, or its record cannot be read.
    pub(crate) async fn drill(&self) -> Result<Option<Drill>> {
        match self.read("drill".to_owned()).await {
            Ok(json) => Ok(serde_json::from_slice(&json).ok()),
            Err(error) if matches!(error, Error::Missing(_)) || error.is_unreadable() => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn put_drill(&self, drill: &Drill) -> Result<()> {
        self.overwrite("drill".to_owned(), serde_json::to_vec(drill).unwrap_or_default()).await
    }
}
