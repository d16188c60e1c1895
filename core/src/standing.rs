//! What a node may promise and accept, after all that it has promised and accepted before.

use crate::control::NodeState;
use crate::id::{Epoch, NodeId};
use crate::shard::{Role, ShardConfig};

/// The promises of a node, and its config. The node writes them to disk before it tells anybody.
#[derive(Clone, Copy, Debug)]
pub struct Standing<'a> {
    /// The node.
    pub id: NodeId,
    /// The highest epoch that it promised or accepted.
    pub promised: Epoch,
    /// Whether its last promise was for a config with the same master.
    pub renewing: bool,
    /// The config that it accepted last.
    pub config: Option<&'a ShardConfig>,
    /// Whether it accepted a config since the process started.
    pub confirmed: bool,
}

/// A promise that a node must write to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Promise {
    /// The epoch.
    pub epoch: Epoch,
    /// Whether the config of this epoch will have the same master.
    pub renewing: bool,
}

/// Why a node refuses a config.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unaccepted {
    /// The node promised this newer epoch.
    Stale(Epoch),
    /// The node accepted another config, under this epoch.
    Conflict(Epoch),
    /// The node was the master before it restarted, and should go on without having been asked. It writes down this
    /// promise, which shows everybody that it must be asked.
    Unasked(Promise),
}

impl Standing<'_> {
    /// The epoch of its config; 0 if it has none.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.config.map_or(Epoch(0), |config| config.epoch)
    }

    /// Its role in its config.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        self.config?.role(self.id)
    }

    /// Whether it promised an epoch newer than that of its config, and its master may be replaced.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        !self.renewing && self.config.is_some_and(|config| self.promised > config.epoch)
    }

    /// Whether it is the master of a config that it had before its restart. It may have lost data.
    #[must_use]
    pub fn is_unconfirmed_master(&self) -> bool {
        self.role() == Some(Role::Master) && !self.confirmed
    }

    /// What the node does at present.
    #[must_use]
    pub fn state(&self) -> NodeState {
        match self.role() {
            None => NodeState::Blank,
            Some(_) if self.is_fenced() => NodeState::Fenced,
            Some(Role::Replica) => NodeState::Replica,
            Some(Role::Master) if self.confirmed => NodeState::Master,
            Some(Role::Master) => NodeState::Joining,
        }
    }

    /// The promise that the node must write to disk to promise `epoch`; `None` if it has promised that already. `renewal`
    /// says that the master stays.
    ///
    /// # Errors
    /// The epoch that the node promised before, if that one is newer, or if the node must not go on with its master.
    pub fn promise(&self, epoch: Epoch, renewal: bool) -> Result<Option<Promise>, Epoch> {
        // This master has stepped down. A proposer that does not know that must not make it the master again.
        let fenced = self.is_fenced();
        let deposed = renewal && fenced && self.role() == Some(Role::Master);
        if epoch < self.promised || epoch <= self.epoch() || deposed {
            return Err(self.promised);
        }
        // After a promise to replace the master, another node may count on this one. So it follows no master until it gets
        // the next config.
        let promise = Promise { epoch, renewing: renewal && !fenced };
        Ok((epoch > self.promised || (self.renewing && !renewal)).then_some(promise))
    }

    /// The promise that a restarted node must write to disk before it answers anybody; `None` if none is needed.
    ///
    /// If the node was about to be elected, the proposer counts on data that may be lost now. The promise of a higher epoch
    /// makes the node refuse that config, so that it must be asked again.
    #[must_use]
    pub fn restart(&self, ordinal: u16) -> Option<Promise> {
        let pending = self.config.is_some_and(|config| self.promised > config.epoch);
        let promise = Promise { epoch: self.promised.next_for(ordinal), renewing: self.renewing };
        (pending && self.promised.is_for(ordinal)).then_some(promise)
    }

    /// Whether the node must write down this config; false if it has it already.
    ///
    /// # Errors
    /// If the node promised a newer epoch, accepted another config under this one, or should go on as master without having
    /// been asked since it started.
    pub fn accept(&self, config: &ShardConfig) -> Result<bool, Unaccepted> {
        match self.config {
            _ if config.epoch < self.promised => Err(Unaccepted::Stale(self.promised)),
            Some(present) if present == config => Ok(false),
            Some(present) if present.epoch >= config.epoch => Err(Unaccepted::Conflict(present.epoch)),
            // This config was made before the master restarted, and counts on writes that may be lost now.
            _ if !self.confirmed
                && self.role() == Some(Role::Master)
                && config.master == self.id
                && config.epoch > self.promised =>
            {
                Err(Unaccepted::Unasked(Promise { epoch: config.epoch.next(), renewing: false }))
            }
            _ => Ok(true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::ClusterUid;
    use crate::shard::Member;
    use crate::slot::SlotSet;

    #[test]
    fn a_master_that_started_again_leads_only_if_it_was_asked() {
        let id = NodeId::from_bytes([1; 20]);
        let members = vec![Member { id, name: "a-0-0".to_owned(), parent: None }];
        let config = |epoch| {
            ShardConfig::new(ClusterUid("a".to_owned()), 0, Epoch(epoch), id, members.clone(), SlotSet::all())
        };
        let (old, new) = (config(1), config(17));
        let standing = |promised, confirmed| Standing {
            id,
            promised: Epoch(promised),
            renewing: false,
            config: Some(&old),
            confirmed,
        };
        assert_eq!(standing(1, true).accept(&new), Ok(true), "it leads, and goes on");
        let promise = Promise { epoch: Epoch(33), renewing: false };
        for promised in [1, 2] {
            assert_eq!(standing(promised, false).accept(&new), Err(Unaccepted::Unasked(promise)));
        }
        assert_eq!(standing(17, false).accept(&new), Ok(true), "it was asked");
    }
}
