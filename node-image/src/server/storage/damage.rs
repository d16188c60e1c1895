//! Recovery from damaged files at startup. A cluster node sets the files aside and starts empty, provided
//! that its shard's master has all of their data.
//!
//! Otherwise the node refuses to start, because an empty voter could let an election succeed without the
//! writes that only this node had. The node keeps its ID and promises either way.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use kv_protocol::control::{DataState, NodeReport};
use kv_protocol::shard::ShardConfig;
use kv_types::id::NodeId;
use rustix::io::Errno;

use super::missed_tiering::MissedTiering;
use crate::outside::connect;
use crate::persist::aof::{self, LoadOptions, ReplayError};
use crate::persist::rdb::{RdbError, RdbErrorKind};
use crate::persist::{aside, tiering};
use crate::server::{LoadError, Routing, Server};
use crate::{memory, warning};

/// Timeout for requests to other nodes.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Why the node can neither load its files nor start without them.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(in crate::server) enum RecoveryError {
    Load(#[from] LoadError),
    System(#[from] io::Error),
}

/// What a load error indicates about a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Finding {
    Damaged,
    Missing,
    /// The file is damaged, or was written by a newer release.
    Unsupported,
    /// A command was rejected: it is either corrupt, or incompatible with this release or its directives.
    Refused,
}

/// Returns the file that caused an error, and the diagnosis. `None` if a resync from the master would not
/// help.
fn finding(error: &LoadError) -> Option<(&Path, Finding)> {
    let of_io = |error: &io::Error| match error.kind() {
        io::ErrorKind::NotFound => Some(Finding::Missing),
        _ => (Errno::from_io_error(error) == Some(Errno::IO)).then_some(Finding::Damaged),
    };
    let of_snapshot = |error: &RdbError| match &error.kind {
        RdbErrorKind::Io(error) => of_io(error),
        RdbErrorKind::Database(_) => None,
        RdbErrorKind::Version(_)
        | RdbErrorKind::UnsupportedType { .. }
        | RdbErrorKind::UnsupportedOperation(_)
        | RdbErrorKind::Unsupported(_) => Some(Finding::Unsupported),
        _ => Some(Finding::Damaged),
    };
    let (path, finding) = match error {
        LoadError::Snapshot { path, error } => (path, of_snapshot(error)?),
        LoadError::Log(error) => match error {
            aof::LoadError::Io { path, source } => (path, of_io(source)?),
            aof::LoadError::NoManifest { path, .. } => (path, Finding::Missing),
            aof::LoadError::Base { path, source } => (path, of_snapshot(source)?),
            aof::LoadError::Commands { path, source: ReplayError::Refused(_), .. } => {
                (path, Finding::Refused)
            }
            aof::LoadError::Commands { path, .. }
            | aof::LoadError::Manifest { path, .. }
            | aof::LoadError::Length { path, .. } => (path, Finding::Damaged),
        },
        LoadError::Open { .. } | LoadError::Conflict(_) | LoadError::Stopped | LoadError::Resume(_) => {
            return None;
        }
    };
    Some((path.as_path(), finding))
}

/// Returns the master of the newest config, if its data has reached that config's epoch. Such a master has
/// every write acknowledged by a node with the config `own`, because nodes acknowledge only under their
/// master's current config.
pub(in crate::server) fn master_with_data<'a>(
    own: &ShardConfig,
    reports: &'a [NodeReport],
) -> Option<&'a NodeReport> {
    let of_shard = || reports.iter().filter(|report| (&report.uid, report.shard) == (&own.uid, own.shard));
    let configs = of_shard().filter_map(|report| report.config.as_ref());
    let newest = configs.max_by_key(|config| config.epoch).filter(|newest| newest.epoch >= own.epoch)?;
    of_shard().find(|report| report.id == newest.master).filter(|master| match newest.source {
        // A master that replicates from an external source writes no barrier.
        Some(_) => master.data >= DataState::Restored,
        None => master.write_epoch >= newest.epoch,
    })
}

/// The other nodes that vote in `config` or in the newest known configuration of this shard.
pub(super) fn other_voters(routing: &Routing, config: &ShardConfig) -> impl Iterator<Item = NodeId> {
    let configs = std::iter::once(config).chain(routing.newest_own());
    let ids: BTreeSet<_> = configs.flat_map(ShardConfig::voters).map(|voter| voter.id).collect();
    ids.into_iter().filter(|id| *id != routing.id())
}

impl Server {
    /// Loads the data files. A cluster node sets damaged files aside if doing so loses no data.
    pub(in crate::server) fn load_or_set_aside(&mut self) -> Result<(), RecoveryError> {
        let Some(config) = self.routing.config().filter(|_| self.routing.is_managed()).cloned() else {
            return Ok(self.load()?);
        };
        let Err(error) = self.load() else {
            aside::expire(&self.config.dir());
            return Ok(());
        };
        if self.storage.missed_tiering == MissedTiering::Yes && !matches!(error, LoadError::Stopped) {
            self.storage.missed_tiering = MissedTiering::No;
            drop(self.keyspace.take_all());
            self.load_aux(&[], None);
            memory::give_back();
            let replaced =
                tiering::restore(&self.config.dir(), &mut self.config.settings, memory::free_in_container)?;
            self.given = replaced.into_iter().chain(std::mem::take(&mut self.given)).collect();
            self.tunables.maxmemory = self.config.settings.number("maxmemory");
            match self.storage.is_tiered() {
                true => self.retune_tiering(),
                false => self.start_tiering().map_err(io::Error::other)?,
            }
            return self.load_or_set_aside();
        }
        let Some((path, finding)) = finding(&error) else { return Err(error.into()) };
        let state = if finding == Finding::Missing { "missing" } else { "damaged" };
        let what = format!("{} is {state}", path.display());
        let empty = self.storage.empty_keyspace(&self.keyspace, &self.tunables);
        self.keyspace.replace_all(empty);
        self.load_aux(&[], None);
        if finding == Finding::Refused && self.is_log_intact() {
            return Err(error.into());
        }
        let reports = self.gather_reports(&config);
        let master = master_with_data(&config, &reports);
        if finding == Finding::Unsupported && master.is_none_or(|master| master.version != kv_types::VERSION)
        {
            return Err(error.into());
        }
        warning!("{error}");
        let Some(master) = master else {
            return Err(RecoveryError::System(io::Error::other(format!(
                "{what}, and no reachable master has the shard's data: bring the master back, restore the \
                 file, or discard its data by deleting this node's volume"
            ))));
        };
        // Without the AOF, the next start would load one of the older files, so quarantine those first.
        let location = self.log.file().location();
        let values = self.storage.is_tiered().then(|| aof::ValuesDir::of(location));
        let mut paths =
            vec![self.storage.persistence.dump.clone(), location.single(), location.dir().to_owned()];
        paths.extend(values.iter().flat_map(aof::ValuesDir::segments));
        let kept = aside::set_aside(&self.config.dir(), &paths).map_err(|error| {
            io::Error::other(format!("{what}, and the damaged files cannot be moved aside: {error}"))
        })?;
        values.iter().for_each(aof::ValuesDir::release);
        let fate = kept.map_or_else(
            || "were deleted because there is not enough disk space to keep them".to_owned(),
            |folder| format!("were moved to {}", folder.display()),
        );
        let text = format!("{what}; the node will resync from {}, and its old files {fate}", master.name);
        warning!("{text}");
        self.storage.damage = Some(text);
        Ok(self.load()?)
    }

    /// Whether the AOF matches its checksums.
    fn is_log_intact(&self) -> bool {
        let (databases, tracking) = (self.keyspace.databases(), self.tunables.tracking);
        let options = LoadOptions { databases, tracking, truncate: false };
        let outcome = aof::load_files(
            self.log.file().location(),
            options,
            &self.storage.blank(&self.keyspace, &self.tunables),
            |_| {
                self.shared.beat();
                Ok(())
            },
        );
        matches!(outcome, Ok(_) | Err(aof::LoadError::Commands { source: ReplayError::Torn, .. }))
    }

    /// Collects reports from the other reachable nodes in the shard.
    pub(in crate::server) fn gather_reports(&self, config: &ShardConfig) -> Vec<NodeReport> {
        let query = |id| -> Option<NodeReport> {
            self.shared.beat();
            connect(&self.address(id), TIMEOUT).ok()?.call_json(&["KV", "REPORT"]).ok()
        };
        other_voters(&self.routing, config).filter_map(query).collect()
    }
}

#[cfg(test)]
mod tests {
    use kv_types::id::{ClusterUid, Epoch, NodeId};
    use kv_types::slot::SlotSet;

    use super::*;

    fn config(epoch: u64, master: u8) -> ShardConfig {
        let master = NodeId::from_bytes([master; 20]);
        ShardConfig::new(ClusterUid("u".into()), 0, Epoch(epoch), master, Vec::new(), SlotSet::all())
    }

    fn report(id: u8, config: ShardConfig, write_epoch: u64) -> NodeReport {
        let blank = NodeReport::blank(NodeId::from_bytes([id; 20]), String::new(), config.uid.clone(), 0);
        NodeReport { config: Some(config), write_epoch: Epoch(write_epoch), ..blank }
    }

    #[test]
    fn only_the_newest_master_with_its_data_stands_in_for_damaged_files() {
        let stranger = ShardConfig { uid: ClusterUid("other".into()), ..config(9, 1) };
        for (reports, stands_in, case) in [
            (vec![report(1, config(5, 1), 5)], true, "the master"),
            (vec![report(2, config(7, 2), 7)], true, "its successor"),
            (vec![report(2, config(5, 1), 5)], false, "a replica may lag"),
            (vec![report(1, config(5, 1), 0)], false, "the master has lost its files"),
            (vec![report(2, config(3, 2), 3)], false, "a master that was replaced"),
            (vec![report(1, config(5, 1), 5), report(2, config(7, 3), 7)], false, "the newest one is silent"),
            (vec![report(1, stranger, 9)], false, "a master of another cluster"),
        ] {
            assert_eq!(master_with_data(&config(5, 1), &reports).is_some(), stands_in, "{case}");
        }
    }
}
