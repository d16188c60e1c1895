//! Checks that the masters of a new cluster have enough space for their files. A node loads whatever its
//! source sends, so it would otherwise be OOM-killed or evict restored keys.

use kv_client::{Master, Nodes};
use kv_core::control::NodeReport;
use kv_wire::{Command, info_field};

use super::files::Share;
use super::footprint::Footprint;
use crate::error::{Error, Result};

/// Fails if a shard's data exceeds the limits that its master reports.
pub(super) async fn check(nodes: &Nodes, shares: &[Share]) -> Result<()> {
    for (shard, share) in (0..).zip(shares) {
        let mut master = Master::new(shard);
        let report: NodeReport = master.ask(nodes, &Command::new("KV REPORT")).await?;
        let read_maxmemory = |connection: &kv_client::Connection, reply: kv_wire::Reply| {
            let found = info_field(reply.value().text(), "maxmemory").and_then(|text| text.parse().ok());
            found.ok_or_else(|| connection.failed("INFO does not report maxmemory"))
        };
        let maxmemory = master.call(nodes, &Command::new("INFO memory"), read_maxmemory).await?;
        compare(shard, &share.footprint, report.usage.max_bytes, maxmemory)?;
    }
    Ok(())
}

/// `capacity` is `maxmemory` plus the disk space for tiered values, or 0 if there is no limit.
fn compare(shard: u16, footprint: &Footprint, capacity: u64, maxmemory: u64) -> Result<()> {
    let (needed, pinned) = (footprint.total, footprint.pinned(maxmemory));
    // Allow 10% extra so that a full cluster can be restored at the same size. Containers have 25% headroom.
    let is_too_large = capacity > 0 && needed > capacity.saturating_add(capacity / 10);
    if capacity > maxmemory && (is_too_large || pinned > maxmemory) {
        Err(Error::NoTieredRoom { shard, needed, capacity, pinned, maxmemory })
    } else if is_too_large {
        Err(Error::NoRoom { shard, needed, most: capacity })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tiered_shard_needs_memory_for_whatever_cannot_be_spilled() {
        const MB: usize = 1 << 20;
        for (what, count, key, value, is_collection, fits) in [
            ("ordinary values", 100_000, 20, 2000, false, true),
            ("long names", 100_000, 270, 2000, false, false),
            ("names that prevent spilling", 10_000, 600, 2000, false, false),
            ("spillable strings", 20, 20, 2 * MB, false, true),
            ("oversized strings", 10, 20, 3 * MB, false, false),
            ("a large collection", 1, 20, 300 * MB, true, true),
            ("the index of a larger collection", 1, 20, 900 * MB, true, false),
            ("more than the volume", 2000, 20, MB, false, false),
        ] {
            let (mut footprint, key) = (Footprint::default(), vec![0; key]);
            (0..count).for_each(|_| footprint.add(&key, false, value, is_collection));
            assert_eq!(compare(0, &footprint, 1000 << 20, 20 << 20).is_ok(), fits, "{what}");
            assert!(compare(0, &footprint, 0, 0).is_ok());
        }
    }
}
