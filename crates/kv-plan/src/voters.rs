//! A shard's voters, and quorum checks on their promises.

use kv_protocol::control::{DataState, NodeReport};
use kv_protocol::lease::OnIsolation;
use kv_protocol::max_lag;
use kv_protocol::quorum::Electorate;
use kv_protocol::shard::{Member, ShardConfig};
use kv_types::id::{Epoch, NodeId};

use crate::view::{Seen, View, epoch_of};

/// The nodes whose promises count under a config.
///
/// While members or copies change, there are several electorates, and each must agree: see [`ShardConfig::overlap`].
pub(super) struct Voters<'v, 'a> {
    pub view: &'v View<'a>,
    /// The members of the config.
    pub members: Vec<&'v Member>,
    /// The members, and the former members that still vote.
    voters: Vec<&'v Member>,
    /// The responsive voters, with their reports.
    pub answering: Vec<(&'v Seen<'a>, &'a NodeReport)>,
    electorates: Vec<Electorate>,
    /// Whether the shard replicates from an external source.
    pub follows: bool,
    /// Whether the witness votes, too, in electorates of even size.
    witness: bool,
}

impl<'v, 'a> Voters<'v, 'a> {
    /// The voters of `config`.
    ///
    /// A voter that lost its volume comes back as a blank node with a new ID and without its promises. Such
    /// voters are excluded if all other voters respond. Otherwise, losing a majority of the volumes would
    /// stop the shard forever.
    pub fn of(view: &'v View<'a>, config: &'v ShardConfig, witness: bool) -> Self {
        let answers = |member: &&Member| view.node(member.id).is_some_and(|seen| seen.answers);
        let all_heard = config.voters().all(|voter| answers(&voter) || view.reborn(voter));
        let members: Vec<_> =
            config.members.iter().filter(|member| !(all_heard && view.reborn(member))).collect();
        let voters = config.voters().filter(|voter| !(all_heard && view.reborn(voter))).collect();
        let gone = |id: NodeId| all_heard && view.gone(config, id);
        let bounded =
            |voters| if view.spec.max_lag_ms().is_some() { max_lag::bounded(voters) } else { voters };
        let electorates = config.electorates().map(|voters| bounded(voters).without(gone));
        let electorates: Vec<_> = electorates.filter(|electorate| !electorate.voters.is_empty()).collect();
        let votes = |id: NodeId| electorates.iter().any(|electorate| electorate.voters.contains(&id));
        let answering = view
            .answering()
            .filter(|(_, report)| votes(report.id) && !failed_to_promise(view, config, report))
            .collect();
        let follows = config.source.is_some();
        Self { view, members, voters, answering, electorates, follows, witness }
    }

    /// The voters that can replace the master of `config` without its help, including the witness if there is one.
    pub fn without_master(view: &'v View<'a>, config: &'v ShardConfig) -> Self {
        Self::of(view, config, view.bound_ms.is_some()).except(config.master)
    }

    /// Treats the node `id` as unresponsive.
    pub fn except(mut self, id: NodeId) -> Self {
        self.answering.retain(|(_, report)| report.id != id);
        self
    }

    /// Sets whether the witness votes.
    pub fn with_witness(self, witness: bool) -> Self {
        Self { witness, ..self }
    }

    /// Whether the responsive voters that meet `condition` can elect a master. They must be a majority of every
    /// electorate, and enough of them must hold live data to guarantee that at least one voter has every
    /// acknowledged write.
    pub fn can_elect(&self, condition: impl Fn(&NodeReport) -> bool) -> bool {
        self.electorates.iter().all(|electorate| {
            let votes = |report: &NodeReport| electorate.voters.contains(&report.id) && condition(report);
            let promises = self.answering.iter().filter(|(_, report)| votes(report));
            let (mut all, mut live) = (0, 0);
            for (_, report) in promises {
                all += 1;
                live += usize::from(report.data == DataState::Live);
            }
            // If every voter responds, the best one has every acknowledged write. This must include former
            // members, since an unresponsive one may be ahead of the others' restored data.
            let complete = all == electorate.voters.len() && self.all_answer();
            all >= electorate.majority(self.witness)
                && (complete || live >= electorate.readers() || electorate.copies == 0)
        })
    }

    /// Whether the responsive voters that meet `condition` are a majority of every electorate.
    pub fn are_majority(&self, condition: impl Fn(&NodeReport) -> bool) -> bool {
        self.electorates.iter().all(|electorate| {
            let votes = |report: &NodeReport| electorate.voters.contains(&report.id) && condition(report);
            let promises = self.answering.iter().filter(|(_, report)| votes(report)).count();
            promises >= electorate.majority(self.witness)
        })
    }

    /// The number of promises needed to elect a master.
    pub fn needed(&self) -> usize {
        let needed = |electorate: &Electorate| electorate.majority(self.witness).max(electorate.readers());
        self.electorates.iter().map(needed).max().unwrap_or(1)
    }

    /// Names of the voters that do not answer, or could not write their promise to disk.
    pub fn missing(&self) -> Vec<String> {
        let counts = |member: &Member| self.answering.iter().any(|(_, report)| report.id == member.id);
        let has_disk_error = |member: &Member| {
            self.view.answering().any(|(_, report)| report.id == member.id && report.disk_error.is_some())
        };
        let named = |member: &&Member| match has_disk_error(member) {
            true => format!("{} (which cannot write to its disk)", member.name),
            false => member.name.clone(),
        };
        self.voters.iter().filter(|voter| !counts(voter)).map(named).collect()
    }

    /// Whether every voter answers.
    pub fn all_answer(&self) -> bool {
        self.missing().is_empty()
    }

    /// The responsive voters that have not promised `epoch` yet.
    pub fn without_promise(&self, epoch: Epoch) -> Vec<NodeId> {
        let behind = self.answering.iter().filter(|(_, report)| report.promised < epoch);
        behind.map(|(_, report)| report.id).collect()
    }
}

/// Whether a node failed to persist a requested promise. Such a node is treated as unresponsive.
///
/// A node that persisted its promise but cannot write data may still be elected if it has the newest data. It
/// then switches over to a node that can write, so nothing is lost.
pub(super) fn failed_to_promise(view: &View<'_>, config: &ShardConfig, report: &NodeReport) -> bool {
    let known_epoch = view.known_epoch();
    report.disk_error.is_some() && known_epoch > config.epoch && report.promised < known_epoch
}

/// Whether a majority has the shard's newest config, so that every later election knows of it.
///
/// The vote of the witness does not count here: the next operator may see no node with this config, and vote again.
pub(super) fn is_known(view: &View<'_>) -> bool {
    view.config.is_some_and(|config| {
        Voters::of(view, config, false).are_majority(|report| epoch_of(report) >= config.epoch)
    })
}

/// Whether the newest observed configuration is also the newest decided one. This holds if a majority has it,
/// or if its master holds a lease, which a majority grants only under the same configuration.
pub(super) fn is_last(view: &View<'_>) -> bool {
    let has_lease = view.config.zip(view.serving()).is_some_and(|(config, (seen, report))| {
        let fresh = seen.node.silent_ms < config.failover.lease_ms;
        let ends = config.failover.on_isolation == OnIsolation::RefuseWrites;
        report.bound && ends && fresh && epoch_of(report) == config.epoch
    });
    has_lease || is_known(view)
}

/// Names of the voters that must respond to confirm that the newest observed configuration is the latest.
/// Empty if it is confirmed.
pub(super) fn unheard(view: &View<'_>) -> Vec<String> {
    let Some(config) = view.config.filter(|_| !is_last(view)) else { return Vec::new() };
    let knows = |id| {
        view.node(id)
            .is_some_and(|seen| seen.answers && seen.report.map_or(Epoch(0), epoch_of) >= config.epoch)
    };
    config.voters().filter(|voter| !knows(voter.id)).map(|voter| voter.name.clone()).collect()
}

/// Whether enough voters are permanently lost that they could have elected a master unknown to the survivors.
pub(super) fn others_may_have_decided(view: &View<'_>, config: &ShardConfig) -> bool {
    config.electorates().any(|electorate| {
        let gone = electorate.voters.iter().filter(|&&id| view.gone(config, id)).count();
        gone >= electorate.majority(false)
    })
}

/// Whether `new` needs the witness's vote because too few nodes have promised its epoch to intersect every
/// later election quorum. The witness votes only if the number of voters is even.
pub(super) fn need_witness(view: &View<'_>, old: &ShardConfig, new: &ShardConfig) -> bool {
    let even = |electorate: Electorate| electorate.voters.len().is_multiple_of(2);
    let decided =
        |of: &ShardConfig| Voters::of(view, of, false).are_majority(|report| report.promised == new.epoch);
    let votes = old.electorates().chain(new.electorates()).any(even);
    new != old && votes && !(decided(old) && decided(new))
}

/// The next epoch in which the node with ordinal `candidate` can be master. Reuses such an epoch if nodes
/// have already started promising it.
pub(super) fn next_epoch(view: &View<'_>, config: &ShardConfig, candidate: u16) -> Epoch {
    if others_may_have_decided(view, config) {
        return epoch_after_loss(view, config, candidate);
    }
    let known = view.known_epoch();
    if known > config.epoch && known.is_for(candidate) { known } else { known.next_for(candidate) }
}

/// The next epoch for `candidate` after losing nodes that may have known newer epochs. Skips more epochs than
/// the shard could have used, so that a node that saw one of them does not mistake the new master for a stale
/// one.
pub(super) fn epoch_after_loss(view: &View<'_>, config: &ShardConfig, candidate: u16) -> Epoch {
    let known = view.known_epoch();
    let begun = known > config.epoch.skip_ahead() && known.is_for(candidate);
    if begun { known } else { known.skip_ahead().next_for(candidate) }
}
