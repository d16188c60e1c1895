//! This node's key groups, and its part in the protocol for changing them. See
//! [`kv_types::key_groups::protocol`].

use std::time::{Duration, Instant};

use kv_protocol::control::NodeState;
use kv_protocol::shard::ShardConfig;
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::protocol::{Count, Order, Report, Stage};
use kv_types::slot::{Slot, SlotSet};

use super::Shard;
use super::group_count::{BATCH, Counter};
use crate::command::{CommandError, CommandResult, CommandSpec};
use crate::keyspace::Keyspace;
use crate::notice;
use crate::server::routing::slot_of;
use crate::server::write_log::Log;
use crate::server::{Clock, Refusal, Routing, Server};

/// Time slice for scanning keys. Clients are blocked for this long.
const SLICE: Duration = Duration::from_micros(250);

/// Counts of the keys that proposed key groups would affect.
#[derive(Debug, Default)]
pub(super) struct Counts {
    for_operator: Counter,
    /// Separate, so that a preview cannot delay a change.
    for_preview: Counter,
}

/// The error for a request that cannot run until a key group change completes.
pub(crate) fn groups_change() -> CommandError {
    CommandError::text("TRYAGAIN The key groups of the cluster are being changed")
}

impl Routing {
    /// Like `slot_of`, but `None` while nodes may disagree on the key's shard.
    #[inline(never)]
    pub(in crate::server) fn grouped_slot(
        &self,
        keyspace: &Keyspace,
        spec: &CommandSpec,
        key: &[u8],
    ) -> Option<Slot> {
        let state = self.groups();
        let change = state.other().zip(self.config()).filter(|_| spec.has_keys());
        let is_in_the_way =
            change.is_some_and(|(other, config)| state.groups.is_in_the_way(other, &config.slots, key));
        (!is_in_the_way).then(|| slot_of(keyspace, spec, key))
    }

    /// Fails while nodes may disagree on which slot a key belongs to. Slots must not be migrated or deleted
    /// during that time.
    pub(in crate::server) fn check_groups_agreed(&self, keyspace: &Keyspace) -> CommandResult {
        check_regrouped(keyspace)?;
        self.groups().other().map_or(Ok(()), |_| Err(groups_change()))
    }

    /// Fails if the target of a slot migration has different key groups, because it would not find the
    /// migrated keys.
    pub(crate) fn check_same_groups(&self, theirs: &KeyGroups) -> CommandResult {
        let own = &self.groups().groups;
        if own == theirs {
            return Ok(());
        }
        Err(CommandError::text(format!(
            "ERR the source of these slots has the key groups {own}, but their target has {theirs}: run \
             an operator that supports spec.keyGroups"
        )))
    }
}

impl Shard {
    /// Returns the configuration if this node is a master and no keys are being migrated or regrouped, so
    /// that a count cannot miss any.
    fn config_for_count<'a>(&self, keyspace: &Keyspace, routing: &'a Routing) -> Option<&'a ShardConfig> {
        let is_still = !self.moves.is_exporting()
            && !self.moves.is_purging()
            && self.moves.imports().is_empty()
            && !keyspace.is_regrouping();
        let leads = routing.state() == NodeState::Master;
        routing.config().filter(|config| leads && is_still && config.given.is_empty())
    }

    fn begin_count(&mut self, keyspace: &Keyspace, routing: &Routing, groups: KeyGroups, clock: Clock) {
        let Some(config) = self.config_for_count(keyspace, routing) else {
            self.counts = Counts::default();
            return;
        };
        let count = Count::new(groups, routing.groups().version, config.epoch);
        if config.slots == SlotSet::all() {
            self.counts.for_operator = Counter::finished(count, clock.instant);
        } else {
            self.counts.for_operator.request(count, clock.instant);
        }
    }

    /// `CLUSTER KV-COUNTGROUPS`: returns the [`Count`] for the given groups as JSON, or nothing while the keys are
    /// still being scanned.
    pub(crate) fn preview_groups(
        &mut self,
        keyspace: &Keyspace,
        routing: &Routing,
        groups: &[u8],
        clock: Clock,
    ) -> Result<Vec<u8>, CommandError> {
        /// Enough for the longest valid list, even if every character is escaped.
        const MAX_BYTES: usize = 256 * 1024;
        let groups = Some(groups)
            .filter(|text| text.len() <= MAX_BYTES)
            .and_then(|text| serde_json::from_slice(text).ok());
        let groups = groups
            .filter(|groups: &KeyGroups| groups.migrating_to().is_none())
            .ok_or(CommandError::Syntax)?;
        let config = self.config_for_count(keyspace, routing).ok_or_else(|| {
            CommandError::text(
                "ERR only a master can count keys, and only while no keys or slots are migrating",
            )
        })?;
        let count = Count::new(groups, routing.groups().version, config.epoch);
        let count = self.counts.for_preview.request(count, clock.instant);
        Ok(count.and_then(|count| serde_json::to_vec(count).ok()).unwrap_or_default())
    }

    /// Whether keys are being counted or moved to their new slots.
    pub(in crate::server) fn has_group_work(&self, keyspace: &Keyspace) -> bool {
        keyspace.is_regrouping()
            || self.counts.for_operator.is_running()
            || self.counts.for_preview.is_running()
    }

    /// Runs one time slice of counting or regrouping.
    pub(in crate::server) fn step_groups(
        &mut self,
        keyspace: &mut Keyspace,
        log: &Log,
        routing: &Routing,
        clock: Clock,
    ) {
        let began = Instant::now();
        while keyspace.is_regrouping() && began.elapsed() < SLICE {
            keyspace.regroup(BATCH);
        }
        let config = self.config_for_count(keyspace, routing);
        for counter in [&mut self.counts.for_operator, &mut self.counts.for_preview] {
            counter.step(keyspace, config, log.offset(), clock, SLICE);
        }
    }
}

/// Fails while keys are still being moved from their old slots.
pub(crate) fn check_regrouped(keyspace: &Keyspace) -> CommandResult {
    if keyspace.is_regrouping() { Err(groups_change()) } else { Ok(()) }
}

impl Server {
    /// `KV GROUPS`: executes a key group request from the operator. Fails without changing anything if the new state
    /// cannot be persisted.
    pub(crate) fn order_groups(&mut self, order: Order) -> Result<Report, Refusal> {
        if let Some(state) = order.state
            && self.routing.take_groups(state)?
        {
            self.apply_groups();
        }
        let is_checking = matches!(self.routing.groups().stage, Stage::Checking(_));
        if is_checking && self.may_originate() {
            self.replication.site.widen_partial(&mut self.log, &self.routing);
        }
        if let Some(groups) = order.count {
            self.shard.begin_count(&self.keyspace, &self.routing, groups, self.clock);
        }
        let mut report = Report::new(self.routing.id(), self.routing.groups().clone());
        report.regrouping = self.keyspace.is_regrouping();
        report.count = self.shard.counts.for_operator.last().cloned();
        report.migrates_keys = true;
        Ok(report)
    }

    fn apply_groups(&mut self) {
        self.shard.counts = Counts::default();
        let groups = self.routing.groups().groups.clone();
        if groups != *self.keyspace.groups() {
            notice!("The key groups are now {groups}");
            self.keyspace.set_groups(groups);
            self.shard.combined.review_across_slots(&self.keyspace);
        }
        if !self.routing.has_all_slots() && self.routing.groups().other().is_some() {
            // A key that a client has cached as missing may soon be created on another shard.
            self.invalidate_all();
        }
        self.retry_held();
    }
}
