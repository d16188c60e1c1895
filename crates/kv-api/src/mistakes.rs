//! Finds values that are valid, but probably do not mean what their author intended. They are only warnings, because
//! earlier releases accepted them. The chart's `risky-specs.yaml` has the same rules.

use super::KvCluster;
use super::quantity::{bytes, suggestion};

/// A smaller volume size must have the wrong unit.
const SMALLEST_VOLUME: u64 = 1 << 20;

/// A retention of up to this many minutes may have been meant as months.
const MAX_MONTHS: u8 = 24;

impl KvCluster {
    /// Returns a warning for each value that is probably a mistake.
    pub fn likely_mistakes(&self) -> Vec<String> {
        let (backup, restore) = (self.spec.backup.as_ref(), self.spec.restore.as_ref());
        let sizes = [
            ("spec.storage.volume.size", self.volume().map(|volume| &volume.size)),
            ("spec.backup.scratch.size", backup.and_then(|backup| Some(&backup.scratch.as_ref()?.size))),
            ("spec.restore.scratch.size", restore.and_then(|restore| Some(&restore.scratch.as_ref()?.size))),
        ];
        let sizes = sizes.into_iter().filter_map(|(field, size)| tiny_volume(field, size?));
        let retention = backup.and_then(|backup| retention_in_months(&backup.retention));
        retention
            .into_iter()
            .chain(sizes)
            .chain(self.spec.key_groups.prefixes().filter_map(pattern_as_prefix))
            .collect()
    }
}

fn tiny_volume(field: &str, size: &str) -> Option<String> {
    (bytes(size)? < SMALLEST_VOLUME)
        .then(|| format!("{field} {size} is less than 1Mi: use a unit such as Mi or Gi{}", suggestion(size)))
}

fn retention_in_months(retention: &str) -> Option<String> {
    let count = retention.strip_suffix('m')?.parse::<u8>().ok().filter(|count| *count <= MAX_MONTHS)?;
    let days = u32::from(count) * 30;
    Some(format!("spec.backup.retention {retention} is in minutes: if you mean months, write {days}d"))
}

fn pattern_as_prefix(prefix: &str) -> Option<String> {
    let (literal, _) = prefix.split_once('*')?;
    let remedy = if literal.is_empty() { String::new() } else { format!("; did you mean {literal:?}?") };
    Some(format!(
        "the prefix {prefix:?} in spec.keyGroups is not a pattern, and matches only a literal '*'{remedy}"
    ))
}
