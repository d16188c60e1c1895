use proptest::prelude::*;

use super::*;

fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 20])
}

fn one(slot: Slot) -> SlotSet {
    SlotSet::from_iter([slot])
}

fn meet(a: &mut Roster, b: &mut Roster) {
    b.merge(&a.records.clone(), 0);
    a.merge(&b.records.clone(), 0);
}

/// Merges the records of all nodes with each other until nothing changes.
fn converge(nodes: &mut [Roster]) {
    for _ in 0..20 {
        let before = nodes.to_vec();
        for from in 0..nodes.len() {
            let records = nodes[from].records.clone();
            nodes.iter_mut().for_each(|node| _ = node.merge(&records, 0));
        }
        if before == nodes {
            return;
        }
    }
    panic!("they go on to talk: {nodes:#?}");
}

#[test]
fn the_higher_epoch_wins_a_slot_and_the_loser_gives_it_up() {
    let (mut a, mut b) = (Roster::new(id(1)), Roster::new(id(2)));
    a.assign(&one(7), id(1));
    a.bump_epoch();
    meet(&mut a, &mut b);
    assert_eq!((a.owner(7), b.owner(7)), (Some(id(1)), Some(id(1))));
    b.assign(&one(7), id(2));
    assert!(b.bump_epoch());
    assert!(!b.bump_epoch(), "it has the highest one");
    assert_eq!(a.merge(&b.records, 0).len(), 1, "it lost a slot");
    assert!(a.own().slots.is_empty());
    assert_eq!(a.owner(7), Some(id(2)));
}

#[test]
fn a_record_with_a_line_break_in_its_address_is_not_taken() {
    let (mut a, mut b) = (Roster::new(id(1)), Roster::new(id(2)));
    b.amend(|record| record.ip = "10.0.0.2\nevil".to_owned());
    a.merge(&b.records, 0);
    assert!(!a.records.contains_key(&id(2)));
    b.amend(|record| (record.ip, record.hostname) = ("10.0.0.2".to_owned(), "kv-2.kv".to_owned()));
    a.merge(&b.records, 0);
    assert_eq!(a.records[&id(2)].ip, "10.0.0.2");
}

#[test]
fn masters_of_one_epoch_come_to_have_different_ones() {
    let mut nodes: Vec<_> = (1..=6).map(|n| Roster::new(id(n))).collect();
    nodes.iter_mut().for_each(|node| node.assign(&one(3), node.me()));
    converge(&mut nodes);
    let mut epochs: Vec<_> = nodes[0].records.values().map(|record| record.epoch).collect();
    epochs.sort();
    epochs.dedup();
    assert_eq!(epochs.len(), 6);
    assert_eq!(nodes[5].records.values().filter(|record| record.slots.contains(3)).count(), 1);
}

#[test]
fn who_was_forgotten_comes_back_by_others_only_later() {
    let mut nodes: Vec<_> = (1..=3).map(|n| Roster::new(id(n))).collect();
    converge(&mut nodes);
    let known = nodes[1].records.clone();
    nodes[0].forget(id(3), 1000);
    nodes[0].merge(&known, 1000 + FORGOTTEN_MS - 1);
    assert!(!nodes[0].records.contains_key(&id(3)));
    nodes[0].merge(&known, 1000 + FORGOTTEN_MS);
    assert!(nodes[0].records.contains_key(&id(3)));
}

#[test]
fn all_forget_a_node_but_its_replicas_and_a_new_introduction_counts() {
    let mut nodes: Vec<_> = (1..=4).map(|n| Roster::new(id(n))).collect();
    nodes[2].amend(|record| record.master = Some(id(4)));
    converge(&mut nodes);
    nodes[0].forget(id(4), 0);
    converge(&mut nodes);
    let knows =
        |nodes: &[Roster]| nodes.iter().map(|node| node.records.contains_key(&id(4))).collect::<Vec<_>>();
    assert_eq!(knows(&nodes), [false, false, true, true]);
    nodes[1].welcome(id(4));
    nodes[0].bump_epoch();
    converge(&mut nodes);
    assert_eq!(knows(&nodes), [false, true, true, true]);
}

#[test]
fn a_copy_of_a_replaced_master_copies_the_new_one() {
    let mut nodes: Vec<_> = (1..=3).map(|n| Roster::new(id(n))).collect();
    converge(&mut nodes);
    nodes[2].amend(|record| record.master = Some(id(1)));
    nodes[0].amend(|record| record.master = Some(id(2)));
    converge(&mut nodes);
    assert_eq!(nodes[2].own().master, Some(id(2)));
    let map = nodes[0].map(|node| node == id(3));
    assert_eq!((map.shards.len(), map.shards[0].members.len(), map.down), (1, 3, vec![id(3)]));
    map.shards[0].validate().unwrap();
}

#[test]
fn a_copy_takes_over_and_the_old_master_copies_it() {
    let mut nodes: Vec<_> = (1..=3).map(|n| Roster::new(id(n))).collect();
    nodes[0].assign(&one(9), id(1));
    converge(&mut nodes);
    nodes[1].amend(|record| record.master = Some(id(1)));
    nodes[2].amend(|record| record.master = Some(id(1)));
    converge(&mut nodes);
    nodes[1].take_over();
    let records = nodes[1].records.clone();
    nodes[2].merge(&records, 0);
    assert_eq!(
        nodes[2].own().master,
        Some(id(2)),
        "though the old master has not said anything, and may never"
    );
    converge(&mut nodes);
    assert_eq!(nodes[0].owner(9), Some(id(2)));
    assert_eq!((nodes[0].own().master, nodes[2].own().master), (Some(id(2)), Some(id(2))));
    assert_eq!(nodes[1].own().replaces, None, "that is over: the old master may leave, and lead elsewhere");
}

#[derive(Clone, Debug)]
enum Step {
    Hear(usize, usize),
    Assign(usize, Slot, usize),
    Unassign(usize, Slot),
    Bump(usize),
    /// A node reverts to its initial state.
    Restore(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let (node, slot) = (0usize..4, 0u16..3);
    let step = prop_oneof![
        4 => (node.clone(), node.clone()).prop_map(|(a, b)| Step::Hear(a, b)),
        2 => (node.clone(), slot.clone(), node.clone()).prop_map(|(a, slot, b)| Step::Assign(a, slot, b)),
        1 => (node.clone(), slot).prop_map(|(a, slot)| Step::Unassign(a, slot)),
        1 => node.clone().prop_map(Step::Bump),
        1 => node.prop_map(Step::Restore),
    ];
    prop::collection::vec(step, 0..40)
}

proptest! {
    /// For any sequence of user commands and gossip, all nodes eventually have the same records, and each
    /// slot has at most one owner.
    #[test]
    fn all_come_to_know_the_same(steps in steps()) {
        let mut nodes: Vec<_> = (1..=4).map(|n| Roster::new(id(n))).collect();
        converge(&mut nodes);
        let first = nodes.clone();
        for step in steps {
            match step {
                Step::Hear(a, b) => {
                    let records = nodes[b].records.clone();
                    nodes[a].merge(&records, 0);
                }
                Step::Assign(a, slot, b) => nodes[a].assign(&one(slot), id(b as u8 + 1)),
                Step::Unassign(a, slot) => nodes[a].unassign(&one(slot)),
                Step::Bump(a) => _ = nodes[a].bump_epoch(),
                Step::Restore(a) => nodes[a] = first[a].clone(),
            }
        }
        converge(&mut nodes);
        for node in &nodes {
            prop_assert_eq!(&node.records, &nodes[0].records);
            prop_assert_eq!(node.owned(), node.own().slots);
        }
        for slot in 0..3 {
            prop_assert!(nodes[0].records.values().filter(|record| record.slots.contains(slot)).count() <= 1);
        }
    }
}
