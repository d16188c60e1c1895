//! What a node can prove about its master when it succeeds that master. See [`kv_protocol::terms`].

use kv_protocol::terms::Predecessor;
use kv_types::id::Epoch;
use kv_types::policy::OnIsolation;

use crate::Context;

/// The predecessor of the term that this node starts if it becomes the master now. Call this before accepting the
/// configuration. `write_epoch` and `offset` describe the node's data.
///
/// If the election is decided while the master's release of its lease is in effect, the master cannot get another
/// lease, and has acknowledged no write beyond the offset in the release.
#[must_use]
pub fn predecessor(cx: Context<'_>, write_epoch: Epoch, offset: u64) -> Option<Predecessor> {
    let config = cx.standing.config?;
    // Offsets are comparable only within one master's stream.
    let drained = write_epoch == config.epoch
        && config.failover.on_isolation == OnIsolation::RefuseWrites
        && cx.heartbeats.final_offset(cx.now).is_some_and(|last| offset >= last);
    Some(Predecessor::of(config, drained))
}

#[cfg(test)]
mod tests {
    use kv_protocol::heartbeat::Addition;
    use kv_protocol::shard::ShardConfig;
    use kv_protocol::standing::Standing;
    use kv_types::id::NodeId;
    use kv_types::policy::Failover;

    use super::*;
    use crate::HeartbeatState;

    #[test]
    fn only_a_recent_release_proves_that_the_stream_is_drained() {
        use Addition::{Offset, Release};
        use OnIsolation::{KeepWriting, RefuseWrites};
        let [id, master] = [1, 2].map(|n| NodeId::from_bytes([n; 20]));
        let lease_ms = Failover::default().lease_ms;
        for (addition, age_ms, write_epoch, on_isolation, expected) in [
            (Release(100), lease_ms - 1, 7, RefuseWrites, true),
            (Release(100), lease_ms, 7, RefuseWrites, false),
            (Release(101), 0, 7, RefuseWrites, false),
            (Release(100), 0, 6, RefuseWrites, false),
            (Release(100), 0, 7, KeepWriting, false),
            (Offset(100), 0, 7, RefuseWrites, false),
        ] {
            let failover = Failover { on_isolation, ..Failover::default() };
            let config = ShardConfig { epoch: Epoch(7), master, failover, ..ShardConfig::default() };
            let standing =
                Standing { id, promised: Epoch(8), renewing: false, config: Some(&config), confirmed: true };
            let mut heartbeats = HeartbeatState::default();
            heartbeats.publish(standing);
            heartbeats.on_addition((Epoch(7), master), addition, 1000);
            let cx = Context { now: 1000 + age_ms, standing, stream: None, heartbeats: &heartbeats };
            let drained = predecessor(cx, Epoch(write_epoch), 100).map(|before| before.drained);
            assert_eq!(drained, Some(expected), "{addition:?} {age_ms} {write_epoch} {on_isolation:?}");

            assert!(!heartbeats.reply(None, true, None, 1000).revoked);
            assert_eq!(heartbeats.final_offset(1000), None, "the master may have resumed");
        }
    }
}
