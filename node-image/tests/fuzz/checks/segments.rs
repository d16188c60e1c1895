//! Value segment checks: a damaged record yields an error and never a wrong reply. Even with a matching
//! checksum, it causes no panic.
//!
//! An input selects a value to spill and some flags, followed by changes to the segment file: a two-byte
//! position and a byte to XOR there.

use std::fs;
use std::sync::Arc;

use kv_data::keyspace::tier::{Hand, Parts, Tier};
use kv_data::keyspace::{At, ExpiryMode};
use kv_data::resp::{Protocol, Reply};
use kv_disk::{Locator, Store};

use super::Bytes;
use crate::commands::node::Node;

/// Flags in the input's second byte.
const CHUNKED: u8 = 1;
const VALID_CHECKSUMS: u8 = 2;
const TRUNCATED: u8 = 4;

/// For each type: commands that add element `#` with the text `@`, a read, and further commands to try.
const VALUES: [(&str, &str, &str); 7] = [
    ("APPEND k @#", "GET k", "SETRANGE k 3 x"),
    ("RPUSH k @# #", "LRANGE k 0 -1", "LINDEX k 5; LSET k 3 x; LREM k 0 2; LTRIM k 1 -2; RPOP k 9"),
    ("HSET k # @; HEXPIRE k 99 FIELDS 1 2", "HMGET k 1 2 3 4 5 6", "HGETALL k; HINCRBY k 7 1; HDEL k 1 2 3"),
    ("SADD k @# #", "SMISMEMBER k 1 2 3 4 5 6", "SSCAN k 0; SREM k 2; SRANDMEMBER k -3; SPOP k 4"),
    ("ZADD k # @# 0.5 #", "ZRANGE k 0 -1 WITHSCORES", "ZRANK k 3; ZCOUNT k 1 4; ZINCRBY k 2 2; ZPOPMAX k 9"),
    ("XADD k #-1 f @; XGROUP CREATE k g# 0", "XRANGE k - +", "XREVRANGE k + -; XDEL k 2-1; XTRIM k MAXLEN 1"),
    ("BF.ADD k #", "BF.MEXISTS k 1 2 3", "BF.ADD k x; BF.INFO k"),
];

/// Runs a command on the key `k`. Returns `None` if its value cannot be read from disk.
fn run(node: &mut Node, line: &str) -> Option<Vec<u8>> {
    node.keyspace.load_value(At { db: 0, now: 1 }, b"k").ok()?;
    node.keyspace.begin_command();
    let (command, mut reply): (Vec<_>, _) =
        (line.split_whitespace().map(str::as_bytes).collect(), Vec::new());
    let mut reply = node.run(&command, 1, &mut reply).map_or_else(Vec::from, |()| reply);
    let rest = node.effects.take_rest();
    node.keyspace.end_command(0, [&b"k"[..]].into_iter()).ok()?;
    if let Some(rest) = rest {
        rest.finish(&mut Reply::new(&mut reply, Protocol::Resp2)).ok()?;
    }
    Some(reply)
}

pub fn check(data: &[u8]) {
    let mut bytes = Bytes(data);
    let ((add, read, others), flags) = (VALUES[usize::from(bytes.byte()) % VALUES.len()], bytes.byte());
    let mut node = Node::new(ExpiryMode::Delete, Protocol::Resp2, 1);
    // Only collections that have outgrown their compact encoding are split into chunks.
    let long = if add.starts_with(['R', 'X']) { 2000 } else { 70 };
    let add = add.replace('@', &"x".repeat(if flags & CHUNKED == 0 { 9 } else { long }));
    for number in 1..=6 {
        add.replace('#', &number.to_string()).split(';').for_each(|line| _ = run(&mut node, line));
    }
    let expected = run(&mut node, read);

    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), || {}).unwrap();
    let records = spill(&mut node, &store, flags & CHUNKED != 0);
    let path = fs::read_dir(dir.path()).unwrap().next().expect("nothing was spilled").unwrap().path();
    let mut file = fs::read(&path).unwrap();
    let (len, original) = (file.len(), file.clone());
    for &[low, high, mask] in bytes.0.as_chunks().0 {
        file[usize::from(u16::from_le_bytes([low, high])) % len] ^= mask;
    }
    if flags & VALID_CHECKSUMS != 0 {
        records.iter().for_each(|record| update_checksum(&mut file, &store, *record));
    }
    if flags & TRUNCATED != 0 {
        file.truncate(len * usize::from(flags) / 256);
    }
    fs::write(&path, &file).unwrap();
    assert!(file == original || !bytes.0.is_empty() || flags & TRUNCATED != 0, "the checksum format changed");

    let reply = run(&mut node, read);
    if file == original || (reply.is_some() && flags & VALID_CHECKSUMS == 0) {
        assert_eq!(reply, expected);
    }
    others.split(';').chain([read, "DUMP k", "DEL k"]).for_each(|line| _ = run(&mut node, line));
}

/// Moves the value to disk, and returns its records.
fn spill(node: &mut Node, store: &Arc<Store>, is_chunked: bool) -> Vec<Locator> {
    let parts = Parts::new(Arc::clone(store));
    parts.set_all_cold(is_chunked);
    node.keyspace.set_tier(Tier { store: Arc::clone(store), budget: Some(1 << 30), parts });
    node.keyspace.spill_key(0, b"k", true);
    store.wait(0).unwrap();
    let mut records: Vec<_> = node.keyspace.bring_parts_back(1000).iter().map(|it| it.locator()).collect();
    node.keyspace.leave_disk(&mut Hand::default(), |_, _, record| records.push(record));
    assert!(!records.is_empty(), "nothing was spilled");
    records
}

fn update_checksum(file: &mut [u8], store: &Store, record: Locator) {
    // The offset is in bits 31 to 58 of a locator.
    let offset = (u64::from_le_bytes(*record.to_bytes().first_chunk().unwrap()) >> 31) % (1 << 28);
    let (checksum, rest) = file[offset as usize..].split_first_chunk_mut().unwrap();
    let id = store.id_of(record.segment()).unwrap().to_le_bytes();
    *checksum =
        crc32fast::hash(&[&id[..], &record.to_bytes(), &rest[..record.size()]].concat()).to_le_bytes();
}

/// Each type, whole and chunked: intact, damaged, and damaged with valid checksums.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for value in 0..VALUES.len() as u8 {
        for flags in [0, CHUNKED] {
            seeds.push(vec![value, flags | VALID_CHECKSUMS]);
            seeds
                .extend([flags, flags | VALID_CHECKSUMS].map(|flags| vec![value, flags, 14, 0, 1, 30, 0, 4]));
        }
    }
    seeds
}
