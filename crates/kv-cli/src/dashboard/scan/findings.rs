//! Measures keys, and collects the results of a scan.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::Serialize;

use super::check;
use crate::Failure;
use crate::client::Link;
use crate::dashboard::keys::{command, query_in, unsigned};
use crate::dashboard::questions::shown;
use crate::dashboard::sampling::Prefixes;

/// Number of largest keys to keep.
const KEPT: usize = 20;

#[derive(Serialize)]
pub(super) struct Large {
    #[serde(skip)]
    name: Vec<u8>,
    key: String,
    db: u32,
    bytes: u64,
    #[serde(rename = "type")]
    kind: Option<String>,
}

#[derive(Default)]
pub(super) struct Findings {
    pub scanned: u64,
    pub total: u64,
    pub largest: Vec<Large>,
    pub prefixes: Prefixes,
    /// Whether the scan skips some keys.
    pub is_sample: bool,
    /// The size of the largest slot with skipped keys, if known.
    pub largest_skipped_slot: Option<u64>,
    /// Whether the node loads a cold value to measure it.
    pub loads_values: bool,
}

impl Findings {
    /// Returns each key's size, or `None` if the key was deleted or migrated after it was listed.
    pub async fn measure(
        &mut self,
        link: &mut Link,
        db: u32,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<u64>>, Failure> {
        let replies = query_in(link, db, keys.iter().map(|key| command("MEMORY USAGE", key))).await?;
        replies
            .iter()
            .filter(|reply| !reply.error().is_some_and(|why| why.starts_with("MOVED ")))
            .try_for_each(check)?;
        let sizes: Vec<_> =
            replies.iter().zip(keys).filter_map(|(reply, key)| Some((unsigned(reply)?, *key))).collect();
        self.scanned += sizes.len() as u64;
        self.keep_largest(db, sizes);
        Ok(replies.iter().map(unsigned).collect())
    }

    fn keep_largest(&mut self, db: u32, mut sizes: Vec<(u64, &[u8])>) {
        sizes.retain(|(bytes, _)| self.largest.get(KEPT - 1).is_none_or(|last| *bytes > last.bytes));
        sizes.sort_by_key(|(bytes, _)| Reverse(*bytes));
        sizes.truncate(KEPT);
        for (bytes, key) in sizes {
            // A scan may return a key twice.
            self.largest.retain(|other| other.name != key || other.db != db);
            self.largest.push(Large { name: key.to_vec(), key: shown(key), db, bytes, kind: None });
        }
        self.largest.sort_by_key(|large| Reverse(large.bytes));
        self.largest.truncate(KEPT);
    }

    /// Reads the types of the keys that became the largest in this step.
    pub async fn read_types(&mut self, link: &mut Link) -> Result<(), Failure> {
        for db in self.largest.iter().map(|large| large.db).collect::<BTreeSet<_>>() {
            let new: Vec<_> = self.largest.iter_mut().filter(|it| it.db == db && it.kind.is_none()).collect();
            let kinds = query_in(link, db, new.iter().map(|large| command("TYPE", &large.name))).await?;
            for (large, kind) in new.into_iter().zip(kinds) {
                large.kind = Some(kind.text().into_owned());
            }
        }
        Ok(())
    }
}
