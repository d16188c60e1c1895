//! The archive of one cluster: its objects under the prefix `NAME/UID` in an object store.
//!
//! | object | contents |
//! |---|---|
//! | `backups/NAME.json` | a [`Manifest`], with a checksum over its other fields |
//! | `stream/THOUSANDS/NUMBER` | a segment: the length of its [`Index`] (8 bytes, little-endian), the index as JSON, then its chunks |
//! | `packs/FIRST-LAST` | copies of consecutive segments, each preceded by its length |
//! | `snapshots/SEGMENT-ID/PART` | one part of an RDB snapshot |
//! | `kept/NAME` | exempts a backup from retention |
//! | `drills/NUMBER` | the result of a drill, as JSON. Earlier releases wrote `drill` instead |
//! | `probes/ID` | used to test whether the store supports conditional writes |
//!
//! Everything except manifests, `kept` and probes is wrapped in an [envelope](crate::envelope). No object is ever
//! overwritten, so write-once buckets work. Segments are written in order, so two archivers of the same cluster
//! cannot interleave their streams.

pub(crate) mod inspect;
pub(crate) mod log;
mod upkeep;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use futures::{StreamExt, stream};
use kv_protocol::backup::catalog::{Index, Latest, Manifest, Moment, Snapshot, VERSION};
use object_store::PutPayload;
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::envelope::CRC;
use crate::error::{Error, Result};
use crate::store::{Listed, Store};
use crate::time::shown;

/// Number of small objects to read concurrently.
const READERS: usize = 16;

/// The `nice` value of the threads that compress snapshots.
const NICENESS: i32 = 10;

pub(crate) const CHECKSUM: &str = "checksum";

#[derive(Clone)]
pub(crate) struct Archive {
    pub store: Arc<Store>,
    /// `NAME/UID`
    pub cluster: String,
}

fn snapshot_folder(snapshot: &Snapshot) -> String {
    format!("snapshots/{:012}-{}", snapshot.segment, snapshot.id)
}

fn part_name(snapshot: &Snapshot, part: u64) -> String {
    format!("{}/{part:06}", snapshot_folder(snapshot))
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
        self.object_url(&snapshot_folder(snapshot))
    }

    fn object_url(&self, object: &str) -> String {
        self.store.url(&self.name(object))
    }

    /// Lists a directory recursively, optionally only `after` a name in it. Returns names relative to the archive.
    async fn list(&self, folder: &str, after: Option<&str>) -> Result<Vec<Listed>> {
        let mut objects = self.store.list_all(&self.name(folder), after).await?;
        objects.iter_mut().for_each(|object| object.name = format!("{folder}/{}", object.name));
        Ok(objects)
    }

    async fn seal(&self, object: String, pieces: Vec<Vec<u8>>) -> Result<PutPayload> {
        let (keys, url) = (Arc::clone(&self.store.keys), self.object_url(&object));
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
        self.open_into(object, bytes, Vec::new()).await.map(|(content, _)| content)
    }

    /// Decodes an object into `buffer`. Also returns `bytes`, whose allocation can be reused.
    async fn open_into(
        &self,
        object: String,
        mut bytes: Vec<u8>,
        buffer: Vec<u8>,
    ) -> Result<(Vec<u8>, Vec<u8>)> {
        let (keys, url) = (Arc::clone(&self.store.keys), self.object_url(&object));
        let cluster = self.cluster.clone();
        spawn_blocking(move || Ok((keys.open(&cluster, &object, &url, &mut bytes, buffer)?, bytes))).await?
    }

    async fn create(&self, object: String, pieces: Vec<Vec<u8>>) -> Result<()> {
        self.store.create(&self.name(&object), self.seal(object, pieces).await?).await
    }

    /// Like [`Self::index`], but returns `None` if the segment is missing or unreadable.
    pub(crate) async fn index_if_readable(&self, number: u64) -> Result<Option<Index>> {
        match self.index(number).await {
            Err(error) if error.is_damage() => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// Reads a recovery point.
    pub(crate) async fn moment(&self, Latest { time_ms, segment }: Latest) -> Result<Moment> {
        let moments = self.index(segment).await?.moments;
        moments.into_iter().rfind(|moment| moment.time_ms == time_ms).ok_or_else(|| {
            Error::damaged(
                &self.segment_url(segment),
                format!("it lacks the recovery point {}", shown(time_ms)),
            )
        })
    }

    pub(crate) async fn put_part(&self, snapshot: &Snapshot, part: u32, bytes: Vec<u8>) -> Result<()> {
        self.create(part_name(snapshot, part.into()), vec![bytes]).await
    }

    /// Reads a part into `buffer`, whose contents are replaced. `download` is a buffer for the stored object, and is
    /// returned after the part.
    pub(crate) async fn part(
        &self,
        snapshot: &Snapshot,
        part: u32,
        buffer: Vec<u8>,
        download: Vec<u8>,
    ) -> Result<(Vec<u8>, Vec<u8>)> {
        let object = part_name(snapshot, part.into());
        let bytes = self.store.get_into(&self.name(&object), download).await?;
        self.open_into(object, bytes, buffer).await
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
        if fields.get("name").and_then(Value::as_str) != Some(backup) {
            return Err(Error::damaged(&url, "it is the manifest of another backup"));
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
}
