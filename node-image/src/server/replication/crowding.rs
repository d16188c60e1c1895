//! Frees the old data before a full resync if it does not fit in memory alongside the upstream's data. The
//! files on disk keep the old data until the new data is complete, and are reloaded if the resync fails. They
//! are deleted up front only if a tiering volume has no space for both datasets.

use kv_core::control::DataState;

use crate::keyspace::Keyspace;
use crate::server::{Ending, Server};
use crate::{memory, notice, warning};

impl Server {
    /// Detaches the keyspace so that it can be freed. Saving is suspended until new data has been loaded,
    /// because it would overwrite the files that hold the old data.
    pub(super) fn give_way(&mut self, needed: u64, free: u64) -> Keyspace {
        notice!(
            "The upstream's data needs {needed} bytes, but only {free} are free: freeing the old data \
             before loading"
        );
        self.feeder().drop_replicas();
        self.storage.persistence.abort_saving(&mut self.keyspace, &mut self.log, self.clock.instant);
        self.routing.lose_data();
        self.replication.is_away = true;
        if self.storage.spills() && self.log.file().is_open() && !self.storage.has_disk_for(&self.log, needed)
        {
            self.storage.discard_files(&mut self.keyspace, &mut self.log, &self.config);
        }
        self.keyspace.take_all()
    }

    /// Called after a failed full resync. If the old data was freed for the resync, reloads it from disk. No
    /// clients are served in the meantime.
    pub(super) fn bring_back(&mut self) {
        if !std::mem::take(&mut self.replication.is_away) {
            return;
        }
        notice!("The upstream's data did not arrive: reloading the previous data from disk");
        memory::give_back();
        self.log.close_aof(&mut self.keyspace);
        self.log.adopt(String::new(), 0);
        self.clients.forget_offsets();
        match self.load_files() {
            Ok(()) => {
                self.log.resume(self.storage.restored_db());
                let is_empty = self.keyspace.is_empty();
                self.routing.set_data(if is_empty { DataState::Empty } else { DataState::Restored });
            }
            // Exit. The next startup will report the error again.
            Err(error) => {
                warning!("{error}");
                self.set_ending(Ending::Now { save: Some(false) });
            }
        }
    }
}
