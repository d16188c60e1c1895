//! The facts about all shards of a cluster.

use std::collections::BTreeSet;

use crate::observed::Observed;
use crate::spec::PlannerSpec;
use crate::view::View;
use crate::{master, spare};

/// Returns a view, ordered by index, of every shard that is in the spec, exists, or has been handed slots.
pub(super) fn survey<'a>(spec: &'a PlannerSpec, observed: &'a Observed) -> Vec<View<'a>> {
    let view = |index| View::new(spec, observed, index);
    let existing = observed.shards.iter().map(|shard| shard.index);
    let mut views: Vec<_> =
        (0..spec.shards).chain(existing.filter(|&index| index >= spec.shards)).map(view).collect();
    let given = views.iter().filter_map(|view| view.config).flat_map(|config| &config.given);
    let mut targets: BTreeSet<u16> = given.map(|given| given.to).collect();
    views.iter().for_each(|view| _ = targets.remove(&view.index));
    views.extend(targets.into_iter().map(view));
    views.sort_by_key(|view| view.index);
    for view in &mut views {
        view.master = view.config.map(|config| master::find(view, config));
        view.spare = spare::nodes(view);
    }
    views
}
