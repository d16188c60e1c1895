use super::*;
use crate::keyspace::{At, Compaction, Expire, Keyspace, WrongType};
use crate::types::bloom::Bloom;

const AT: At = At { db: 0, now: 1 };

fn filled() -> Keyspace {
    let mut keyspace = Keyspace::new(1);
    keyspace.set_value(AT, b"k", Example(Arc::new(vec![7; 1000])).into(), Expire::Never);
    keyspace
}

fn value(keyspace: &Keyspace) -> &Example {
    keyspace.peek_value(AT, b"k").unwrap().unwrap()
}

#[test]
fn compaction_moves_the_value_and_preserves_it() {
    let mut keyspace = filled();
    let before = (std::ptr::from_ref(value(&keyspace)), value(&keyspace).0.as_ptr());
    assert!(keyspace.compact(&mut Compaction::default(), usize::MAX, &|_| true));
    let after = value(&keyspace);
    assert!(before.0 != after && before.1 != after.0.as_ptr());
    assert_eq!(*after.0, [7; 1000]);
}

#[test]
fn typed_access_distinguishes_module_types_and_accounts_for_growth() {
    let mut keyspace = filled();
    assert_eq!(keyspace.modify_value(AT, b"k", |_: &mut Bloom| ()), Err(WrongType));
    let before = keyspace.used_memory();
    keyspace.upsert_value(AT, b"k", |it: &mut Example| Arc::make_mut(&mut it.0).extend([8; 500])).unwrap();
    assert_eq!(keyspace.used_memory(), before + 500);
}
