//! Tests that take several seconds. CI runs them.

mod moves;
mod unfit;

use super::*;

#[test]
fn a_node_follows_a_peer() {
    matrix(&[Theirs, Ours]);
}

#[test]
fn a_peer_follows_a_node() {
    matrix(&[Ours, Theirs]);
}
