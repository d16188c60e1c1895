//! Access to an object store. Object names are relative to the prefix in its URL.
//!
//! Every method retries temporary failures for minutes, and returns other errors immediately.

mod clouds;
mod download;
mod failure;
mod guard;
mod probe;
mod retry;
#[cfg(test)]
mod tests;
mod transport;
mod versioned;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path as FilePath;
use std::sync::{Arc, Mutex};

use futures::{StreamExt, TryStreamExt};
use kv_archive::StoreSettings;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutPayload};

use self::download::Download;
use self::failure::{DELETE, LIST, READ, WRITE};
use self::retry::Requests;
pub(crate) use self::versioned::Version;
use crate::envelope::Keys;
use crate::error::{Error, Result};
use crate::state::lock;

/// The size from which an upload is too expensive to repeat without checking the store first.
const LARGE: usize = 256 << 10;

/// How many bytes at the end of a large object identify its content.
const TAIL: usize = 64;

/// The number of objects that S3 deletes with one request.
const DELETE_BATCH: usize = 1000;

/// The files of a Secret, by name.
type Files = BTreeMap<String, Vec<u8>>;

/// A store's credentials and CA certificates, which may be rotated at runtime.
#[derive(PartialEq, Eq)]
struct Secrets {
    credentials: Files,
    authorities: Option<String>,
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listed {
    /// Relative to the listed directory.
    pub name: String,
    pub bytes: u64,
    /// By the store's clock.
    pub written_ms: u64,
    /// The ETag, which changes when the object is replaced.
    pub tag: Option<String>,
}

pub(crate) struct Store {
    settings: StoreSettings,
    prefix: Path,
    client: Mutex<(Secrets, Arc<dyn ObjectStore>)>,
    requests: Requests,
    pub keys: Arc<Keys>,
}

impl Store {
    /// Reads credentials and keys. No request is sent.
    pub(crate) fn open(settings: &StoreSettings) -> Result<Arc<Self>> {
        Self::open_with_keys_of(settings, None)
    }

    /// Like [`Self::open`], but the store can also read the objects that were written with `other` settings.
    pub(crate) fn open_with_keys_of(
        settings: &StoreSettings,
        other: Option<&StoreSettings>,
    ) -> Result<Arc<Self>> {
        let mut keys = read_keys(settings)?;
        if let Some(other) = other {
            keys.accept(read_keys(other)?);
        }
        let secrets = Secrets::read(settings)?;
        let (client, prefix) = clouds::connect(settings, &secrets)?;
        let (client, keys) = (Mutex::new((secrets, client)), Arc::new(keys));
        Ok(Arc::new(Self { settings: settings.clone(), prefix, client, requests: Requests::new(), keys }))
    }

    /// Reloads the credentials if they have changed. Returns false if the encryption keys have changed, which
    /// requires a new `Store`.
    pub(crate) fn refresh(&self) -> Result<bool> {
        let secrets = Secrets::read(&self.settings)?;
        if secrets != lock(&self.client).0 {
            let (client, _) = clouds::connect(&self.settings, &secrets)?;
            *lock(&self.client) = (secrets, client);
        }
        Ok(read_keys(&self.settings)? == *self.keys)
    }

    /// The current error of a request that has been failing for about 10 seconds and is still being retried.
    /// Also returns an error if requests are pending and none has made progress for 20 seconds.
    pub(crate) fn trouble(&self) -> Option<Error> {
        self.requests.trouble()
    }

    /// The object size that suits the speed of the link, so that a failed upload wastes only a few seconds.
    pub(crate) fn upload_size(&self) -> usize {
        self.requests.upload_size()
    }

    /// The URL of an object, for messages.
    pub(crate) fn url(&self, name: &str) -> String {
        format!("{}/{name}", self.settings.url.trim_end_matches('/'))
    }

    fn client(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&lock(&self.client).1)
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    /// Repeats `attempt`, each time with the current credentials.
    async fn retried<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        action: &'static str,
        name: &str,
        attempt: impl Fn(Arc<dyn ObjectStore>, Path) -> F,
    ) -> Result<T> {
        let mut request = self.requests.begin(action, self.url(name));
        loop {
            if let Some(value) = request.attempt(attempt(self.client(), self.path(name))).await? {
                return Ok(value);
            }
        }
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Vec<u8>> {
        self.get_into(name, Vec::new()).await
    }

    /// Like [`Store::get`], but reuses the allocation of `buffer`.
    pub(crate) async fn get_into(&self, name: &str, buffer: Vec<u8>) -> Result<Vec<u8>> {
        Ok(self.download(name, usize::MAX, buffer).await?.unwrap_or_default())
    }

    /// Like [`Store::get`], but returns `None` if the object is larger than `max` bytes.
    pub(crate) async fn get_if_small(&self, name: &str, max: usize) -> Result<Option<Vec<u8>>> {
        self.download(name, max, Vec::new()).await
    }

    async fn download(&self, name: &str, max: usize, buffer: Vec<u8>) -> Result<Option<Vec<u8>>> {
        let (mut request, path) = (self.requests.begin(READ, self.url(name)), self.path(name));
        let (mut download, mut furthest) = (Download::new(buffer), 0);
        loop {
            let client = self.client();
            if let Some(is_small) = request.attempt(download.attempt(&*client, &path, max)).await? {
                return Ok(is_small.then_some(download.bytes));
            }
            if download.bytes.len() > furthest {
                furthest = download.bytes.len();
                request.note_progress();
            }
        }
    }

    /// When an object was written, by the store's clock.
    pub(crate) async fn written_ms(&self, name: &str) -> Result<u64> {
        let found = self.retried(READ, name, |client, path| async move { client.head(&path).await }).await?;
        Ok(u64::try_from(found.last_modified.timestamp_millis()).unwrap_or(0))
    }

    pub(crate) async fn put(&self, name: &str, bytes: PutPayload, mode: PutMode) -> Result<()> {
        let attempt = |client: Arc<dyn ObjectStore>, path: Path| {
            let (bytes, options) = (bytes.clone(), mode.clone().into());
            async move { client.put_opts(&path, bytes, options).await }
        };
        self.retried(WRITE, name, attempt).await.map(drop)
    }

    /// Creates an object without overwriting. Also succeeds if an identical object exists, because the
    /// response to an earlier attempt may have been lost. Objects of [`LARGE`] size must end with a checksum of their
    /// content, as envelopes do, because only their ends are compared.
    pub(crate) async fn create(&self, name: &str, bytes: PutPayload) -> Result<()> {
        let (mut request, path) = (self.requests.begin(WRITE, self.url(name)), self.path(name));
        request.upload_bytes = bytes.content_length();
        let is_large = request.is_large_upload();
        let mut is_retry = false;
        loop {
            let client = self.client();
            match request.attempt(client.put_opts(&path, bytes.clone(), PutMode::Create.into())).await {
                Ok(Some(_)) => return Ok(()),
                // Reading first waits for the end of an outage without using bandwidth.
                Ok(None) if is_large && self.contains(name, &bytes).await? => return Ok(()),
                Ok(None) => {}
                Err(Error::Taken(_)) if self.contains(name, &bytes).await? => return Ok(()),
                Err(Error::Taken(_)) => {
                    request.back_off("the store reports a conflicting request".to_owned()).await?
                }
                // A write-once bucket may check its retention policy before the condition.
                Err(Error::Denied { .. })
                    if is_retry && self.contains(name, &bytes).await.unwrap_or(false) =>
                {
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
            is_retry = true;
        }
    }

    /// Whether the object exists. Fails with [`Error::Taken`] if its content differs from `bytes`.
    async fn contains(&self, name: &str, bytes: &PutPayload) -> Result<bool> {
        if bytes.content_length() >= LARGE {
            match self.ends_like(name, bytes).await {
                Ok(true) => return Ok(true),
                Err(Error::Missing(_)) => return Ok(false),
                // The store may not support ranges.
                Ok(false) | Err(_) => {}
            }
        }
        match self.get_if_small(name, bytes.content_length()).await {
            Ok(Some(found)) if found.iter().eq(bytes.iter().flatten()) => Ok(true),
            Ok(_) => Err(Error::Taken(self.url(name))),
            Err(Error::Missing(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether the object has the size of `bytes`, and the same last [`TAIL`] bytes.
    async fn ends_like(&self, name: &str, bytes: &PutPayload) -> Result<bool> {
        let start = bytes.content_length().saturating_sub(TAIL);
        let read_tail = |client: Arc<dyn ObjectStore>, path: Path| async move {
            // One byte more, which exists only if the object is longer.
            client.get_range(&path, start as u64..(start + TAIL + 1) as u64).await
        };
        let found = self.retried(READ, name, read_tail).await?;
        Ok(found.iter().eq(bytes.iter().flatten().skip(start)))
    }

    /// Returns the sorted names of a directory's immediate subdirectories and objects.
    pub(crate) async fn list(&self, folder: &str) -> Result<(Vec<String>, Vec<String>)> {
        let found = self.retried(LIST, folder, |client, path| async move {
            client.list_with_delimiter(Some(&path)).await
        });
        let found = found.await?;
        let name = |path: &Path| path.filename().map(str::to_owned);
        let mut folders: Vec<_> = found.common_prefixes.iter().filter_map(name).collect();
        let mut objects: Vec<_> = found.objects.iter().filter_map(|object| name(&object.location)).collect();
        folders.sort();
        objects.sort();
        Ok((folders, objects))
    }

    /// Returns the objects in a directory and all its subdirectories, sorted by name. With `after`, which is
    /// relative to the directory, returns only the objects whose names sort after it.
    pub(crate) async fn list_all(&self, folder: &str, after: Option<&str>) -> Result<Vec<Listed>> {
        let mut all = Vec::new();
        self.list_each(folder, after, |object| all.push(object)).await?;
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Like [`Self::list_all`], but passes the objects to `visit` in any order, without keeping them in memory.
    pub(crate) async fn list_each(
        &self,
        folder: &str,
        after: Option<&str>,
        mut visit: impl FnMut(Listed),
    ) -> Result<()> {
        let (mut request, prefix) = (self.requests.begin(LIST, self.url(folder)), self.path(folder));
        let mut offset = after.map(|after| self.path(&format!("{folder}/{after}")));
        loop {
            let mut objects = match &offset {
                Some(offset) => self.client().list_with_offset(Some(&prefix), offset),
                None => self.client().list(Some(&prefix)),
            };
            let mut last = None;
            let attempt = async {
                while let Some(object) = objects.try_next().await? {
                    // Some stores ignore the offset.
                    if offset.as_ref().is_none_or(|offset| object.location > *offset) {
                        visit(Listed::new(&object, &prefix));
                        last = Some(object.location);
                    }
                }
                Ok(())
            };
            if request.attempt(attempt).await?.is_some() {
                return Ok(());
            }
            // Only a directory is listed out of order, and its errors are not retried.
            if last.is_some() {
                offset = last;
                request.note_progress();
            }
        }
    }

    /// Deletes objects from a directory, ignoring those that do not exist. Fails with [`Error::Denied`] if the store
    /// refuses to delete an object, as a write-once bucket does. Some of the others may have been deleted by then.
    pub(crate) async fn delete(&self, folder: &str, objects: &[String]) -> Result<()> {
        for batch in objects.chunks(DELETE_BATCH) {
            let mut request = self.requests.begin(DELETE, self.url(folder));
            let mut left = batch.iter().map(|object| self.path(&format!("{folder}/{object}"))).collect();
            while request.attempt(delete_all(self.client(), &mut left)).await?.is_none() {}
        }
        Ok(())
    }
}

/// Deletes objects until one fails, and removes the deleted ones from `paths`.
async fn delete_all(client: Arc<dyn ObjectStore>, paths: &mut BTreeSet<Path>) -> object_store::Result<()> {
    let all: Vec<_> = paths.iter().cloned().map(Ok).collect();
    let mut outcomes = client.delete_stream(futures::stream::iter(all).boxed());
    while let Some(outcome) = outcomes.next().await {
        match outcome {
            Ok(path) => _ = paths.remove(&path),
            Err(object_store::Error::NotFound { path, .. }) => paths.retain(|other| other.as_ref() != path),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl Listed {
    fn new(object: &ObjectMeta, folder: &Path) -> Self {
        Self {
            name: object.location.parts().skip(folder.parts().count()).collect::<Path>().to_string(),
            bytes: object.size,
            written_ms: u64::try_from(object.last_modified.timestamp_millis()).unwrap_or(0),
            tag: object.e_tag.clone(),
        }
    }
}

impl Secrets {
    fn read(settings: &StoreSettings) -> Result<Self> {
        let text = |path: &FilePath| {
            std::fs::read(path).and_then(|file| kv_tls::text(&file)).map_err(Error::file(path))
        };
        Ok(Self {
            credentials: settings.credentials_dir.as_deref().map(read_files).transpose()?.unwrap_or_default(),
            authorities: settings.ca_file.as_deref().map(text).transpose()?,
        })
    }
}

fn read_keys(settings: &StoreSettings) -> Result<Keys> {
    let Some(folder) = &settings.keys_dir else { return Ok(Keys::default()) };
    let mut keys = Keys::new(read_files(folder)?)?;
    keys.requires_encryption = !settings.allow_unencrypted;
    Ok(keys)
}

fn read_files(folder: &FilePath) -> Result<Files> {
    let missing =
        |error| Error::Credentials(format!("cannot read the Secret in {}: {error}", folder.display()));
    let mut files = Files::new();
    for entry in std::fs::read_dir(folder).map_err(missing)? {
        let entry = entry.map_err(missing)?;
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        // Skip the dotfiles that Kubernetes creates in Secret volumes.
        if !name.starts_with('.') && path.is_file() {
            files.insert(name, std::fs::read(&path).map_err(Error::file(&path))?);
        }
    }
    Ok(files)
}
