//! Fault injection for sites and links.

use kv_types::slot::Slot;

use super::world::{Entry, Event, HOUR, Shard, World};
use super::{Master, SLOTS};

impl<M: Master> World<M> {
    fn skew(&mut self) -> i64 {
        let most = self.mix.most_skew;
        [0, -most, most, self.random.i64(-most..=most)][self.random.usize(..4)]
    }

    pub fn empty_shard(&mut self) -> Shard<M> {
        Shard {
            master: M::new(self.random.u64(..)),
            stream: Vec::new(),
            has: Default::default(),
            skew: self.skew(),
        }
    }

    pub fn fault(&mut self, site: usize, shard: usize) {
        let len = self.sites[site].shards[shard].stream.len();
        match self.mix.faults[self.random.usize(..self.mix.faults.len())] {
            0 => self.partition(site),
            1 => {
                // Usually only the last few writes are lost, but a shard may also restart empty or from an
                // old file.
                let lost =
                    [0, self.random.usize(1..4), self.random.usize(1..4), self.random.usize(..=len), len];
                let lost = lost[self.random.usize(..lost.len())];
                self.fail_over(site, shard, len.saturating_sub(lost));
            }
            2 => {
                let slot = SLOTS[self.random.usize(..SLOTS.len())];
                self.move_slot(site, slot);
            }
            3 => self.links.iter_mut().filter(|link| link.site == site).for_each(|link| link.kill()),
            4 => {
                self.sites[site].shards[shard].skew = self.skew();
                self.time += if self.mix.passes_bound { 25 * HOUR } else { self.random.u64(..HOUR) };
            }
            _ => self.leave_or_join(site),
        }
    }

    /// Isolates a site, cuts random one-way links, or heals all links.
    fn partition(&mut self, site: usize) {
        let shape = self.random.u8(..3);
        for link in &mut self.links {
            link.is_cut = match shape {
                0 => link.site == site || link.peer == site,
                1 => self.random.bool(),
                _ => false,
            };
        }
        if shape < 2 {
            self.count(Event::Partition);
        }
    }

    /// Fails over to a node that has only the first `kept` entries of the stream.
    fn fail_over(&mut self, site: usize, shard: usize, kept: usize) {
        self.tell(format_args!("site {site}: shard {shard} fails over with {kept} entries"));
        self.count(Event::Failover);
        let mut next = self.empty_shard();
        next.stream = std::mem::take(&mut self.sites[site].shards[shard].stream);
        next.stream.truncate(kept);
        let now = self.time.saturating_add_signed(next.skew);
        for entry in &next.stream {
            match &entry.updates {
                Some(updates) => {
                    updates.iter().for_each(|(key, update)| next.master.apply(*key, update, now))
                }
                None => next.master.purge(entry.slot, now),
            }
            next.has[usize::from(entry.slot)] = entry.has;
        }
        self.sites[site].shards[shard] = next;
        self.sites[site].term += 1;
        for slot in SLOTS {
            if self.owner(site, slot) == shard {
                self.check(site, shard, slot);
            } else {
                self.purge(site, shard, slot);
            }
        }
    }

    fn purge(&mut self, site: usize, shard: usize, slot: Slot) {
        let now = self.now(site, shard);
        self.sites[site].shards[shard].master.purge(slot, now);
        self.record(site, shard, Entry { slot, updates: None, write: 0, has: 0 });
    }

    fn move_slot(&mut self, site: usize, slot: Slot) {
        let from = self.owner(site, slot);
        let to = (from + 1) % self.sites[site].shards.len();
        let now = self.now(site, to);
        if from == to {
            return;
        }
        self.tell(format_args!("site {site}: slot {slot} moves to shard {to}"));
        self.count(Event::Move);
        let shards = &mut self.sites[site].shards;
        let (updates, has) = (shards[from].master.send(slot), shards[from].has[usize::from(slot)]);
        updates.iter().for_each(|(key, update)| shards[to].master.apply(*key, update, now));
        self.record(site, to, Entry { slot, updates: Some(updates.into()), write: 0, has });
        self.sites[site].owners[usize::from(slot)] = to;
        self.sites[site].term += 1;
        self.purge(site, from, slot);
    }

    /// Removes a site along with its unreplicated writes, or adds an empty site.
    fn leave_or_join(&mut self, site: usize) {
        let is_member = self.sites[site].is_member;
        if is_member && self.sites.iter().filter(|site| site.is_member).count() <= 2 {
            return;
        }
        self.tell(format_args!("site {site} {}", if is_member { "leaves" } else { "joins" }));
        self.count(Event::Membership);
        for shard in 0..self.sites[site].shards.len() {
            self.sites[site].shards[shard] = self.empty_shard();
        }
        let site = &mut self.sites[site];
        (site.is_member, site.term, site.made) = (!is_member, site.term + 1, Default::default());
    }
}
