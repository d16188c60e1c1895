//! Random commands of all kinds. `SEED` replays a failure.

use std::collections::BTreeSet;

use kv_data::active::{self, Updates, Walk};
use kv_data::command::row::Merge;
use kv_data::command::{Flags, ROWS};
use kv_data::keyspace::ExpiryMode;
use kv_data::resp::Protocol;
use kv_testkit::commands::generate::Generator;
use kv_testkit::commands::reply::Reply;
use kv_types::slot::Slot;

use super::site::{Site, heal, pair};
use crate::commands::content::{Content, contents};
use crate::commands::node::{Node, words};

/// Additional templates for long strings, short TTLs and more conflicts.
const MORE: &str = "
SETRANGE $s 2000 $v
APPEND $s $v
PEXPIRE $k (1 | 50 | 500)
SET $k $i [ PX 50 ]
INCRBY $k $i
HINCRBY $k $f $i
ZINCRBY $k $d $f
SADD $k $f
DEL $k
PFDEBUG TODENSE $u
XREADGROUP GROUP G A STREAMS $r >
XACKDEL $r G IDS 8 $q $q $q $q $q $q $q $q
";

fn seeds(short: u64, long: u64) -> impl Iterator<Item = u64> {
    let count = kv_testkit::short_or_long(short, long);
    let seeds =
        std::env::var("SEED").map(|seed| seed.parse().unwrap()).map_or(0..count, |seed| seed..seed + 1);
    seeds.inspect(|seed| println!("SEED={seed}"))
}

/// The write commands that an active-active site supports.
fn writes() -> BTreeSet<String> {
    let rows = ROWS.iter().copied().flatten().filter(|row| row.spec.flags.contains(Flags::WRITE));
    // Flushes would leave too little data for the other commands.
    rows.filter(|row| {
        !matches!(row.details.merge, Some(Merge::Never(_))) && !row.spec.name.starts_with("flush")
    })
    .map(|row| row.spec.name.to_uppercase())
    .collect()
}

/// Generates random writes.
struct Commands {
    generator: Generator<fastrand::Rng>,
    writes: BTreeSet<String>,
}

impl Commands {
    fn new(seed: u64) -> Self {
        Self { generator: Generator::new(fastrand::Rng::with_seed(seed)).with(MORE), writes: writes() }
    }

    fn next(&mut self, site: &mut Site) -> Vec<Vec<u8>> {
        if self.generator.source.u8(..60) == 0 {
            let (from, to) = (self.generator.value("k"), self.generator.value("k"));
            let name = if self.generator.source.bool() { "RESTORE" } else { "RESTORE-ASKING" };
            if let Reply::Bulk(payload) = site.execute(&["DUMP".into(), from.into()]) {
                return vec![name.into(), to.into(), "0".into(), payload, "REPLACE".into()];
            }
        }
        let all = std::iter::repeat_with(|| self.generator.next(site.now));
        all.into_iter()
            .find(|argv| self.writes.contains(&String::from_utf8_lossy(&argv[0]).to_uppercase()))
            .unwrap()
    }
}

#[test]
fn a_single_site_answers_as_an_ordinary_node_does_and_its_replica_is_equal() {
    let mut unused = writes();
    for seed in seeds(18, 180) {
        let (mut site, mut commands) = (Site::new(0, seed), Commands::new(seed));
        let mut plain = Node::new(ExpiryMode::Delete, Protocol::Resp2, seed);
        for step in 0..4000 {
            site.now += 1;
            let argv = commands.next(&mut site);
            let (name, before) = (String::from_utf8_lossy(&argv[0]).to_uppercase(), site.stream.len());
            let reply = site.execute(&argv);
            if site.stream.len() > before {
                unused.remove(&name);
            }
            // SPOP is random, so remove the same members from the reference node.
            if name == "SPOP" {
                let popped = if let Reply::Array(_, members) = reply { members } else { vec![reply] };
                for member in popped {
                    if let Reply::Bulk(member) = member {
                        plain.execute(&["SREM".into(), argv[1].clone(), member], site.now);
                    }
                }
                continue;
            }
            let expected = plain.execute(&argv, site.now).0;
            assert!(
                reply == expected || name.starts_with("BF."),
                "{}: {reply:?}, not {expected:?}",
                words(&argv)
            );
            if step % 200 == 199 {
                let shown = |keyspace| {
                    let mut all = contents(keyspace);
                    all.retain(|_, (value, at)| {
                        !(1..site.now).contains(at) && !matches!(value, Content::Module(_))
                    });
                    all
                };
                assert_eq!(shown(&site.keyspace), shown(&plain.keyspace));
            }
        }
        site.successor(site.stream.len()).assert_same(&site, "the replica");
    }
    // These need a serialized filter and are covered in `rules.rs`.
    unused.retain(|name| !name.starts_with("BF.LOAD"));
    assert!(unused.is_empty() || std::env::var_os("SEED").is_some(), "never changed anything: {unused:?}");
}

/// Moves all slots to a new shard while commands run, and removes them from the old one.
fn move_slots(site: &mut Site, commands: &mut Commands) {
    let mut target = site.successor(0);
    let mut begun = BTreeSet::<Slot>::new();
    while let Some(slot) = site.slots().into_iter().find(|slot| !begun.contains(slot)) {
        let (mut walk, mut updates) = (Walk::default(), Updates::default());
        updates.push_slot(&site.keyspace, slot);
        begun.insert(slot);
        while walk.send(&site.keyspace, slot, &mut updates).is_some() || !updates.is_empty() {
            target.apply_all(&std::mem::take(&mut updates));
            let (before, argv) = (site.stream.len(), commands.next(site));
            site.execute(&argv);
            let changes = site.stream[before..].iter();
            let of_begun =
                changes.filter(|(_, update)| begun.contains(&kv_crdt::Update::slot(update).unwrap()));
            of_begun.for_each(|(key, update)| target.apply(key, update));
        }
    }
    target.assert_same(site, "the target of the move");
    for slot in begun {
        for _ in 0..100 {
            site.apply_all(&active::purge(&site.keyspace, slot));
        }
        assert!(!active::has_hidden(&site.keyspace, slot));
    }
    *site = target;
}

/// The first stream position at or after `at` that is not inside a merge, since a merge is a transaction.
fn end_of_merge(site: &Site, at: usize) -> usize {
    let is_write = |update| kv_crdt::Update::route(update).is_some_and(|route| route.origin.is_some());
    at + site.stream[at..].iter().take_while(|(_, update)| !is_write(update)).count()
}

#[test]
fn sites_become_equal_whatever_they_write_lose_and_miss() {
    for seed in seeds(12, 1200) {
        let (mut random, mut commands) = (fastrand::Rng::with_seed(seed), Commands::new(seed));
        let count = random.usize(2..=3);
        let mut sites: Vec<_> = (0..count).map(|number| Site::new(number, random.u64(..))).collect();
        sites.iter_mut().for_each(|site| site.now += random.choice([0, 0, 20, 3_600_000]).unwrap());
        // Each site's read position in each stream. Positions are not adjusted after a failover.
        let mut read = vec![vec![0; count]; count];
        // Where the last slot migration ends in each stream. A failover never keeps only part of a migration.
        let mut moved = vec![0; count];
        for _ in 0..1200 {
            sites.iter_mut().for_each(|site| site.now += 1);
            let to = random.usize(..count);
            let from = (to + random.usize(1..count)) % count;
            let (site, peer) = pair(&mut sites, to, from);
            match random.u32(..1000) {
                0..40 => {
                    let start = read[to][from].min(peer.stream.len());
                    read[to][from] = random.usize(start..=peer.stream.len());
                    let behind = site.receive(&peer.stream[start..read[to][from]]);
                    site.merge(peer, behind.into_iter().filter(|_| random.bool()));
                }
                40..44 => site.merge(peer, peer.slots().into_iter().filter(|_| random.bool())),
                44..47 => read[to][from] = random.usize(..=peer.stream.len()),
                47..49 => {
                    let kept = site.stream.len().saturating_sub(random.usize(..40));
                    *site = site.successor(end_of_merge(site, kept.max(moved[to])));
                }
                49..51 => site.restart(),
                51..56 => site.tidy(site.now.saturating_sub(random.u64(..200))),
                56 => {
                    move_slots(site, &mut commands);
                    moved[to] = site.stream.len();
                }
                // Two sites may briefly both consider themselves the primary.
                57..60 => site.writer.primary = site.writer.primary.take().xor(Some("other".to_owned())),
                _ => {
                    let argv = commands.next(site);
                    site.execute(&argv);
                }
            }
        }
        heal(&mut sites, random.bool());
        for site in &mut sites {
            site.successor(site.stream.len()).assert_same(site, "the replica");
        }
        // Deleted keys leave nothing behind.
        let site = &mut sites[0];
        site.writer.primary = None;
        for (db, key) in site.contents().into_keys() {
            site.with(false, |site, ctx| {
                let row = ROWS.iter().copied().flatten().find(|row| row.spec.name == "del").unwrap();
                ctx.db = db;
                let words: [&[u8]; 2] = [b"DEL", &key];
                site.write(
                    ctx,
                    (row.spec.keys, row.details),
                    row.spec.handler,
                    kv_data::command::Args::new(&words),
                )
                .unwrap();
            });
        }
        // Orphaned TTLs are kept until they have elapsed.
        sites.iter_mut().for_each(|site| site.now += 1 << 44);
        // The other sites answer an expiration with their own, which can leave reset records.
        for _ in 0..2 {
            sites[0].tidy(u64::MAX);
            heal(&mut sites, false);
        }
        sites.iter().for_each(|site| assert!(site.keyspace.is_empty(), "{:#?}", site.atoms()));
    }
}
