//! Asks the masters how proposed key groups would affect their keys.

use std::time::Duration;

use kv_api::KvCluster;
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::protocol::Count;

use super::Who;
use super::pool::Pool;
use super::slot_sizes::query_by_name;
use crate::Failure;
use crate::reach::Reach;

const TIMEOUT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(100);

/// Returns each master's name and count. The masters scan all their keys in the background.
pub(crate) async fn count_groups(
    reach: &impl Reach,
    cluster: &KvCluster,
    groups: &KeyGroups,
) -> Result<Vec<(String, Count)>, Failure> {
    let work = async {
        let login = Who::default().login_silently(reach, cluster).await?;
        let mut pool = Pool::new(reach, login, reach.nodes().await?, Vec::new());
        let (groups, mut counts) = (groups.to_string(), Vec::<(String, Count)>::new());
        loop {
            let replies = query_by_name(&mut pool, &["CLUSTER", "KV-COUNTGROUPS", &groups]).await?;
            // A master repeats its scan after a while, and has no result in the meantime.
            counts.retain(|(node, _)| {
                replies.iter().any(|(own, reply)| own == node && reply.bytes().is_empty())
            });
            for (node, reply) in replies.iter().filter(|(_, reply)| !reply.bytes().is_empty()) {
                counts.push((node.clone(), serde_json::from_slice(reply.bytes())?));
            }
            if counts.len() == replies.len() {
                return Ok(counts);
            }
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::time::timeout(TIMEOUT, work)
        .await
        .map_err(|_| "the masters did not finish scanning their keys in time")?
}
