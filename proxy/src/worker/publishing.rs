//! Decides when a request that publishes or counts subscribers may be sent.
//!
//! Requests to different shards run concurrently, but one client's messages must stay in order. Also, a new
//! master's subscriber counts are correct only after subscribers have resubscribed.

use kv_data::command::Args;
use kv_types::slot::{Slot, key_slot};

use super::link::Lane;
use super::serve::{Later, Serve};
use super::waiting::Wait;
use crate::freshness::Micros;
use crate::plan::Handling;
use crate::table::Command;
use crate::view::View;

/// Time allowed for the subscribers of all proxies to resubscribe on a new master.
const RESUBSCRIBING: Micros = 250_000;

/// A worker's publishing state.
#[derive(Debug, Default)]
pub(super) struct Publishing {
    /// Until this time, a new master may be missing subscribers.
    settles_at: Micros,
}

impl Publishing {
    /// Called when the view changes.
    pub fn follow(&mut self, old: &View, new: &View, now: Micros) {
        if new.kind.is_cluster && !old.shards.is_empty() && new.masters().any(|master| !old.is_master(master))
        {
            self.settles_at = now + RESUBSCRIBING;
        }
    }
}

/// Whether a master may delay the replies on a link after a message was published on that link.
fn holds_publishers(view: &View) -> bool {
    view.kind.is_kv && view.shards.len() > 1
}

impl Serve<'_> {
    /// Delays the current request if necessary, when it publishes or counts subscribers.
    pub fn order_messages(&mut self, view: &View, command: &Command, args: Args<'_>) -> Result<(), Later> {
        if command.name.starts_with("pubsub|") {
            return self.await_subscribers();
        }
        if !self.publishes(view, command, args) {
            return Ok(());
        }
        let slot = |key| if command.has_keys() { view.kind.groups.slot(key) } else { key_slot(key) };
        let mut keys = command.keys(args).into_iter().map(|place| args.at(place));
        self.order_publisher(view, keys.find(|key| command.is_routed_by(key, view.kind.is_kv)).map(slot))
    }

    /// Whether a request is known to publish. Scripts are inspected only when ordering matters.
    pub fn publishes(&self, view: &View, command: &Command, args: Args<'_>) -> bool {
        let matters = view.shards.len() > 1 || self.hub.publishing.settles_at > self.hub.now;
        command.handling == Handling::Publish
            || (command.runs_script
                && matters
                && self.calls(command, args).is_some_and(|calls| calls.publishes))
    }

    /// The lane for the client's requests on shared links. It changes only when nothing is in flight, which
    /// preserves ordering.
    #[inline]
    pub fn shared_lane(&self, view: &View) -> Lane {
        if self.busy.published_at.is_some() && holds_publishers(view) {
            Lane::Publisher
        } else {
            Lane::Master
        }
    }

    /// Delays a publish to the shard of `slot` while an earlier publish may be in flight to another shard, or
    /// any request is in flight on another lane.
    pub fn order_publisher(&mut self, view: &View, slot: Option<Slot>) -> Result<(), Later> {
        self.await_subscribers()?;
        let master = slot.map_or_else(|| view.any_master(), |slot| Some(&view.shard(slot)?.1.master));
        let master = master.map(|node| node.id);
        if (self.busy.published_at.is_some() || holds_publishers(view))
            && self.busy.published_at != master
            && !self.busy.pipeline.is_empty()
        {
            return Err(Later);
        }
        self.busy.published_at = master;
        Ok(())
    }

    fn await_subscribers(&mut self) -> Result<(), Later> {
        let until = self.hub.publishing.settles_at;
        if until <= self.hub.now {
            return Ok(());
        }
        self.alone()?;
        self.wait(Wait::Subscribers { until });
        Err(Later)
    }
}
