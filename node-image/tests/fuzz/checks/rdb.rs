//! RDB checks: any input either fails with an error that has a position, or loads as data that survives a
//! round trip. The same input is also passed to the commands that load Bloom filters.

use kv_node::keyspace::{ExpiryMode, Keyspace};
use kv_node::persist::rdb::{AuxFields, RdbErrorKind, load_snapshot};
use kv_node::resp::Protocol;
use kv_testkit::commands::reply::Reply;

use crate::commands::content::{self, contents, snapshot};
use crate::commands::node::Node;

/// The RDB trailer: an EOF marker and a disabled checksum.
const END: [u8; 9] = [0xff, 0, 0, 0, 0, 0, 0, 0, 0];

const DATABASES: usize = 16;

pub fn check(data: &[u8]) {
    // Retry truncated input with a trailer, which the fuzzer is unlikely to guess.
    if let Some(RdbErrorKind::Truncated) = outcome(data) {
        outcome(&[data, &END].concat());
    }
    let mut node = Node::new(ExpiryMode::Delete, Protocol::Resp2, 1);
    run(&mut node, "BF.LOAD whole", Some(data));
    run(&mut node, "BF.LOADCHUNK header 1", Some(data));
    if node.keyspace.total() > 0 {
        let error = outcome(&snapshot(&node.keyspace, &AuxFields::default()));
        assert!(error.is_none(), "a loaded filter is not read again: {error:?}");
    }
}

fn run(node: &mut Node, command: &str, last: Option<&[u8]>) -> Reply {
    let words: Vec<_> = command.split(' ').map(str::as_bytes).chain(last).map(Vec::from).collect();
    node.execute(&words, 0).0
}

fn outcome(bytes: &[u8]) -> Option<RdbErrorKind> {
    let loaded = match load_snapshot(bytes, Keyspace::new(DATABASES)) {
        Ok(loaded) => loaded,
        Err(error) => {
            assert!(error.offset <= bytes.len() as u64, "{error}");
            assert!(error.to_string().len() < 1024, "an error is no dump: {error}");
            return Some(error.kind);
        }
    };
    content::check(&loaded.keyspace);
    let written = snapshot(&loaded.keyspace, &loaded.aux);
    let again =
        load_snapshot(written.as_slice(), Keyspace::new(DATABASES)).expect("what was written is read");
    assert_eq!(contents(&again.keyspace), contents(&loaded.keyspace));
    let redis_ver = loaded.aux.redis_ver.or(again.aux.redis_ver.clone());
    assert_eq!(again.aux, AuxFields { redis_ver, left_out: 0, modules: Vec::new(), ..loaded.aux });
    None
}

/// Seeds from a real Redis file that has a value in every encoding, plus encodings from older versions.
pub fn seeds() -> Vec<Vec<u8>> {
    const BY_REDIS: &[u8] = include_bytes!("../../../../crates/kv-data/src/rdb/testdata/redis-7.0.rdb");
    let old: [&[u8]; 9] = [
        b"\x09\x01k\x07\x01\x01f\x01\x02v..\xff",
        b"\x14\x01k\x0c\x0c\0\0\0\x02\0\x81x\x02\x05\x01\xff",
        b"\x03\x01k\x03\x01a\x031.5\x01b\xfe\x01c\xff",
        b"\x12\x01k\x01\x01\x05plain",
        b"\x0a\x01k\x0e\x0e\0\0\0\0\0\0\0\x01\0\0\x01a\xff",
        b"\xfe\x0f\xfb\x01\x00\xfc\0\x10\0\0\0\0\0\0\x00\x01k\xc3\x04\x05\x00a\x80\x00",
        b"\xf7\x01\x02\x03\x00",
        b"\xf8\x05\xf9\x07\xfa\x05ctime\xc1\x10\x27",
        b"\x00\x01k\x81\x80\0\0\0\0\0\0\0",
    ];
    let old = old.iter().map(|body| [b"REDIS0009", *body, &END].concat());
    old.chain([BY_REDIS.to_vec(), BY_REDIS[..BY_REDIS.len() - 9].to_vec()]).chain(bloom_seeds()).collect()
}

/// valkey-bloom and RedisBloom filters, as snapshots, `BF.LOADCHUNK` headers and `BF.LOAD` payloads.
pub fn bloom_seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for of_redis in [false, true] {
        for growth in ["EXPANSION 2", "NONSCALING"] {
            let mut node = Node::new(ExpiryMode::Delete, Protocol::Resp2, 1);
            // A filter replicated from a master without a seed uses the RedisBloom format.
            node.settings.obeys = of_redis;
            run(&mut node, &format!("BF.INSERT b CAPACITY 2 {growth} ITEMS one two three"), None);
            let file = snapshot(&node.keyspace, &AuxFields::default());
            // Disable the checksum so that mutated files still load.
            seeds.push([&file[..file.len() - END.len()], &END].concat());
            let Reply::Array(_, parts) = run(&mut node, "BF.SCANDUMP b 0", None) else { panic!("no filter") };
            let Reply::Bulk(header) = &parts[1] else { panic!("no header: {parts:?}") };
            seeds.push(header.clone());
        }
    }
    let numbers = |numbers: [u64; 2]| numbers.map(u64::to_le_bytes).concat();
    let plan =
        [&[1][..], &2_u32.to_le_bytes(), &0.01_f64.to_le_bytes(), &0.5_f64.to_le_bytes(), &[0]].concat();
    let array = [&[1][..], &4_u64.to_le_bytes(), &7_u32.to_le_bytes(), &[b's'; 32], b"bits"].concat();
    seeds.push([plan, numbers([1, array.len() as u64]), array, numbers([2, 3])].concat());
    seeds
}
