//! Determines which slots a shard really owns when its newest configuration may have been lost.
//!
//! If enough nodes are permanently lost, the survivors may have only a stale configuration. Since then, some
//! of its slots may have been migrated away, and incoming migrations may have completed. Both can be inferred
//! from the other shards' configurations.

use kv_protocol::shard::ShardConfig;
use kv_types::slot::SlotSet;

use crate::free::Free;
use crate::view::{Claims, View};
use crate::voters::{self, is_last, others_may_have_decided};

/// Computes the claims of each shard whose configuration may be stale. `all` must be the whole cluster. A
/// node that plans without an operator sees only its own shard, and never changes slots.
pub(super) fn find(all: &mut [View<'_>]) {
    if !all.iter().any(may_be_old) {
        return;
    }
    let (mut seen, mut twice) = (SlotSet::default(), SlotSet::default());
    for config in all.iter().filter_map(|view| view.config) {
        twice = twice.union(&seen.clone().intersection(&config.slots));
        seen = seen.union(&config.slots);
    }
    let free = Free::of(all).slots;
    let claims: Vec<_> = all.iter().map(|view| claims(view, all, &twice, &free)).collect();
    all.iter_mut().zip(claims).for_each(|(view, claims)| view.claims = claims);
}

/// Whether the surviving nodes may have only a stale configuration.
fn may_be_old(view: &View<'_>) -> bool {
    let lost =
        |config: &ShardConfig| view.forced == Some(config.epoch) || others_may_have_decided(view, config);
    view.config.is_some_and(lost)
}

/// Whether the shard is certain to own the slots in its configuration.
fn is_sure(view: &View<'_>) -> bool {
    is_last(view) && (serves(view) || !may_be_old(view))
}

fn serves(view: &View<'_>) -> bool {
    view.serving().is_some()
}

/// Names of the nodes that must answer before it is certain which slots a shard has.
fn awaited(view: &View<'_>) -> Vec<String> {
    let unheard = voters::unheard(view);
    let master = || view.config.map(|config| view.name_of(config, config.master));
    if unheard.is_empty() { master().into_iter().collect() } else { unheard }
}

/// Compares one shard's slots with the other shards' claims. `twice` are the slots claimed by several shards,
/// and `free` those claimed by none.
fn claims(view: &View<'_>, all: &[View<'_>], twice: &SlotSet, free: &SlotSet) -> Claims {
    let mut claims = Claims::default();
    let Some(config) = view.config.filter(|_| may_be_old(view)) else { return claims };
    let others = || all.iter().filter(|other| other.index != view.index);
    // If two non-serving shards may both have stale configurations, the one with the lower index proceeds as
    // if its own were current.
    let is_lost = |other: &View<'_>| may_be_old(other) && !serves(other);
    let comes_first = |other: &View<'_>| is_lost(other) && other.index < view.index;
    let comes_later = |other: &View<'_>| is_lost(other) && other.index > view.index;
    // A forced failover should not wait for all voters of the other shards, so their masters' reports are
    // enough.
    let is_overridden_by = |other: &View<'_>| view.forced == Some(config.epoch) && serves(other);
    if !config.left.is_disjoint(free) {
        let is_known = |other: &&View<'_>| is_sure(other) || comes_later(other) || is_overridden_by(other);
        let doubtful: Vec<_> = others().filter(|other| !is_known(other)).collect();
        if doubtful.is_empty() {
            claims.free = free.clone();
        } else if others().all(|other| other.config.is_some()) {
            // Wait, because continuing without these slots would leave them unowned. If a shard were still to
            // be bootstrapped, it would pick them up.
            claims.unheard.extend(doubtful.into_iter().flat_map(awaited));
        }
    }
    if config.slots.is_disjoint(twice) {
        return claims;
    }
    for (other, slots) in others().filter_map(|other| Some((other, &other.config?.slots))) {
        if slots.is_disjoint(&config.slots) || !is_sure(other) && comes_later(other) {
            continue;
        }
        if is_sure(other) || comes_first(other) || is_overridden_by(other) {
            claims.elsewhere = claims.elsewhere.union(slots);
        } else {
            claims.unheard.extend(voters::unheard(other));
        }
    }
    claims
}
