//! Restores from `testdata/version-1`, an encrypted two-shard archive in format version 1. Never regenerate
//! this fixture.
//!
//! Its backup has one key of each type. After the backup, `a` and `b` were incremented, and a field TTL, a
//! function and a user were added. After [`BETWEEN_MS`], `a` was deleted and database 2 was flushed.

use std::fs;
use std::path::{Path, PathBuf};

use kv_archive::StoreSettings;
use kv_data::rdb::{self, SnapshotValue};
use kv_types::slot::SlotSet;
use tempfile::TempDir;

use super::choose::find;
use super::files::Layout;
use super::find::Target;
use super::scratch::Scratch;
use crate::budget::Budget;
use crate::error::Result;
use crate::store::Store;

const BACKUP: &str = "20261227-045339";
const BETWEEN_MS: u64 = 1_798_347_223_179;
const UNCHANGED: &str = "bloom expiring=1 hash list set stream zset";

struct Folder(TempDir);

impl Folder {
    /// A store with a copy of the archive for each of these UIDs.
    fn new(uids: &[&str]) -> Self {
        let folder = Self(tempfile::tempdir().unwrap());
        for uid in uids {
            copy(
                &Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/version-1"),
                &folder.path(&format!("store/shop/{uid}")),
            );
        }
        fs::create_dir(folder.path("keys")).unwrap();
        fs::write(folder.path("keys/key"), "0".repeat(32)).unwrap();
        folder
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Restores and returns a summary: the keys in order (with values for strings), the library count and the
    /// users.
    async fn restore(&self, cluster: &str, target: Target, patterns: &[&str]) -> Result<String> {
        let url = format!("file://{}", self.path("store").display());
        let store = Store::open(&StoreSettings {
            url,
            keys_dir: Some(self.path("keys")),
            ..StoreSettings::default()
        })?;
        let (found, scratch) = (find(&store, cluster, &target).await?, tempfile::tempdir().unwrap());
        let (file, patterns) =
            (scratch.path().join("dump.rdb"), patterns.iter().map(|one| (*one).to_owned()).collect());
        let layout = Layout { shares: vec![(file.clone(), SlotSet::all())], patterns, ..Layout::default() };
        let written =
            super::write(&found, layout, &Scratch::new(scratch.path(), Budget { limit: None }), |_| {})
                .await?;
        let mut keys = Vec::new();
        let aux = rdb::read_keys(fs::read(file).unwrap().as_slice(), |item| {
            let db = if item.db == 0 { String::new() } else { format!("{}:", item.db) };
            let value = if let SnapshotValue::Text(text) = item.content {
                format!("={}", text.escape_ascii())
            } else {
                String::new()
            };
            keys.push(format!("{db}{}{value}", item.key.escape_ascii()));
            Ok(())
        });
        keys.sort();
        let (libraries, has_user) = (aux.unwrap().functions.len(), written.users.rules_of("app").is_some());
        Ok(format!("{}; {libraries} {has_user}", keys.join(" ")))
    }

    async fn refusal(&self, cluster: &str, target: Target) -> String {
        self.restore(cluster, target, &[]).await.unwrap_err().to_string()
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(std::io::Result::unwrap) {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() { copy(&from, &to) } else { _ = fs::copy(from, to).unwrap() }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_of_the_first_format_gives_its_backup_and_later_moments() {
    let folder = Folder::new(&["one"]);
    for (target, patterns, expected) in [
        (Target::Backup(BACKUP.to_owned()), &[][..], format!("2:other=1 a=1 b=1 {UNCHANGED}; 0 false")),
        (Target::Time(BETWEEN_MS), &[], format!("2:other=1 a=2 b=2 {UNCHANGED}; 1 true")),
        (Target::Latest, &[], format!("b=2 {UNCHANGED}; 1 true")),
        (Target::Time(BETWEEN_MS), &["?", "*set"], "a=2 b=2 set zset; 1 true".to_owned()),
    ] {
        assert_eq!(folder.restore("shop", target.clone(), patterns).await.unwrap(), expected, "{target:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_store_lacks_is_refused_with_what_it_has() {
    let folder = Folder::new(&["one", "two"]);
    for (cluster, target, expected) in [
        ("shop", Target::Latest, "specify one as NAME/UID: shop/two (8 keys"),
        ("shoe", Target::Latest, "no backup of the cluster shoe; the store contains shop"),
        ("../shop", Target::Latest, "is not a valid cluster name"),
        ("shop/one", Target::Backup("other".to_owned()), BACKUP),
        (
            "shop/one",
            Target::Time(BETWEEN_MS - 60_000),
            "its first recovery point is 2026-12-27T04:53:40.261Z",
        ),
        ("shop/one", Target::Time(BETWEEN_MS + 5000), "its last recovery point is 2026-12-27T04:53:44.264Z"),
    ] {
        let refusal = folder.refusal(cluster, target).await;
        assert!(refusal.contains(expected), "{refusal}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_or_damaged_object_is_named() {
    for object in [
        "stream/000000000/000000000002",
        "snapshots/000000000000-87a3e8f771a2d1fd7f5721ee238f75c02e9d190b/000000",
    ] {
        let folder = Folder::new(&["one"]);
        let path = folder.path(&format!("store/shop/one/{object}"));
        fs::write(&path, [fs::read(&path).unwrap(), vec![0]].concat()).unwrap();
        assert!(folder.refusal("shop", Target::Latest).await.contains(&format!("{object} is damaged")));
        fs::remove_file(path).unwrap();
        assert!(folder.refusal("shop", Target::Latest).await.contains(&format!("{object} is missing")));
    }
}
