//! An election without a quorum, because a user has given up the missing nodes (`spec.failover.onQuorumLoss`).
//!
//! Data that only the missing nodes hold is lost. If they still run somewhere out of reach, they may elect a master of
//! their own.

use crate::control::{Consent, DataState, NodeReport};
use crate::plan::reason::{Loss, Reason};
use crate::plan::step::{Action, Step};
use crate::plan::view::View;
use crate::plan::voters::{Voters, epoch_after_loss};
use crate::plan::{members, ranking};
use crate::quorum::Acknowledge;
use crate::shard::{Member, ShardConfig};

/// The next step towards a master that only the answering nodes elect.
///
/// `None` if no user asked for that, if it is not needed (`quorum`), if a node still hears the master, or if no answering
/// node has data to lead with.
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

/// The strongest acknowledgement up to `wanted` that so few nodes can keep. When there are enough nodes again, the shard
/// goes back to that of the spec.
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
