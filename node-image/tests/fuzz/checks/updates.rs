//! Active-active checks: whatever a peer site sends is either rejected, or leaves values that can be
//! saved, loaded and written to. An update is never applied twice.
//!
//! An input's first byte selects concurrent local writes. Updates and slot copies for the same key follow,
//! each with a length prefix.

use kv_crdt::{Admission, Context, SlotCopy, Update, Wire};
use kv_data::active::{self, Site};
use kv_data::command::{Args, row};
use kv_data::keyspace::{ExpiryMode, Keyspace};
use kv_data::rdb::{AuxFields, load_snapshot};
use kv_data::resp::Protocol;

use super::{Bytes, part};
use crate::commands::content::{contents, snapshot};
use crate::commands::node::{DATABASES, Node};

const KEY: &[u8] = b"k";
const NOW: u64 = 1_900_000_000_000;

const WRITES: [&str; 7] = [
    "SET k a; SET k b EX 9; PERSIST k; DEL k",
    "INCR k; INCRBYFLOAT k 1.5; SET k 7; DECRBY k 2",
    "HSET k a 1 b x; HINCRBY k a 2; HDEL k a; EXPIRE k 9",
    "SADD k a b 1; SREM k a; DEL k; SADD k c",
    "ZADD k 1 a 2 b; ZINCRBY k 0.5 a; ZREM k a",
    "RPUSH k a b; LSET k 0 c; LPOP k",
    "XADD k 1-1 a b; XADD k 2-1 c d; XDEL k 1-1",
];

fn site(seed: u64) -> Node {
    let mut node = Node::new(ExpiryMode::Ignore, Protocol::Resp2, seed);
    node.keyspace.activate();
    node
}

/// Runs client commands, and returns the updates of those that succeed.
fn write(node: &mut Node, commands: &str) -> Vec<Vec<u8>> {
    let mut site = Site::default();
    for line in commands.split(';') {
        let command: Vec<_> = line.split_whitespace().map(str::as_bytes).collect();
        let (row, mut reply) = (row::find(command[0]).unwrap(), Vec::new());
        let ctx = &mut node.context(NOW, &mut reply);
        _ = site.write(ctx, (row.spec.keys, row.details), row.spec.handler, Args::new(&command));
    }
    site.written.iter().map(|(_, update)| update.to_vec()).collect()
}

fn copy(node: &Node) -> Option<Vec<u8>> {
    active::copy(&node.keyspace, node.keyspace.groups().slot(KEY), Context::default())
        .map(|copy| copy.encode())
}

/// Handles a message as a master does, both as an update and as a slot copy.
fn receive(node: &mut Node, message: &[u8]) {
    let apply = |node: &mut Node, key: &[u8], update: &[u8]| {
        active::apply(&mut node.context(NOW, &mut Vec::new()), key, update)
    };
    _ = (Update::slot(message), active::grows(message));
    if active::admit(&node.keyspace, KEY, message) == Ok(Admission::Apply)
        && apply(node, KEY, message).is_ok()
    {
        assert_eq!(active::admit(&node.keyspace, KEY, message), Ok(Admission::Known));
    }
    if let Ok(copy) = SlotCopy::decode(message)
        && copy.fits(&active::context(&node.keyspace, copy.slot))
        && let Ok(updates) = active::merge(&node.keyspace, &copy)
    {
        updates.iter().for_each(|(key, update)| apply(node, key, update).expect("a merge is half-applied"));
    }
}

pub fn check(data: &[u8]) {
    let (mut bytes, mut node) = (Bytes(data), site(1));
    let local = WRITES.get(usize::from(bytes.byte() % 8));
    local.into_iter().for_each(|commands| _ = write(&mut node, commands));
    while !bytes.0.is_empty() {
        receive(&mut node, bytes.part());
    }
    let file = snapshot(&node.keyspace, &AuxFields::default());
    let loaded =
        load_snapshot(file.as_slice(), Keyspace::new(DATABASES)).expect("the snapshot does not load");
    assert_eq!(contents(&loaded.keyspace), contents(&node.keyspace));
    copy(&node).into_iter().for_each(|copy| receive(&mut site(3), &copy));
    local.into_iter().for_each(|commands| _ = write(&mut node, commands));
}

/// A peer's writes to each type, as updates and as a copy, with and without concurrent local writes.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (number, commands) in (0..).zip(WRITES) {
        let mut peer = site(2);
        for messages in [write(&mut peer, commands), vec![copy(&peer).unwrap()]] {
            let mut receiver = site(1);
            messages.iter().for_each(|message| receive(&mut receiver, message));
            assert_eq!(contents(&receiver.keyspace), contents(&peer.keyspace), "{commands}");
            let input = |local| [local].into_iter().chain(messages.iter().flat_map(|it| part(it))).collect();
            seeds.extend([number, WRITES.len() as u8].map(input));
        }
    }
    seeds
}
