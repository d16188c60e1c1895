//! Makes room for a parent's data if it does not fit into memory together with the old data: the old data is freed
//! first. The files keep it until the new data is complete. If that fails, the old data is loaded from the files again.
//! Only a volume with values on it that has no room for both loses its files first.

use kv_core::control::DataState;

use crate::keyspace::Keyspace;
use crate::server::{Ending, Server};
use crate::{memory, notice, warning};

impl Server {
    /// Takes the data out, so that it can be freed. Until there is new data, nothing is saved, because that would
    /// replace the files of the old data.
    pub(super) fn give_way(&mut self, needed: u64, free: u64) -> Keyspace {
        notice!(
            "The parent's data take {needed} bytes, and {free} are free: the old data are freed before they are loaded"
        );
        self.drop_replicas();
        self.give_up_saving();
        self.routing.lose_data();
        self.replication.is_away = true;
        if self.spills() && self.log.file().is_open() && !self.has_disk_for(needed) {
            self.discard_files();
        }
        self.keyspace.take_all()
    }

    /// Called when a full synchronisation has failed. If the old data was freed for it, loads it from the files. No
    /// clients are served during this time.
    pub(super) fn bring_back(&mut self) {
        if !std::mem::take(&mut self.replication.is_away) {
            return;
        }
        notice!("The parent's data did not arrive: loading what the files hold");
        memory::give_back();
        self.close_aof();
        self.log.adopt(String::new(), 0);
        self.forget_offsets();
        match self.load_files() {
            Ok(()) => {
                self.log.resume(self.storage.restored_db());
                let is_empty = self.keyspace.is_empty();
                self.routing.set_data(if is_empty { DataState::Empty } else { DataState::Restored });
            }
            // The process ends. The next start will report the error again.
            Err(error) => {
                warning!("{error}");
                self.ending = Ending::Now { save: Some(false) };
            }
        }
    }
}
