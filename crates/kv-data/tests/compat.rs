//! Uses the public APIs of earlier releases as an external program would.
#![allow(deprecated)]

use kv_data::keyspace::value::bloom::Plan;
use kv_data::keyspace::value::{Bloom, Set, Value};
use kv_data::keyspace::{At, Expire, Keyspace, Tracking, ValueRef, WrongType};
use kv_data::rdb::{self, Aux, Content, Finisher, Format, RdbWriter, dump};

const AT: At = At { db: 0, now: 1 };

fn finish(mut writer: RdbWriter) -> Vec<u8> {
    writer.finish();
    let mut finisher = Finisher::new(Format::default());
    let mut bytes = finisher.finish(writer.take(), false);
    bytes.extend(finisher.end());
    bytes
}

#[test]
fn typed_accessors_create_change_and_remove_collections() {
    let mut keyspace = Keyspace::new(1);
    assert_eq!(keyspace.modify(AT, b"k", |set: &mut Set| set.len()), Ok(None));
    for is_new in [true, false] {
        assert_eq!(keyspace.upsert(AT, b"k", |set: &mut Set| set.insert(b"a")), Ok(is_new));
    }
    assert_eq!(keyspace.upsert(AT, b"k", |_: &mut Bloom| ()), Err(WrongType));
    assert_eq!(keyspace.tend(AT, b"k", |set: &mut Set| set.remove(b"a")), Ok(Some(true)));
    assert_eq!((keyspace.total(), keyspace.used_memory()), (0, 0));
}

#[test]
fn bloom_filters_keep_their_variants() {
    let mut keyspace = Keyspace::new(1);
    keyspace.insert(AT, b"k", Bloom::new(Plan::default(), usize::MAX).unwrap().into(), Expire::At(9));
    keyspace.modify(AT, b"k", |bloom: &mut Bloom| bloom.insert(b"a", usize::MAX)).unwrap();
    let has_item = |value| matches!(value, Value::Bloom(bloom) if bloom.contains(b"a"));
    let mut entry = keyspace.peek(AT, b"k").unwrap();
    assert!(matches!(entry.value, ValueRef::Bloom(bloom) if bloom.contains(b"a")));
    assert!(has_item(dump::restore(&dump::dump(entry.value)).unwrap().value));

    entry.key = b"renamed";
    let (mut writer, mut found) = (RdbWriter::begin(&Aux::default(), Tracking::Off), Vec::new());
    writer.entry(0, &entry);
    rdb::read(finish(writer).as_slice(), |item| {
        if let Content::Collection(value) = item.content {
            found.push((item.key.to_vec(), item.expire_at, has_item(value)));
        }
        Ok(())
    })
    .unwrap();
    assert_eq!(found, [(b"renamed".to_vec(), 9, true)]);
    assert!(has_item(keyspace.take(AT, b"k").unwrap().0));
}

#[test]
fn the_site_record_is_listed_among_the_libraries_but_stored_separately() {
    let functions = [&b"#!lua name=a"[..], b"kv-site:{}"].map(rdb::Text::from).to_vec();
    let aux = Aux { functions, ..Aux::default() };
    let bytes = finish(RdbWriter::begin(&aux, Tracking::Off));
    assert!(bytes[..bytes.len() - 8].ends_with(b"\xf5\x0c#!lua name=a\xfa\x07kv-site\x0akv-site:{}\xff"));
    assert_eq!(rdb::load(bytes.as_slice(), Keyspace::new(1)).unwrap().aux.functions, aux.functions);
}
