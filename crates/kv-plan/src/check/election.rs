//! Safety rules for choosing a master: at bootstrap, in a failover, and in a forced failover.

use kv_protocol::control::{DataState, NodeReport};
use kv_protocol::quorum::Acknowledge;
use kv_protocol::shard::{Member, ShardConfig};
use kv_types::id::{Epoch, NodeId};

use super::Rules;
use super::facts::Facts;

pub(super) fn check_founding(facts: &Facts<'_>, config: &ShardConfig, rules: &mut Rules) {
    // The witness never voted for a master of this shard, and its volumes are as new as its workload.
    let is_new = facts.shard.is_some_and(|shard| shard.is_new && shard.witness.is_none());
    let all = (0..=facts.spec.replicas_per_shard).all(|ordinal| {
        facts.heard().any(|(node, report)| node.ordinal == ordinal && report.config.is_none())
    });
    rules.must(all || is_new, "bootstrap requires that all nodes respond and none has a configuration");
    let copies = usize::from(config.acknowledge.copies());
    rules.must(config.members.len() >= copies.max(1), "bootstrap requires at least as many nodes as copies");
    let there = facts.shard.map(|shard| shard.nodes.as_slice()).unwrap_or_default();
    let there: Vec<_> = there.iter().filter(|node| !is_new || node.report.is_some()).collect();
    rules.must(there.len() == facts.heard().count(), "bootstrap requires that every existing node responds");
    let max = facts.heard().map(|(_, report)| (report.data, report.write_epoch, report.offset)).max();
    let master = facts.heard_from(config.master).map(|(_, r)| (r.data, r.write_epoch, r.offset));
    rules.must(master == max, "the node with the most data must be the first master");
    let earlier = facts.shard.and_then(|shard| shard.witness).filter(|vote| vote.master != config.master);
    let may_serve = earlier.is_some_and(|vote| {
        facts.heard_from(vote.master).is_some_and(|(_, report)| report.promised <= vote.epoch)
    });
    rules.must(!may_serve, "the master of an earlier bootstrap attempt must have promised a newer epoch");
}

pub(super) fn check_election(
    facts: &Facts<'_>,
    old: &ShardConfig,
    config: &ShardConfig,
    master: &NodeReport,
    rules: &mut Rules,
) {
    let (total, mut answering) = facts.voters(old);
    // A node that could not persist its promise for this epoch cannot become master, regardless of its data.
    answering.retain(|report| report.disk_error.is_none() || report.promised >= config.epoch);
    // Nor can a master whose lease was revoked, unless this election reinstates it.
    answering.retain(|report| report.id != old.master || report.id == master.id || !facts.is_revoked());
    let votes_still = |voter: &Member| config.voters().any(|kept| kept.id == voter.id);
    let forced = facts.shard.and_then(|shard| shard.forced) == Some(old.epoch);
    let gives_up = forced && !old.voters().all(votes_still);
    if total == 0 {
        let all = (0..=facts.spec.replicas_per_shard)
            .all(|ordinal| facts.heard().any(|(node, _)| node.ordinal == ordinal));
        if all || !gives_up {
            return rules.must(all, "bootstrapping again requires that all nodes respond");
        }
    }
    let lets_go = |report: &NodeReport| !report.bound || facts.has_ended();
    if gives_up {
        return check_forced(facts, old, config, master, rules);
    }
    check_copies(facts, old, config, total, rules);
    let gave = |report: &&&NodeReport| report.promised == config.epoch && lets_go(report);
    let promises = answering.iter().filter(gave).count();
    let bound = match facts.shard.map_or(Some(0), |shard| shard.bound_ms) {
        None => true,
        Some(bound) => {
            let released = facts.shard.is_some_and(|shard| shard.bound_to == Some(old.master));
            bound > 0 && !(facts.has_ended() && released)
        }
    };
    let even = usize::from(total % 2 == 0);
    let witness = if bound { 0 } else { even };
    rules.must(
        2 * (promises + witness) > total + even,
        format!("a majority must promise; got {promises} of {total} members"),
    );
    let votes = old.electorates().any(|electorate| electorate.voters.contains(&master.id));
    rules.must(master.promised == config.epoch && votes, "the new master must be a voter that has promised");
    // An unresponsive former member may also have more data.
    let known = |former: &Member| facts.heard_from(former.id).is_some() || facts.replaced(former);
    let all_answer = answering.len() == total && old.former.iter().all(known);
    let of_source = old.source.is_some() && master.write_epoch == Epoch(0);
    let position = (master.write_epoch, master.offset);
    let stop = facts.spec.stops.get(&old.shard).filter(|stop| stop.master == old.master);
    let has_returned =
        stop.is_some_and(|stop| stop.master == master.id && position >= (stop.epoch, stop.offset));
    let outranks_live = has_returned && answering.iter().any(|other| other.data == DataState::Live);
    rules.must(
        master.data == DataState::Live || all_answer || of_source || outranks_live,
        "a node with restored data may be elected only if all voters respond",
    );
    let is_behind = stop.is_some_and(|stop| stop.is_persistent && position < (stop.epoch, stop.offset));
    let is_away =
        old.member(old.master).is_some_and(|old| facts.heard_from(old.id).is_none() && !facts.replaced(old));
    rules.must(
        !is_behind || !is_away || old.holds_replies(),
        "no replica may replace a stopped master whose volume has more data",
    );
    for other in answering {
        // A node with restored data is elected only if all voters respond (see above). Its data may then be
        // newer than other nodes' live data.
        let trust = |report: &NodeReport| report.data.min(DataState::Restored);
        rules.must(
            trust(other) <= trust(master) || has_returned,
            "no member may have more trustworthy data than the new master",
        );
        // The offset is meaningless for a node that was in a full resync when its upstream was lost.
        let comparable = other.data >= DataState::Restored && (all_answer || other.data == master.data);
        let same_history = other.replid == master.replid && comparable;
        rules.must(
            of_source || !same_history || other.offset <= master.offset,
            "no member may be ahead of the new master in the same history",
        );
    }
}

/// Checks a forced failover, in which the responsive nodes continue without the others.
fn check_forced(
    facts: &Facts<'_>,
    old: &ShardConfig,
    config: &ShardConfig,
    master: &NodeReport,
    rules: &mut Rules,
) {
    let answering: Vec<_> = old
        .voters()
        .filter_map(|voter| facts.heard_from(voter.id))
        .map(|(_, report)| report)
        .filter(|report| report.disk_error.is_none() || report.promised >= config.epoch)
        .collect();
    let lets_go = |report: &NodeReport| !report.bound || facts.has_ended();
    let promised = |report: &&&NodeReport| report.promised == config.epoch && lets_go(report);
    rules.must(
        answering.iter().all(|report| promised(&report)),
        "all responsive nodes must have promised and no longer hear from the master",
    );
    let same = config.members.len() == answering.len()
        && answering.iter().all(|report| config.member(report.id).is_some());
    rules.must(same && config.overlap.is_empty(), "the new members must be exactly the responsive nodes");
    rules.must(master.data >= DataState::Restored, "a forced failover must not promote an empty node");
    let copies = usize::from(config.acknowledge.copies());
    let kept = copies <= config.members.len() || !matches!(config.acknowledge, Acknowledge::Quorum { .. });
    rules.must(kept, "the number of copies must not exceed the number of nodes");
    for other in answering.iter().filter(|other| other.replid == master.replid && other.data == master.data) {
        rules.must(
            other.offset <= master.offset,
            "no member may be ahead of the new master in the same history",
        );
    }
}

/// Checks that the election quorum intersects every write quorum.
fn check_copies(facts: &Facts<'_>, old: &ShardConfig, config: &ShardConfig, total: usize, rules: &mut Rules) {
    let members: Vec<NodeId> = old.members.iter().map(|member| member.id).collect();
    let own = old.acknowledge.holds_replies().then(|| (members, usize::from(old.acknowledge.copies())));
    let before = old.overlap.iter().filter(|overlap| overlap.copies > 0);
    let before = before.map(|overlap| (overlap.voters.clone(), usize::from(overlap.copies)));
    for (voters, copies) in own.into_iter().chain(before) {
        let promised: Vec<_> = voters
            .iter()
            .filter_map(|id| facts.heard_from(*id))
            .filter(|(_, report)| report.promised == config.epoch)
            .collect();
        let live = promised.iter().filter(|(_, report)| report.data == DataState::Live).count();
        // Voters that were replaced by blank nodes have lost their data, so promises from all other voters are enough.
        let gone = |id: &NodeId| old.voters().any(|voter| voter.id == *id && facts.replaced(voter));
        let left = voters.iter().filter(|id| !gone(id)).count();
        let known = |former: &Member| facts.heard_from(former.id).is_some() || facts.replaced(former);
        let everybody = promised.len() >= left.min(total.max(1)) && old.former.iter().all(known);
        rules.must(
            everybody || live + copies > voters.len(),
            format!(
                "only {live} of {} voters promised with live data, but writes have {copies} copies",
                voters.len()
            ),
        );
    }
    let changed = config.acknowledge != old.acknowledge || config.overlap != old.overlap;
    rules.must(!changed, "an election must not change the acknowledgement settings");
}
