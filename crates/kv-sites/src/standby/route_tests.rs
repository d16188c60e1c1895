use std::collections::BTreeMap;

use kv_protocol::backup::stream::Head;
use kv_protocol::sites::{Loss, Places, Record};
use kv_types::slot::{even_share, key_slot};

use super::*;

fn source(end: u64) -> Status {
    let head = Head { replid: "a".to_owned(), end, confirmed: end, ..Head::default() };
    Status {
        slots: SlotSet::all(),
        head,
        data_offset: end,
        record: Some(Record { life: 7, ..Record::default() }),
        ..Status::default()
    }
}

/// A fake standby shard that records the commands it receives and their databases.
struct Shard {
    status: Status,
    got: Vec<String>,
}

impl Shard {
    fn new(index: u16, shards: u16, position: Position) -> Self {
        let slots = even_share(index, shards);
        let places: Places = [Place { slots: slots.clone(), position }].into_iter().collect();
        let record = Some(Record { places, ..Record::default() });
        Self { status: Status { shard: index, slots, record, ..Status::default() }, got: Vec::new() }
    }

    fn apply(&mut self, Parcel { batch, content, .. }: &Parcel) {
        let record = self.status.record.as_mut().unwrap();
        record.check_batch(batch, &self.status.slots).unwrap();
        record.places.set(&batch.slots, batch.to.clone());
        let commands = match content {
            Content::Commands(commands) => commands,
            Content::Flush(db) => return self.got.push(format!("purge {db:?} of {}", batch.slots.len())),
        };
        let (mut rest, mut db) = (commands.as_slice(), "0".to_owned());
        while !rest.is_empty() {
            let value = kv_wire::Value::take(&mut rest).unwrap();
            match value.items().iter().map(kv_wire::Value::text).collect::<Vec<_>>().as_slice() {
                ["SELECT", chosen] => db = (*chosen).to_owned(),
                words => self.got.push(format!("{db} {}", words.join(" "))),
            }
        }
    }
}

fn stream(commands: &[impl AsRef<str>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for command in commands {
        encode(&mut bytes, &command.as_ref().split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    bytes
}

fn router(source: &Status, shards: &[Shard]) -> Router {
    Router::new(0, source, &shards.iter().map(|shard| shard.status.clone()).collect::<Vec<_>>()).unwrap()
}

/// Routes commands to two shards. Returns what each shard received, and the slots to copy.
fn routed(commands: &[&str]) -> (Vec<Vec<String>>, SlotSet) {
    let bytes = stream(commands);
    let source = source(bytes.len() as u64);
    let mut shards: Vec<_> = (0..2).map(|index| Shard::new(index, 2, source.position(0, 0))).collect();
    let mut router = router(&source, &shards);
    router.take(&bytes).iter().for_each(|parcel| shards[usize::from(parcel.shard)].apply(parcel));
    (shards.into_iter().map(|shard| shard.got).collect(), router.stale().clone())
}

// The keys b and c are in the first half of the slots, a and d in the second.

#[test]
fn commands_with_keys_of_several_shards_are_split_or_end_their_slots() {
    let (got, stale) = routed(&[
        "MSET a 1 b 2",
        "SELECT 3",
        "DEL a b c",
        "RENAME b c",
        "RENAME a b",
        "INCR a",
        "INCR c",
        "INCR d",
    ]);
    assert_eq!(got[0], ["0 MSET b 2", "3 DEL b", "3 DEL c", "3 RENAME b c", "3 INCR c"]);
    assert_eq!(got[1], ["0 MSET a 1", "3 DEL a", "3 INCR d"]);
    assert_eq!(stale, [key_slot(b"a"), key_slot(b"b")].into_iter().collect());
}

#[test]
fn an_unknown_command_ends_all_slots_before_its_transaction() {
    let (got, stale) = routed(&["INCR a", "PING", "MULTI", "INCR b", "LATER a", "EXEC", "INCR a"]);
    assert_eq!((got, stale), (vec![vec![], vec!["0 INCR a".to_owned()]], SlotSet::all()));
}

#[test]
fn a_flush_needs_no_copy_and_spares_the_slots_of_other_sources() {
    let (got, stale) = routed(&["SELECT 2", "MULTI", "INCR b", "FLUSHDB", "EXEC", "SWAPDB 0 1"]);
    assert_eq!(got, [&["2 INCR b", "2 FLUSHDB", "2 SWAPDB 0 1"][..], &["2 FLUSHDB", "2 SWAPDB 0 1"]]);
    assert!(stale.is_empty());

    let bytes = stream(&["SELECT 2", "INCR b", "FLUSHDB", "INCR c", "FLUSHALL"]);
    let source = Status { slots: even_share(0, 2), ..source(bytes.len() as u64) };
    let mut shards = [Shard::new(0, 1, source.position(0, 0))];
    router(&source, &shards).take(&bytes).iter().for_each(|parcel| shards[0].apply(parcel));
    assert_eq!(shards[0].got, ["2 INCR b", "purge Some(2) of 8192", "2 INCR c", "purge None of 8192"]);
}

#[test]
fn described_effects_replace_a_command_that_spans_shards() {
    let described =
        |effects: &[&str]| format!("PING kv-effects:{}", String::from_utf8(stream(effects)).unwrap());
    let (small, large) =
        (described(&["SELECT 3", "UNLINK a", "SET b 1"]), described(&["UNLINK d", "DUMP c"]));
    let (got, stale) =
        routed(&["MULTI", &large, "RENAME d c", &small, "SELECT 3", "RENAME a b", "INCR a", "EXEC"]);
    assert_eq!(got, [&["3 SET b 1"][..], &["0 UNLINK d", "3 UNLINK a", "3 INCR a"]]);
    assert_eq!(stale, [key_slot(b"c")].into_iter().collect());
}

#[test]
fn a_sort_by_patterns_needs_all_keys_on_one_shard() {
    let (got, stale) = routed(&["SORT b STORE c", "SORT b BY weight:* STORE c"]);
    assert_eq!((got[0].as_slice(), stale.len()), (&["0 SORT b STORE c".to_owned()][..], 2));
}

#[test]
fn a_source_that_has_changed_is_not_followed_blindly() {
    let before = source(100);
    let shards = [Shard::new(0, 1, before.position(50, 0))];
    let moved = Status { slots: even_share(0, 2), ..before.clone() };
    assert!(router(&before, &shards).fits(&before) && !router(&before, &shards).fits(&moved));

    let forked = |switch| Head {
        replid: "b".to_owned(),
        previous: Some(("a".to_owned(), switch)),
        ..before.head.clone()
    };
    assert!(router(&Status { head: forked(50), ..before.clone() }, &shards).stale().is_empty());
    let trimmed = Head { start: 51, ..before.head.clone() };
    assert_eq!(*router(&Status { head: trimmed, ..before.clone() }, &shards).stale(), SlotSet::all());
    // The source restarted from older files.
    for head in [forked(49), Head { replid: "c".to_owned(), end: 49, ..Head::default() }] {
        let refusal = Router::new(0, &Status { head, ..before.clone() }, &[shards[0].status.clone()]).err();
        assert_eq!(refusal, Some(Hindrance::PrimaryLostData(0)));
    }

    // Slots were migrated to another shard and back.
    let back = |offset| {
        let record = Record { life: 7, imports: vec![(even_share(1, 2), offset)], ..Record::default() };
        Status { record: Some(record), ..before.clone() }
    };
    assert!(router(&before, &shards).fits(&back(49)) && !router(&before, &shards).fits(&back(60)));
    assert_eq!(*router(&back(60), &shards).stale(), even_share(1, 2));

    let emptied = Status { record: Some(Record { life: 8, ..Record::default() }), ..before };
    assert_eq!(
        Router::new(0, &emptied, &[shards[0].status.clone()]).err(),
        Some(Hindrance::PrimaryLostData(0))
    );
}

#[test]
fn a_source_that_lacks_only_heartbeats_is_copied_and_one_with_a_noted_loss_is_not() {
    let (write, bytes) = (stream(&["INCR a"]), stream(&["INCR a", "PING", "SELECT 1", "PUBLISH news 1"]));
    let before = source(bytes.len() as u64);
    let mut shards = [Shard::new(0, 1, before.position(0, 0))];
    router(&before, &shards).take(&bytes).iter().for_each(|parcel| shards[0].apply(parcel));
    let mut standby = [shards[0].status.clone()];
    let stale = |standby: &[Status], switch: usize| {
        let previous = Some(("a".to_owned(), switch as u64));
        let head = Head { replid: "b".to_owned(), previous, ..before.head.clone() };
        Router::new(0, &Status { head, ..before.clone() }, standby).map(|router| router.stale().len())
    };
    assert_eq!(stale(&standby, write.len()), Ok(SlotSet::all().len()));
    assert_eq!(stale(&standby, write.len() - 1), Err(Hindrance::PrimaryLostData(0)));

    standby[0].record.as_mut().unwrap().note_loss(&Loss { shard: 4, slots: even_share(4, 5) });
    assert_eq!(stale(&standby, write.len()), Err(Hindrance::PrimaryLostData(4)));
}

#[test]
fn each_command_arrives_once_whatever_is_cut_lost_or_taken_back() {
    for seed in 0..200 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut commands, mut wanted, mut db) = (Vec::new(), BTreeMap::<u16, Vec<String>>::new(), 0);
        for number in 0..100 {
            let is_transaction = random.u8(..4) == 0;
            commands.extend(is_transaction.then(|| "MULTI".to_owned()));
            for _ in 0..if is_transaction { 3 } else { 1 } {
                if random.u8(..5) == 0 {
                    db = random.u8(..3);
                    commands.push(format!("SELECT {db}"));
                }
                let key = format!("k{}", random.u8(..20));
                let shard =
                    (0..3).find(|index| even_share(*index, 3).contains(key_slot(key.as_bytes()))).unwrap();
                commands.push(format!("RPUSH {key} {number}"));
                wanted.entry(shard).or_default().push(format!("{db} RPUSH {key} {number}"));
            }
            commands.extend(is_transaction.then(|| "EXEC".to_owned()));
        }
        let bytes = stream(&commands);
        let source = source(bytes.len() as u64);
        let mut shards: Vec<_> = (0..3).map(|index| Shard::new(index, 3, source.position(0, 0))).collect();
        let mut kept: Vec<_> = shards.iter().map(|shard| (shard.status.clone(), 0)).collect();
        let mut router = self::router(&source, &shards);
        while let Some(offset) =
            router.next_offset().map(|offset| offset as usize).filter(|offset| *offset < bytes.len())
        {
            let mut has_failed = false;
            for parcel in router.take(&bytes[offset..bytes.len().min(offset + random.usize(1..400))]) {
                let index = usize::from(parcel.shard);
                match random.u8(..20) {
                    0 => has_failed = true,
                    // A failover loses whatever the replica had not received.
                    1 => {
                        shards[index].status = kept[index].0.clone();
                        shards[index].got.truncate(kept[index].1);
                        has_failed = true;
                    }
                    choice => {
                        shards[index].apply(&parcel);
                        if choice < 12 {
                            kept[index] = (shards[index].status.clone(), shards[index].got.len());
                        }
                    }
                }
            }
            if has_failed {
                router = self::router(&source, &shards);
            }
        }
        for shard in &shards {
            assert_eq!(shard.got, wanted.remove(&shard.status.shard).unwrap_or_default(), "seed {seed}");
        }
    }
}
