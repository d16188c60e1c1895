//! Reads the size of every slot from the masters, for resharding previews. The status has only shard totals.

use std::time::Duration;

use kv_api::KvCluster;
use kv_types::capacity::SlotBytes;

use super::pool::Pool;
use super::scope::Join;
use super::{Reply, Who};
use crate::Failure;
use crate::reach::Reach;

const TIMEOUT: Duration = Duration::from_secs(15);

/// The measured slot sizes of a cluster.
pub(crate) struct SlotSizes {
    /// Bytes in memory and on disk.
    pub data: SlotBytes,
    /// With tiering, the bytes that must stay in memory, and the lowest `maxmemory` of any master.
    pub pinned: Option<(SlotBytes, u64)>,
}

impl SlotSizes {
    /// Queries all masters without prompting for a password. Fails unless all of them reply in time.
    pub async fn measure(reach: &impl Reach, who: &Who, cluster: &KvCluster) -> Result<Self, Failure> {
        let work = async {
            let login = who.login_silently(reach, cluster).await?;
            let mut pool = Pool::new(reach, login, reach.nodes().await?, Vec::new());
            let data = metric(&mut pool, "memory-bytes").await?;
            // Older releases do not measure pinned memory.
            let pinned = if cluster.spec.has_tiering() { pinned(&mut pool).await.ok() } else { None };
            Ok(Self { data, pinned })
        };
        tokio::time::timeout(TIMEOUT, work).await.map_err(|_| "the masters did not reply in time")?
    }
}

async fn pinned(pool: &mut Pool<'_, impl Reach>) -> Result<(SlotBytes, u64), Failure> {
    let limit =
        |info: &Reply| info.text().lines().find_map(|line| line.strip_prefix("maxmemory:")?.parse().ok());
    let limit = query(pool, &["INFO", "memory"]).await?.iter().filter_map(limit).min();
    Ok((metric(pool, "pinned-bytes").await?, limit.ok_or("INFO does not include maxmemory")?))
}

async fn metric(pool: &mut Pool<'_, impl Reach>, name: &str) -> Result<SlotBytes, Failure> {
    let mut sizes = SlotBytes::default();
    for row in query(pool, &["CLUSTER", "SLOT-STATS", "ORDERBY", name]).await?.iter().flat_map(Reply::items) {
        let slot = row.at(0).integer().and_then(|slot| slot.try_into().ok());
        let mut fields = row.at(1).items().iter().skip_while(|field| field.bytes() != name.as_bytes());
        let bytes = fields.nth(1).and_then(|bytes| bytes.integer()?.try_into().ok());
        let (slot, bytes) = slot.zip(bytes).ok_or("unexpected reply to CLUSTER SLOT-STATS")?;
        sizes.add(slot, bytes);
    }
    Ok(sizes)
}

async fn query(pool: &mut Pool<'_, impl Reach>, words: &[&str]) -> Result<Vec<Reply>, Failure> {
    Ok(query_by_name(pool, words).await?.into_iter().map(|(_, reply)| reply).collect())
}

/// Returns each master's name and reply. Fails if any reply is an error.
pub(super) async fn query_by_name(
    pool: &mut Pool<'_, impl Reach>,
    words: &[&str],
) -> Result<Vec<(String, Reply)>, Failure> {
    let words: Vec<_> = words.iter().map(|word| word.as_bytes().to_vec()).collect();
    let checked = |(node, reply): (String, Reply)| match reply.error() {
        Some(why) => Err(format!("{node}: {why}").into()),
        None => Ok((node, reply)),
    };
    pool.at_masters(&words, Join::Concat).await?.into_iter().map(checked).collect()
}
