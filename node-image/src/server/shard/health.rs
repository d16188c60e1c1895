//! Connects the health decisions of [`kv_consensus::Consensus`] to the replication link and the control commands.

use kv_consensus::{LinkAction, Progress};
use kv_protocol::health::UNUSABLE;
use kv_types::id::{Epoch, NodeId};

use super::lease::with_context;
use crate::command::CommandError;
use crate::server::Server;
use crate::warning;

impl Server {
    /// `KV PROBE`: fails if this node could not store a write, or could not acknowledge it as the master.
    pub(crate) fn check_usable(&self) -> Result<(), CommandError> {
        let is_lapsed = self.shard.consensus.lease.is_lapsed().then(|| "this master has no lease".to_owned());
        self.disk_error()
            .or(is_lapsed)
            .map_or(Ok(()), |why| Err(CommandError::text(format!("{UNUSABLE} {why}"))))
    }

    /// `KV REVOKE`: stops renewing the lease of the master of `epoch`.
    pub(crate) fn revoke_lease(&mut self, epoch: Epoch) -> Result<(), CommandError> {
        let revoked = self.step_consensus(|consensus, cx| consensus.revoke(cx, epoch));
        revoked.map_err(|error| CommandError::text(error.to_string()))?;
        self.share_revocation();
        warning!("The master is failing its health checks: no longer renewing its lease");
        Ok(())
    }

    /// Tells the heartbeat threads whether the master's lease is revoked.
    fn share_revocation(&self) {
        let revoked = self.query_consensus(|consensus, cx| consensus.revoked(cx));
        self.shared.heartbeats.with(|heartbeats| heartbeats.set_revoked(revoked));
    }

    /// Called periodically.
    pub(in crate::server) fn tick_health(&mut self) {
        let (consensus, history) = (&mut self.shard.consensus, self.log.history());
        with_context(&self.routing, self.replication.link(), &self.shared.heartbeats, |cx| {
            consensus.tick_health(cx, &history.replid, history.offset());
        });
        self.share_revocation();
        let bytes = self.stats.input_bytes + self.stats.output_bytes + self.stats.replication_bytes;
        self.shared.heartbeats.activity.strain.on_traffic(bytes);
    }

    /// Compares this replica's progress with the latest report of the node `id`, and repairs a stalled link.
    pub(super) fn check_progress(&mut self, id: NodeId) {
        let link = self.replication.link().and_then(|link| Some((link.parent?, link.state())));
        let Some((upstream, link)) = link else { return };
        let offset = self.log.offset();
        let own = Progress { upstream, link, offset, lag_ms: self.replication.lag_ms(offset) };
        match self.step_consensus(|consensus, cx| consensus.on_progress(cx, id, own)) {
            // A new connection does not help a node that is waiting for its own disk.
            Some(LinkAction::Reconnect) if !self.storage.throttles_streams() => {
                warning!("Replication is making no progress, although the upstream responds: reconnecting");
                self.drop_link();
            }
            Some(LinkAction::Reattach) => self.follow_configured_parent(),
            Some(LinkAction::Reconnect) | None => return,
        }
        self.attach_now();
    }
}
