//! Released items of `persist::save` and `persist::snapshot`.

use std::path::Path;

use kv_data::keyspace::Keyspace;
use kv_data::rdb::Aux;

use crate::save::{BackgroundSave, SaveError, SaveOptions, save_blocking, save_in_background};
use crate::snapshot::Walker;

/// Saves the current data, blocking until the file is complete and durable.
pub fn save_now(keyspace: &Keyspace, path: &Path, aux: &Aux, options: SaveOptions) -> Result<(), SaveError> {
    save_blocking(keyspace, path, &aux.into(), options)
}

/// Starts saving the current data in the background.
pub fn start_bgsave(
    keyspace: &mut Keyspace,
    path: &Path,
    aux: &Aux,
    options: SaveOptions,
) -> Result<BackgroundSave, SaveError> {
    save_in_background(keyspace, path, &aux.into(), options)
}

impl Walker {
    /// Starts a snapshot of the current data. `aux` is written to the header.
    pub fn start(keyspace: &mut Keyspace, aux: &Aux) -> Self {
        Self::new(keyspace, &aux.into())
    }
}
