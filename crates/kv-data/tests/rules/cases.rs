//! Sequences that random worlds reach too rarely.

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
    /// Both sites have a set with these members, which expires after 100 ms. Site 0 then extends the TTL to 10 s, and
    /// site 1 expires the key without knowing of that.
    fn with_extended_set(members: &str) -> Self {
        let mut pair = Self { sites: [0, 1].map(|id| Master::new(id as u64, id, false, true)), read: [0; 2] };
        pair.at(0).run(0, "sadd", members).run(0, "pexpire", "100").send_to(1, Transfer::Stream);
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
        self.read[site] = peer.stream.len();
        self
    }

    /// Exchanges all writes, and returns the members at each site.
    fn heal(&mut self, transfer: Transfer) -> [String; 2] {
        for site in [0, 1, 0, 1] {
            self.send_to(site, transfer);
        }
        self.sites.each_mut().map(|master| {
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
fn emptying_a_later_key_spares_the_extended_key_during_a_one_way_outage() {
    for transfer in TRANSFERS {
        let mut pair = Pair::with_extended_set("a b");
        pair.send_to(1, Transfer::Stream).sites[1].forget_tombstones();
        pair.sites[1].site.is_catching_up = false;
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
