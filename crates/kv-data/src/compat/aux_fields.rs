//! The snapshot metadata API of earlier releases, which stores the cross-site replication state in the list of function
//! libraries.

use std::io::{self, BufRead};

use kv_types::id::Epoch;

use crate::keyspace::{Keyspace, Tracking};
use crate::rdb::{
    AuxFields, ColdValues, LoadedSnapshot, RdbError, RdbWriter, SITE_RECORD, Text, load_prepared,
    load_snapshot,
};

/// A snapshot's auxiliary fields (its metadata).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Aux {
    /// Version of the writer (`redis-ver`).
    pub redis_ver: Option<String>,
    /// Creation time in Unix seconds (`ctime`).
    pub ctime: Option<i64>,
    /// Memory used by the data, in bytes (`used-mem`).
    pub used_mem: Option<u64>,
    /// The replication history that the data belongs to (`repl-id`).
    pub repl_id: Option<String>,
    /// The replication offset that the data corresponds to (`repl-offset`).
    pub repl_offset: Option<u64>,
    /// The database that is selected in the replication stream at that offset (`repl-stream-db`).
    pub repl_stream_db: Option<u32>,
    /// The write epoch: the epoch of the last barrier that the data contains (`kv-write-epoch`).
    pub write_epoch: Option<Epoch>,
    /// Whether the snapshot is an AOF base file (`aof-base`).
    pub aof_base: bool,
    /// The source code of the function libraries, plus an optional [`SITE_RECORD`].
    pub functions: Vec<Text>,
    /// Number of module data items that were skipped.
    pub left_out: u32,
}

impl From<&AuxFields> for Aux {
    fn from(aux: &AuxFields) -> Self {
        Self {
            redis_ver: aux.redis_ver.clone(),
            ctime: aux.ctime,
            used_mem: aux.used_mem,
            repl_id: aux.repl_id.clone(),
            repl_offset: aux.repl_offset,
            repl_stream_db: aux.repl_stream_db,
            write_epoch: aux.write_epoch,
            aof_base: aux.aof_base,
            left_out: aux.left_out,
            functions: aux.functions.iter().chain(&aux.site_record).cloned().collect(),
        }
    }
}

impl From<&Aux> for AuxFields {
    fn from(aux: &Aux) -> Self {
        let (records, functions): (Vec<_>, _) =
            aux.functions.iter().cloned().partition(|text| text.starts_with(SITE_RECORD));
        Self {
            redis_ver: aux.redis_ver.clone(),
            ctime: aux.ctime,
            used_mem: aux.used_mem,
            repl_id: aux.repl_id.clone(),
            repl_offset: aux.repl_offset,
            repl_stream_db: aux.repl_stream_db,
            write_epoch: aux.write_epoch,
            aof_base: aux.aof_base,
            left_out: aux.left_out,
            modules: Vec::new(),
            functions,
            site_record: records.into_iter().next(),
        }
    }
}

/// A loaded snapshot.
#[derive(Debug)]
pub struct Loaded {
    /// The data, including expired keys.
    pub keyspace: Keyspace,
    /// The auxiliary fields of the snapshot.
    pub aux: Aux,
}

impl From<LoadedSnapshot> for Loaded {
    fn from(loaded: LoadedSnapshot) -> Self {
        Self { keyspace: loaded.keyspace, aux: Aux::from(&loaded.aux) }
    }
}

/// Reads a whole snapshot into an empty keyspace, without consuming any input past its end.
pub fn load(input: impl BufRead, keyspace: Keyspace) -> Result<Loaded, RdbError> {
    load_snapshot(input, keyspace).map(Loaded::from)
}

/// Like [`load`], but calls `prepare` with the auxiliary fields before the first key, if there is one.
pub fn load_after(
    input: impl BufRead,
    keyspace: Keyspace,
    prepare: impl FnOnce(&Aux) -> io::Result<()>,
) -> Result<Loaded, RdbError> {
    load_prepared(input, keyspace, |aux| prepare(&aux.into())).map(Loaded::from)
}

impl RdbWriter {
    /// Starts a snapshot. `tracking` selects the access metadata to write.
    #[must_use]
    pub fn begin(aux: &Aux, tracking: Tracking) -> Self {
        Self::new(&aux.into(), tracking)
    }

    /// Starts a snapshot of the keyspace's current state.
    #[must_use]
    pub fn begin_for(aux: &Aux, keyspace: &Keyspace) -> Self {
        Self::for_keyspace(&aux.into(), keyspace)
    }

    /// Writes additional entries of [`Aux::functions`].
    pub fn libraries(&mut self, texts: &[Text]) {
        for text in texts {
            if text.starts_with(SITE_RECORD) {
                self.site_record(text);
            } else {
                self.write_libraries(std::slice::from_ref(text));
            }
        }
    }
}

impl ColdValues {
    /// Creates the state for a snapshot that `writer` has just started. `None` without a disk tier.
    #[must_use]
    pub fn of(keyspace: &Keyspace, aux: &Aux, writer: &RdbWriter) -> Option<Self> {
        Self::for_snapshot(keyspace, &aux.into(), writer)
    }
}
