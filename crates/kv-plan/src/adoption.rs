//! Replication from a running Redis or Valkey server (`spec.source`) until the cutover.
//!
//! The shard's master replicates from the source, and its replicas from the master. The user requests the
//! cutover by removing `spec.source`. Until then, no node has data that the source lacks, so any node can
//! take over as master. After the cutover, the master writes its first barrier, so a node with a non-zero
//! `write_epoch` has data of its own.

use kv_protocol::backup::orders::is_shard_restore;
use kv_protocol::control::{LinkState, NodeReport};
use kv_protocol::shard::ShardConfig;
use kv_types::id::Epoch;
use kv_types::source::{Following, Source, Sources};

use crate::reason::{Change, Reason};
use crate::step::{Action, Step};
use crate::view::{Seen, View, is_following};

/// Maximum lag in bytes at which the source's writers are paused. Small enough to catch up almost
/// immediately.
const MAX_LAG: u64 = 1 << 20;

/// Returns a reason not to bootstrap the shard if its volumes contain data that the source's data would
/// overwrite.
pub(super) fn would_lose(founders: &[(&Seen<'_>, &NodeReport)], source: &Source) -> Option<Reason> {
    let holds = |report: &NodeReport| report.keys > 0 || report.write_epoch > Epoch(0);
    let full = founders.iter().filter(|(_, report)| holds(report));
    let nodes: Vec<_> = full.map(|(seen, _)| seen.node.name.clone()).collect();
    (!nodes.is_empty()).then(|| Reason::SourceRefused { of: source.to_string(), nodes })
}

/// The source for the shard's next configuration.
///
/// `None` once the user has removed `spec.source` and all of the source's data has arrived. All shards cut
/// over together, so that clients find all slots on the same side.
pub(super) fn source(view: &View<'_>, all: &[View<'_>], config: &ShardConfig) -> Option<Source> {
    let present = config.source.as_ref()?;
    let all = cut_over_together(view, all, present);
    match view.spec.source_of(view.index) {
        Some(wanted) => Some(wanted.clone()),
        None if view.spec.source.is_none() && every_follower(all, |_, link| link.complete) => None,
        None => Some(present.clone()),
    }
}

/// The shards that must be ready before this one cuts over. A restored shard waits for no other, since the others
/// may have lost their data too.
fn cut_over_together<'a, 'b>(view: &'a View<'b>, all: &'a [View<'b>], source: &Source) -> &'a [View<'b>] {
    if is_shard_restore(source) { std::slice::from_ref(view) } else { all }
}

/// Whether every master that replicates from an external source is responsive and meets `condition`.
fn every_follower(all: &[View<'_>], condition: impl Fn(&NodeReport, &Following) -> bool) -> bool {
    all.iter().filter(|view| view.index < view.spec.shards).all(|view| {
        let Some(config) = view.config else { return false };
        let master = view.node(config.master).filter(|seen| seen.answers).and_then(|seen| seen.report);
        config.source.is_none()
            || master.is_some_and(|master| master.source.as_ref().is_some_and(|link| condition(master, link)))
    })
}

/// The change of source between two configs; `None` if there is none.
pub(super) fn change(old: &ShardConfig, new: &ShardConfig) -> Option<Change> {
    match (&old.source, &new.source) {
        (Some(old), None) => Some(Change::CutsOver { source: old.to_string() }),
        (old, Some(new)) if old.as_ref() != Some(new) => Some(Change::Follows { source: new.to_string() }),
        _ => None,
    }
}

/// The next step of a shard that replicates from an external source; `None` for other shards.
pub(super) fn next(
    view: &View<'_>,
    all: &[View<'_>],
    config: &ShardConfig,
    master: &NodeReport,
) -> Option<Step> {
    let source = config.source.as_ref()?;
    let (name, all) = (source.to_string(), cut_over_together(view, all, source));
    let link = master.source.clone().unwrap_or_default();
    if !is_following(master) {
        let copying = master.link.as_ref().is_some_and(|link| link.state == LinkState::Syncing);
        return Some(Step::Wait(match link.problem {
            Some(problem) if !copying => Reason::SourceFails { of: name, problem },
            _ if copying => Reason::CopiesSource { of: name },
            _ => Reason::ConnectsSource { of: name },
        }));
    }
    if view.spec.source.is_some() {
        return Some(Step::Wait(match link.problem {
            Some(problem) => Reason::FollowsSourceBut { of: name, problem },
            None => Reason::FollowsSource { of: name },
        }));
    }
    // Do not pause the writers of one source master until all other shards are ready for the cutover.
    let near = |other: &NodeReport, link: &Following| {
        let ready = is_following(other) && link.problem.is_none();
        other.id == master.id || link.complete || ready && link.lag_bytes.is_some_and(|bytes| bytes < MAX_LAG)
    };
    if !link.cutting_over && !every_follower(all, near) {
        return Some(Step::Wait(match link.problem {
            Some(problem) => Reason::CutOverFails { of: name, problem },
            None => Reason::AwaitsOtherSources { of: name },
        }));
    }
    Some(cut_over(config, master, link, name))
}

fn cut_over(config: &ShardConfig, master: &NodeReport, link: Following, of: String) -> Step {
    if link.cutting_over {
        return Step::Wait(match link.problem {
            None => Reason::CuttingOver { of },
            Some(problem) => Reason::CutOverFails { of, problem },
        });
    }
    match (link.problem, link.lag_bytes) {
        (_, Some(MAX_LAG..)) => Step::Wait(Reason::SourceAhead { of }),
        // The user may solve the problem at the source at any time, so the cut-over is tried again in each pass.
        (Some(problem), _) => Step::Do(
            Action::CutOver { master: master.id, epoch: config.epoch },
            Reason::CutOverFails { of, problem },
        ),
        (None, Some(_)) => {
            Step::Do(Action::CutOver { master: master.id, epoch: config.epoch }, Reason::CuttingOver { of })
        }
        (None, None) => Step::Wait(Reason::ConnectsSource { of }),
    }
}

/// Whether a source is specified for shards that have data of their own. Such a source is rejected, because
/// replicating from it would overwrite their data.
pub(super) fn is_refused<'a>(
    wanted: Option<&Sources>,
    mut configs: impl Iterator<Item = &'a ShardConfig>,
) -> bool {
    wanted.is_some() && configs.any(|config| config.source.is_none())
}

/// Whether a reason describes the replication from a source, or the cutover.
pub(super) fn is_about_source(reason: &Reason) -> bool {
    matches!(
        reason,
        Reason::ConnectsSource { .. }
            | Reason::CopiesSource { .. }
            | Reason::SourceFails { .. }
            | Reason::FollowsSource { .. }
            | Reason::FollowsSourceBut { .. }
            | Reason::SourceAhead { .. }
            | Reason::CuttingOver { .. }
            | Reason::CutOverFails { .. }
    )
}
