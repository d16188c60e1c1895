//! Access to an object store. Object names are relative to the prefix in its URL.

mod clouds;
mod guard;
#[allow(dead_code)]
mod probe;

use std::collections::BTreeMap;
use std::path::Path as FilePath;
use std::sync::{Arc, Mutex};

use futures::{StreamExt, TryStreamExt};
use kv_archive::StoreSettings;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutPayload};

use crate::envelope::Keys;
use crate::error::{Error, Result};
use crate::state::lock;

/// The files of a Secret, by name.
type Files = BTreeMap<String, Vec<u8>>;

/// A store's credentials and CA certificates, which may be rotated at runtime.
#[derive(PartialEq, Eq)]
struct Secrets {
    credentials: Files,
    authorities: Option<String>,
}

/// An object in a listing.
#[allow(dead_code)]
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
    pub keys: Arc<Keys>,
}

impl Store {
    /// Reads credentials and keys. No request is sent.
    pub(crate) fn open(settings: &StoreSettings) -> Result<Arc<Self>> {
        let secrets = Secrets::read(settings)?;
        let (client, prefix) = clouds::connect(settings, &secrets)?;
        let (client, keys) = (Mutex::new((secrets, client)), Arc::new(read_keys(settings)?));
        Ok(Arc::new(Self { settings: settings.clone(), prefix, client, keys }))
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
    #[allow(dead_code, clippy::unused_self)]
    pub(crate) fn trouble(&self) -> Option<Error> {
        // Requests are not retried for that long.
        None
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

    fn failed<'a>(
        &'a self,
        action: &'static str,
        name: &'a str,
    ) -> impl FnOnce(object_store::Error) -> Error + 'a {
        move |error| Error::of_store(action, self.url(name), &error)
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Vec<u8>> {
        let found = self.client().get(&self.path(name)).await.map_err(self.failed("read", name))?;
        Ok(found.bytes().await.map_err(self.failed("read", name))?.into())
    }

    /// Like [`Store::get`], but returns `None` if the object is larger than `most` bytes.
    pub(crate) async fn get_if_small(&self, name: &str, most: usize) -> Result<Option<Vec<u8>>> {
        let found = self.client().get(&self.path(name)).await.map_err(self.failed("read", name))?;
        if found.meta.size > most as u64 {
            return Ok(None);
        }
        Ok(Some(found.bytes().await.map_err(self.failed("read", name))?.into()))
    }

    /// When an object was written, by the store's clock.
    pub(crate) async fn written_ms(&self, name: &str) -> Result<u64> {
        let found = self.client().head(&self.path(name)).await.map_err(self.failed("read", name))?;
        Ok(u64::try_from(found.last_modified.timestamp_millis()).unwrap_or(0))
    }

    pub(crate) async fn put(&self, name: &str, bytes: PutPayload, mode: PutMode) -> Result<()> {
        let written = self.client().put_opts(&self.path(name), bytes, mode.into()).await;
        written.map(drop).map_err(self.failed("write", name))
    }

    /// Creates an object without overwriting. Also succeeds if an identical object exists, because the
    /// response to an earlier attempt may have been lost.
    pub(crate) async fn create(&self, name: &str, bytes: PutPayload) -> Result<()> {
        match self.put(name, bytes.clone(), PutMode::Create).await {
            Err(Error::Taken(_)) if self.get(name).await?.iter().eq(bytes.iter().flatten()) => Ok(()),
            outcome => outcome,
        }
    }

    /// Returns the sorted names of a directory's immediate subdirectories and objects.
    pub(crate) async fn list(&self, folder: &str) -> Result<(Vec<String>, Vec<String>)> {
        let found = self.client().list_with_delimiter(Some(&self.path(folder))).await;
        let found = found.map_err(self.failed("list", folder))?;
        let name = |path: &Path| path.filename().map(str::to_owned);
        let mut folders: Vec<_> = found.common_prefixes.iter().filter_map(name).collect();
        let mut objects: Vec<_> = found.objects.iter().filter_map(|object| name(&object.location)).collect();
        folders.sort();
        objects.sort();
        Ok((folders, objects))
    }

    /// Returns the objects in a directory and all its subdirectories, sorted by name. With `after`, which is
    /// relative to the directory, returns only the objects whose names sort after it.
    #[allow(dead_code)]
    pub(crate) async fn list_all(&self, folder: &str, after: Option<&str>) -> Result<Vec<Listed>> {
        let (client, prefix) = (self.client(), self.path(folder));
        let found = match after {
            Some(after) => client.list_with_offset(Some(&prefix), &self.path(&format!("{folder}/{after}"))),
            None => client.list(Some(&prefix)),
        };
        let listed = found.map_ok(|object| {
            let parts = object.location.parts().skip(prefix.parts().count());
            Listed {
                name: parts.collect::<Path>().to_string(),
                bytes: object.size,
                written_ms: u64::try_from(object.last_modified.timestamp_millis()).unwrap_or(0),
                tag: object.e_tag.clone(),
            }
        });
        let mut all: Vec<Listed> = listed.try_collect().await.map_err(self.failed("list", folder))?;
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Deletes objects from a directory, ignoring those that do not exist.
    pub(crate) async fn delete(&self, folder: &str, objects: &[String]) -> Result<()> {
        let paths: Vec<_> =
            objects.iter().map(|object| Ok(self.path(&format!("{folder}/{object}")))).collect();
        let outcomes = self.client().delete_stream(futures::stream::iter(paths).boxed());
        let outcomes = outcomes.map(|outcome| match outcome {
            Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        });
        outcomes.try_collect::<()>().await.map_err(self.failed("delete from", folder))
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
