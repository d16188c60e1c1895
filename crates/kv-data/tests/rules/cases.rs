//! Sequences that random worlds reach too rarely.

use kv_crdt::SlotCopy;
use kv_crdt::floor::Prefix;
use kv_data::keyspace::Policy;

use crate::master::Master;

const START: u64 = 1_800_000_000_000;
const KEY: &str = "{06S}key";

/// Two sites, which exchange writes only when a test says so.
struct Pair {
    sites: [Master; 2],
    /// The number of transactions that each site has read from the other.
    read: [usize; 2],
}

#[derive(Clone, Copy, Debug)]
enum Transfer {
    Stream,
    Merge,
    Chunks,
}

const TRANSFERS: [Transfer; 3] = [Transfer::Stream, Transfer::Merge, Transfer::Chunks];

impl Pair {
    fn new(evicts: [bool; 2]) -> Self {
        let sites = [0, 1].map(|id| Master::new(id as u64, id, evicts[id], true));
        let mut pair = Self { sites, read: [0; 2] };
        pair.sites[1].site.has_lossless_peer = !evicts[0];
        pair
    }

    /// Sites whose writer IDs can be retired.
    fn with_prefixes(evicts: [bool; 2]) -> Self {
        let mut pair = Self::new(evicts);
        for (master, uid) in pair.sites.iter_mut().zip(["first", "second"]) {
            master.site.prefix = Some(Prefix::of_cluster(uid));
        }
        pair
    }

    fn retire(&mut self, site: usize) -> &mut Self {
        assert!(self.sites[site].retire_writers());
        self.sites[site].commit();
        self
    }

    /// Both sites have a set with these members, which expires after 100 ms.
    fn with_set(members: &str, evicts: [bool; 2]) -> Self {
        let mut pair = Self::new(evicts);
        pair.at(0).run(0, "sadd", members).run(0, "pexpire", "100");
        pair.at(1).send_to(1, Transfer::Stream).send_to(0, Transfer::Stream);
        pair
    }

    /// Site 0 extends the set's TTL to 10 s, and site 1 expires the set without knowing of that.
    fn with_extended_set(members: &str) -> Self {
        let mut pair = Self::with_set(members, [false; 2]);
        pair.at(50).run(0, "pexpire", "9950");
        assert!(pair.at(200).sites[1].expire());
        pair
    }

    fn at(&mut self, millis: u64) -> &mut Self {
        self.sites.iter_mut().for_each(|master| master.now = START + millis);
        self
    }

    fn run(&mut self, site: usize, command: &str, arguments: &str) -> &mut Self {
        self.sites[site].run(format!("{command} {KEY} {arguments}").trim_end()).expect("no error");
        self.sites[site].commit();
        self
    }

    fn send_to(&mut self, site: usize, transfer: Transfer) -> &mut Self {
        let [own, peer] = self.sites.get_disjoint_mut([site, 1 - site]).expect("two sites");
        match transfer {
            Transfer::Stream => assert!(peer.stream[self.read[site]..].iter().all(|it| own.follow(it))),
            Transfer::Merge => own.merge(peer),
            Transfer::Chunks => own.merge_in_chunks(peer, 1),
        }
        (self.read[site], own.site.received_ms) = (peer.stream.len(), own.now);
        self
    }

    fn evict_other(&mut self, site: usize) -> &mut Self {
        self.sites[site].run("set {06S}other value").expect("no error");
        self.sites[site].commit();
        assert!(self.sites[site].evict("{06S}other"));
        self
    }

    /// Lets a cache evict another key and purge its tombstones, as any cache has after some time.
    fn age(&mut self, site: usize) -> &mut Self {
        self.evict_other(site);
        self.sites[site].forget_tombstones();
        self.send_to(1 - site, Transfer::Stream).send_to(site, Transfer::Stream)
    }

    fn exchange(&mut self, transfer: Transfer) -> &mut Self {
        for site in [0, 1, 0, 1] {
            self.send_to(site, transfer);
        }
        self
    }

    /// Exchanges all writes, and returns the members at each site.
    fn heal(&mut self, transfer: Transfer) -> [String; 2] {
        self.exchange(transfer).sites.each_mut().map(|master| {
            let mut members = master.run(&format!("smembers {KEY}")).expect("a set");
            members.sort();
            members.join(" ")
        })
    }
}

#[test]
fn a_late_member_of_a_key_whose_extended_ttl_has_elapsed_stays_out_of_the_next_key() {
    for transfer in TRANSFERS {
        let mut pair = Pair::with_extended_set("a");
        pair.send_to(1, Transfer::Stream).at(300).run(0, "sadd", "late");
        pair.at(20_000).run(1, "sadd", "new").send_to(1, transfer);
        assert_eq!(pair.sites[1].run(&format!("smembers {KEY}")), Some(vec!["new".into()]), "{transfer:?}");
        assert_eq!(pair.heal(transfer), ["new"; 2], "{transfer:?}");
    }
}

#[test]
fn emptying_a_later_key_spares_the_extended_key_even_after_tombstones_are_purged() {
    for (transfer, is_purged) in TRANSFERS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut pair = Pair::with_extended_set("a b");
        if is_purged {
            pair.sites[1].forget_tombstones();
        }
        pair.at(300).run(1, "sadd", "x").run(1, "srem", "x");
        assert_eq!(pair.heal(transfer), ["a b"; 2], "{transfer:?}, purged: {is_purged}");
    }
}

#[test]
fn a_rescued_key_that_survives_a_purged_deletion_is_reported() {
    for transfer in [Transfer::Merge, Transfer::Chunks] {
        let mut pair = Pair::with_extended_set("a");
        pair.send_to(0, Transfer::Stream).at(300).run(1, "del", "").sites[1].forget_tombstones();
        pair.send_to(1, transfer).send_to(0, transfer);
        assert!(pair.sites[0].site.uncertain_merge_ms.is_some(), "{transfer:?}");
    }
}

#[test]
fn a_new_site_needs_no_purged_tombstones() {
    for transfer in [Transfer::Merge, Transfer::Chunks] {
        let mut pair = Pair::new([true, false]);
        pair.at(0).run(0, "sadd", "a b").run(0, "pexpire", "100").evict_other(0).sites[0].forget_tombstones();
        assert_eq!(pair.heal(transfer), ["a b"; 2], "{transfer:?}");
        assert_eq!(pair.sites.map(|master| master.site.uncertain_merge_ms), [None; 2], "{transfer:?}");
    }
}

#[test]
fn emptying_a_later_key_spares_the_extended_key_during_a_one_way_outage() {
    for transfer in TRANSFERS {
        let mut pair = Pair::with_extended_set("a b");
        pair.send_to(1, Transfer::Stream).sites[1].forget_tombstones();
        pair.at(300).run(1, "sadd", "x").run(1, "srem", "x");
        assert_eq!(pair.heal(transfer), ["a b"; 2], "{transfer:?}");
    }
}

#[test]
fn deleting_a_locally_expired_key_removes_its_rescued_members_but_not_later_ones() {
    let members = Vec::from_iter((0..200).map(|it| it.to_string())).join(" ");
    for transfer in TRANSFERS {
        let mut pair = Pair::with_extended_set(&members);
        pair.send_to(0, Transfer::Stream).at(300).run(1, "del", "");
        pair.at(400).run(0, "sadd", "later");
        assert_eq!(pair.heal(transfer), ["later"; 2], "{transfer:?}");
    }
}

#[test]
fn emptying_a_key_at_a_cache_removes_exactly_its_members() {
    for (transfer, both_evict) in TRANSFERS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut pair = Pair::with_set("a", [both_evict, true]);
        pair.at(10).age(1).at(20).run(1, "srem", "a").at(30).run(0, "sadd", "b");
        assert_eq!(pair.heal(transfer), ["b"; 2], "{transfer:?}, both evict: {both_evict}");
    }
}

#[test]
fn emptying_a_later_key_spares_the_key_that_the_cache_evicted_long_ago() {
    for (transfer, is_synced) in TRANSFERS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut pair = Pair::with_set("a b", [false, true]);
        assert!(pair.sites[1].evict(KEY));
        pair.at(10).age(1).at(20).run(1, "sadd", "x");
        if is_synced {
            pair.at(25).heal(Transfer::Stream);
        }
        pair.at(30).run(1, "srem", "x");
        assert_eq!(pair.heal(transfer)[0], "a b", "{transfer:?}, synced: {is_synced}");
    }
}

#[test]
fn a_job_that_a_cache_has_finished_does_not_return_at_the_other_site() {
    for (transfer, has_heard) in TRANSFERS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut pair = Pair::with_set("a", [false, true]);
        pair.at(5).run(1, "del", "").at(10).age(1);
        pair.at(20).run(1, "sadd", "first").run(1, "srem", "first");
        pair.at(30).run(1, "sadd", "job").evict_other(1).send_to(0, Transfer::Stream);
        if has_heard {
            pair.at(35).send_to(1, Transfer::Stream);
        }
        pair.at(40).run(1, "srem", "job");
        assert_eq!(pair.heal(transfer), [""; 2], "{transfer:?}, heard: {has_heard}");
    }
}

#[test]
fn a_member_that_survives_a_concurrent_deletion_keeps_its_extended_ttl() {
    for transfer in TRANSFERS {
        let mut pair = Pair::with_set("a", [false; 2]);
        pair.at(30).run(0, "del", "").at(40).run(1, "sadd", "b").run(1, "pexpire", "1000");
        assert_eq!(pair.at(200).heal(transfer), ["b"; 2], "{transfer:?}");

        pair.at(900).run(1, "pexpire", "1000");
        assert!(pair.at(1500).sites[0].expire());
        assert_eq!(pair.heal(transfer), ["b"; 2], "{transfer:?}, after a second partition");
    }
}

#[test]
fn a_late_member_does_not_take_the_members_of_the_next_key_with_it() {
    for transfer in TRANSFERS {
        let mut pair = Pair::with_extended_set("a");
        pair.send_to(1, Transfer::Stream).at(300).run(0, "sadd", "late");
        pair.at(5000).run(1, "sadd", "first").at(20_000).run(1, "sadd", "second").send_to(1, transfer);
        assert_eq!(
            pair.sites[1].run(&format!("sismember {KEY} first")),
            Some(vec!["1".into()]),
            "{transfer:?}"
        );
    }
}

#[test]
fn a_write_survives_the_concurrent_emptying_of_a_key_that_a_cache_had_evicted() {
    for transfer in TRANSFERS {
        let mut pair = Pair::with_set("a b", [false, true]);
        assert!(pair.sites[1].evict(KEY));
        pair.at(20).run(1, "sadd", "x").at(25).run(0, "sadd", "c").at(30).run(1, "srem", "x");
        pair.send_to(1, Transfer::Stream);
        assert_eq!(pair.heal(transfer)[0], "a b c", "{transfer:?}");
    }
}

#[test]
fn emptying_part_of_a_key_at_a_cache_spares_the_rest() {
    for transfer in TRANSFERS {
        let mut pair = Pair::with_set("a b", [false, true]);
        pair.run(0, "del", "").at(2).run(0, "sadd", "a b").send_to(1, Transfer::Stream);
        assert!(pair.sites[1].evict(KEY));
        pair.at(10).age(1).at(20).run(1, "sadd", "x").at(25).heal(Transfer::Stream);
        pair.at(30).run(1, "srem", "x").at(40).send_to(0, Transfer::Stream).run(0, "sadd", "c");
        pair.send_to(1, Transfer::Stream).at(50).run(1, "srem", "c");
        assert!(pair.heal(transfer)[0].starts_with("a b"), "{transfer:?}");
    }
}

#[test]
fn the_later_increments_of_an_extended_counter_do_not_replace_it_after_tombstones_are_purged() {
    // The origins break the tie between two rescues, so each site takes both roles.
    for (transfer, [home, peer]) in TRANSFERS.into_iter().flat_map(|it| [(it, [0, 1]), (it, [1, 0])]) {
        let mut pair = Pair::new([false; 2]);
        pair.at(0).run(home, "hincrby", "f 1").run(home, "pexpire", "100").send_to(peer, Transfer::Stream);
        pair.at(50).run(peer, "hincrby", "f 2");

        // The peer expires the next key without knowing of its extended TTL, and then receives the later increment.
        pair.at(200).run(home, "hincrby", "f 4").run(home, "pexpire", "100").send_to(peer, Transfer::Stream);
        pair.at(250).run(home, "pexpire", "9750").run(home, "hincrby", "f 8");
        assert!(pair.at(400).sites[peer].expire());
        pair.sites[peer].forget_tombstones();
        pair.send_to(peer, transfer);

        // The home site expires the first key's late increment. In a resync, that looks like an expiration of the next key.
        pair.at(500).send_to(home, Transfer::Stream).at(600).exchange(transfer);
        let values =
            pair.sites.each_mut().map(|master| master.run(&format!("hget {KEY} f")).expect("a hash"));
        assert_eq!(values, [["12"]; 2], "{transfer:?}, home: {home}");
    }
}

#[test]
fn a_cache_drops_a_key_whose_later_write_another_cache_has_evicted() {
    // The first command reaches the other site only if the flag is set.
    let cases = [
        (("set", "old"), false, ("set", "new")),
        (("sadd", "a"), false, ("sadd", "b")),
        (("set", "value"), true, ("pexpire", "100")),
        (("sadd", "a"), true, ("pexpire", "100")),
    ];
    for (case @ (first, is_shared, second), evicts) in
        cases.into_iter().flat_map(|it| [(it, true), (it, false)])
    {
        for transfer in [Transfer::Merge, Transfer::Chunks] {
            let mut pair = Pair::new([evicts, true]);
            pair.at(0).run(0, first.0, first.1);
            if is_shared {
                pair.send_to(1, Transfer::Stream);
            }
            assert!(pair.at(10).run(1, second.0, second.1).sites[1].evict(KEY));
            let exists = pair.send_to(0, transfer).sites[0].run(&format!("exists {KEY}")).expect("a number");
            assert_eq!(exists, [if evicts { "0" } else { "1" }], "{case:?}, {transfer:?}, evicts: {evicts}");
        }
    }
}

#[test]
fn a_cache_keeps_a_key_that_it_wrote_after_the_write_that_another_cache_has_evicted() {
    for transfer in TRANSFERS {
        for (command, arguments) in [("set", "value"), ("pexpire", "100")] {
            let mut pair = Pair::new([true; 2]);
            pair.at(0).run(0, "set", "value").send_to(1, Transfer::Stream);
            assert!(pair.at(10).run(1, command, arguments).sites[1].evict(KEY));
            pair.at(20).run(0, command, arguments).exchange(transfer);
            assert_eq!(
                pair.sites[0].run(&format!("get {KEY}")).expect("a string"),
                ["value"],
                "{command}, {transfer:?}"
            );
        }
    }
}

#[test]
fn a_removed_member_does_not_survive_a_resync_from_a_third_cache_that_had_evicted_the_set() {
    for (transfer, is_chunked) in TRANSFERS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (mut pair, mut third) = (Pair::with_set("a b", [true; 2]), Master::new(2, 2, true, true));
        third.now = START;
        third.merge(&pair.sites[0]);
        assert!(pair.sites[1].evict(KEY));
        pair.at(10).run(0, "srem", "a").send_to(1, transfer);
        if is_chunked {
            third.merge_in_chunks(&mut pair.sites[1], 1)
        } else {
            third.merge(&pair.sites[1])
        }
        assert_eq!(
            third.run(&format!("exists {KEY}")).expect("a number"),
            ["0"],
            "{transfer:?}, chunked: {is_chunked}"
        );
    }
}

#[test]
fn a_cache_keeps_one_tombstone_for_many_removals_from_one_collection() {
    let mut pair = Pair::with_set("a", [true; 2]);
    for _ in 0..100 {
        pair.run(0, "sadd", "job").run(0, "srem", "job");
    }
    assert_eq!(pair.sites[0].copy().absent.tombstones.len(), 1);
}

#[test]
fn a_volatile_policy_spares_a_key_without_a_ttl_whose_later_value_another_cache_has_evicted() {
    for transfer in [Transfer::Merge, Transfer::Chunks] {
        let mut pair = Pair::new([true; 2]);
        pair.sites[0].site.policy = Policy::named("volatile-lru");
        assert!(pair.at(0).run(0, "set", "old").at(10).run(1, "set", "new").sites[1].evict(KEY));
        pair.send_to(0, transfer);
        assert_eq!(pair.sites[0].run(&format!("get {KEY}")).expect("a string"), ["old"], "{transfer:?}");
    }
}

#[test]
fn a_concurrent_deletion_does_not_make_a_late_member_pass_for_the_whole_evicted_set() {
    for transfer in TRANSFERS {
        let mut pair = Pair::new([true; 2]);
        pair.at(0).run(0, "sadd", "a").at(10).run(1, "sadd", "x").run(1, "del", "");
        assert!(pair.send_to(1, Transfer::Stream).sites[1].evict(KEY));
        pair.at(20).run(0, "sadd", "b").send_to(1, transfer);
        assert_eq!(pair.sites[1].run(&format!("exists {KEY}")).expect("a number"), ["0"], "{transfer:?}");
    }
}

#[test]
fn a_volatile_policy_drops_a_key_that_has_missed_its_first_ttl_unless_the_ttl_was_removed_again() {
    for (command, arguments) in [("set", "value"), ("incr", ""), ("sadd", "a")] {
        for (transfer, is_persisted) in
            [Transfer::Merge, Transfer::Chunks].into_iter().flat_map(|it| [(it, false), (it, true)])
        {
            let mut pair = Pair::new([true; 2]);
            pair.sites[0].site.policy = Policy::named("volatile-lru");
            pair.at(0).run(1, command, arguments).send_to(0, Transfer::Stream).run(1, "pexpire", "100");
            if is_persisted {
                pair.run(1, "persist", "");
            }
            assert!(pair.sites[1].evict(KEY));
            let exists = pair.send_to(0, transfer).sites[0].run(&format!("exists {KEY}")).expect("a number");
            assert_eq!(exists == ["1"], is_persisted, "{command}, {transfer:?}");
        }
    }
}

#[test]
fn a_volatile_policy_spares_a_set_without_a_ttl_that_has_missed_a_removal() {
    let (mut pair, mut third) = (Pair::with_set("a b", [true; 2]), Master::new(2, 2, true, true));
    (third.now, third.site.policy) = (START, Policy::named("volatile-lru"));
    assert!(pair.sites[1].evict(KEY));
    third.merge(&pair.at(10).run(0, "persist", "").sites[0]);
    third.merge(&pair.run(0, "srem", "a").send_to(1, Transfer::Stream).sites[1]);
    assert_eq!(third.run(&format!("sismember {KEY} b")).expect("a number"), ["1"]);
}

#[test]
fn a_volatile_policy_spares_a_value_that_has_won_against_a_concurrent_ttl() {
    for transfer in TRANSFERS {
        let mut pair = Pair::new([true; 2]);
        pair.sites[0].site.policy = Policy::named("volatile-lru");
        pair.at(0).run(0, "set", "old").send_to(1, Transfer::Stream).at(10).run(0, "set", "new");
        assert!(pair.at(20).run(1, "pexpire", "100").send_to(1, Transfer::Stream).sites[1].evict(KEY));
        pair.send_to(0, transfer);
        assert_eq!(pair.sites[0].run(&format!("get {KEY}")).expect("a string"), ["new"], "{transfer:?}");
    }
}

#[test]
fn the_metadata_of_a_cache_does_not_grow_with_its_failovers() {
    let mut pair = Pair::with_prefixes([true; 2]);
    for round in 0..50 {
        pair.sites[0].fail_over();
        pair.at(10 * round).run(0, "set", "value").age(0).at(10 * round + 5).retire(0);
    }
    for master in &pair.exchange(Transfer::Stream).sites {
        let SlotCopy { context, absent, .. } = master.copy();
        let entries = [context, absent.evicted, absent.forgotten].map(|it| it.last_dots().len());
        assert!(entries.iter().all(|count| *count <= 2), "{entries:?}");
    }
}

#[test]
fn a_resync_that_delivers_a_retirement_needs_no_purged_tombstones() {
    for transfer in [Transfer::Merge, Transfer::Chunks] {
        let mut pair = Pair::with_prefixes([true; 2]);
        pair.at(0).run(0, "set", "value px 10000").send_to(1, Transfer::Stream);
        assert!(pair.sites[0].evict(KEY));
        pair.at(10).age(0).at(20).retire(0).send_to(1, transfer);
        assert_eq!(pair.sites[1].run(&format!("get {KEY}")).expect("a string"), ["value"], "{transfer:?}");
        assert_eq!(pair.sites[1].site.uncertain_merge_ms, None, "{transfer:?}");
    }
}

#[test]
fn a_site_that_joins_after_a_retirement_keeps_its_older_data() {
    for transfer in TRANSFERS {
        let mut pair = Pair::with_prefixes([false; 2]);
        pair.at(0).run(1, "sadd", "a").at(10).run(0, "sadd", "b").at(20).retire(0);
        assert_eq!(pair.heal(transfer), ["a b", "a b"], "{transfer:?}");
    }
}

#[test]
fn the_retirement_of_many_writer_ids_is_split_into_small_transactions() {
    let mut pair = Pair::with_prefixes([false; 2]);
    let site = &mut pair.sites[0];
    for _ in 0..40 {
        site.fail_over();
        (0..200).for_each(|key| _ = site.run(&format!("set {key} value")));
        site.commit();
    }
    site.now += 10;
    site.stream.clear();
    while site.retire_writers() {
        site.commit();
    }
    let sizes =
        site.stream.iter().map(|transaction| transaction.iter().map(|(_, update)| update.len()).sum());
    let sizes: Vec<usize> = sizes.collect();
    assert!(sizes.len() > 1 && sizes.iter().all(|size| *size < 80 << 10), "{sizes:?}");
    assert_eq!(site.stream.iter().flatten().count(), 200);
}
