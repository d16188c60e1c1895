//! Tests of rollbacks. kv-data compares chunked collections with those in memory.

use kv_disk::Store;

use super::*;

#[test]
fn a_large_change_uses_bounded_memory_and_can_be_rolled_back() {
    let dir = tempfile::tempdir().unwrap();
    let chunks = ChunkTable::new(Store::open(dir.path(), || {}).unwrap());
    chunks.set_all_cold(false);
    chunks.set_budget(Some(4 << 20));
    let (mut hash, value) = (Chunked::new(Type::Hash, &chunks), [7_u8; 1000]);
    let names = || (0..6000_u32).map(u32::to_be_bytes);
    names().for_each(|name| _ = hash.set(&name, Some((5, &value[..]))));
    hash.begin_change();
    names().step_by(2).for_each(|name| assert_eq!(hash.set(&name, None), Some(5)));
    let memory = hash.undo.as_ref().unwrap().steps.len() * value.len() + chunks.memory();
    assert!(memory < 2 << 20, "{memory}");
    chunks.note_refusal();
    assert!(!hash.end_change());
    assert_eq!((hash.len(), hash.expiring().count()), (6000, 6000));
    assert!(names().all(|name| hash.get(&name) == Some((&value[..], 5))));
}

#[test]
fn a_huge_value_is_not_copied_for_a_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let chunks = ChunkTable::new(Store::open(dir.path(), || {}).unwrap());
    chunks.set_all_cold(true);
    let (mut hash, value) = (Chunked::new(Type::Hash, &chunks), vec![7_u8; 1 << 20]);
    hash.set(b"huge", Some((5, &value)));
    hash.begin_change();
    assert_eq!(hash.set(b"huge", None), Some(5));
    assert!(hash.undo.as_ref().unwrap().steps.is_empty());
    chunks.note_refusal();
    assert!(!hash.end_change());
    assert!(hash.get(b"huge") == Some((&value[..], 5)));
}
