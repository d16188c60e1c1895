//! Checks that the masters of a new cluster have enough space for their files. A node loads whatever its
//! source sends, so it would otherwise be OOM-killed or evict restored keys.

use kv_client::{Connection, Master, Nodes};
use kv_protocol::control::{NodeReport, NodeState};
use kv_protocol::pulse::ReportExtension;
use kv_wire::{Command, Reply};

use super::files::Share;
use super::footprint::Footprint;
use crate::error::{Error, Result};

/// Fails if a shard's data exceeds the limits that its master reports.
pub(super) async fn check(nodes: &Nodes, shares: &[Share]) -> Result<()> {
    for (shard, share) in (0..).zip(shares) {
        let (capacity, maxmemory) = limits(nodes, shard).await?;
        compare(shard, &share.footprint, capacity, maxmemory)?;
    }
    Ok(())
}

/// The `maxmemory` of a shard's master, or 0 if there is no limit.
pub(super) async fn maxmemory(nodes: &Nodes, shard: u16) -> Result<u64> {
    limits(nodes, shard).await.map(|(_, maxmemory)| maxmemory)
}

async fn limits(nodes: &Nodes, shard: u16) -> Result<(u64, u64)> {
    Ok(Master::new(shard).call(nodes, &Command::new("KV REPORT"), read_limits).await?)
}

/// Returns a master's capacity and `maxmemory`. Earlier releases report only the capacity, which then stands for both.
fn read_limits(connection: &Connection, reply: Reply) -> std::result::Result<(u64, u64), kv_client::Error> {
    let json = reply.value().bytes();
    let report: NodeReport = connection.parse(json)?;
    if report.state != NodeState::Master {
        return Err(connection.failed("the node is not the master of its shard yet"));
    }
    let capacity = report.usage.max_bytes;
    Ok((capacity, ReportExtension::read(json).pinned.map_or(capacity, |pinned| pinned.limit)))
}

/// `capacity` is `maxmemory` plus the disk space for tiered values, or 0 if there is no limit.
fn compare(shard: u16, footprint: &Footprint, capacity: u64, maxmemory: u64) -> Result<()> {
    let (needed, pinned) = (footprint.total, footprint.pinned(maxmemory));
    // Allow 10% extra so that a full cluster can be restored at the same size. Containers have 25% headroom.
    let is_too_large = capacity > 0 && needed > capacity.saturating_add(capacity / 10);
    if capacity > maxmemory && (is_too_large || pinned > maxmemory.saturating_add(maxmemory / 10)) {
        Err(Error::NoTieredRoom { shard, needed, capacity, pinned, maxmemory })
    } else if is_too_large {
        Err(Error::NoRoom { shard, needed, max: capacity })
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
