//! Tests of streams against a plain list of entries.

use proptest::prelude::*;

use super::node::{Gone, Node};
use super::{Group, Limits, Marks, Stream, StreamId, Trim};
use crate::value::compaction::Mover;
use crate::value::{LONG, listpack};

fn id(ms: u64) -> StreamId {
    StreamId { ms, seq: 0 }
}

fn ids(stream: &Stream) -> Vec<u64> {
    stream.entries(StreamId::MIN, StreamId::MAX).map(|entry| entry.id.ms).collect()
}

fn filled(entries: u64) -> Stream {
    let mut stream = Stream::default();
    (1..=entries).for_each(|ms| stream.push(id(ms), &[b"field", ms.to_string().as_bytes()]));
    stream
}

#[test]
fn entries_have_their_own_fields_and_values() {
    let mut stream = Stream::default();
    let entries: [&[&[u8]]; 4] =
        [&[b"a", b"1", b"b", b"x"], &[b"a", b"2", b"b", b""], &[b"b", b"3"], &[b"a", b"-4", b"b", b"y"]];
    (1..).zip(entries).for_each(|(ms, fields)| stream.push(id(ms), fields));
    for (entry, expected) in stream.entries(StreamId::MIN, StreamId::MAX).zip(entries) {
        let fields: Vec<_> =
            entry.fields().flat_map(|(field, value)| [field.to_vec(), value.to_vec()]).collect();
        assert_eq!(fields, expected);
        assert_eq!(entry.len, expected.len() / 2);
    }
}

#[test]
fn a_block_has_no_more_entries_than_it_may() {
    let stream = filled(250);
    let max = Limits::current().stream_entries;
    assert!(stream.nodes().len() >= 250_usize.div_ceil(max));
    assert!(stream.nodes().all(|(_, node)| node.live() <= max && node.bytes().len() < 5000));
}

/// Returns a block's declared and actual element counts.
fn elements(block: &[u8]) -> (usize, usize) {
    let (mut rest, mut count) = (&block[6..], 0);
    while let Some((_, len)) = listpack::first(rest) {
        (rest, count) = (&rest[len..], count + 1);
    }
    (usize::from(u16::from_le_bytes([block[4], block[5]])), count)
}

#[test]
fn a_block_says_how_many_elements_it_has_as_far_as_there_is_room() {
    let mut node = Node::new(&[b"a", b"1"]);
    node.push(id(1), id(1), &[b"a", b"1"]);
    node.push(id(1), id(2), &[b"b", b"1", b"c", b"2"]);
    node.delete(&node.entries(id(1)).take(1).map(Gone::from).collect::<Vec<_>>());
    assert_eq!(elements(node.bytes()), (5 + 5 + 9, 5 + 5 + 9));
    // Blocks written by earlier versions leave the count unset.
    let mut unknown = node.bytes().to_vec();
    unknown[4..6].fill(0xff);
    let (loaded, _) = Node::load(id(1), unknown).unwrap();
    assert_eq!(loaded.bytes(), node.bytes());

    let many = vec![&b"x"[..]; 2 * 32_755];
    node.push(id(1), id(3), &many);
    assert_eq!(elements(node.bytes()), (65_534, 65_534));
    node.push(id(1), id(4), &many);
    assert_eq!(elements(node.bytes()), (65_535, 2 * 65_534 - 19));
}

#[test]
fn a_copy_stays_as_it_was() {
    let mut stream = filled(150);
    let copy = stream.clone();
    stream.push(id(1000), &[b"f", b"v"]);
    assert!(stream.delete(id(5)) && stream.trim(Trim::Len(10), false, 0) > 0);
    assert_eq!(ids(&copy), (1..=150).collect::<Vec<_>>());
}

#[test]
fn entries_of_a_large_block_are_deleted_together() {
    let fields: [&[u8]; 2] = [b"f", b"v"];
    let mut node = Node::new(&fields);
    (1..=200).for_each(|ms| node.push(id(1), id(ms), &fields));
    let gone: Vec<_> = node.entries(id(1)).take(150).map(Gone::from).collect();
    node.delete(&gone);
    let left: Vec<_> = node.entries(id(1)).map(|entry| entry.id.ms).collect();
    assert_eq!(left, (151..=200).collect::<Vec<_>>(), "counts that take more bytes move entries");
    assert!(Node::load(id(1), node.bytes().to_vec()).is_some_and(|(_, last)| last == Some(id(200))));
}

#[test]
fn a_last_id_that_was_set_back_is_loaded_again() {
    let mut stream = filled(5);
    assert!(stream.delete(id(5)));
    stream.set_marks(|marks| marks.last = id(4));
    stream.push(StreamId { ms: 4, seq: 1 }, &[b"f", b"v"]);
    let mut loaded = Stream::default();
    assert!(stream.nodes().all(|(id, node)| loaded.load_node(id, node.bytes().to_vec())));
    assert_eq!((ids(&loaded), loaded.marks().last), (vec![1, 2, 3, 4, 4], StreamId { ms: 4, seq: 1 }));
}

#[test]
fn a_block_that_cannot_be_walked_back_is_refused() {
    let stream = filled(3);
    let (own, node) = stream.nodes().next().unwrap();
    let good = node.bytes().to_vec();
    assert!(Node::load(own, good.clone()).is_some());
    for at in 6..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x21;
        // If the damaged block is accepted, it must be consistent in both directions.
        if let Some((node, last)) = Node::load(own, bad) {
            let all: Vec<_> = node.entries(own).map(|entry| entry.id).collect();
            let mut back: Vec<_> = node.entries_back(own).map(|entry| entry.id).collect();
            back.reverse();
            assert_eq!((all.len(), all.last().copied(), &all), (node.live(), last, &back), "byte {at}");
        }
    }
}

#[test]
fn what_a_group_has_read_is_counted_as_long_as_that_can_be_told() {
    let mut stream = filled(10);
    let lag = |stream: &Stream, last: u64, read| stream.lag(&Group::new(id(last), read));
    assert_eq!((lag(&stream, 0, None), lag(&stream, 10, None)), (Some(10), Some(0)));
    assert_eq!((lag(&stream, 4, None), lag(&stream, 4, Some(4))), (None, Some(6)));
    assert!(stream.delete(id(7)));
    assert_eq!((lag(&stream, 4, Some(4)), lag(&stream, 8, Some(8))), (None, Some(2)));
    assert_eq!(stream.trim(Trim::From(id(8)), false, 0), 6);
    assert_eq!(stream.marks(), Marks { len: 3, first: id(8), last: id(10), deleted: id(7), added: 10 });
    assert_eq!((lag(&stream, 4, None), lag(&stream, 7, None)), (None, Some(3)));
}

#[test]
fn a_pending_entry_is_with_one_consumer() {
    let mut group = Group::new(id(9), None);
    assert!(!group.give(id(1), b"nobody", 5, 1));
    assert!(group.see(b"a", 5, false) && group.see(b"b", 5, true) && !group.see(b"a", 6, false));
    assert!(group.give(id(2), b"a", 5, u64::MAX) && group.pending()[&id(2)].deliveries == i64::MAX as u64);
    assert!(group.give(id(1), b"a", 5, 1) && group.give(id(2), b"a", 5, 1) && group.give(id(1), b"b", 7, 2));
    let pending = |name: &[u8]| group.consumer(name).unwrap().pending().len();
    assert_eq!((pending(b"a"), pending(b"b"), group.pending().len()), (1, 1, 2));
    assert!(group.settle(id(1)) && !group.settle(id(1)));
    assert_eq!((group.remove(b"a"), group.remove(b"a")), (Some(1), None));
    assert!(group.pending().is_empty());
}

#[derive(Clone, Debug)]
enum Change {
    Push(u64, u8),
    Delete(u64),
    Trim(Trim, bool),
}

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        8 => (1_u64..4, any::<u8>()).prop_map(|(step, kind)| Change::Push(step, kind)),
        3 => (0_u64..300).prop_map(Change::Delete),
        1 => (0_usize..150, any::<bool>()).prop_map(|(len, whole)| Change::Trim(Trim::Len(len), whole)),
        1 => (0_u64..300, any::<bool>()).prop_map(|(from, whole)| Change::Trim(Trim::From(id(from)), whole)),
    ]
}

proptest! {
    #![proptest_config(crate::slow_cases())]

    #[test]
    fn it_holds_what_a_list_would(changes in prop::collection::vec(change(), 0..400)) {
        let (mut stream, mut list, mut last) = (Stream::default(), Vec::new(), 0);
        for change in changes {
            match change {
                Change::Push(step, kind) => {
                    last += step;
                    let value = vec![b'x'; usize::from(kind)];
                    let fields = [&b"f"[..], &value, b"g", b"1"];
                    stream.push(id(last), &fields[..if kind % 3 == 0 { 2 } else { 4 }]);
                    list.push(last);
                }
                Change::Delete(of) => {
                    let found = list.iter().position(|ms| *ms == of);
                    prop_assert_eq!(stream.delete(id(of)), found.is_some());
                    found.into_iter().for_each(|at| _ = list.remove(at));
                }
                Change::Trim(trim, whole) => {
                    let max = match trim {
                        Trim::Len(len) => list.len().saturating_sub(len),
                        Trim::From(id) => list.iter().filter(|ms| **ms < id.ms).count(),
                    };
                    let gone = stream.trim(trim, whole, 0);
                    let fits = if whole { gone <= max } else { gone == max };
                    prop_assert!(fits, "{} of {}", gone, max);
                    list.drain(..gone);
                }
            }
            prop_assert_eq!(stream.len(), list.len());
            prop_assert_eq!(stream.marks().first.ms, list.first().copied().unwrap_or(0));
        }
        prop_assert_eq!(ids(&stream), &*list);
        for from in 0..=last + 1 {
            let first = stream.entries(id(from), StreamId::MAX).next().map(|entry| entry.id.ms);
            prop_assert_eq!(first, list.iter().copied().find(|ms| *ms >= from));
        }
        let back: Vec<_> = stream.entries_back(id(50), id(200)).map(|entry| entry.id.ms).collect();
        let expected: Vec<_> = list.iter().rev().copied().filter(|ms| (50..=200).contains(ms)).collect();
        prop_assert_eq!(back, expected);
        let mut loaded = Stream::default();
        prop_assert!(stream.nodes().all(|(id, node)| loaded.load_node(id, node.bytes().to_vec())));
        prop_assert_eq!(ids(&loaded), list);
        stream.trim(Trim::Len(0), false, 0);
        prop_assert_eq!(stream.memory(), Stream::default().memory());
    }
}

#[test]
fn defragmentation_does_not_copy_a_long_block() {
    let fields: [&[u8]; 2] = [b"f", &vec![b'x'; LONG]];
    let mut node = Node::new(&fields);
    node.push(id(1), id(1), &fields);
    let address = node.bytes().as_ptr();
    node.compact(&mut Mover::new(&|_| false, usize::MAX));
    assert_eq!(node.bytes().as_ptr(), address);
}
