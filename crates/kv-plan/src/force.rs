//! Forced failover: an election without a quorum, after the user has written off the missing nodes
//! (`spec.failover.onQuorumLoss`).
//!
//! Data held only by the missing nodes is lost. If they are still running behind a network partition, they
//! may elect their own master.

use kv_protocol::control::{Consent, DataState, NodeReport};
use kv_protocol::quorum::Acknowledge;
use kv_protocol::shard::{Member, ShardConfig};

use crate::reason::{Loss, Reason};
use crate::step::{Action, Step};
use crate::view::View;
use crate::voters::{Voters, epoch_after_loss};
use crate::{members, ranking};

/// The next step in electing a master among only the responsive nodes.
///
/// Returns `None` if the user has not requested it, there is a `quorum`, a node still hears from the master,
/// or no responsive node has usable data.
pub(super) fn force(view: &View<'_>, config: &ShardConfig, loss: &Loss, quorum: bool) -> Option<Step> {
    if quorum || view.forced != Some(config.epoch) {
        return None;
    }
    let answering = ranking::ranked(&Voters::of(view, config, false));
    let (best, report) = *answering.iter().rfind(|(_, report)| report.data >= DataState::Restored)?;
    let lets_go = |report: &NodeReport| loss.is_certain() || !report.bound;
    if !answering.iter().all(|(_, report)| lets_go(report)) {
        return None;
    }
    let answers = |member: &&Member| answering.iter().any(|(_, report)| report.id == member.id);
    let reason = Reason::Forcing {
        loss: loss.clone(),
        master: best.node.name.clone(),
        given_up: config
            .voters()
            .filter(|member| !answers(member))
            .map(|member| member.name.clone())
            .collect(),
    };
    let epoch = epoch_after_loss(view, config, best.node.ordinal);
    let behind: Vec<_> =
        answering.iter().filter(|(_, other)| other.promised < epoch).map(|(_, o)| o.id).collect();
    if !behind.is_empty() {
        let consent = if loss.is_certain() { Consent::Ended } else { Consent::IfSilent };
        return Some(Step::Do(Action::Prepare { epoch, nodes: behind, consent }, reason));
    }
    let promised = answering.iter().filter(|(_, report)| report.promised == epoch);
    let members = members::sorted(promised.map(|(_, report)| members::member(report)).collect());
    let acknowledge = affordable(config.acknowledge, members.len());
    let then = members.iter().map(|member| member.id).filter(|id| *id != report.id).collect();
    let mut config = ShardConfig {
        epoch,
        master: report.id,
        acknowledge,
        overlap: Vec::new(),
        former: Vec::new(),
        ..view.claims.settle(config)
    };
    config.members = members::with_parents(view, &config, report.id, members);
    Some(Step::Do(Action::Accept { config: Box::new(config), first: report.id, then }, reason))
}

/// The strongest acknowledgement mode, up to `wanted`, that `nodes` nodes can sustain. The shard returns to
/// the specified mode once it has enough nodes again.
fn affordable(wanted: Acknowledge, nodes: usize) -> Acknowledge {
    match wanted {
        Acknowledge::Quorum { copies, .. } if usize::from(copies) <= nodes => wanted,
        Acknowledge::Quorum { timeout_ms, .. } if nodes > 1 => {
            Acknowledge::Quorum { copies: u16::try_from(nodes).unwrap_or(u16::MAX), timeout_ms }
        }
        Acknowledge::Quorum { .. } => Acknowledge::Async,
        other => other,
    }
}
