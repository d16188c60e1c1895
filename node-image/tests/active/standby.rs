//! Restarts and full memory at the sites of a primary and standby pair.

use kv_protocol::sites::{
    Batch, Discarded, Forced, Order, Place, Position, Record, Restarts, SiteRole, Stage, Status,
};
use kv_testkit::pair::Pair;
use kv_testkit::shard::accept;
use kv_testkit::{Process, eventually, tiering, until};
use kv_types::id::Epoch;
use kv_types::key_groups::KeyGroups;
use kv_types::slot::{SlotSet, key_slot};
use serde::de::DeserializeOwned;

use super::link::Master;
use super::nodes::run;

fn configure(node: &Process, primary: &str) {
    let directives = serde_json::json!({"kv-site": "eu", "kv-site-primary": primary});
    node.control(&["CONFIG", &directives.to_string()]).unwrap();
}

fn enter(master: Master<'_>, epoch: u64, role: SiteRole) {
    let order = Order { stage: Stage { epoch, role, ..Stage::default() }, ..Order::default() };
    let order = serde_json::to_vec(&order).unwrap();
    eventually("the stage is entered", || master.query::<()>("KV SITE ENTER", &[&order]).ok());
}

fn query<T: DeserializeOwned>(master: Master<'_>, command: &str) -> T {
    serde_json::from_str(&eventually(command, || master.query::<String>(command, &[]).ok())).unwrap()
}

fn primary() -> Pair {
    let pair = Pair::with(&["--save", "", "--appendonly", "no"]);
    for (node, shard) in pair.nodes.iter().zip(0..) {
        configure(node, "eu");
        enter(Master(node, shard), 1, SiteRole::Primary);
    }
    pair
}

/// Kills the master of a shard and elects it again, without sending directives.
fn crash(pair: &mut Pair, shard: usize) {
    let (node, config) = (&mut pair.nodes[shard], &mut pair.configs[shard]);
    node.kill();
    node.restart();
    config.epoch = Epoch(config.epoch.0 + 100);
    node.control(&["PREPARE", "uid", &shard.to_string(), &config.epoch.to_string(), "ENDED"]).unwrap();
    accept(node, config).unwrap();
    pair.send_map();
}

/// A standby that has all writes of this master.
fn standby_of(master: Master<'_>) -> Status {
    let copied: Status = query(master, "SITESYNC STATUS");
    let place = Place { slots: SlotSet::all(), position: copied.position(copied.head.end, 0) };
    let record =
        Record { places: [place].into_iter().collect(), synced_ms: Some(copied.now_ms), ..Record::default() };
    Status { slots: SlotSet::all(), record: Some(record), ..Status::default() }
}

/// Whether the replicator would refuse to copy the master's slots to the standby.
fn has_lost(master: Master<'_>, standby: &Status) -> bool {
    let (restarts, status): (Restarts, Status) =
        (query(master, "SITESYNC RESTARTS"), query(master, "SITESYNC STATUS"));
    let mut places = standby.record.iter().flat_map(|record| record.places.iter());
    restarts.loss(&status, standby).is_some() || places.any(|place| status.has_lost(&place.position))
}

#[test]
fn a_standby_rejects_writes_after_restarting_empty_or_from_its_time_as_the_primary() {
    for (before, read) in [("SET k v", "LOADING"), ("SET k saved; SAVE", "saved")] {
        let mut pair = primary();
        run(&pair.nodes[0], before);
        configure(&pair.nodes[0], "us");
        enter(Master(&pair.nodes[0], 0), 2, SiteRole::Standby);
        crash(&mut pair, 0);
        let node = &pair.nodes[0];
        let refuses = || run(node, "SET k new").contains("READONLY");
        assert!(refuses(), "{before}");
        assert!(run(node, "GET k").contains(read), "{before}");
        configure(node, "eu");
        assert!(refuses(), "a requested switchover has not happened yet");
        if read == "saved" {
            enter(Master(node, 0), 3, SiteRole::Primary);
        } else {
            node.control(&["CONFIG", "{}"]).unwrap();
        }
        assert!(!refuses(), "{before}");
    }
}

#[test]
fn a_standby_that_restarted_empty_can_be_paired_again_as_the_primary() {
    let mut pair = primary();
    configure(&pair.nodes[0], "us");
    enter(Master(&pair.nodes[0], 0), 2, SiteRole::Standby);
    crash(&mut pair, 0);
    configure(&pair.nodes[0], "eu");
    enter(Master(&pair.nodes[0], 0), 1, SiteRole::Primary);
    pair.nodes[0].run::<()>(&["SET", "k", "new"]).unwrap();
}

#[test]
fn a_loss_at_the_primary_is_still_evident_after_another_restart_and_a_slot_migration() {
    for (before, is_paired_again, is_lost) in [
        ("SET k 1; SAVE", true, false),
        ("SET k 1; SAVE; SET k 2", true, true),
        ("SET k 1", true, true),
        ("SET k 1", false, true),
    ] {
        let mut pair = primary();
        run(&pair.nodes[0], before);
        let standby = standby_of(Master(&pair.nodes[0], 0));
        let shows_loss = |master: Master<'_>| {
            let restarts: Restarts = query(master, "SITESYNC RESTARTS");
            restarts.loss(&query(master, "SITESYNC STATUS"), &standby).is_some()
        };
        for _ in 0..2 {
            crash(&mut pair, 0);
            configure(&pair.nodes[0], "eu");
            if is_paired_again {
                enter(Master(&pair.nodes[0], 0), 1, SiteRole::Primary);
            }
            until("a write", || pair.nodes[0].run::<()>(&["SET", "long", &"x".repeat(5000)]).is_ok());
            run(&pair.nodes[0], "SAVE");
        }
        assert_eq!(shows_loss(Master(&pair.nodes[0], 0)), is_lost && is_paired_again, "{before}");
        pair.move_slots(&SlotSet::from_iter([key_slot(b"k")]));
        assert_eq!(shows_loss(Master(&pair.nodes[1], 1)), is_lost, "{before}");
    }
}

#[test]
fn files_from_before_a_forced_promotion_are_a_loss_for_the_former_primary() {
    for (saved_ms, is_lost) in [("10", true), ("20", false)] {
        let mut pair = Pair::with(&["--save", "", "--appendonly", "no"]);
        configure(&pair.nodes[0], "us");
        enter(Master(&pair.nodes[0], 0), 1, SiteRole::Standby);
        Master(&pair.nodes[0], 0).query::<()>("KV SITE SYNCED", &[b"1", saved_ms.as_bytes()]).unwrap();
        run(&pair.nodes[0], "SAVE");
        crash(&mut pair, 0);
        configure(&pair.nodes[0], "eu");
        let forced = Some(Forced { epoch: 2, time_ms: 30, synced_ms: Some(20), ..Forced::default() });
        let stage = Stage { epoch: 2, role: SiteRole::Primary, forced, ..Stage::default() };
        let order = serde_json::to_vec(&Order { stage: stage.clone(), ..Order::default() }).unwrap();
        let master = Master(&pair.nodes[0], 0);
        eventually("the promotion", || master.query::<()>("KV SITE ENTER", &[&order]).ok());
        let discarded = Some(Discarded { epoch: 2, ..Discarded::default() });
        let record = Some(Record { stage: stage.with(SiteRole::Standby), discarded, ..Record::default() });
        let former_primary = Status { slots: SlotSet::all(), record, ..Status::default() };
        assert_eq!(has_lost(master, &former_primary), is_lost);
    }
}

#[test]
fn a_standby_with_a_full_volume_keeps_memory_to_read_its_longest_record() {
    const MAXMEMORY: u64 = 16 << 20;
    const RECORD: u64 = 6_000_000;
    let directives = format!("--kv-tiering yes --kv-tiering-all-cold yes --maxmemory {MAXMEMORY}");
    let pair = Pair::with(&directives.split(' ').collect::<Vec<_>>());
    let (node, master) = (&pair.nodes[0], Master(&pair.nodes[0], 0));
    configure(node, "eu");
    enter(master, 1, SiteRole::Primary);
    node.run::<()>(&["SETRANGE", "k", &RECORD.to_string(), "x"]).unwrap();
    tiering::until_all_cold(node);
    let full_standby = serde_json::json!({
        "kv-site": "eu", "kv-site-primary": "us", "kv-tiering-all-cold": "no", "kv-tiering-volume-size": "1mb"
    });
    node.control(&["CONFIG", &full_standby.to_string()]).unwrap();
    enter(master, 2, SiteRole::Standby);
    let apply = |key: usize| {
        let from = query::<Status>(master, "SITESYNC STATUS").record.unwrap().places;
        let (slots, to, groups) = (SlotSet::all(), Position::default(), KeyGroups::default());
        let batch =
            serde_json::to_vec(&Batch { epoch: 2, groups, slots, from, to, replaces: false }).unwrap();
        let write = redis::cmd("SETRANGE").arg(key).arg(60_000).arg("x").get_packed_command();
        master.query::<()>("KV SITE APPLY", &[&batch, &write])
    };
    let refusal = (0..1000).find_map(|key| apply(key).err()).unwrap().to_string();
    assert!(refusal.contains("to read the largest value on disk"), "{refusal}");
    let used = tiering::number(node, "used_memory");
    assert!(used + RECORD < MAXMEMORY, "{used} bytes are in use");
}

mod slow {
    use super::*;

    #[test]
    fn a_snapshot_that_predates_a_change_of_the_replication_id_is_a_loss() {
        for (later, is_lost) in [("SET k 2", true), ("SET k 2; SAVE", false), ("GET k", false)] {
            let mut pair = primary();
            run(&pair.nodes[0], "SET k 1; SAVE");
            let mut standby = standby_of(Master(&pair.nodes[0], 0));
            let restart = |pair: &mut Pair| {
                crash(pair, 0);
                configure(&pair.nodes[0], "eu");
                until("a read", || pair.nodes[0].run::<()>(&["GET", "k"]).is_ok());
            };
            restart(&mut pair);
            run(&pair.nodes[0], later);
            if later.starts_with("SET") {
                standby = standby_of(Master(&pair.nodes[0], 0));
            }
            // The shard writes more than it has lost, and restarts again before the standby reconnects.
            restart(&mut pair);
            run(&pair.nodes[0], &format!("SET long {}; SAVE", "x".repeat(9000)));
            restart(&mut pair);
            assert_eq!(has_lost(Master(&pair.nodes[0], 0), &standby), is_lost, "{later}");
        }
    }

    #[test]
    fn a_snapshot_that_predates_a_slot_migration_is_a_loss() {
        for is_saved_again in [false, true] {
            let mut pair = primary();
            run(&pair.nodes[0], "SET k 1");
            pair.move_slots(&SlotSet::from_iter([key_slot(b"other")]));
            run(&pair.nodes[1], "SAVE");
            let standby = standby_of(Master(&pair.nodes[0], 0));
            pair.move_slots(&SlotSet::from_iter([key_slot(b"k")]));
            if is_saved_again {
                run(&pair.nodes[1], "SAVE");
            }
            crash(&mut pair, 1);
            configure(&pair.nodes[1], "eu");
            assert_eq!(has_lost(Master(&pair.nodes[1], 1), &standby), !is_saved_again);
        }
    }
}
