//! The property checked by the `archive` fuzzer. Whatever an object contains, a restore either fails with an error or
//! writes a valid RDB file.
//!
//! The first byte of an input selects an object of `testdata/version-1` and the recovery target. The rest
//! replaces the object's content. Checksums are recomputed, since they would reject nearly every input.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use kv_archive::StoreSettings;
use kv_types::slot::SlotSet;
use tokio::runtime::Runtime;

use crate::archive::{CHECKSUM, manifest_checksum};
use crate::budget::Budget;
use crate::envelope::{Keys, checksum};
use crate::error::{Error, Result};
use crate::restore::choose::find;
use crate::restore::files::Layout;
use crate::restore::find::Target;
use crate::restore::scratch::Scratch;
use crate::store::Store;

const MANIFEST: &str = "backups/20261227-045339.json";
const OBJECTS: [&str; 7] = [
    MANIFEST,
    "snapshots/000000000000-87a3e8f771a2d1fd7f5721ee238f75c02e9d190b/000000",
    "snapshots/000000000000-a20cbb0009a8c087550f195dd8c589cd631a698e/000000",
    "stream/000000000/000000000000",
    "stream/000000000/000000000001",
    "stream/000000000/000000000002",
    "stream/000000000/000000000003",
];
const KEY: [u8; 32] = [b'0'; 32];

/// Flag in the first byte: the input includes the envelope, except for its checksum.
const ENVELOPE: u8 = 0x80;
/// Flag in the first byte: restore to a point in time instead of the latest recovery point.
const POINT_IN_TIME: u8 = 0x40;

fn original(name: &str) -> Vec<u8> {
    fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/version-1").join(name)).unwrap()
}

fn encode(name: &str, flags: u8, content: &[u8]) -> Vec<u8> {
    if name == MANIFEST {
        let Ok(mut fields) = serde_json::from_slice::<BTreeMap<_, _>>(content) else {
            return content.to_vec();
        };
        fields.remove(CHECKSUM);
        fields.insert(CHECKSUM.to_owned(), manifest_checksum(&fields));
        serde_json::to_vec(&fields).unwrap()
    } else if flags & ENVELOPE != 0 {
        [content, &checksum(name, content)].concat()
    } else {
        Keys::default().seal("shop/one", name, &[content.to_vec()]).unwrap()
    }
}

fn restore(flags: u8, content: &[u8]) -> Result<()> {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let (dir, replaced) = (dir.path(), OBJECTS[usize::from(flags % 8) % OBJECTS.len()]);
    let put = |name: &str, bytes: &[u8]| {
        fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
        fs::write(dir.join(name), bytes).unwrap();
    };
    put("keys/key", &KEY);
    for name in OBJECTS {
        let object = if name == replaced { encode(name, flags, content) } else { original(name) };
        put(&format!("shop/one/{name}"), &object);
    }
    let (url, keys_dir) = (format!("file://{}", dir.display()), Some(dir.join("keys")));
    let settings = StoreSettings { url, keys_dir, allow_unencrypted: true, ..StoreSettings::default() };
    let store = Store::open(&settings).unwrap();
    let target = if flags & POINT_IN_TIME == 0 { Target::Latest } else { Target::Time(1_798_347_223_179) };
    let layout = Layout { shares: vec![(dir.join("dump.rdb"), SlotSet::all())], ..Layout::default() };
    let scratch = Scratch::new(dir, Budget { limit: None });
    RUNTIME.block_on(async {
        crate::restore::write(&find(&store, "shop", &target).await?, layout, &scratch, |_| {}).await
    })?;
    let file = fs::read(dir.join("dump.rdb")).unwrap();
    kv_data::rdb::read_keys(file.as_slice(), |_| Ok(())).expect("the restored file is invalid");
    Ok(())
}

/// Restores from the archive that `data` describes, and panics on a violation.
pub fn check(data: &[u8]) {
    if let Some((flags, content)) = data.split_first() {
        let outcome = restore(*flags, content);
        assert!(!matches!(outcome, Err(Error::Task(_))), "{outcome:?}");
    }
}

/// Seed inputs for the fuzzer: each object of the test archive, with and without its envelope.
pub fn seeds() -> Vec<Vec<u8>> {
    let keys = Keys::new([("key".to_owned(), KEY.to_vec())].into()).unwrap();
    let mut seeds = Vec::new();
    for (number, name) in (0..).zip(OBJECTS) {
        let mut content = original(name);
        if name != MANIFEST {
            let encrypted = content.clone();
            content = keys.open("shop/one", name, name, content, Vec::new()).unwrap();
            for object in [encrypted, encode(name, 0, &content)] {
                seeds.push([&[number | ENVELOPE], &object[..object.len() - 8]].concat());
            }
        }
        if name.starts_with("snapshots/") {
            // A zero RDB checksum is not verified.
            *content.last_chunk_mut().unwrap() = [0; 8];
        }
        seeds.extend([number, number | POINT_IN_TIME].map(|flags| [&[flags], &content[..]].concat()));
    }
    seeds
}

#[cfg(test)]
mod tests {
    use super::*;

    mod slow {
        use super::*;

        #[test]
        fn seeds_restore_and_their_mutations_do_not_panic() {
            let seeds = seeds();
            seeds.iter().for_each(|seed| restore(seed[0], &seed[1..]).unwrap());
            kv_testkit::check_seeds(check, &seeds, 100);
        }
    }

    mod long {
        use super::*;

        /// The fuzzer's byte mutations rarely reach these fields, because the index has a length prefix.
        #[test]
        fn the_largest_number_in_any_field_of_an_index_does_not_panic() {
            for flags in [6, 5 | POINT_IN_TIME, 4 | POINT_IN_TIME] {
                let seed = seeds().into_iter().find(|seed| seed[0] == flags).unwrap();
                let (length, rest) = seed[1..].split_first_chunk().unwrap();
                let (index, chunks) = rest.split_at(usize::from_le_bytes(*length));
                for at in (1..index.len()).filter(|at| index[at - 1] == b':' && index[*at].is_ascii_digit()) {
                    let digits = index[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
                    let index =
                        [&index[..at], u64::MAX.to_string().as_bytes(), &index[at + digits..]].concat();
                    check(&[&[flags][..], &index.len().to_le_bytes(), &index, chunks].concat());
                }
            }
        }
    }
}
