//! Tests that Redis files can be read, that our files round-trip, and that corrupt files are rejected.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read};
use std::time::{SystemTime, UNIX_EPOCH};

use super::payload;
use super::{
    AuxFields, Epoch, Finisher, Format, LoadedSnapshot, RdbError, RdbErrorKind, RdbWriter, SnapshotValue,
    kind, lzf, opcode, read_keys,
};
use crate::keyspace::{At, Keyspace, Tracking, Usage};
use crate::testing::content::{content, shown};
use crate::value::stream::{Group, StreamId};
use crate::value::{End, Hash, Kind, List, Set, Stream, Value, ZSet};

const BY_REDIS: &[u8] = include_bytes!("testdata/redis-7.0.rdb");

fn load(input: impl BufRead, databases: usize) -> Result<LoadedSnapshot, RdbError> {
    super::load_snapshot(input, Keyspace::new(databases))
}

fn write(keyspace: &Keyspace, aux: &AuxFields) -> Vec<u8> {
    write_as(keyspace, aux, Format::default())
}

fn write_as(keyspace: &Keyspace, aux: &AuxFields, format: Format) -> Vec<u8> {
    let mut writer = RdbWriter::new(aux, keyspace.tracking());
    let mut finisher = Finisher::new(format);
    let mut out = Vec::new();
    for db in 0..keyspace.databases() {
        for slot in 0..kv_types::slot::SLOT_COUNT {
            keyspace.iter_slot(db, slot).for_each(|entry| writer.write_entry(db, &entry.resident().unwrap()));
            out.append(&mut finisher.finish(writer.take(), false));
        }
    }
    writer.finish();
    out.append(&mut finisher.finish(writer.take(), false));
    out.extend(finisher.end());
    out
}

/// A stream with several blocks, and a group that received some of the entries.
fn stream() -> Stream {
    let mut stream = Stream::default();
    let id = |ms| StreamId { ms, seq: ms % 3 };
    for ms in 1..500 {
        let (text, more) = (ms.to_string(), ["x", "1234567"]);
        let fields = [&b"n"[..], text.as_bytes(), b"more", more[ms as usize % 2].as_bytes()];
        stream.push(id(ms), &fields[..if ms % 7 == 0 { 2 } else { 4 }]);
    }
    let mut group = Group::new(id(30), Some(30));
    group.see(b"first", 5, true);
    group.see(b"idle", 5, false);
    (20..30).for_each(|ms| _ = group.give(id(ms), b"first", 1_700_000_000_000 + ms, ms));
    assert!(stream.add_group(b"group", group) && stream.add_group(b"new", Group::new(StreamId::MIN, None)));
    (1..25).for_each(|ms| assert!(stream.delete(id(ms))));
    stream
}

fn sample() -> Keyspace {
    let mut keyspace = Keyspace::new(16);
    for text in ["", "plain", "0", "-1", "127", "128", "-32769", "2147483647", "2147483648", "007", "-0"] {
        keyspace.import_value(0, text.as_bytes(), Value::string(text.as_bytes()), 0);
    }
    let long = "x".repeat(70_000);
    keyspace.import_value(3, long.as_bytes(), Value::string(long.as_bytes()), 4_102_444_800_123);
    let mut list = List::default();
    (0..100).for_each(|n| list.push(End::Left, n.to_string().as_bytes()));
    keyspace.import_value(3, b"list".as_slice(), list.into_value(), 1);
    let (mut set, mut hash, mut zset) = (Set::default(), Hash::default(), ZSet::default());
    for n in 0..20_000_u32 {
        set.insert(format!("m{n}").as_bytes());
        hash.set(n.to_string().as_bytes(), b"v");
        zset.set(n.to_string().as_bytes(), f64::from(n) / 3.0);
    }
    zset.set(b"low", f64::NEG_INFINITY);
    keyspace.import_value(15, b"set".as_slice(), set.into_value(), 0);
    keyspace.import_value(15, b"hash".as_slice(), hash.into_value(), 0);
    keyspace.import_value(15, b"zset".as_slice(), zset.into_value(), 0);
    keyspace.import_value(15, b"stream".as_slice(), stream().into_value(), 0);
    keyspace
}

#[test]
fn every_encoding_of_real_servers_is_read() {
    for (file, version) in [
        (BY_REDIS, "7.0.15"),
        (include_bytes!("testdata/redis-8.0.rdb"), "8.0.6"),
        (include_bytes!("testdata/valkey-9.1.rdb"), "9.1.2"),
    ] {
        let loaded = load(file, 16).unwrap();
        assert_eq!(loaded.aux.redis_ver.as_deref(), Some(version));
        let libraries: Vec<_> =
            loaded.aux.functions.iter().map(|text| String::from_utf8_lossy(text)).collect();
        assert!(matches!(&libraries[..], [one] if one.starts_with("#!lua name=lib")), "{libraries:?}");
        check_made_content(&loaded);
    }
}

/// Checks the data that `testdata/make.sh` creates.
fn check_made_content(loaded: &LoadedSnapshot) {
    let content = content(&loaded.keyspace);
    let expect = |key: &str, value: &str| assert_eq!(content[&(0, key.to_owned())].0, value, "{key}");
    expect("string:text", "hello");
    expect("string:empty", "");
    expect("string:i8", "-5");
    expect("string:i16", "-3000");
    expect("string:i32", "2000000000");
    expect("string:i64", "9000000000000000000");
    expect("string:compressed", &"a".repeat(300));
    expect("string:long", &(1..=200).map(|n| format!("{n} ")).collect::<String>());
    expect("list:packed", &format!("a 1 -1 5000 -70000 3000000000 {}", "b".repeat(100)));
    expect("list:quick", "1 2 3 4 5 six seven");
    expect("list:plain", &format!("{} d", "c".repeat(9000)));
    expect("set:i16", "-3 1 300");
    expect("set:i32", "1 100000");
    expect("set:i64", "1 10000000000");
    expect("set:table", "3 a b");
    expect("hash:packed", "f=v g=2");
    expect("hash:table", &format!("f={} g=2", "d".repeat(100)));
    expect("zset:packed", "-inf:low 1:one 2.5:two inf:high");
    expect("zset:table", &format!("0.1:b 1:{}", "e".repeat(100)));
    assert_eq!(content[&(0, "expiring".into())], ("v".into(), 4_102_444_800_123));
    assert_eq!(content[&(9, "other".into())].0, "db");
    assert_eq!(content.len(), 21);
}

#[test]
fn what_is_written_is_read_back_and_nothing_beyond() {
    let aux = AuxFields {
        redis_ver: Some(kv_types::REDIS_VERSION.into()),
        ctime: Some(1_700_000_000),
        used_mem: Some(1 << 33),
        repl_id: Some("0123456789abcdef0123456789abcdef01234567".into()),
        repl_offset: Some(1 << 40),
        repl_stream_db: Some(3),
        write_epoch: Some(Epoch(7)),
        aof_base: true,
        functions: vec![b"#!lua name=one".as_slice().into(), b"#!lua name=two".as_slice().into()],
        site_record: Some(b"kv-site:{}".as_slice().into()),
        left_out: 0,
        modules: Vec::new(),
    };
    let keyspace = sample();
    let mut bytes = write(&keyspace, &aux);
    bytes.extend_from_slice(b"what follows");
    // Use a small buffer, so that values span many refills.
    let mut input = BufReader::with_capacity(17, bytes.as_slice());
    let loaded = load(&mut input, 16).unwrap();
    assert_eq!(loaded.aux, aux);
    assert_eq!(content(&loaded.keyspace), content(&keyspace));
    let mut rest = String::new();
    input.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "what follows");
}

/// Returns a file written by Redis, and one of our own with every type, a TTL and a second database.
fn files() -> [Vec<u8>; 2] {
    let mut small = Keyspace::new(2);
    small.import_value(0, b"text".as_slice(), Value::string(b"value"), 4_102_444_800_123);
    small.import_value(0, b"number".as_slice(), Value::string(b"-70000"), 0);
    let (mut list, mut set, mut hash, mut zset) =
        (List::default(), Set::default(), Hash::default(), ZSet::default());
    list.push(End::Right, b"one");
    set.insert(b"two");
    hash.set(b"field", b"three");
    zset.set(b"four", 4.5);
    small.import_value(0, b"list".as_slice(), list.into_value(), 0);
    small.import_value(1, b"set".as_slice(), set.into_value(), 0);
    small.import_value(1, b"hash".as_slice(), hash.into_value(), 1);
    small.import_value(1, b"zset".as_slice(), zset.into_value(), 0);
    let aux = AuxFields { repl_offset: Some(77), write_epoch: Some(Epoch(7)), ..AuxFields::default() };
    [BY_REDIS.to_vec(), write(&small, &aux)]
}

#[test]
fn compression_and_checksum_are_a_matter_of_taste() {
    let keyspace = sample();
    let whole = write(&keyspace, &AuxFields::default());
    for (format, longer) in [
        (Format { compress: false, checksum: true }, true),
        (Format { compress: true, checksum: false }, false),
        (Format { compress: false, checksum: false }, true),
    ] {
        let bytes = write_as(&keyspace, &AuxFields::default(), format);
        assert_eq!(bytes.len() > whole.len(), longer);
        assert_eq!(bytes.ends_with(&[0; 8]), !format.checksum);
        assert_eq!(content(&load(bytes.as_slice(), 16).unwrap().keyspace), content(&keyspace));
    }
}

#[test]
fn a_piece_that_has_to_go_fast_is_not_compressed() {
    let mut keyspace = Keyspace::new(1);
    keyspace.import_value(0, b"k", Value::string(&[b'v'; 1000]), 0);
    let piece = || {
        let mut writer = RdbWriter::new(&AuxFields::default(), keyspace.tracking());
        keyspace
            .iter_slot(0, kv_types::slot::key_slot(b"k"))
            .for_each(|entry| writer.write_entry(0, &entry.resident().unwrap()));
        writer.finish();
        writer.take()
    };
    let lens = [false, true].map(|fast| {
        let mut finisher = Finisher::new(Format::default());
        let mut bytes = finisher.finish(piece(), fast);
        bytes.extend(finisher.end());
        assert_eq!(content(&load(bytes.as_slice(), 1).unwrap().keyspace), content(&keyspace));
        bytes.len()
    });
    assert!(lens[0] < 500 && lens[1] > 1000, "{lens:?}");
}

#[test]
fn strings_of_every_length_are_compressed_and_come_back() {
    for len in [19, 20, 21, 63, 64, 16_383, 16_384, 100_000] {
        let mut keyspace = Keyspace::new(1);
        let (short, long) = ("s".repeat(lzf::TOO_SHORT), "l".repeat(len));
        for (key, text) in [(&short, &short), (&long, &long)] {
            keyspace.import_value(0, key.as_bytes(), Value::string(text.as_bytes()), 0);
        }
        let bytes = write(&keyspace, &AuxFields::default());
        assert!(bytes.len() < 4000, "{len}: {}", bytes.len());
        assert_eq!(content(&load(bytes.as_slice(), 1).unwrap().keyspace), content(&keyspace));
    }
}

#[test]
fn keys_of_many_batches_all_arrive_and_take_no_more_memory_than_when_they_were_set() {
    let (mut keyspace, mut random) = (sample(), fastrand::Rng::with_seed(1));
    for n in 0..20_000 {
        // Use few slots, so that each slot has many pages and some slots span several batches.
        let key = format!("{{{}}}{n}", n % 30);
        let value =
            vec![n as u8; if n % 500 == 0 { 20_000 } else { random.choice([0, 8, 300, 600]).unwrap() }];
        keyspace.import_value(
            n % 4,
            key.as_bytes(),
            Value::string(&value),
            random.choice([0, 1 << 42]).unwrap(),
        );
    }
    let mut loaded = load(&write(&keyspace, &AuxFields::default())[..], 16).unwrap().keyspace;
    assert!(content(&loaded) == content(&keyspace));
    assert!(loaded.used_memory() <= keyspace.used_memory() / 100 * 101);
    for at in (0..16).map(|db| At { db, now: 0 }) {
        keyspace.iter(at).for_each(|entry| assert!(loaded.remove(at, entry.key)));
    }
    assert_eq!((loaded.total(), loaded.used_memory()), (0, 0));
}

#[test]
fn how_keys_were_used_comes_back_if_the_policy_asks_for_it() {
    let frequency = Tracking::Frequency { log_factor: 10, decay_minutes: 1 };
    for (tracking, usage) in [(Tracking::Recency, Usage::Idle(1000)), (frequency, Usage::Frequency(77))] {
        let now = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap();
        let at = At { db: 0, now };
        let mut keyspace = Keyspace::new(1).tracking_as(tracking);
        keyspace.load_str(at, b"k", b"v", 0, Some(usage));
        let aux = AuxFields { ctime: Some((now / 1000) as i64), ..AuxFields::default() };
        let bytes = write(&keyspace, &aux);
        let usage_of = |keyspace: &Keyspace| keyspace.peek_entry(at, b"k").unwrap().usage(tracking, now);
        let same = super::load_snapshot(bytes.as_slice(), Keyspace::new(1).tracking_as(tracking)).unwrap();
        match (usage_of(&same.keyspace), usage) {
            (Some(Usage::Idle(found)), Usage::Idle(wanted)) => {
                assert!(found.abs_diff(wanted) <= 2, "{found}")
            }
            (found, wanted) => assert_eq!(found, Some(wanted)),
        }
        let other = load(bytes.as_slice(), 1).unwrap();
        assert_eq!(usage_of(&other.keyspace), None);
    }
}

#[test]
fn a_cut_file_is_an_error_at_every_byte() {
    for file in files() {
        for len in 0..file.len() {
            let error = items(&file[..len]).unwrap_err();
            assert!(matches!(error.kind, RdbErrorKind::Truncated), "{len}: {error}");
            assert_eq!(error.offset, len as u64);
        }
    }
}

fn items(bytes: &[u8]) -> Result<(Vec<String>, AuxFields), RdbError> {
    let mut items = Vec::new();
    let aux = read_keys(bytes, |item| {
        let value = match item.content {
            SnapshotValue::Text(text) => format!("{text:?}"),
            SnapshotValue::Collection(value) => shown(&value),
        };
        items.push(format!("{} {:?} {value} {} {:?}", item.db, item.key, item.expire_at, item.usage));
        Ok(())
    })?;
    Ok((items, aux))
}

#[test]
fn a_flipped_bit_is_an_error_or_changes_no_data() {
    for file in files() {
        let good = items(&file).unwrap();
        for at in 0..file.len() {
            for bit in 0..8 {
                let mut bytes = file.clone();
                bytes[at] ^= 1 << bit;
                if let Ok(found) = items(&bytes) {
                    assert_eq!(found, good, "byte {at}, bit {bit}");
                }
            }
        }
    }
}

/// Builds a version 9 file with no checksum and a single value under the key `k`.
fn one(kind: u8, value: &[u8]) -> Vec<u8> {
    let mut bytes = b"REDIS0009".to_vec();
    bytes.extend([kind, 1, b'k']);
    bytes.extend(value);
    bytes.push(opcode::EOF);
    bytes.extend([0; 8]);
    bytes
}

fn string(bytes: &[u8]) -> Vec<u8> {
    [&[bytes.len() as u8], bytes].concat()
}

#[test]
fn a_damaged_compressed_string_is_named_by_its_offset_whatever_follows_it() {
    // A back-reference past the start of the string. With many keys after it, a worker thread finds the
    // error.
    for count in [0, 20_000] {
        let others =
            (0..count).flat_map(|n| [vec![0], string(format!("key{n}").as_bytes()), string(b"v")].concat());
        let file = one(0, &[0xc3, 4, 4, 0, b'a', 0x20, 1].into_iter().chain(others).collect::<Vec<_>>());
        let expected = items(&file).unwrap_err().to_string();
        assert!(expected.contains("cannot be decompressed"), "{expected}");
        for cut in [0, 3] {
            assert_eq!(load(&file[..file.len() - cut], 1).unwrap_err().to_string(), expected);
        }
    }
}

#[test]
fn of_a_key_that_comes_many_times_the_last_value_stays() {
    for count in [3, 20_000] {
        let again =
            (1..=count).flat_map(|n| [vec![0], string(b"k"), string(format!("v{n}").as_bytes())].concat());
        let file = one(2, &[1, 1, b'm'].into_iter().chain(again).collect::<Vec<_>>());
        let mut keyspace = load(&file[..], 1).unwrap().keyspace;
        assert_eq!(keyspace.total(), 1);
        assert_eq!(keyspace.read_str(At { db: 0, now: 0 }, b"k"), Ok(Some(format!("v{count}").as_bytes())));
    }
}

/// A ziplist with "a" (text), 2 (immediate), -2 (8 bits), 1000 (16 bits), -70000 (24 bits), "bc" (14-bit length).
fn old_ziplist() -> Vec<u8> {
    let body = b"\0\x01a\x03\xf3\x02\xfe\xfe\x03\xc0\xe8\x03\x04\xf0\x90\xee\xfe\x05\x40\x02bc\xff";
    let mut bytes = (body.len() as u32 + 10).to_le_bytes().to_vec();
    bytes.extend([0, 0, 0, 0, 6, 0]);
    bytes.extend(body);
    bytes
}

/// A ziplist with "a", 1 (immediate), "b", "2.5".
fn scores_in_a_ziplist() -> Vec<u8> {
    let body = b"\0\x01a\x03\xf2\x02\x01b\x03\x032.5\xff";
    let mut bytes = (body.len() as u32 + 10).to_le_bytes().to_vec();
    bytes.extend([0, 0, 0, 0, 4, 0]);
    bytes.extend(body);
    bytes
}

#[test]
fn encodings_of_old_servers_are_read() {
    let ziplist = string(&old_ziplist());
    let cases: Vec<(u8, Vec<u8>, &str)> = vec![
        (kind::LIST_ZIPLIST, ziplist.clone(), "a 2 -2 1000 -70000 bc"),
        (kind::HASH_ZIPLIST, ziplist.clone(), "-2=1000 -70000=bc a=2"),
        (
            kind::LIST_QUICKLIST,
            [&[2], ziplist.as_slice(), &ziplist].concat(),
            "a 2 -2 1000 -70000 bc a 2 -2 1000 -70000 bc",
        ),
        (kind::LIST_QUICKLIST_2, b"\x01\x01\x05plain".to_vec(), "plain"),
        (kind::HASH_ZIPMAP, string(b"\x01\x01f\x01\x02v..\xff"), "f=v"),
        (kind::LIST, b"\x02\x01a\xc0\xfe".to_vec(), "a -2"),
        (kind::SET, b"\x02\x01b\xc1\xe8\x03".to_vec(), "1000 b"),
        (kind::HASH, b"\x01\x01f\xc2\0\0\0\x80".to_vec(), "f=-2147483648"),
        (kind::STRING, b"\xc3\x06\x0c\x01aa\xe0\x01\0".to_vec(), "aaaaaaaaaaaa"),
        (kind::SET_INTSET, string(b"\x02\0\0\0\x02\0\0\0\xff\xff\x05\0"), "-1 5"),
        (kind::ZSET_ZIPLIST, string(&scores_in_a_ziplist()), "1:a 2.5:b"),
        (kind::SET_LISTPACK, string(b"\x0c\0\0\0\x02\0\x81x\x02\x05\x01\xff"), "5 x"),
        (kind::ZSET, b"\x03\x01a\x031.5\x01b\xfe\x01c\xff".to_vec(), "-inf:c 1.5:a inf:b"),
    ];
    for (kind, value, text) in cases {
        let loaded = load(one(kind, &value).as_slice(), 16).unwrap_or_else(|error| panic!("{kind}: {error}"));
        assert_eq!(content(&loaded.keyspace)[&(0, "k".into())].0, text, "type {kind}");
    }
}

#[test]
fn errors_say_what_and_where() {
    for (bytes, text) in [
        (
            b"HELLO0009".to_vec(),
            "RDB, at byte 9: not an RDB file: it does not begin with REDIS or VALKEY and a version",
        ),
        (
            b"REDIS0080".to_vec(),
            "RDB, at byte 9: version 80 is not supported: Redis versions are 1 to 79, and Valkey versions begin at 80",
        ),
        (
            one(kind::STREAM_2, b"\0\x01\0\0\0\0\0\0\0\0"),
            "RDB, at byte 21: the value of key \"k\" is corrupt: the stream is inconsistent",
        ),
        (one(6, b""), "RDB, at byte 12: key \"k\" has type 6 (a module value), which is not supported"),
        (
            b"REDIS0020\x63\x01k".to_vec(),
            "RDB, at byte 12: key \"k\" has type 99 (unknown), which is not supported",
        ),
        (
            b"VALKEY081\x1a\x01k".to_vec(),
            "RDB, at byte 12: key \"k\" has type 26 (unknown), which is not supported",
        ),
        (
            b"REDIS0020\xf0".to_vec(),
            "RDB, at byte 10: opcode 240 is not supported: it was written by a newer server",
        ),
        (b"VALKEY080\xf3".to_vec(), "RDB, at byte 10: an unfinished slot import is not supported"),
        (
            one(kind::ZSET_2, b"\x01\x01a\0\0\0\0\0\0\xf8\x7f"),
            "RDB, at byte 23: the value of key \"k\" is corrupt: a packed collection or a score cannot be decoded",
        ),
        (
            b"REDIS0009\xfe\x10\x00\x01k\x01v\xff\0\0\0\0\0\0\0\0".to_vec(),
            "RDB, at byte 16: database 16 does not exist here: raise the databases directive",
        ),
    ] {
        assert_eq!(load(bytes.as_slice(), 16).unwrap_err().to_string(), text);
    }
}

#[test]
fn what_is_no_data_is_passed_over() {
    // A function library, module data, database and slot size hints, and both LRU and LFU metadata.
    let mut bytes = b"VALKEY080\xf5\x03lua\xf7\x01\x02\x05\x05\x03abc\x04\0\0\0\0\0\0\0\0\0".to_vec();
    bytes.extend(
        b"\xfe\x01\xfb\x02\x01\xf4\x05\x02\x01\xfd\x01\0\0\0\xf8\x42\x01\0\x01k\x01v\xf9\x07\0\x01l\x01w\xff",
    );
    bytes.extend([0; 8]);
    let loaded = load(bytes.as_slice(), 2).unwrap();
    assert_eq!((loaded.aux.functions.len(), loaded.aux.left_out), (1, 1));
    let expected =
        [((1, "k".to_owned()), ("v".to_owned(), 1000)), ((1, "l".to_owned()), ("w".to_owned(), 0))];
    assert_eq!(content(&loaded.keyspace), BTreeMap::from(expected));
}

#[test]
fn claimed_lengths_take_no_memory() {
    // A string, a list and a compressed string that claim 2^60 elements or bytes.
    let huge = [&[0x81][..], &(1_u64 << 60).to_be_bytes()].concat();
    for (kind, value) in
        [(kind::STRING, huge.clone()), (kind::LIST, huge.clone()), (kind::SET_INTSET, huge.clone())]
    {
        assert!(load(one(kind, &value).as_slice(), 16).is_err());
    }
    let compressed = [&[0xc3, 1][..], &huge, b"x"].concat();
    assert!(load(one(kind::STRING, &compressed).as_slice(), 16).is_err());
}

#[test]
fn streams_of_redis_8_6_and_8_8_are_read_with_the_keys_behind_them() {
    let files: [(&[u8], &[&[u8]]); 2] = [
        (include_bytes!("testdata/redis-8.6.rdb"), &[b"worker", b"worker"]),
        (include_bytes!("testdata/redis-8.8.rdb"), &[b"", b"worker"]),
    ];
    for (file, owners) in files {
        let keyspace = load(file, 16).unwrap().keyspace;
        assert_eq!((keyspace.len(0), keyspace.len(1)), (2, 1));
        let stream = keyspace.peek_value::<Stream>(At { db: 0, now: 0 }, b"events").unwrap().unwrap();
        let pending = stream.groups().flat_map(|(_, group)| group.pending().values());
        assert_eq!(
            (stream.len(), pending.map(|one| &*one.consumer).collect::<Vec<_>>()),
            (3, owners.to_vec())
        );
        let message = crate::value::stream::Message { producer: b"producer", id: b"once" };
        assert_eq!(stream.idempotence().unwrap().entry(message), stream.top());
        assert_eq!(stream.group(b"group").unwrap().consumers().len(), 1);
        let plain = keyspace.peek_value::<Stream>(At { db: 0, now: 0 }, b"plain").unwrap().unwrap();
        let kinds = [plain, stream].map(|stream| payload::dump(crate::value::ValueRef::Stream(stream))[0]);
        assert_eq!(kinds, [kind::STREAM_2, kind::STREAM_5]);
    }
}

#[test]
fn errors_name_hash_templates_and_a_remedy() {
    let in_file =
        |first: u8| load(&*[&b"REDIS0015"[..], &[first, 1, b'k', 0]].concat(), 16).err().unwrap().to_string();
    let in_payload = |kind: u8| payload::restore(&payload::seal(vec![kind, 0], 15)).unwrap_err().to_string();
    for error in [in_file(242), in_file(30), in_file(32), in_payload(29), in_payload(31)] {
        assert!(
            error.contains("Redis 8.10 hash template") && error.contains("recreate with HSET"),
            "{error}"
        );
    }
}

mod long {
    use super::*;

    #[test]
    fn without_a_checksum_flipped_bits_do_not_panic() {
        let end = BY_REDIS.len() - 8;
        for at in 9..end {
            for bit in 0..8 {
                let mut bytes = BY_REDIS.to_vec();
                bytes[at] ^= 1 << bit;
                bytes[end..].fill(0);
                let _ = items(&bytes);
            }
        }
    }
}
