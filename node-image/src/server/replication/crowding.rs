//! Frees the old data before a full resync if it does not fit in memory alongside the upstream's data. The
//! files on disk keep the old data until the new data is complete, and are reloaded if the resync fails. They
//! are deleted up front only if a tiering volume has no space for both datasets, and the data is either a cache or
//! up to date on a healthy node of the shard.

use kv_protocol::control::{DataState, LinkState, NodeReport};
use kv_protocol::shard::ShardConfig;

use crate::keyspace::Keyspace;
use crate::server::storage::damage::master_with_data;
use crate::server::{Ending, Server};
use crate::{memory, notice, warning};

/// Why a full resync was refused. The old data is unchanged.
#[derive(Debug, thiserror::Error)]
#[error(
    "The volume has no space for the upstream's {0} bytes in addition to this node's files, and no other node is \
     known to have an intact copy: expand the volume, or rebuild this node to discard its data"
)]
pub(super) struct NoDiskSpace(u64);

fn is_replica_in_sync(report: &NodeReport) -> bool {
    let is_streaming = report.link.as_ref().is_some_and(|link| link.state == LinkState::Streaming);
    is_streaming && report.data == DataState::Live && report.disk_error.is_none()
}

/// Whether another node has every write that this node has acknowledged. The master is enough, as it is for damaged
/// files: a shard of two nodes could otherwise never regain its redundancy.
fn has_intact_copy(config: &ShardConfig, reports: &[NodeReport]) -> bool {
    master_with_data(config, reports).is_some_and(|master| master.disk_error.is_none())
        || reports.iter().any(is_replica_in_sync)
}

impl Server {
    /// Detaches the keyspace so that it can be freed. Saving is suspended until new data has been loaded,
    /// because it would overwrite the files that hold the old data.
    pub(super) fn give_way(&mut self, needed: u64, free: u64) -> Result<Keyspace, NoDiskSpace> {
        let lacks_disk = self.storage.spills()
            && self.log.file().is_open()
            && !self.storage.has_disk_for(&self.log, needed);
        let is_cache = self.tunables.eviction_policy.is_some_and(|policy| !policy.volatile);
        let has_other_copy = |config: &ShardConfig| has_intact_copy(config, &self.gather_reports(config));
        if lacks_disk && !is_cache && !self.routing.config().is_some_and(has_other_copy) {
            return Err(NoDiskSpace(needed));
        }
        notice!(
            "The upstream's data needs {needed} bytes plus overhead, and {free} are free: freeing the old data \
             before loading"
        );
        self.feeder().drop_replicas();
        self.storage.persistence.abort_saving(&mut self.keyspace, &mut self.log, self.clock.instant);
        self.routing.lose_data();
        self.replication.is_away = true;
        if lacks_disk {
            self.storage.discard_files(&mut self.keyspace, &mut self.log, &self.config);
        }
        Ok(self.keyspace.take_all())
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
