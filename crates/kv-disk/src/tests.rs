use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use kv_testkit::until;

use crate::ledger::Ledger;
use crate::{LONGEST, Locator, OpenError, Store};

fn segments(dir: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn locators_keep_their_largest_numbers() {
    for locator in [Locator::new((1 << 21) - 1, (1 << 28) - 1, LONGEST, 15), Locator::new(1, 8, 0, 3)] {
        assert_eq!(Locator::from_bytes(locator.to_bytes()), locator);
    }
}

#[test]
fn records_read_back_before_and_after_the_sync_and_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), || {}).unwrap();
    assert!(matches!(Store::open(dir.path(), || {}), Err(OpenError::Taken(_))));
    let mut random = fastrand::Rng::with_seed(1);
    let records = (0..400).map(|n| vec![n as u8; random.usize(..5000)]);
    let all: Vec<_> = records.map(|record| (store.append(2, &record).unwrap(), record)).collect();
    let check = |store: &Store| {
        let shown = store.read_sorted(
            &all,
            |one| one.0,
            |one, read| (read == Ok(&one.1[..])).then_some(()).ok_or(()),
        );
        assert_eq!(shown, Ok(()));
        assert!(all.iter().all(|(locator, record)| store.read(*locator).as_ref() == Ok(record)));
    };
    check(&store);
    store.wait(0).unwrap();
    check(&store);
    drop(store);
    until("the folder is free again", || {
        Store::open(dir.path(), || {}).inspect(|store| check(store)).is_ok()
    });
}

#[test]
fn a_damaged_record_is_an_error_until_it_is_given_up() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), || {}).unwrap();
    let [damaged, whole] = [b"one", b"two"].map(|record| store.append(0, record).unwrap());
    store.wait(0).unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(&segments(dir.path())[0]).unwrap();
    file.write_all_at(b"x", damaged.end() - 1).unwrap();
    assert!(store.read(damaged).unwrap_err().to_string().contains("checksum"));
    assert_eq!(store.read(whole).unwrap(), b"two");
    assert!(store.damage().is_some());
    store.release(damaged);
    store.release(whole);
    assert_eq!(store.damage(), None);
    until("the segment is deleted", || segments(dir.path()).is_empty());
    assert_eq!(store.append(0, b"more").map(|locator| store.read(locator)), Some(Ok(b"more".to_vec())));
}

#[test]
fn a_later_version_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("0000001-00000000000000ab.segment"), b"KVVALUE2").unwrap();
    assert!(matches!(Store::open(dir.path(), || {}), Err(OpenError::Version { version: '2', .. })));
}

/// Appends one record to a segment of its own.
fn alone(ledger: &mut Ledger, len: usize) -> Locator {
    let locator = Locator::new(ledger.begin(0).unwrap(), 0, len, 0);
    ledger.append(locator);
    locator
}

#[test]
fn a_segment_outlives_older_pins_and_the_file_that_names_it() {
    let mut ledger = Ledger::default();
    let [early, late, named] = [(); 3].map(|()| alone(&mut ledger, 10));
    ledger.release(early);
    let pin = ledger.pin();
    ledger.release(late);
    assert_eq!(ledger.take_dead(|_| false), [early.segment]);
    ledger.keep(pin, true);
    ledger.unpin(pin);
    ledger.release(named);
    assert!(ledger.take_dead(|_| false).is_empty());
    let pin = ledger.pin();
    ledger.keep(pin, false);
    assert!(ledger.take_dead(|_| false).is_empty(), "the earlier file may still be loaded");
    ledger.keep(pin, true);
    assert_eq!(ledger.take_dead(|_| false), [late.segment, named.segment]);
}

#[test]
fn the_sparsest_segment_is_compacted_when_there_is_much_garbage() {
    let mut ledger = Ledger::default();
    alone(&mut ledger, 10 << 20);
    let garbage = alone(&mut ledger, 4 << 20);
    ledger.append(Locator::new(garbage.segment, garbage.end() as u32, 100, 0));
    alone(&mut ledger, 10);
    assert!(ledger.victims(usize::MAX).is_empty());
    ledger.release(garbage);
    assert_eq!(ledger.victims(usize::MAX), [garbage.segment]);
}

#[test]
fn a_compaction_takes_only_the_segments_that_it_can_empty() {
    let mut ledger = Ledger::default();
    alone(&mut ledger, 10 << 20);
    let sparse = [(); 3].map(|()| {
        let garbage = alone(&mut ledger, 4 << 20);
        (0..10).for_each(|n| {
            ledger.append(Locator::new(garbage.segment, garbage.end() as u32 + n * 104, 100, 0))
        });
        ledger.release(garbage);
        garbage.segment
    });
    alone(&mut ledger, 10);
    assert_eq!(ledger.victims(30), sparse);
    assert_eq!(ledger.victims(29), sparse[..2]);
    assert_eq!(ledger.victims(1), sparse[..1]);
}
