//! Downloads an object, and resumes where the response broke off.

use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{
    GetOptions, GetRange, GetResult, GetResultPayload, ObjectMeta, ObjectStore, ObjectStoreExt,
};

use super::failure;

/// Maximum allocation based on the size that a response declares.
const MAX_PREALLOCATED: usize = 64 << 20;

/// What the attempts so far have received.
pub(super) struct Download {
    pub bytes: Vec<u8>,
    of: Option<ObjectMeta>,
}

impl Download {
    /// Reuses the allocation of `buffer`.
    pub(super) fn new(mut buffer: Vec<u8>) -> Self {
        buffer.clear();
        Self { bytes: buffer, of: None }
    }

    /// Receives the rest of the object. Returns false instead if it is larger than `max` bytes.
    pub(super) async fn attempt(
        &mut self,
        client: &dyn ObjectStore,
        path: &Path,
        max: usize,
    ) -> object_store::Result<bool> {
        let response = match self.resume(client, path).await? {
            Some(rest) => rest,
            None => {
                let whole = client.get(path).await?;
                self.bytes.clear();
                self.of = Some(whole.meta.clone());
                whole
            }
        };
        let size = usize::try_from(response.meta.size).unwrap_or(usize::MAX);
        if size > max {
            return Ok(false);
        }
        // Streaming a file would take one task for every 8 kB.
        if matches!(response.payload, GetResultPayload::File(..)) {
            self.bytes = response.bytes().await?.into();
            return Ok(true);
        }
        self.bytes.reserve_exact(size.min(MAX_PREALLOCATED).saturating_sub(self.bytes.len()));
        let mut pieces = response.into_stream();
        while let Some(piece) = pieces.try_next().await? {
            self.bytes.extend_from_slice(&piece);
        }
        Ok(true)
    }

    /// Requests the missing range. Returns `None` if there is nothing to resume, if the object has been replaced, or if
    /// the store does not support ranges.
    async fn resume(&self, client: &dyn ObjectStore, path: &Path) -> object_store::Result<Option<GetResult>> {
        if self.bytes.is_empty() {
            return Ok(None);
        }
        let options =
            GetOptions { range: Some(GetRange::Offset(self.bytes.len() as u64)), ..GetOptions::default() };
        match client.get_opts(path, options).await {
            Ok(rest) => Ok((self.of.as_ref() == Some(&rest.meta)).then_some(rest)),
            Err(error) if failure::is_temporary(&error) => Err(error),
            Err(_) => Ok(None),
        }
    }
}
