//! Reads objects that other programs wrote. Unlike the objects of an archive, they can have any name and size, and can be
//! replaced at any time.

use std::ops::Range;

use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{GetOptions, GetResultPayload, ObjectMeta, ObjectStoreExt};

use super::Store;
use super::failure::READ;
use crate::error::{Error, Result};

/// One version of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    pub name: String,
    pub bytes: u64,
    /// The ETag, or the modification time if the store has no ETags.
    pub tag: String,
}

impl Version {
    fn new(name: &str, object: &ObjectMeta) -> Self {
        let tag = object.e_tag.clone().filter(|tag| !tag.trim_matches('"').is_empty());
        let tag = tag.unwrap_or_else(|| object.last_modified.to_string());
        Self { name: name.to_owned(), bytes: object.size, tag }
    }
}

impl Store {
    /// Like [`Self::path`], but does not escape special characters.
    fn literal_path(&self, name: &str) -> Result<Path> {
        let invalid = |error| Error::Settings(format!("{name:?} is not a valid path: {error}"));
        Ok(self.prefix.parts().chain(Path::parse(name).map_err(invalid)?.parts()).collect())
    }

    /// Returns the object's current version, or `None` if the object does not exist.
    pub(crate) async fn version(&self, name: &str) -> Result<Option<Version>> {
        let path = &self.literal_path(name)?;
        match self.retried(READ, name, |client, _| async move { client.head(path).await }).await {
            Ok(object) => Ok(Some(Version::new(name, &object))),
            Err(Error::Missing(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads a range of an object, reusing `buffer`. Fails with [`Error::RdbFileChanged`] if the store responds with
    /// another version.
    pub(crate) async fn get_range(
        &self,
        version: &Version,
        range: Range<u64>,
        mut buffer: Vec<u8>,
    ) -> Result<Vec<u8>> {
        let (name, length) = (&version.name, (range.end - range.start) as usize);
        let (mut request, path) = (self.requests.begin(READ, self.url(name)), self.literal_path(name)?);
        buffer.clear();
        buffer.reserve_exact(length);
        while buffer.len() < length {
            let (client, received) = (self.client(), buffer.len());
            let range = Some((range.start + received as u64..range.end).into());
            let attempt = async {
                let response = client.get_opts(&path, GetOptions { range, ..GetOptions::default() }).await?;
                if Version::new(name, &response.meta) != *version {
                    return Ok(false);
                }
                // Streaming a file would take one task for every 8 kB.
                if matches!(response.payload, GetResultPayload::File(..)) {
                    buffer = response.bytes().await?.into();
                    return Ok(true);
                }
                let mut pieces = response.into_stream();
                while let Some(piece) = pieces.try_next().await? {
                    buffer.extend_from_slice(&piece);
                }
                Ok(true)
            };
            match request.attempt(attempt).await? {
                Some(false) => return Err(Error::RdbFileChanged(self.url(name))),
                Some(true) if buffer.len() != length => {
                    buffer.clear();
                    request.back_off("the response has the wrong length".to_owned()).await?;
                }
                _ if buffer.len() > received => request.note_progress(),
                _ => {}
            }
        }
        Ok(buffer)
    }
}
