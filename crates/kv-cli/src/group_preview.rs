//! `plan --key-groups`: previews a change of `spec.keyGroups`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use kv_api::KvCluster;
use kv_types::capacity::SlotBytes;
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::protocol::{Count, GroupSize};

use super::Failure;
use super::client::{SlotSizes, Who, count_groups};
use super::reach::Reach;
use super::show::{columns, size, words};
use super::slots::{evicts_any_key, served, shards_of, usage};

/// Parses the value of `--key-groups`.
pub(super) fn parse(text: &str) -> Result<KeyGroups, String> {
    let list: Vec<_> = serde_saphyr::from_str(text)
        .map_err(|_| r#"expected a list such as '[{prefix: "rq:"}]', or '[]' to remove all groups"#)?;
    Ok(KeyGroups::try_from(list).map_err(|error| error.to_string())?.with_tag_matching())
}

/// Prints the size of each group and the data that would migrate. Fails if the masters cannot count their keys.
pub(super) async fn print(
    reach: &impl Reach,
    cluster: &KvCluster,
    groups: &KeyGroups,
) -> Result<ExitCode, Failure> {
    let counts =
        count_groups(reach, cluster, groups).await.map_err(|why| format!("cannot count the keys: {why}"))?;
    let sizes = GroupSize::totals(counts.iter().map(|(_, count)| count));
    let mut lines = group_table(cluster, groups, &sizes);
    let present = SlotSizes::measure(reach, &Who::default(), cluster).await?.data;
    lines.extend(migration(cluster, &counts, &present));
    lines.extend(sizes.iter().filter(|(_, size)| size.foreign_tags > 0).map(|(prefix, size)| {
        format!(
            "Warning: {} keys with the prefix {prefix:?} would leave the slot of their hash tag. Requests that \
             combine them with other keys by that tag would fail.",
            size.foreign_tags
        )
    }));
    super::print(&lines.join("\n"))?;
    Ok(ExitCode::SUCCESS)
}

fn group_table(cluster: &KvCluster, groups: &KeyGroups, sizes: &BTreeMap<String, GroupSize>) -> Vec<String> {
    if groups.is_empty() {
        return Vec::new();
    }
    let mut rows = vec![words(&["PREFIX", "SLOT", "SHARD", "KEYS", "DATA"])];
    for prefix in groups.iter().map(|group| &group.prefix) {
        let slot = groups.slot(prefix.as_bytes());
        let shard = shards_of(cluster).iter().find(|shard| served(shard).contains(slot));
        let shard = shard.map_or_else(|| "-".to_owned(), |shard| shard.index.to_string());
        let GroupSize { keys, bytes, .. } = sizes.get(prefix).copied().unwrap_or_default();
        rows.push(vec![format!("{prefix:?}"), slot.to_string(), shard, keys.to_string(), size(bytes)]);
    }
    [columns(&rows), vec![String::new()]].concat()
}

fn migration(cluster: &KvCluster, counts: &[(String, Count)], present: &SlotBytes) -> Vec<String> {
    let all = || counts.iter().map(|(_, count)| count);
    let keys: u64 = all().flat_map(|count| count.keys.values()).sum();
    if keys == 0 {
        return vec!["no keys would change shard".to_owned()];
    }
    let (arriving, bytes) = (Count::arriving(all()), all().map(|count| count.leaving.total()).sum());
    let mut notes =
        vec![String::new(), format!("{keys} keys with {} of data would change shard", size(bytes))];
    let mut rows = vec![words(&["SHARD", "SENDS", "RECEIVES", "USED AFTER", "CAPACITY"])];
    for shard in shards_of(cluster) {
        let own = counts.iter().find(|(master, _)| shard.master.as_ref() == Some(master));
        let (sent, received) =
            (own.map_or(0, |(_, count)| count.leaving.total()), arriving.sum(&served(shard)));
        let (index, usage) = (shard.index, usage(shard));
        // The measurement is more recent than the status.
        let overhead = usage.used_bytes.saturating_sub(usage.data_bytes);
        let peak = overhead.saturating_add(present.sum(&served(shard))).saturating_add(received);
        let limit = usage.max_bytes.map_or_else(|| "-".to_owned(), size);
        if received > 0 && usage.max_bytes.is_some_and(|limit| peak > limit) {
            let outcome =
                if evicts_any_key(cluster) { "keys would be evicted" } else { "the change would be refused" };
            notes.push(format!("{outcome}, because shard {index} would need {} and has {limit}", size(peak)));
        }
        rows.push(vec![
            index.to_string(),
            size(sent),
            size(received),
            size(peak.saturating_sub(sent)),
            limit,
        ]);
    }
    [columns(&rows), notes].concat()
}
