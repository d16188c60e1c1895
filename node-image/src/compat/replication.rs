//! Released items of `replication`.
#![allow(deprecated)]

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use crate::keyspace::Keyspace;
use crate::persist::Blank;
use crate::persist::rdb::Aux;
use crate::persist::save::{SaveError, SaveOptions};
use crate::replication::{Attach, Outcome, SyncJob, Target, keyless_snapshot};
use crate::server::ClientKey;

/// Returns a snapshot that has the function libraries but no keys.
#[must_use]
pub fn libraries_alone(aux: &Aux) -> Vec<u8> {
    keyless_snapshot(&aux.into())
}

impl SyncJob {
    /// Starts a diskless snapshot for the given replicas.
    #[must_use]
    pub fn stream(keyspace: &mut Keyspace, aux: &Aux, sinks: Vec<ClientKey>, mark: String) -> Self {
        Self::diskless(keyspace, &aux.into(), sinks, mark)
    }

    /// Starts a disk-based snapshot, using an unlinked file in the same directory as `path`.
    pub fn file(
        keyspace: &mut Keyspace,
        aux: &Aux,
        path: &Path,
        options: SaveOptions,
    ) -> Result<Self, SaveError> {
        Self::disk_based(keyspace, &aux.into(), path, options)
    }
}

impl Attach {
    /// Starts an attempt to connect to the upstream. `report` is called with each outcome, on the attempt's thread.
    pub fn start(target: Target, report: impl Fn(Outcome) + Send + 'static) -> io::Result<Self> {
        let site_record = Arc::new(OnceLock::new());
        Self::start_into(target, Blank::default(), Arc::clone(&site_record), None, move |mut outcome| {
            if let Outcome::Loaded { functions, .. } = &mut outcome {
                functions.extend(site_record.get().cloned());
            }
            report(outcome);
        })
    }
}
