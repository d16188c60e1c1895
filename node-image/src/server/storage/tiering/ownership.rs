//! Decides when the segments of an earlier process may be deleted: only if this node has loaded their AOF, or if no AOF
//! references them.

use std::path::PathBuf;
use std::sync::Arc;

use kv_disk::Store;

use crate::persist::aof::{AofLocation, ForeignValues, ValuesDir};

#[derive(Debug)]
pub(in crate::server) struct Ownership {
    store: Arc<Store>,
    /// Startup fails with this error unless the AOF's base references one of the segments. The number is the size of
    /// the unreferenced segments before loading.
    unconfirmed: Option<(ForeignValues, u64)>,
    /// The AOF that this process has written last, and the path of its manifest.
    written: Option<(ValuesDir, PathBuf)>,
}

impl Ownership {
    pub(super) fn new(store: Arc<Store>) -> Self {
        Self { store, unconfirmed: None, written: None }
    }

    /// Takes over the existing segments. `loads_aof` says whether the AOF is about to be loaded.
    pub(in crate::server) fn acquire(
        &mut self,
        aof: &AofLocation,
        loads_aof: bool,
    ) -> Result<(), ForeignValues> {
        let values = ValuesDir::of(aof);
        let has_aof = aof.manifest_path().try_exists().unwrap_or(true);
        self.unconfirmed = None;
        match values.check_owner(loads_aof) {
            Ok(()) if has_aof => values.claim(),
            Ok(()) => self.release(&values),
            // The AOF may have been renamed, or written by a release that records no owner.
            Err(error) if loads_aof && has_aof && !error.is_certain => {
                self.unconfirmed = Some((error, self.store.space().kept))
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Frees the segments that the loaded AOF base does not reference, which were written after that base.
    pub(in crate::server) fn base_loaded(&mut self, aof: &AofLocation) {
        if self.unconfirmed.take_if(|(_, unreferenced)| self.store.space().kept < *unreferenced).is_some() {
            ValuesDir::of(aof).claim();
        }
        if self.unconfirmed.is_none() {
            self.store.pin().keep_only();
        }
    }

    /// Fails if the loaded AOF has turned out not to own the segments.
    pub(in crate::server) fn confirm(&mut self) -> Result<(), ForeignValues> {
        self.unconfirmed.take().map_or(Ok(()), |(error, _)| Err(error))
    }

    /// Frees the segments of an AOF that this process has written, once that AOF has been deleted. `in_use`
    /// is the AOF that is being written now.
    pub(super) fn track(&mut self, in_use: Option<&AofLocation>) {
        if let Some(aof) = in_use {
            self.written = Some((ValuesDir::of(aof), aof.manifest_path()));
        } else if let Some((values, _)) =
            self.written.take_if(|(_, manifest)| manifest.try_exists().is_ok_and(|exists| !exists))
        {
            self.release(&values);
        }
    }

    fn release(&self, values: &ValuesDir) {
        values.release();
        self.store.keep_nothing();
    }
}
