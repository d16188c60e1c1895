//! Decides which nodes have tiering enabled. Performs no I/O.
//!
//! Tiering is controlled by runtime directives, so the pod spec is the same with or without it. A node
//! persists these directives for its next start, and refuses to disable tiering while its data does not fit
//! in memory. That error tells a new engine that tiering is still active after its removal from the spec.

use std::collections::{BTreeMap, BTreeSet};

use kv_api::TIERING;
use kv_plan::spec::PlannerSpec;
use kv_plan::{Action, Observed, Problem};
use kv_protocol::control::{NodeReport, NodeState};
use kv_types::directive::parse_memory;
use kv_types::id::NodeId;

use super::act::MAXMEMORY;
use crate::provider::MemoryLimits;

const VOLUME_SIZE: &str = "kv-tiering-volume-size";

/// Tiering is disabled once the data fits in this percentage of `maxmemory`. The rest is headroom for writes
/// while cold values are loaded back.
const SHARE: u64 = 90;

/// Estimated memory per key with a cold value. Assumes short keys, because reports do not include key
/// lengths.
const KEY_BYTES: u64 = 40;

const MI: u64 = 1 << 20;

/// The engine's tiering state.
#[derive(Debug, Default)]
pub(super) struct Tiering {
    is_on: bool,
    /// Whether tiering is requested and all nodes support it.
    relieves_memory: bool,
    /// A node that is too old for tiering.
    old: Option<String>,
    /// Volume size in bytes, by node name.
    pub volumes: BTreeMap<String, u64>,
    /// Responsive nodes that have neither applied nor rejected their directives.
    pub awaited: BTreeSet<NodeId>,
}

/// Whether the node's release supports the tiering directives. An older node would reject the whole set of
/// directives.
fn is_able(report: &NodeReport) -> bool {
    !report.version.starts_with("0.1.")
}

fn reports(observed: &Observed) -> impl Iterator<Item = &NodeReport> {
    let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
    nodes.filter_map(|node| node.report.as_ref()).filter(|report| report.uid == observed.uid)
}

impl Tiering {
    /// Whether tiering is enabled.
    pub const fn is_on(&self) -> bool {
        self.is_on
    }

    /// Records the observed nodes and returns the memory that a node needs. `bytes` and `keys` are the
    /// maximums over all shards.
    pub fn needed_memory(&mut self, spec: &PlannerSpec, observed: &Observed, bytes: u64, keys: u64) -> u64 {
        if !spec.config.contains_key(TIERING) {
            (self.old, self.relieves_memory) = (None, false);
            return bytes;
        }
        let old = reports(observed).filter(|report| !is_able(report)).map(|report| &report.name).min();
        let answers = reports(observed).count();
        // A restarting node may come back with the same old release.
        if old.is_some() || answers == observed.shards.iter().map(|shard| shard.nodes.len()).sum::<usize>() {
            self.old = old.cloned();
        }
        // Tiering cannot be enabled on stopped nodes, so they would try to load all of their data under the
        // lower limit.
        self.relieves_memory = self.old.is_none() && (self.relieves_memory || answers > 0);
        if self.relieves_memory { keys.saturating_mul(KEY_BYTES).min(bytes) } else { bytes }
    }

    /// Decides whether tiering is enabled, and returns a problem if the result differs from the spec. `bytes`
    /// is the size of the largest shard, and `refusals` are the errors with which nodes rejected their
    /// directives.
    pub fn decide<'a>(
        &mut self,
        spec: &PlannerSpec,
        limits: &MemoryLimits,
        bytes: u64,
        mut refusals: impl Iterator<Item = &'a String>,
    ) -> Option<Problem> {
        if spec.config.contains_key(TIERING) {
            self.is_on = true;
            let message = format!(
                "spec.storage.tiering cannot be applied: the image of {} is too old for tiering; update \
                 spec.image",
                self.old.as_ref()?
            );
            return Some(Problem { reason: "TieringNotApplied".to_owned(), message });
        }
        let was_on = self.is_on || refusals.any(|error| error.contains(&format!("'{TIERING}'")));
        let all = limits.maxmemory.values().flatten().chain(spec.config.get(MAXMEMORY));
        let least = || all.filter_map(|max| parse_memory(max)).filter(|max| *max > 0).min();
        let exceeded = was_on.then(least).flatten().filter(|max| bytes > max / 100 * SHARE);
        self.is_on = exceeded.is_some();
        let message = format!(
            "spec.storage.tiering was removed, but the largest shard has {}Mi, and maxmemory is {}Mi. \
             Tiering stays enabled until the data fits in {SHARE}% of maxmemory: raise \
             spec.config.maxmemory (if it is not set, spec.resources.limits.memory), delete keys, or add \
             shards",
            bytes.div_ceil(MI),
            exceeded? / MI,
        );
        Some(Problem { reason: "TieringStillNeeded".to_owned(), message })
    }

    /// The node's volume size in bytes (0 if unknown), or `None` if the node should not use tiering.
    pub fn volume_of(&self, report: &NodeReport) -> Option<u64> {
        (self.is_on && is_able(report)).then(|| self.volumes.get(&report.name).copied().unwrap_or_default())
    }

    /// Whether an action must wait until a node has its directives. Otherwise a new or restarted node would
    /// load all data into memory.
    pub fn holds(&self, action: &Action, observed: &Observed) -> bool {
        if !self.is_on {
            return false;
        }
        let mut awaited = reports(observed).filter(|report| self.awaited.contains(&report.id));
        match action {
            Action::Accept { first, then, .. } => awaited.any(|report| {
                report.state == NodeState::Blank && (report.id == *first || then.contains(&report.id))
            }),
            Action::Replace { node, .. } => awaited.any(|report| report.name == *node),
            _ => false,
        }
    }
}

/// The directives that enable tiering on a node whose volume has `volume` bytes.
pub(super) fn directives(volume: u64) -> [(String, String); 2] {
    [(TIERING.to_owned(), "yes".to_owned()), (VOLUME_SIZE.to_owned(), volume.to_string())]
}

#[cfg(test)]
mod tests {
    use kv_api::testing::cluster;
    use kv_plan::Template;

    use super::*;
    use crate::next_pass::tests::shard;

    fn spec(tiering: &str) -> PlannerSpec {
        let fields = format!("storage: {{volume: {{size: 1Gi}}, {tiering}}}, config: {{maxmemory: 100mb}}");
        cluster(&fields).validate().unwrap()
    }

    fn report(observed: &mut Observed, node: usize) -> &mut NodeReport {
        observed.shards[0].nodes[node].report.as_mut().unwrap()
    }

    fn decide(tiering: &mut Tiering, spec: &PlannerSpec, megabytes: u64, refusals: &[String]) -> String {
        let problem = tiering.decide(spec, &MemoryLimits::default(), megabytes * MI, refusals.iter());
        problem.map(|problem| problem.message).unwrap_or_default()
    }

    #[test]
    fn tiering_ends_only_when_the_data_fit_and_a_new_engine_learns_that_from_a_refusal() {
        let (with, without, mut tiering) = (spec("tiering: {}"), spec(""), Tiering::default());
        assert_eq!((decide(&mut tiering, &without, 500, &[]).as_str(), tiering.is_on()), ("", false));
        assert_eq!((decide(&mut tiering, &with, 500, &[]).as_str(), tiering.is_on()), ("", true));
        assert!(decide(&mut tiering, &without, 500, &[]).contains("has 500Mi, and maxmemory is 100Mi"));
        assert!(tiering.is_on());

        let mut tiering = Tiering::default();
        let refusal = ["ERR CONFIG SET failed (possibly related to argument 'kv-tiering')".to_owned()];
        assert_ne!(decide(&mut tiering, &without, 500, &refusal), "");
        assert_ne!(decide(&mut tiering, &without, 91, &[]), "");
        assert_eq!((decide(&mut tiering, &without, 89, &[]).as_str(), tiering.is_on()), ("", false));
        assert_eq!((decide(&mut tiering, &without, 99, &[]).as_str(), tiering.is_on()), ("", false));
    }

    #[test]
    fn only_keys_need_memory_once_all_nodes_can_have_tiering() {
        let (spec, (_, new), mut tiering) = (spec("tiering: {}"), shard(2, 0), Tiering::default());
        let (mut old, mut restarting, mut stopped) = (new.clone(), new.clone(), new.clone());
        report(&mut old, 1).version = "0.1.0".into();
        restarting.shards[0].nodes[1].report = None;
        stopped.shards[0].nodes.clear();
        assert_eq!(tiering.needed_memory(&spec, &stopped, MI, 10), MI);
        assert_eq!(tiering.needed_memory(&spec, &old, MI, 10), MI);
        assert!(decide(&mut tiering, &spec, 1, &[]).contains("the image of a-0-1 is too old"));
        assert_eq!([0, 1].map(|node| tiering.volume_of(report(&mut old, node))), [Some(0), None]);
        assert_eq!(tiering.needed_memory(&spec, &restarting, MI, 10), MI);
        for observed in [&new, &restarting, &stopped] {
            assert_eq!(tiering.needed_memory(&spec, observed, MI, 10), 10 * KEY_BYTES);
        }
        assert_eq!(decide(&mut tiering, &spec, 1, &[]), "");
    }

    #[test]
    fn a_node_gets_its_first_role_or_a_restart_only_after_its_directives() {
        let ((_, mut observed), mut tiering) = (shard(2, 0), Tiering::default());
        let (first, second) = (report(&mut observed, 0).id, report(&mut observed, 1).id);
        let config = Box::new(report(&mut observed, 0).config.clone().unwrap());
        let replace = |node: &str| Action::Replace { node: node.into(), template: Template::Outdated };
        let actions =
            [Action::Accept { config, first, then: vec![second] }, replace("a-0-0"), replace("a-0-1")];
        let held = |tiering: &Tiering, observed: &Observed| {
            actions.each_ref().map(|one| tiering.holds(one, observed))
        };
        tiering.awaited.insert(second);
        assert_eq!(held(&tiering, &observed), [false; 3]);
        decide(&mut tiering, &spec("tiering: {}"), 0, &[]);
        assert_eq!(held(&tiering, &observed), [false, false, true]);
        report(&mut observed, 1).state = NodeState::Blank;
        assert_eq!(held(&tiering, &observed), [true, false, true]);
        tiering.awaited.clear();
        assert_eq!(held(&tiering, &observed), [false; 3]);
    }
}
