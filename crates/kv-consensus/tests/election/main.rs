//! Bounded model checking of elections among three nodes. Explores every interleaving of message delivery
//! (late, duplicated or lost), lease expiry, crashes and proposals. The production code decides what is
//! promised, accepted and proposed.
//!
//! Invariants checked in every state: acknowledgement epochs never decrease (M), each epoch has only one
//! configuration, and any node that can acknowledge has all acknowledged writes (L).

// Helper functions may panic too, since any violation should fail the test.
#![allow(clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod model;

use std::collections::HashMap;

use model::{Bounds, Model, State};

/// Visits every reachable state, and returns the number of states.
fn explore(bounds: Bounds) -> usize {
    let mut model = Model::new(bounds);
    let first = State::first();
    let mut known = HashMap::from([(first.clone(), 0)]);
    // Each state, with its predecessor and the event that led to it.
    let mut states = vec![(first, 0, String::new())];
    let mut at = 0;
    while at < states.len() {
        let state = states[at].0.clone();
        for (event, next) in model.next(&state) {
            if known.contains_key(&next) {
                continue;
            }
            known.insert(next.clone(), states.len());
            let broken = next.broken(&model);
            states.push((next, at, event));
            if let Some(rule) = broken {
                panic!("{rule}\n{}", course(&states));
            }
        }
        at += 1;
    }
    states.len()
}

/// Formats the trace that leads to the last state.
fn course(states: &[(State, usize, String)]) -> String {
    let mut steps = Vec::new();
    let mut at = states.len() - 1;
    while at > 0 {
        let (state, before, event) = &states[at];
        steps.push(format!("{event}\n    {state:?}"));
        at = *before;
    }
    steps.reverse();
    steps.join("\n")
}

#[test]
fn no_course_of_an_election_has_two_masters_or_loses_a_write() {
    let without_crash = explore(Bounds { epoch: 3, writes: 1, crashes: 0 });
    let with_crash = explore(Bounds { epoch: 2, writes: 1, crashes: 1 });
    println!("{without_crash} states without a crash, {with_crash} with one");
    assert!(without_crash > 1000 && with_crash > 1000, "too few to tell anything");
}
