//! The released entry points for key group advice.

use std::time::Instant;

use crate::key_groups::KeyGroups;
use crate::key_groups::advice::{
    Combination, Constraints, Occasion, SplitScope, Suggestion, Way, error_hint,
};

/// Returns advice on how to use these keys together, to be appended to an error. `groups` is `None` for
/// servers that do not support key groups.
#[must_use]
pub fn remedy<'a>(groups: Option<&KeyGroups>, keys: impl IntoIterator<Item = &'a [u8]>, way: Way) -> String {
    let occasion = match way {
        Way::Pipeline => {
            Occasion { splittable_for: Some(("default", 0)), ..Occasion::new(way, Instant::now()) }
        }
        Way::Split | Way::Atomic => Occasion::new(Way::Atomic, Instant::now()),
    };
    let keys: Vec<_> = keys.into_iter().collect();
    error_hint(groups, &Constraints::default(), &SplitScope::default(), &keys, occasion)
}

/// Returns the YAML lines that let proxy clients keep using these combinations with several shards. The
/// output includes the existing `groups`.
#[must_use]
pub fn yaml(groups: &KeyGroups, combinations: &[Combination]) -> Vec<String> {
    let observations: Vec<_> = combinations.iter().cloned().map(Into::into).collect();
    let constraints = Constraints { groups: Some(groups.clone()), ..Constraints::default() };
    Suggestion::new(&observations, &constraints, &SplitScope::default()).yaml(|_| None)
}
