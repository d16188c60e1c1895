//! Compares the memory limit of a node's container with `maxmemory`.

use kv_types::directive::parse_memory;

use super::{KvClusterSpec, quantity};

/// Memory headroom that a container needs, as a fraction of `maxmemory`. It covers fragmentation, snapshots
/// in progress and the output buffers of slow replicas.
const BESIDE: f64 = 0.25;

impl KvClusterSpec {
    /// Returns a warning if the memory limit leaves too little headroom above `maxmemory`. A node that
    /// approaches its container limit evicts keys or rejects writes even below `maxmemory`. Returns `None` if
    /// the limit is high enough or unset.
    #[must_use]
    pub fn memory_advice(&self) -> Option<String> {
        const MI: f64 = 1_048_576.0;
        let limit = &self.resources.as_ref()?.limits.get("memory")?.0;
        let max = self.config.get("maxmemory")?.to_string();
        #[allow(clippy::cast_precision_loss, reason = "a rounded size will do")]
        let (bytes, held) = (quantity(limit)?, parse_memory(&max)? as f64);
        let needed = held * (1.0 + BESIDE);
        (bytes < needed).then(|| {
            format!(
                "a node may evict keys or reject writes before it reaches spec.config.maxmemory {max}, \
                 because its memory is limited to {limit} (spec.resources.limits.memory): raise the limit \
                 to {:.0}Mi, or lower maxmemory to {:.0}mb",
                (needed / MI).ceil(),
                (bytes / (1.0 + BESIDE) / MI).floor()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster;

    #[test]
    fn a_limit_that_cannot_hold_what_is_allowed_is_told_with_both_figures() {
        let advice = |maxmemory: &str, resources: &str| {
            cluster(&format!("config: {{{maxmemory}}}, resources: {resources}")).spec.memory_advice()
        };
        let message = advice("maxmemory: 4gb", "{limits: {memory: 128Mi}}").unwrap();
        for part in ["maxmemory 4gb", "limited to 128Mi", "to 5120Mi", "to 102mb"] {
            assert!(message.contains(part), "{part}: {message}");
        }
        for (maxmemory, resources) in [
            ("maxmemory: 256mb", "{limits: {memory: 512Mi}}"),
            ("maxmemory: 256mb", "{limits: {memory: 320Mi}}"),
            ("maxmemory: 4gb", "{requests: {memory: 128Mi}}"),
            ("maxmemory: 0", "{limits: {memory: 128Mi}}"),
            ("", "{limits: {memory: 128Mi}}"),
        ] {
            assert_eq!(advice(maxmemory, resources), None, "{maxmemory} {resources}");
        }
    }
}
