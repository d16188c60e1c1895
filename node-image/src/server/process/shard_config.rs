//! Accepts a new shard configuration, which affects nearly every component.

use kv_protocol::control::NodeState;
use kv_protocol::shard::ShardConfig;
use kv_types::id::NodeId;

use crate::command::CommandError;
use crate::peers::clock_ms;
use crate::server::Server;
use crate::{notice, warning};

impl Server {
    /// `KV ACCEPT`: persists a configuration and assumes its role. Call this inside [`Server::without_grants`].
    pub(crate) fn accept_config(&mut self, config: ShardConfig) -> Result<(), CommandError> {
        let (epoch, master) = (config.epoch, config.master);
        let before = self.routing.config().map(|config| config.master);
        let was_master = self.routing.state() == NodeState::Master;
        let failover = self.routing.config().map(|config| config.failover);
        let (write_epoch, offset) = (self.routing.write_epoch(), self.log.offset());
        let predecessor = self.query_consensus(|_, cx| kv_consensus::predecessor(cx, write_epoch, offset));
        let had_no_successor = self.query_consensus(|consensus, cx| consensus.lease.rules_out_successor(cx));
        self.check_cut_over(&config)?;
        self.hold_replies();
        self.shard.moves.check_transfers(&self.routing, &config)?;
        if self.routing.accept(config)? {
            notice!("Accepted config for epoch {epoch}");
            if before != Some(master) {
                // Close the link even if the upstream is unchanged, because it may still be sending the old
                // master's stream.
                self.drop_link();
                if before.is_some() {
                    self.shard.consensus.candidacy.on_new_master(clock_ms());
                }
                if before == Some(self.routing.id()) {
                    self.connections.passages.note_demotion(self.clock.instant);
                }
            }
            self.shard.record_term_change(
                &self.keyspace,
                &self.log,
                &self.routing,
                had_no_successor,
                predecessor,
                self.clock,
            );
            self.take_role(was_master, failover);
            self.tick_sentinel();
        }
        Ok(())
    }

    /// Steps down if the latest report of the node `id` shows that it has replaced this master. An unhealthy master
    /// may be unable to receive the new configuration, even from its own election thread.
    pub(in crate::server) fn follow_successor(&mut self, id: NodeId) {
        let Some(config) = self.query_consensus(|consensus, cx| consensus.successor_config(cx, id).cloned())
        else {
            return;
        };
        notice!("This master was replaced in epoch {}", config.epoch);
        let accepted = self.without_grants(|server| server.accept_config(config));
        if accepted.is_err()
            && self.routing.state() == NodeState::Master
            && let Some(error) = self.routing.disk_error()
        {
            // Otherwise this node would claim to be the master forever, and its clients would stay connected.
            warning!("This master was replaced, but cannot store its new role ({error}): exiting");
            crate::log::flush();
            std::process::exit(1);
        }
    }
}
