//! Fails requests fast when their shard has had no master for `maxWait` and other shards are serving. Replies
//! are ordered, so a waiting request would block all of its client's later requests, and soon every
//! connection in a pool would be stuck.

use std::sync::atomic::Ordering::Relaxed;

use kv_types::slot::{Slot, SlotSet};

use super::Worker;
use super::hub::Hub;
use super::job::{Job, Route};
use super::link::{Lane, Link};
use super::serve::{Later, Serve};
use super::waiting::Wait;
use crate::stats::Failure;
use crate::wire;

impl Worker {
    /// Sets the slots for which requests fail fast.
    pub fn give_up(&mut self, slots: SlotSet) {
        self.hub.given_up = slots;
        self.hub.wake_parked(&mut self.clients);
    }
}

impl Hub {
    /// The error for a job whose master is unavailable, if its slot is failing fast.
    pub fn refuse_in_outage(&self, job: &mut Job) -> Option<Vec<u8>> {
        let Route::Slot(slot) = job.route else { return None };
        self.given_up.contains(slot).then(|| {
            job.failure = Failure::Unavailable;
            wire::error(self.outage(slot))
        })
    }

    /// Whether this is an idle link to an unresponsive master whose slots are failing fast. A request sent on
    /// it would be lost.
    pub fn leads_into_outage(&self, link: &Link) -> bool {
        let is_given_up = || {
            let mut shards = self.view.shards.iter();
            shards.any(|shard| shard.master.id == link.node.id && self.given_up.contains(shard.slot()))
        };
        !link.node.answers.load(Relaxed) && link.is_idle() && link.key.lane != Lane::Listener && is_given_up()
    }

    /// The first slot missing from the map. An empty map is missing all slots.
    fn lacking_slot(&self) -> Option<Slot> {
        if self.view.shards.is_empty() { Some(0) } else { self.view.unowned.iter().next() }
    }

    /// The first slot that is missing from the map and failing fast.
    fn lost_slot(&self) -> Option<Slot> {
        self.given_up.clone().intersection(&self.view.unowned).iter().next()
    }

    /// Whether a shard is missing from the slot map, and requests should wait for that shard instead of failing fast.
    pub fn awaits_shard(&self) -> bool {
        self.lacking_slot().is_some() && self.lost_slot().is_none() && self.ending.is_none()
    }

    fn outage(&self, slot: Slot) -> String {
        format!(
            "CLUSTERDOWN this request made no changes: the shard for slot {slot} has been without a \
             writable master for more than {:?}",
            self.shared.config.max_wait
        )
    }
}

impl Serve<'_> {
    /// Delays an all-shard request while the slot map is incomplete, and rejects the request if the map stays
    /// incomplete. Returns whether the request was rejected.
    pub fn refuses_partial_answer(&mut self) -> Result<bool, Later> {
        let has_waited = std::mem::take(&mut self.busy.has_awaited_shards);
        let Some(slot) = self.hub.lacking_slot() else { return Ok(false) };
        if !has_waited && self.hub.awaits_shard() {
            self.busy.has_awaited_shards = true;
            self.hub.alarm();
            self.wait(Wait::Shards { until: self.hub.now.saturating_add(self.hub.max_wait) });
            return Err(Later);
        }
        let error = match self.hub.lost_slot() {
            Some(lost) => wire::error(self.hub.outage(lost)),
            None => self.hub.gave_up(&format!("no master is serving slot {slot}")),
        };
        self.answer_with(&error);
        Ok(true)
    }
}
