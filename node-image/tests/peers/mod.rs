//! Tests replication to and from real Redis and Valkey servers (*peers*), across link failures and restarts.
//!
//! `KV_PEER_KEYS` sets the number of keys (default 500), and `KV_PEERS` is a colon-separated list of server
//! binaries. A failure prints its seed, which `SEED` replays.

mod adopt;
mod chain;
mod fields;
mod functions;
mod idempotence;
mod load;
mod login;
mod slow;

use std::time::Instant;

use Who::{Ours, Theirs};
use chain::{Chain, Data, Who};
use kv_testkit::peers;

/// Puts a chain through every kind of disruption under load, comparing the data after each phase.
fn matrix(order: &[Who]) {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    eprintln!("SEED={seed}");
    for peer in peers::all() {
        for data in [Data::Nothing, Data::Much] {
            let began = Instant::now();
            let mut chain = Chain::start(order, &peer, data, peers::keys());
            let synchronised = began.elapsed();
            chain.write(seed);
            (0..order.len() - 1).for_each(|index| chain.cut(index));
            chain.rest();
            chain.assert_equal("after cuts");
            chain.write(seed + 1);
            (1..order.len()).for_each(|index| chain.restart_replica(index));
            chain.restart_master();
            chain.rest();
            chain.assert_equal("after restarts");
            chain.switch();
            chain.write(seed + 2);
            chain.rest();
            chain.assert_equal("after a switch");
            eprintln!("{}: synchronised {synchronised:.1?}, all {:.1?}", chain.what, began.elapsed());
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn a_peer_stands_between_nodes() {
        matrix(&[Ours, Theirs, Ours]);
    }

    #[test]
    fn a_node_stands_between_peers() {
        matrix(&[Theirs, Ours, Theirs]);
    }
}
