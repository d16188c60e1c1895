//! Tests of the retirement of old writer IDs.

use kv_crdt::floor::Prefix;
use kv_crdt::{Context, Wire as _};
use kv_protocol::terms::RECENT_TERMS;
use kv_testkit::content::{assert_same, content};
use kv_testkit::shard::{Shard, accept, config, send_map};
use kv_testkit::{CLOCK, Process, until};
use kv_types::id::Epoch;
use kv_types::slot::{Slot, SlotSet, key_slot};

use super::large::wait_for_replica;
use super::link::{Master, join};
use super::nodes::{run, site};

const WEEK_MS: u64 = 7 * 24 * 3600 * 1000;

/// The context of the slot of the hash tag `{k}`.
fn context(master: Master<'_>) -> Context {
    let slots = serde_json::to_vec(&SlotSet::from_iter([key_slot(b"k")])).unwrap();
    let wanted: Vec<u8> = master.query("KV SITE WANTED", &[master.state().term.as_bytes(), &slots]).unwrap();
    Vec::<(Slot, Context)>::decode(&wanted).unwrap().remove(0).1
}

fn entries(master: Master<'_>) -> usize {
    context(master).last_dots().len()
}

/// Writes with a new writer ID in each round, as a series of failovers does.
fn write_as_new_masters(master: Master<'_>, rounds: std::ops::Range<u32>) {
    for round in rounds {
        master.query::<String>("KV SITE RELEASE", &[]).unwrap();
        run(master.0, &format!("SET {{k}}{round} v; HSET {{k}}hash {round} v; INCR {{k}}counter"));
    }
}

/// Whether the master's next write has an ID that its site can retire.
fn writes_with_prefix(master: Master<'_>) -> bool {
    assert_eq!(run(master.0, "SET other v"), "+OK");
    Prefix::of(master.state().origin.unwrap()) == Prefix::of_cluster("uid")
}

/// A random ID has the prefix by chance once in 65,536 times, so this tries two IDs.
fn omits_prefix(master: Master<'_>) -> bool {
    (0..2).any(|_| {
        master.query::<String>("KV SITE RELEASE", &[]).unwrap();
        !writes_with_prefix(master)
    })
}

/// Ends the only node of a shard with `end`, and makes it the master again.
fn restart(shard: &mut Shard, site: &str, end: fn(&mut Process)) {
    end(&mut shard.nodes[0]);
    shard.nodes[0].restart();
    shard.config.epoch = Epoch(shard.config.epoch.0 + 1);
    shard.master().control(&["PREPARE", "uid", "0", &shard.config.epoch.0.to_string(), "ENDED"]).unwrap();
    join(shard.master(), site);
    shard.accept();
    send_map(&[shard.master()], &shard.config);
}

#[test]
fn a_promoted_replica_chooses_an_id_that_can_be_retired() {
    let eu = site("eu", &[], 1);
    let (old, new) = (Master(&eu.nodes[0], 0), Master(&eu.nodes[1], 0));
    assert!(writes_with_prefix(old));
    let origin = old.state().origin;
    wait_for_replica(old.0, new.0);
    let promotion = config(2, new.0, &[]);
    accept(new.0, &promotion).unwrap();
    send_map(&[new.0], &promotion);
    assert!(writes_with_prefix(new) && new.state().origin != origin);
}

#[test]
fn a_master_omits_the_prefix_if_it_has_lost_its_data_or_a_site_is_not_upgraded() {
    let mut eu = site("eu", &[], 0);
    restart(&mut eu, "eu", Process::kill);
    let master = Master(eu.master(), 0);
    assert!(omits_prefix(master));
    master.hear(1);
    assert!(!omits_prefix(master));
    master.set_upgraded(false);
    assert!(omits_prefix(master));
}

/// The other site may have writes from an ID that was chosen after the files were written.
#[test]
fn a_master_omits_the_prefix_between_a_crash_and_contact_with_the_other_site() {
    let mut eu = site("eu", &["--appendonly", "yes"], 0);
    assert!(writes_with_prefix(Master(eu.master(), 0)));
    for _ in 0..RECENT_TERMS + 2 {
        restart(&mut eu, "eu", Process::stop);
        assert!(!omits_prefix(Master(eu.master(), 0)));
    }
    for end in [Process::kill, Process::stop] {
        restart(&mut eu, "eu", end);
        assert!(omits_prefix(Master(eu.master(), 0)));
    }
    let master = Master(eu.master(), 0);
    master.hear(1);
    assert!(!omits_prefix(master));
}

#[test]
fn a_snapshot_keeps_the_floors_under_an_opcode_that_earlier_releases_reject() {
    let mut eu = site("eu", &[CLOCK, "--appendonly", "no"], 0);
    let master = Master(eu.master(), 0);
    let save = || {
        run(master.0, "SAVE");
        std::fs::read(master.0.dir.path().join("dump.rdb")).unwrap()
    };
    // The opcode directly follows the auxiliary fields, which are text and small numbers.
    let opcode = |file: Vec<u8>| {
        let last_field = file.windows(8).position(|bytes| bytes == b"aof-base").unwrap();
        file[last_field..].iter().copied().find(|byte| [227, 229].contains(byte))
    };
    write_as_new_masters(master, 0..4);
    assert_eq!(opcode(save()), Some(227));
    master.0.set_clock("+30d");
    master.hear(u64::MAX);
    until("the IDs are retired", || entries(master) == 1);
    assert_eq!(opcode(save()), Some(229));
    let before = context(master);
    restart(&mut eu, "eu", Process::kill);
    assert_eq!(context(Master(eu.master(), 0)), before);
}

mod slow {
    use super::*;

    #[test]
    fn writer_ids_are_retired_a_week_after_the_other_site_was_known_to_have_no_more_of_their_writes() {
        let (eu, us) = (site("eu", &[CLOCK], 1), site("us", &[], 0));
        let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
        write_as_new_masters(a, 0..10);
        let first_half_ms = context(a).last_dots().iter().max().unwrap().unix_ms();
        a.0.set_clock("+3600");
        until("the clock has advanced", || a.state().status.now_ms > first_half_ms + 1000);
        write_as_new_masters(a, 10..20);
        b.catch_up(a);
        assert_eq!([a, b].map(entries), [20, 20]);

        let start = a.state().status.head.end;
        a.0.set_clock("+30d");
        a.hear(first_half_ms + 1 + WEEK_MS);
        until("some IDs are retired", || entries(a) < 20);
        assert_eq!(entries(a), 11, "the other site has been unreachable since then");
        a.hear(u64::MAX);
        until("all IDs are retired", || entries(a) == 1);
        assert!(b.follow(a, start).is_empty());
        assert_eq!((context(b), b.catch_up(a), a.catch_up(b)), (context(a), 0, 0));
        wait_for_replica(a.0, &eu.nodes[1]);
        assert_eq!(eu.nodes[1].info("kv_site_slot_metadata_bytes"), a.0.info("kv_site_slot_metadata_bytes"));

        // A resync still tells deleted data from data that the other site has never had.
        run(a.0, "DEL {k}0; HDEL {k}hash 0; INCR {k}counter; SET {k}eu v");
        run(b.0, "DEL {k}1; HDEL {k}hash 1; INCR {k}counter; SET {k}us v");
        assert_eq!((a.catch_up(b), b.catch_up(a)), (1, 1));
        assert_same(&content(b.0), &content(a.0), "the other site");
        let replies =
            ["EXISTS {k}0 {k}1", "HLEN {k}hash", "INCR {k}counter", "DBSIZE"].map(|it| run(a.0, it));
        assert_eq!(replies, [":0", ":18", ":23", ":22"]);

        let new = site("us", &[], 0);
        Master(new.master(), 0).catch_up(a);
        assert_same(&content(new.master()), &content(a.0), "a new site");
    }
}
