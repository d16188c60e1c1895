//! What the proxy has learned for key group advice: the rejected cross-slot requests, and the prefixes that rely on
//! hash tags. The operator collects both with `PROXY ADVICE`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::advice::{Constraints, Occasion, ProxyReport, Record, SplitScope};

/// Maximum number of tag-dependent prefixes. The masters' scan of stored keys does not have this limit.
const MAX_PREFIXES: usize = 1024;

/// How long a prefix counts as tag-dependent after its last use.
const REMEMBERED: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Default)]
pub struct Advice {
    refusals: Record,
    /// The groups that were in effect for `refusals`.
    groups: KeyGroups,
    /// When this proxy last saw each tag-dependent prefix.
    tag_dependent: BTreeMap<String, Instant>,
    /// The operator's constraints, plus the prefixes in `tag_dependent`.
    constraints: Arc<Constraints>,
}

impl Advice {
    pub fn constraints(&self) -> Arc<Constraints> {
        Arc::clone(&self.constraints)
    }

    pub fn note_refusal(&mut self, keys: &[&[u8]], groups: &KeyGroups, occasion: Occasion<'_>) {
        self.refusals_under(groups).note(keys.iter().copied(), groups, occasion);
    }

    pub fn note_tag_dependent(&mut self, prefix: &str, now: Instant) {
        if let Some(last) = self.tag_dependent.get_mut(prefix) {
            *last = now;
        } else if self.tag_dependent.len() < MAX_PREFIXES {
            self.tag_dependent.insert(prefix.to_owned(), now);
            Arc::make_mut(&mut self.constraints).tag_dependent.insert(prefix.to_owned());
        }
    }

    /// Adopts the operator's constraints, and returns this proxy's report.
    pub fn exchange(
        &mut self,
        mut constraints: Constraints,
        groups: &KeyGroups,
        split: SplitScope,
        now: Instant,
    ) -> ProxyReport {
        self.tag_dependent.retain(|_, last| now.saturating_duration_since(*last) < REMEMBERED);
        let tag_dependent: BTreeSet<_> = self.tag_dependent.keys().cloned().collect();
        let record = self.refusals_under(groups);
        if let Some(coming) = constraints.groups.as_ref().filter(|it| !it.iter().eq(groups.iter())) {
            record.forget_grouped(coming);
        }
        let mut refusals = record.list(now, Record::REFUSALS_LISTED);
        refusals.retain(|one| !one.is_probe);
        constraints.tag_dependent.extend(tag_dependent.iter().cloned());
        self.constraints = Arc::new(constraints);
        ProxyReport { refusals, tag_dependent, split }
    }

    /// Returns the record, which starts empty after each change of the groups.
    fn refusals_under(&mut self, groups: &KeyGroups) -> &mut Record {
        if self.groups != *groups {
            (self.groups, self.refusals) = (groups.clone(), Record::default());
        }
        &mut self.refusals
    }
}
