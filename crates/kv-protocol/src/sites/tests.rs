//! A small two-site simulation with stale replicator views, delayed orders, failovers that lose unconfirmed
//! data, and changing specs.

use std::collections::BTreeMap;

use kv_types::id::ClusterUid;
use kv_types::slot::{Slot, SlotSet, even_share};

use super::SiteRole::{Demoted, Primary, Standby};
use super::*;
use crate::backup::stream::Head;

const NAMES: [&str; 2] = ["eu", "us"];
const SHARDS: [u16; 2] = [2, 3];

/// One representative slot for each pair of shards with overlapping slots.
const SLOTS: [Slot; 4] = [0, 6000, 9000, 16000];

#[derive(Clone, Default)]
struct State {
    record: Option<Record>,
    data: BTreeMap<Slot, Vec<u32>>,
}

/// A simulated shard. Its stream is modelled as a list of states.
#[derive(Clone)]
struct Shard {
    stream: Vec<State>,
    /// The status fields that are not derived from the stream.
    status: Status,
}

impl Shard {
    fn now(&self) -> &State {
        self.stream.last().unwrap()
    }

    fn end(&self) -> u64 {
        self.stream.len() as u64 - 1
    }

    fn change(&mut self, change: impl FnOnce(&mut State)) {
        let mut next = self.now().clone();
        change(&mut next);
        self.stream.push(next);
    }

    fn status(&self) -> Status {
        let head = Head { end: self.end(), ..self.status.head.clone() };
        let keys = self.now().data.len() as u64;
        Status {
            head,
            record: self.now().record.clone(),
            keys,
            data_offset: self.end(),
            ..self.status.clone()
        }
    }

    fn takes_writes(&self) -> bool {
        Wish::takes_writes(Some(&self.status.wish), self.now().record.as_ref())
    }

    fn fail_over(&mut self, random: &mut fastrand::Rng) {
        let kept = random.u64(self.status.head.confirmed..=self.end());
        self.stream.truncate(kept as usize + 1);
        let replid = std::mem::replace(&mut self.status.head.replid, random.u64(..).to_string());
        self.status.head.previous = Some((replid, kept));
        self.change(|_| {});
        (self.status.staged, self.status.applied) = (self.end(), self.end());
    }
}

struct World {
    random: fastrand::Rng,
    sites: [Vec<Shard>; 2],
    /// Each replicator's latest view of every shard at both sites.
    views: [[BTreeMap<u16, Status>; 2]; 2],
    orders: Vec<(usize, u16, Order)>,
    /// How long each replicator has seen the other site as unavailable. `round_ms` is the interval between
    /// rounds.
    away_ms: [u64; 2],
    round_ms: u64,
    copies: u32,
    was_forced: bool,
}

impl World {
    fn new(seed: u64) -> Self {
        let shard = |site: usize, shard| {
            let wish = Wish { site: NAMES[site].into(), primary: "eu".into(), force_epoch: 0 };
            let head = Head { replid: format!("{site}{shard}"), ..Head::default() };
            let (uid, slots) = (ClusterUid(NAMES[site].into()), even_share(shard, SHARDS[site]));
            Shard {
                stream: vec![State::default()],
                status: Status { uid, shard, wish, slots, head, has_replicas: true, ..Status::default() },
            }
        };
        let sites = [0, 1].map(|site| (0..SHARDS[site]).map(|index| shard(site, index)).collect());
        let random = fastrand::Rng::with_seed(seed);
        let (views, orders) = Default::default();
        Self { random, sites, views, orders, away_ms: [0; 2], round_ms: 10_000, copies: 0, was_forced: false }
    }

    fn statuses(&self, site: usize) -> Vec<Status> {
        self.sites[site].iter().map(Shard::status).collect()
    }

    fn data(&self, site: usize) -> BTreeMap<Slot, Vec<u32>> {
        self.sites[site].iter().flat_map(|shard| shard.now().data.clone()).collect()
    }

    fn wish(&mut self, site: usize, primary: usize, force_epoch: u64) {
        for shard in &mut self.sites[site] {
            shard.status.wish =
                Wish { site: NAMES[site].into(), primary: NAMES[primary].into(), force_epoch };
        }
    }

    fn write(&mut self, site: usize) {
        let (slot, value) = (SLOTS[self.random.usize(..4)], self.random.u32(..));
        let shard = self.sites[site].iter_mut().find(|shard| shard.status.slots.contains(slot)).unwrap();
        if shard.takes_writes() {
            shard.change(|state| state.data.entry(slot).or_default().push(value));
        }
    }

    fn look(&mut self, link: usize, site: usize, shard: usize) {
        self.views[link][site].insert(shard as u16, self.sites[site][shard].status());
    }

    fn decide(&mut self, link: usize) {
        let [own, peer] =
            [link, 1 - link].map(|site| self.views[link][site].values().cloned().collect::<Vec<_>>());
        let (name, away_ms) = (NAMES[1 - link], &mut self.away_ms[link]);
        *away_ms = if is_peer_away(&own, &peer, name) { *away_ms + self.round_ms } else { 0 };
        let orders = decide(&own, &peer, name, *away_ms);
        self.orders.extend(orders.into_iter().map(|(shard, order)| (link, shard, order)));
    }

    fn deliver(&mut self, index: usize) {
        let (site, index, order) = self.orders.swap_remove(index);
        let other = self.data(1 - site);
        let shard = &mut self.sites[site][usize::from(index)];
        let status = shard.status();
        let end = Position { life: 1, ..status.position(shard.end(), 0) };
        let local = Local { slots: status.slots.clone(), end, ..Local::default() };
        let Ok(record) = Record::enter(status.record.as_ref(), order, &local) else { return };
        let before = status.stage().map(|stage| stage.role);
        if record.stage.role == Primary && before == Some(Standby) && !self.was_forced {
            let wanted: BTreeMap<_, _> =
                other.into_iter().filter(|(slot, _)| status.slots.contains(*slot)).collect();
            assert_eq!(shard.now().data, wanted, "a switchover loses writes");
        }
        if status.record.as_ref() != Some(&record) {
            shard.change(|state| state.record = Some(record));
            shard.status.staged = shard.end();
        }
    }

    /// Catches up a standby shard with the confirmed state of a primary shard.
    fn follow(&mut self, site: usize, index: usize, from: usize) {
        let source = self.sites[1 - site][from].clone();
        let (theirs, shard) = (source.status(), &mut self.sites[site][index]);
        let slots = theirs.slots.clone().intersection(&shard.status.slots);
        let Some(record) =
            shard.now().record.clone().filter(|own| own.stage.role == Standby && !slots.is_empty())
        else {
            return;
        };
        if theirs.stage().is_none_or(|stage| stage.role == Standby || stage.epoch != record.stage.epoch) {
            return;
        }
        let of =
            |state: &State| SLOTS.map(|slot| state.data.get(&slot).filter(|_| slots.contains(slot)).cloned());
        let (places, to) = (record.places.of(&slots), theirs.head.confirmed);
        match places.iter().next().map(|place| &place.position).filter(|position| theirs.continues(position))
        {
            Some(position) if position.offset > to => return,
            Some(position) => {
                assert_eq!(of(shard.now()), of(&source.stream[position.offset as usize]), "a wrong position")
            }
            None => self.copies += 1,
        }
        shard.change(|state| {
            state.data.retain(|slot, _| !slots.contains(*slot));
            state.data.extend(
                source.stream[to as usize].data.clone().into_iter().filter(|(slot, _)| slots.contains(*slot)),
            );
            state.record.as_mut().unwrap().places.set(&slots, theirs.position(to, 0));
        });
        shard.status.applied = shard.end();
    }

    fn note_synced(&mut self, site: usize) {
        let ends: Vec<_> = self.statuses(1 - site).iter().map(|master| master.reach(0)).collect();
        if has_all(&self.statuses(site), &ends) {
            for shard in self.sites[site]
                .iter_mut()
                .filter(|shard| shard.now().record.as_ref().unwrap().synced_ms.is_none())
            {
                shard.change(|state| state.record.as_mut().unwrap().synced_ms = Some(0));
            }
        }
    }

    fn step(&mut self, has_failovers: bool, has_force: bool) {
        let (site, other) = (self.random.usize(..2), self.random.usize(..2));
        let [index, of_other, of_peer] =
            [site, other, 1 - site].map(|site| self.random.usize(..usize::from(SHARDS[site])));
        match self.random.u16(..400) {
            0..40 => self.write(site),
            40..160 => self.look(site, other, of_other),
            160..190 => self.decide(site),
            190..240 if !self.orders.is_empty() => {
                let index = self.random.usize(..self.orders.len());
                self.deliver(index);
            }
            240..310 => self.follow(site, index, of_peer),
            310..375 => self.sites[site][index].status.head.confirmed = self.sites[site][index].end(),
            375..385 => self.note_synced(site),
            385..389 if has_failovers => self.sites[site][index].fail_over(&mut self.random),
            389..393 => self.wish(site, other, 0),
            393..398 => drop(self.views[site][other].remove(&(of_other as u16))),
            398 if has_force => {
                let epoch = stage_of(&self.statuses(site)).map_or(0, Stage::next_own_epoch);
                self.wish(site, site, epoch);
                self.was_forced = true;
            }
            _ => {}
        }
        let writes = |site: &Vec<Shard>| site.iter().any(Shard::takes_writes);
        assert!(self.was_forced || !self.sites.iter().all(writes), "both sites take writes");
    }

    /// Sets `primary` in both specs and runs without faults until both sites converge on it.
    fn settle(&mut self, primary: usize) {
        (0..2).for_each(|site| self.wish(site, primary, 0));
        for _ in 0..12 {
            for site in 0..2 {
                for index in 0..self.sites[site].len() {
                    (0..self.sites[1 - site].len()).for_each(|from| self.follow(site, index, from));
                    self.sites[site][index].status.head.confirmed = self.sites[site][index].end();
                    (0..2).for_each(|link| self.look(link, site, index));
                }
                self.note_synced(site);
                self.decide(site);
                while !self.orders.is_empty() {
                    self.deliver(0);
                }
            }
        }
        for (site, role) in [(primary, Primary), (1 - primary, Standby)] {
            assert!(self.statuses(site).iter().all(|master| master.stage().unwrap().role == role));
            assert_eq!(hindrance(&self.statuses(site), &self.statuses(1 - site), NAMES[1 - site]), None);
        }
        assert_eq!(self.data(0), self.data(1));
    }

    fn epoch(&self) -> u64 {
        stage_of(&self.statuses(0)).unwrap().epoch
    }
}

fn seeds() -> u64 {
    if std::env::var_os("KV_TEST_LONG").is_some() { 150 } else { 30 }
}

/// Runs one simulation per seed, and yields each after it has converged.
fn worlds(has_failovers: bool, has_force: bool) -> impl Iterator<Item = World> {
    (0..seeds()).map(move |seed| {
        println!("seed {seed}");
        let mut world = World::new(seed);
        world.settle(0);
        world.copies = 0;
        (0..3000).for_each(|_| world.step(has_failovers, has_force));
        world.settle(seed as usize % 2);
        world
    })
}

#[test]
fn switchovers_need_no_copy() {
    let epochs: u64 = worlds(false, false)
        .inspect(|world| assert_eq!(world.copies, 0))
        .map(|world| world.epoch() - 1)
        .sum();
    assert!(epochs > seeds() * 4 / 3, "only {epochs} switchovers");
}

#[test]
fn switchovers_lose_nothing_and_never_have_two_primaries_while_masters_fail() {
    let epochs: u64 = worlds(true, false).map(|world| world.epoch() - 1).sum();
    assert!(epochs > seeds() * 4 / 3, "only {epochs} switchovers");
}

#[test]
fn sites_become_equal_after_any_forced_promotions() {
    let has_discarded = |world: &World| {
        world.sites.iter().flatten().any(|one| one.now().record.as_ref().unwrap().discarded.is_some())
    };
    assert!(worlds(true, true).filter(has_discarded).count() as u64 > seeds() / 3);
}

#[test]
fn a_force_that_waits_does_not_act_on_failovers_of_the_primary() {
    for seed in 0..20 {
        let mut world = World::new(seed);
        world.settle(0);
        world.round_ms = 150;
        for _ in 0..2000 {
            world.wish(0, 0, 0);
            world.wish(1, 1, 2);
            world.step(true, false);
        }
        world.settle(0);
        assert_eq!(world.epoch(), 1, "seed {seed}");
    }
}

#[test]
fn force_needs_the_next_epoch_and_a_full_copy_and_works_once() {
    let mut world = World::new(0);
    world.settle(0);
    let mut forced = |epoch, own: Option<Vec<Status>>| {
        world.wish(1, 1, epoch);
        decide(&own.unwrap_or_else(|| world.statuses(1)), &[], "eu", FORCE_AFTER_MS)
    };
    assert!(forced(0, None).is_empty() && forced(3, None).is_empty());
    let orders = forced(2, None);
    assert_eq!(orders.iter().map(|(_, order)| order.stage.rank()).collect::<Vec<_>>(), [(2, Primary); 3]);
    assert_eq!(orders[0].1.stage.force().unwrap().synced_ms, Some(0));

    let mut own = world.statuses(1);
    own[1].record.as_mut().unwrap().synced_ms = None;
    assert!(decide(&own, &[], "eu", FORCE_AFTER_MS).is_empty());
    assert_eq!(hindrance(&own, &[], "eu"), Some(Hindrance::NoFullCopy));

    // A leftover `forceEpoch` has no effect when the site is later demoted or becomes the standby again.
    for (epoch, role) in [(2, Demoted), (3, Standby)] {
        let mut own = world.statuses(1);
        own.iter_mut()
            .flat_map(|master| &mut master.record)
            .for_each(|record| (record.stage.epoch, record.stage.role) = (epoch, role));
        assert!(decide(&own, &[], "eu", FORCE_AFTER_MS).is_empty());
    }
}

#[test]
fn sites_that_do_not_fit_get_no_orders_and_a_reason() {
    let mut world = World::new(0);
    let (new_eu, new_us) = (world.statuses(0), world.statuses(1));
    world.settle(0);
    let (eu, us) = (world.statuses(0), world.statuses(1));
    let with = |site: &[Status], change: fn(&mut Status)| {
        let mut site = site.to_vec();
        site.iter_mut().for_each(change);
        site
    };
    for (own, peer, reason) in [
        (&new_eu, new_eu.clone(), "PeerIsSelf"),
        (&new_eu, with(&new_us, |one| one.wish.site = "eu".into()), "SameName"),
        (&new_eu, with(&new_us, |one| one.wish.site = "asia".into()), "OtherName"),
        (&new_eu, with(&new_us, |one| one.databases = 2), "DatabasesDiffer"),
        (&new_eu, with(&new_us, |one| one.wish.primary = "us".into()), "PrimaryDiffers"),
        (
            &new_us,
            with(&eu, |one| one.groups = serde_json::from_str(r#"[{"prefix":"a"}]"#).unwrap()),
            "KeyGroupsDiffer",
        ),
        (&with(&new_us, |one| one.keys = 1), eu.clone(), "NotEmpty"),
        (&new_eu, with(&new_us, |one| one.keys = 1), "NotEmpty"),
        (&with(&new_us, |one| (one.keys, one.wish.primary) = (1, "us".into())), eu.clone(), "TwoPrimaries"),
        (&eu, with(&new_us, |one| (one.keys, one.wish.primary) = (1, "us".into())), "TwoPrimaries"),
        (
            &with(&eu, |one| (one.has_replicas, one.wish.primary) = (false, "us".into())),
            with(&us, |one| one.wish.primary = "us".into()),
            "TooFewReplicas",
        ),
        // The primary was recreated and is empty.
        (&new_eu, us.clone(), "Unrelated"),
        (&us, new_eu.clone(), "Unrelated"),
        (
            &eu,
            with(&us, |one| {
                one.record.as_mut().unwrap().stage =
                    Stage { pair: "x".into(), epoch: 4, role: Primary, forced: None }
            }),
            "Unrelated",
        ),
    ] {
        let name = if own[0].wish.site == "eu" { "us" } else { "eu" };
        assert_eq!(hindrance(own, &peer, name).map(|one| one.problem().reason).as_deref(), Some(reason));
        assert!(decide(own, &peer, name, 0).is_empty(), "{reason}");
    }
}

#[test]
fn a_part_of_a_slot_is_promoted_only_by_force() {
    let slots = SlotSet::all();
    let places = [Place { slots: slots.clone(), position: Position { parts: 1, ..Position::default() } }]
        .into_iter()
        .collect();
    let record = Record { stage: Stage { epoch: 1, ..Stage::default() }, places, ..Record::default() };
    let enter = |forced| {
        let stage = Stage { epoch: 2, role: Primary, forced, ..Stage::default() };
        Record::enter(
            Some(&record),
            Order { stage, ..Order::default() },
            &Local { slots: slots.clone(), ..Local::default() },
        )
    };
    assert_eq!(enter(None), Err(Refused::Partial(slots.clone())));
    assert_eq!(enter(Some(Forced { epoch: 2, ..Forced::default() })).map(|record| record.began), Ok(None));
}

#[test]
fn the_target_of_a_move_gets_the_stage_and_forgets_no_import() {
    let theirs =
        Record { stage: Stage { epoch: 3, role: Primary, ..Stage::default() }, life: 9, ..Record::default() };
    let mut record = None;
    for index in 0..20 {
        let local =
            Local { end: Position { offset: index.into(), ..Position::default() }, ..Local::default() };
        record = Some(Record::inherit(record.as_ref(), &theirs, &even_share(index, 20), &local));
    }
    let record = record.unwrap();
    assert_eq!((&record.stage, record.life, record.imports.len()), (&theirs.stage, 0, 8));
    assert!((0..20).all(|index| record.imported_since(index.into()).is_superset(&even_share(index, 20))));
    assert_eq!(record.imported_since(19), even_share(19, 20));
}

#[test]
fn a_force_that_was_left_in_a_manifest_does_no_harm() {
    let mut world = World::new(0);
    world.wish(1, 0, 2);
    assert_eq!(decide(&world.statuses(0), &world.statuses(1), "us", 0)[0].1.stage.rank(), (3, Primary));

    world.settle(0);
    world.wish(1, 1, 2);
    let (own, peer) = (world.statuses(1), world.statuses(0));
    assert!(decide(&own, &peer, "eu", FORCE_AFTER_MS).is_empty(), "the primary is well");
    assert!(decide(&own, &peer[1..], "eu", FORCE_AFTER_MS - 1).is_empty(), "it may be a failover");
    assert_eq!(decide(&own, &peer[1..], "eu", FORCE_AFTER_MS).len(), 3);
}

#[test]
fn a_primary_rejects_writes_if_its_own_spec_has_a_later_forced_promotion() {
    let record = Record { stage: Stage { epoch: 3, role: Primary, ..Stage::default() }, ..Record::default() };
    for (primary, force_epoch, takes_writes) in
        [("us", 4, false), ("us", 2, true), ("us", 0, true), ("eu", 4, true)]
    {
        let wish = Wish { site: "eu".into(), primary: primary.into(), force_epoch };
        assert_eq!(Wish::takes_writes(Some(&wish), Some(&record)), takes_writes, "{wish:?}");
    }
}

#[test]
fn only_a_standby_without_data_of_its_own_awaits_its_initial_sync() {
    let wish = |primary: &str| Wish { site: "us".into(), primary: primary.into(), force_epoch: 0 };
    let record = |role, synced_ms, discarded| {
        Some(Record { stage: Stage { role, ..Stage::default() }, synced_ms, discarded, ..Record::default() })
    };
    for (wish, record, has_keys, awaits) in [
        (None, None, false, false),
        (Some(wish("us")), None, false, false),
        (Some(wish("eu")), None, false, true),
        (Some(wish("eu")), None, true, false),
        (None, record(Standby, None, None), true, true),
        (Some(wish("us")), record(Standby, None, None), true, true),
        (Some(wish("eu")), record(Standby, Some(1), None), false, false),
        (Some(wish("eu")), record(Standby, None, Some(Discarded::default())), true, false),
        (Some(wish("eu")), record(Demoted, None, None), false, false),
    ] {
        let found = Wish::awaits_initial_sync(wish.as_ref(), record.as_ref(), has_keys);
        assert_eq!(found, awaits, "{wish:?} {record:?} {has_keys}");
    }
}

#[test]
fn a_loss_stays_known_when_the_primary_no_longer_shows_it() {
    let mut world = World::new(0);
    world.settle(0);
    world.wish(1, 1, 2);
    let (mut own, well) = (world.statuses(1), world.statuses(0));
    let mut emptied = well.clone();
    emptied[1].record.as_mut().unwrap().life = 2;
    assert_eq!(new_loss(&own, &well), None);
    let loss = new_loss(&own, &emptied).unwrap();
    assert_eq!(loss, Loss { shard: 1, slots: even_share(1, 2) });

    // A loss recorded by one master propagates to all.
    for index in 0..3 {
        own[index].record.as_mut().unwrap().note_loss(&loss);
        assert_eq!(new_loss(&own, &well).as_ref(), (index < 2).then_some(&loss));
        assert_eq!(hindrance(&own, &well, "eu"), Some(Hindrance::PrimaryLostData(1)));
    }
    let (record, slots) = (own[2].record.clone().unwrap(), own[2].slots.clone());
    let target = Record::inherit(None, &record, &slots, &Local::default());
    let copy = Batch { epoch: 1, slots: slots.clone(), replaces: true, ..Batch::default() };
    assert_eq!(target.check_batch(&copy, &slots), Err(Refused::Lost(1)));

    let (_, order) = decide(&own, &well, "eu", 0).remove(2);
    assert_eq!(Record::enter(Some(&record), order, &Local::default()).unwrap().loss, None);
}

#[test]
fn only_commands_with_data_can_be_lost() {
    let record = Some(Record { life: 7, ..Record::default() });
    let position =
        Position { life: 7, replid: "a".into(), offset: 90, data_offset: 50, ..Position::default() };
    // Since restarting, the shard may have failed over again and written more than it lost.
    for previous in ["a", "b"] {
        let has_lost = |switch| {
            let previous = Some((previous.into(), switch));
            let head = Head { replid: "c".into(), previous, end: 500, ..Head::default() };
            Status { head, record: record.clone(), ..Status::default() }.has_lost(&position)
        };
        assert_eq!([49, 50, 90].map(has_lost), [true, false, false], "{previous}");
    }
}

#[test]
fn a_shard_with_keys_of_its_own_becomes_no_standby() {
    let local = Local { slots: SlotSet::all(), keys: 1, ..Local::default() };
    assert_eq!(Record::enter(None, Order::default(), &local), Err(Refused::NotEmpty));
}

#[test]
fn a_partial_copy_is_widened_to_all_slots_and_keeps_their_sources() {
    let (mut places, all, one) = (Places::default(), SlotSet::all(), SlotSet::from_iter([7]));
    places.set(&one, Position { shard: 1, ..Position::default() });
    assert_eq!(places.widen_partial(&all), places);
    places.set(&SlotSet::from_iter([8]), Position { parts: 2, ..Position::default() });
    let widened = places.widen_partial(&all);
    assert_eq!((widened.partial(), widened.widen_partial(&all)), (all, widened.clone()));
    assert_eq!(widened.of(&one).iter().next().unwrap().position.shard, 1);
}

#[test]
fn slots_that_migrate_within_a_standby_still_show_a_loss_but_are_copied_again() {
    let primary = |replid: &str, previous| Status {
        head: Head { replid: replid.into(), previous, end: 90, ..Head::default() },
        record: Some(Record { life: 7, ..Record::default() }),
        slots: SlotSet::all(),
        data_offset: 90,
        ..Status::default()
    };
    let (intact, slots) = (primary("a", None), even_share(1, 2));
    let places = [Place { slots: SlotSet::all(), position: intact.position(90, 0) }].into_iter().collect();
    let record = Record::inherit(None, &Record { places, ..Record::default() }, &slots, &Local::default());
    assert_eq!((record.places.slots(), record.places.resumable()), (slots.clone(), SlotSet::default()));
    assert!(!record.places.iter().any(|place| intact.continues(&place.position)));
    let standby = [Status { record: Some(record), slots, ..Status::default() }];
    assert_eq!(new_loss(&standby, &[intact]), None);
    assert!(new_loss(&standby, &[primary("b", Some(("a".into(), 50)))]).is_some());
}

#[test]
fn a_former_primary_keeps_the_slots_that_its_successor_lost_before_the_resync() {
    let forced = Some(Forced { epoch: 2, time_ms: 100, ..Forced::default() });
    let order = Order { stage: Stage { epoch: 2, forced, ..Stage::default() }, ..Order::default() };
    let before = Record { stage: Stage { epoch: 1, role: Primary, ..Stage::default() }, ..Record::default() };
    let former = Record::enter(Some(&before), order.clone(), &Local::default()).unwrap();
    let added = Record::inherit(None, &former, &SlotSet::all(), &Local::default());
    let emptied = Record::enter(None, order, &Local::default()).unwrap();
    let source = Status { slots: even_share(1, 2), ..Status::default() };
    for (record, time_ms, is_lost) in
        [(&former, 101, true), (&added, 101, true), (&former, 99, false), (&emptied, 101, false)]
    {
        let mut restarts = Restarts::default();
        restarts.add(Restart { time_ms, slots: source.slots.clone(), ..Restart::default() });
        let standby = Status { record: Some(record.clone()), slots: SlotSet::all(), ..Status::default() };
        assert_eq!(restarts.loss(&source, &standby).is_some(), is_lost, "{record:?} at {time_ms}");
    }
}

#[test]
fn a_former_primary_keeps_its_data_if_the_other_site_is_promoted_again_from_older_files() {
    let site = |role, synced_ms| {
        let forced = Some(Forced { epoch: 2, synced_ms: Some(synced_ms), ..Forced::default() });
        let stage = Stage { epoch: 2, role, forced, ..Stage::default() };
        let discarded = (role == Standby).then_some(Discarded { epoch: 2, ..Discarded::default() });
        let record = Some(Record { stage, discarded, ..Record::default() });
        Status { record, slots: SlotSet::all(), ..Status::default() }
    };
    let is_lost =
        |synced_ms| Restarts::default().loss(&site(Primary, synced_ms), &site(Standby, 20)).is_some();
    assert_eq!([10, 20].map(is_lost), [true, false]);
}
