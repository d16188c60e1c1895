//! Simulated cross-site replication. Each site reads the stream of every peer shard, and merges slots that
//! are behind.

use std::rc::Rc;

use kv_crdt::{Admission, SlotCopy, Update, Wire};
use kv_types::slot::Slot;

use super::oracle::Writes;
use super::world::{Entry, Event, Site, World};
use super::{Master, SLOTS, Updates};

#[derive(Default)]
pub struct Link {
    /// The reading site, followed by the peer site and shard that it replicates from.
    pub site: usize,
    pub peer: usize,
    shard: usize,
    pub is_cut: bool,
    /// The terms of both sites in this run.
    terms: (u32, u32),
    offset: usize,
    has_compared: bool,
    behind: [bool; SLOTS.len()],
    /// A slot copy in transit, and the writes that it contains. It may arrive in a later run, which masters
    /// must tolerate.
    copy: Option<(Vec<u8>, Writes)>,
}

impl Link {
    pub fn all<M>(sites: &[Site<M>]) -> Vec<Self> {
        let mut links = Vec::new();
        for site in 0..sites.len() {
            for peer in (0..sites.len()).filter(|peer| *peer != site) {
                let shards = 0..sites[peer].shards.len();
                links.extend(shards.map(|shard| Self { site, peer, shard, ..Self::default() }));
            }
        }
        links
    }

    /// Kills the replicator, which loses track of the slots that were behind.
    pub fn kill(&mut self) {
        self.terms.0 = u32::MAX;
    }
}

impl<M: Master> World<M> {
    /// Runs one of a site's links for a random number of steps.
    pub fn follow_some(&mut self, site: usize) {
        let first = self.links.partition_point(|link| link.site < site);
        let link = self.random.usize(first..self.links.partition_point(|link| link.site <= site));
        let most = [1, 3, usize::MAX][self.random.usize(..3)];
        if self.is_up(link) {
            self.read(link, most);
            if self.random.bool() {
                self.catch_up(link);
            }
        }
    }

    /// Runs all links until they have nothing to do.
    pub fn heal_links(&mut self) {
        for link in &mut self.links {
            link.is_cut = false;
            if link.copy.take().is_some() {
                link.kill();
            }
        }
        for _ in 0..20 {
            let mut is_busy = false;
            for link in 0..self.links.len() {
                if self.is_up(link) {
                    is_busy |= self.read(link, usize::MAX);
                    while self.catch_up(link) {
                        is_busy = true;
                    }
                }
            }
            if !is_busy {
                return;
            }
        }
        panic!("the links do not become quiet");
    }

    fn is_up(&self, link: usize) -> bool {
        let link = &self.links[link];
        !link.is_cut && self.sites[link.site].is_member && self.sites[link.peer].is_member
    }

    /// Reads up to `most` entries, and returns whether there were any.
    fn read(&mut self, at: usize, most: usize) -> bool {
        let link = &mut self.links[at];
        let (site, peer, shard) = (link.site, link.peer, link.shard);
        let (terms, end) =
            ((self.sites[site].term, self.sites[peer].term), self.sites[peer].shards[shard].stream.len());
        if link.terms != terms {
            // An offset is only a hint: a run may begin too early or too late.
            let offset = [end, (link.offset + self.random.usize(..8)).saturating_sub(5).min(end)];
            (link.terms, link.offset) = (terms, offset[usize::from(self.random.u8(..4) > 0)]);
            (link.has_compared, link.behind) = Default::default();
        }
        let offsets = link.offset..end.min(link.offset.saturating_add(most));
        link.offset = offsets.end;
        let compares = link.offset == end && !std::mem::replace(&mut link.has_compared, true);
        for offset in offsets.clone() {
            let Entry { slot, ref updates, write, .. } = self.sites[peer].shards[shard].stream[offset];
            if let Some(updates) = updates.clone() {
                self.links[at].behind[usize::from(slot)] |= self.offer(site, slot, &updates, write);
            }
        }
        for slot in SLOTS {
            if compares && self.owner(peer, slot) == shard {
                let context = Update::Context(slot, self.sites[peer].shards[shard].master.context(slot));
                let updates = Rc::new(vec![(0, context.encode())]);
                self.links[at].behind[usize::from(slot)] |= self.offer(site, slot, &updates, 0);
            }
        }
        !offsets.is_empty()
    }

    /// Sends a transaction to its slot's master, and returns whether the slot is behind.
    fn offer(&mut self, site: usize, slot: Slot, updates: &Rc<Updates>, write: Writes) -> bool {
        let shard = self.owner(site, slot);
        let lacked = self.has(site, shard, slot).evicted;
        let (now, own) = (self.now(site, shard), &mut self.sites[site].shards[shard]);
        let has = own.has[usize::from(slot)];
        let (mut applied, mut is_behind) = (0, false);
        for (key, update) in updates.iter().filter(|(_, update)| Update::route(update).is_some()) {
            match own.master.admit(*key, update) {
                Admission::Apply => {
                    own.master.apply(*key, update, now);
                    applied += 1;
                }
                Admission::Known => assert!(write & !has == 0, "a write is taken for known"),
                Admission::Behind => is_behind = true,
            }
        }
        if applied > 0 {
            self.tell(format_args!("site {site} applies {write:#x} in slot {slot}"));
            assert!(write & has == 0, "a write is applied twice");
            assert!(applied == updates.len(), "a part of a transaction is applied");
            let past = self.oracles[usize::from(slot)].past(write);
            assert!(past & !has == 0, "a write is applied before one that it knew of");
            self.gain(site, Entry { slot, updates: Some(updates.clone()), write, has: has | write });
            assert!(self.has(site, shard, slot).evicted & !lacked == 0, "an eviction spreads by the stream");
        }
        is_behind
    }

    /// Merges the copy in transit, or requests one. Returns whether there was anything to do.
    fn catch_up(&mut self, at: usize) -> bool {
        let Link { site, peer, shard, .. } = self.links[at];
        if let Some((copy, writes)) = self.links[at].copy.take() {
            let copy = SlotCopy::decode(&copy).expect("a copy");
            let (slot, owner) = (copy.slot, self.owner(site, copy.slot));
            let before = self.has(site, owner, slot);
            let (now, own) = (self.now(site, owner), &mut self.sites[site].shards[owner]);
            let context = own.master.context(slot);
            let (updates, has) = (own.master.merge(&copy), own.has[usize::from(slot)] | writes);
            updates.iter().for_each(|(key, update)| own.master.apply(*key, update, now));
            if !updates.is_empty() {
                self.tell(format_args!("site {site} merges {writes:#x} in slot {slot} from site {peer}"));
                self.count(Event::Merge);
                self.gain(site, Entry { slot, updates: Some(updates.into()), write: 0, has });
                let was_missed = |dot| copy.context.covers(dot) && !context.covers(dot);
                self.oracles[usize::from(slot)].check_merge(before, self.has(site, owner, slot), was_missed);
            }
            return true;
        }
        let behind = &mut self.links[at].behind;
        let Some(slot) = SLOTS.into_iter().find(|slot| std::mem::take(&mut behind[usize::from(*slot)]))
        else {
            return false;
        };
        if self.owner(peer, slot) == shard {
            let base = self.sites[site].shards[self.owner(site, slot)].master.context(slot);
            let source = &self.sites[peer].shards[shard];
            self.links[at].copy =
                source.master.copy(slot, base).map(|copy| (copy, source.has[usize::from(slot)]));
        }
        true
    }

    fn gain(&mut self, site: usize, entry: Entry) {
        let (shard, slot) = (self.owner(site, entry.slot), usize::from(entry.slot));
        if entry.has & !self.sites[site].shards[shard].has[slot] & self.sites[site].made[slot] != 0 {
            self.count(Event::Return);
        }
        self.record(site, shard, entry);
    }
}
