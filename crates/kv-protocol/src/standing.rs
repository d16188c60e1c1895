//! The acceptor rules: what a node may promise and accept, given what it has promised and accepted before.

use kv_types::id::{Epoch, NodeId};

use crate::control::NodeState;
use crate::shard::{Role, ShardConfig};

/// A node's promises and accepted configuration. The node persists them before replying.
#[derive(Clone, Copy, Debug)]
pub struct Standing<'a> {
    /// The node.
    pub id: NodeId,
    /// The highest epoch that the node promised or accepted.
    pub promised: Epoch,
    /// Whether the node's last promise was for a config with the same master.
    pub renewing: bool,
    /// The config that the node accepted last.
    pub config: Option<&'a ShardConfig>,
    /// Whether the node accepted a config since the process started.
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

/// Why a node rejects a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unaccepted {
    /// The node promised this newer epoch.
    Stale(Epoch),
    /// The node has already accepted a different configuration, with this epoch.
    Conflict(Epoch),
    /// The configuration would keep a restarted master in place without its promise. The node persists this
    /// higher promise to force a new election.
    Unasked(Promise),
}

impl Standing<'_> {
    /// The epoch of the node's configuration, or 0 if it has none.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.config.map_or(Epoch(0), |config| config.epoch)
    }

    /// The node's role in its configuration.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        self.config?.role(self.id)
    }

    /// Whether the node has promised a newer epoch in which the master may be replaced.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        !self.renewing && self.config.is_some_and(|config| self.promised > config.epoch)
    }

    /// Whether the node is master only according to a configuration from before its restart. It may have lost
    /// data.
    #[must_use]
    pub fn is_unconfirmed_master(&self) -> bool {
        self.role() == Some(Role::Master) && !self.confirmed
    }

    /// The node's current state.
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

    /// Returns the promise to persist for `epoch`, or `None` if it has already been made. `renewal` means
    /// that the master stays the same.
    ///
    /// # Errors
    /// The previously promised epoch, if `epoch` is stale or the renewal is for a master that has stepped
    /// down.
    pub fn promise(&self, epoch: Epoch, renewal: bool) -> Result<Option<Promise>, Epoch> {
        // A master that has stepped down must not be reinstated by a proposer that is unaware of this.
        let fenced = self.is_fenced();
        let deposed = renewal && fenced && self.role() == Some(Role::Master);
        if epoch < self.promised || epoch <= self.epoch() || deposed {
            return Err(self.promised);
        }
        // Another candidate may be relying on an earlier promise to replace the master, so a fenced node
        // stays fenced until it receives the next configuration.
        let promise = Promise { epoch, renewing: renewal && !fenced };
        Ok((epoch > self.promised || (self.renewing && !renewal)).then_some(promise))
    }

    /// The promise that a restarted node must persist before replying to anyone, if one is needed.
    ///
    /// If the node was about to be elected, the proposer is relying on data that may now be lost. Promising a
    /// higher epoch makes the node reject that configuration, which forces a new election.
    #[must_use]
    pub fn restart(&self, ordinal: u16) -> Option<Promise> {
        let pending = self.config.is_some_and(|config| self.promised > config.epoch);
        let promise = Promise { epoch: self.promised.next_for(ordinal), renewing: self.renewing };
        (pending && self.promised.is_for(ordinal)).then_some(promise)
    }

    /// Returns true if the node must persist `config`, and false if it already has it.
    ///
    /// # Errors
    /// If the node has promised a newer epoch, has accepted a different configuration for this epoch, or
    /// would remain master after a restart without having promised the epoch.
    pub fn accept(&self, config: &ShardConfig) -> Result<bool, Unaccepted> {
        match self.config {
            _ if config.epoch < self.promised => Err(Unaccepted::Stale(self.promised)),
            Some(present) if present == config => Ok(false),
            Some(present) if present.epoch >= config.epoch => Err(Unaccepted::Conflict(present.epoch)),
            // This configuration predates the master's restart, and relies on writes that may have been lost.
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
    use kv_types::id::ClusterUid;
    use kv_types::slot::SlotSet;

    use super::*;
    use crate::shard::Member;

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
