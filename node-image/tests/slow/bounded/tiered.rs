//! Changes to chunked collections on a full node.

use std::ops::Range;

use super::client::Client;
use super::shard::{FULL, Shard};

fn start() -> Option<(Shard, Client)> {
    let shard = Shard::start("--kv-tiering yes")?;
    let client = shard.client().unwrap();
    Some((shard, client))
}

/// Sends `command` with the arguments for each number, in batches.
fn repeat(client: &mut Client, command: &str, numbers: Range<usize>, arguments: fn(usize) -> String) {
    const BATCH: usize = 2000;
    for first in numbers.step_by(BATCH) {
        let arguments: Vec<_> = (first..first + BATCH).map(arguments).collect();
        client.require(&format!("{command} {}", arguments.join(" "))).unwrap();
    }
}

#[test]
fn a_set_of_tiny_members_is_split_into_chunks_on_a_full_node() {
    let Some((shard, mut client)) = start() else { return };
    shard.fill_to(FULL).unwrap();
    repeat(&mut client, "SADD k", 0..400_000, |n| format!("m{n:x}"));
    shard.sync().unwrap();
    for node in [&shard.master, &shard.replica] {
        assert_eq!(node.info("tiering_keys_in_parts"), "1");
        assert_eq!(node.run::<usize>(&["SCARD", "k"]).unwrap(), 400_000);
    }
}

mod long {
    use super::*;

    #[test]
    fn removing_a_long_range_from_a_sorted_set_kills_no_node_at_scale() {
        let Some((shard, mut client)) = start() else { return };
        repeat(&mut client, "ZADD k", 0..200_000, |n| format!("{n} {n:040}"));
        shard.fill_to(FULL).unwrap();
        assert_eq!(client.run("ZREMRANGEBYRANK k 1 -2").unwrap(), ":199998");
        // The replica does not answer while it applies the removal, which takes long in a debug build.
        assert_eq!(client.run("WAIT 1 0").unwrap(), ":1");
        assert_eq!(shard.replica.run::<usize>(&["ZCARD", "k"]).unwrap(), 2);
    }
}
