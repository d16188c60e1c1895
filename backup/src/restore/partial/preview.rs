//! Compares the keys of a restore with the cluster: which of them exist, and whether the others fit.

use kv_archive::{PartialMethod, PartialPreview};
use kv_client::Master;
use kv_protocol::backup::keys::Answer;
use kv_protocol::control::NodeReport;
use kv_protocol::pulse::ReportExtension;
use kv_types::slot::Slot;
use kv_wire::Command;
use tokio::task::block_in_place;

use super::masters::{Masters, unexpected};
use super::prepare::Part;
use super::spool::{Key, Spool};
use super::{Failure, Result};
use crate::error::Error;
use crate::time::now_ms;

/// What the keys of one shard would change.
#[derive(Clone, Copy, Default)]
struct Growth {
    /// The size of the commands of all keys, and of the keys that would be written.
    all: u64,
    written: u64,
    /// The size of the values that would be overwritten.
    freed: u64,
    /// The size of the largest of those that remains while its replacement is staged.
    overlap: u64,
    /// The highest [`cost`] of a key that would be staged, and its slot.
    largest: Option<(u64, Slot)>,
}

impl Growth {
    /// The written keys' share of `bytes`.
    fn share_of(self, bytes: u64) -> u64 {
        (u128::from(bytes) * u128::from(self.written) / u128::from(self.all.max(1))) as u64
    }

    /// The additional space that is needed if all keys together take `bytes`.
    fn needed(self, bytes: u64) -> u64 {
        (self.share_of(bytes) + self.overlap).saturating_sub(self.freed)
    }
}

/// The approximate size of a large key at an active-active site, where each element has metadata.
fn cost(spool: &Spool, key: &Key) -> Result<u64> {
    const ELEMENT_BYTES: u64 = 32;
    let sample = spool.next_part(&mut key.chunks.clone())?;
    let arguments = sample.windows(3).filter(|bytes| bytes == b"\r\n$").count() as u64;
    Ok(key.bytes() + key.bytes() * arguments * ELEMENT_BYTES / sample.len().max(1) as u64)
}

fn check(shard: u16, what: &str, needed: u64, available: u64) -> Result<()> {
    if needed <= available {
        return Ok(());
    }
    Err(Failure::Refused(format!(
        "shard {shard} needs about {:.1} MB of {what} for the restored keys, but only {:.1} MB are available; raise \
         maxmemory or the memory limit, or restore fewer keys",
        needed as f64 / f64::from(1 << 20),
        available as f64 / f64::from(1 << 20)
    )))
}

/// Fails if an empty shard cannot load `bytes`. As in a restore of the cluster, a full shard may exceed its
/// capacity by 10%.
pub(super) fn check_shard(shard: u16, bytes: u64, capacity: u64) -> Result<()> {
    if capacity == 0 || bytes <= capacity.saturating_add(capacity / 10) {
        return Ok(());
    }
    check(shard, "space", bytes, capacity)
}

/// Counts the existing and expired keys. Fails if a shard would have to reject writes or evict keys.
pub(super) async fn compare(
    masters: &mut Masters<'_>,
    spool: &Spool,
    parts: &[Part],
    preview: &mut PartialPreview,
) -> Result<()> {
    let (replaces, now) = (masters.task.order.scope.method == PartialMethod::Replace, now_ms());
    let (mut keys, mut growths) = (block_in_place(|| spool.keys())?, vec![Growth::default(); parts.len()]);
    let (mut batch, mut index) = (Vec::new(), 0);
    loop {
        if batch.is_empty() {
            batch = block_in_place(|| keys.next_batch())?;
        }
        if batch.is_empty() {
            break;
        }
        let add = |command: &mut Command, _: usize, key: &Key| _ = command.arg(key.db).bytes(&key.name);
        let (sizes, count) = match masters.query("PROBE", &batch, add).await? {
            (Answer::Sizes(sizes), count) if sizes.len() == count => (sizes, count),
            (other, _) => return Err(unexpected(&other)),
        };
        for (key, size) in batch.drain(..count).zip(sizes) {
            if !parts.get(index).is_some_and(|part| part.slots.contains(key.slot)) {
                index = parts.iter().position(|part| part.slots.contains(key.slot)).unwrap_or(0);
            }
            let Some(growth) = growths.get_mut(index) else { continue };
            growth.all += key.bytes();
            if key.has_expired(now) {
                preview.expired += 1;
                continue;
            }
            preview.existing += u64::from(size.is_some());
            if replaces || size.is_none() {
                growth.written += key.bytes();
                growth.freed += size.unwrap_or(0);
                if key.is_large() {
                    growth.largest =
                        growth.largest.max(Some((block_in_place(|| cost(spool, &key))?, key.slot)));
                }
                growth.overlap = growth.overlap.max(size.filter(|_| key.is_large()).unwrap_or(0));
            }
        }
    }
    for (part, growth) in parts.iter().zip(growths) {
        if growth.written > 0 {
            check_free_space(masters, part, growth).await?;
        }
    }
    Ok(())
}

async fn check_free_space(masters: &mut Masters<'_>, part: &Part, growth: Growth) -> Result<()> {
    let (mut master, command) = (Master::new(part.shard), Command::new("KV REPORT"));
    let report = master.call(masters.task.nodes, &command, |connection, reply| {
        let json = reply.value().bytes();
        Ok((connection.parse::<NodeReport>(json)?.usage, ReportExtension::read(json)))
    });
    let (usage, ReportExtension { pinned, is_active_active, .. }) = report.await.map_err(Error::from)?;
    if let Some((bytes, slot)) = growth.largest.filter(|_| is_active_active) {
        let key = Key { slot, ..Key::default() };
        masters.query("FIT", &[key], |command, _, _| _ = command.arg(bytes)).await?;
    }
    if usage.max_bytes > 0 {
        let available = usage.max_bytes.saturating_sub(usage.used_bytes);
        check(part.shard, "space", growth.needed(part.footprint.total), available)?;
    }
    // With tiering, names and small values must also fit in memory.
    if let Some(pinned) = pinned.filter(|pinned| pinned.limit < usage.max_bytes) {
        let all = part.footprint.pinned(pinned.limit);
        let needed = u128::from(all) * u128::from(growth.needed(part.footprint.total));
        let needed = (needed / u128::from(part.footprint.total.max(1))) as u64;
        check(part.shard, "memory", needed, pinned.limit.saturating_sub(pinned.slots.total()))?;
    }
    Ok(())
}
