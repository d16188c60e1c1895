//! This node's key groups, and its part in the protocol for changing them. See
//! [`kv_core::key_groups::protocol`].

use std::time::{Duration, Instant};

use kv_core::control::NodeState;
use kv_core::key_groups::KeyGroups;
use kv_core::key_groups::protocol::{Count, Order, Report};
use kv_core::shard::ShardConfig;
use kv_core::slot::{Slot, SlotSet, key_slot};

use super::Shard;
use crate::command::{CommandError, CommandResult, CommandSpec};
use crate::keyspace::{At, Keyspace};
use crate::notice;
use crate::server::write_log::Log;
use crate::server::{Clock, Refusal, Routing, Server};

/// Time slice for scanning keys. Clients are blocked for this long.
const SLICE: Duration = Duration::from_micros(250);

/// Number of keys scanned between clock checks.
const BATCH: usize = 64;

/// After counting conflicting keys, the node waits for this multiple of the scan's duration, and at least
/// [`LEAST_REST`], before counting again.
const REST: u32 = 20;
const LEAST_REST: Duration = Duration::from_secs(1);

/// Counts of the keys that conflict with proposed key groups.
#[derive(Debug, Default)]
pub(super) struct Counts {
    running: Option<Counting>,
    /// The last completed count, and the earliest time at which it may be repeated.
    last: Option<(Count, Instant)>,
}

#[derive(Debug)]
struct Counting {
    count: Count,
    db: usize,
    cursor: u64,
    took: Duration,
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
        let is_still =
            !self.moves.is_exporting() && self.moves.imports().is_empty() && !keyspace.is_regrouping();
        let leads = routing.state() == NodeState::Master;
        routing.config().filter(|config| leads && is_still && config.given.is_empty())
    }

    fn begin_count(&mut self, keyspace: &Keyspace, routing: &Routing, groups: KeyGroups, clock: Clock) {
        let Some(config) = self.config_for_count(keyspace, routing) else {
            self.counts = Counts::default();
            return;
        };
        let (version, epoch, now) = (routing.groups().version, config.epoch, clock.instant);
        let has_all_slots = config.slots == SlotSet::all();
        let Counts { running, last } = &mut self.counts;
        let is_same = |count: &Count| count.is_of(&groups, version, epoch);
        let is_known = running.as_ref().is_some_and(|running| is_same(&running.count))
            || last.as_ref().is_some_and(|(count, again)| is_same(count) && now < *again);
        let count = Count::new(groups, version, epoch);
        if has_all_slots {
            *last = Some((count, now));
        } else if !is_known {
            *running = Some(Counting { count, db: 0, cursor: 0, took: Duration::ZERO });
        }
    }

    /// Whether keys are being counted or moved to their new slots.
    pub(in crate::server) fn has_group_work(&self, keyspace: &Keyspace) -> bool {
        keyspace.is_regrouping() || self.counts.running.is_some()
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
        let Some(mut running) = self.counts.running.take() else { return };
        let Some(config) =
            self.config_for_count(keyspace, routing).filter(|config| config.epoch == running.count.epoch)
        else {
            return;
        };
        let (present, Count { groups, keys, .. }) = (keyspace.groups(), &mut running.count);
        while running.db < keyspace.databases() && began.elapsed() < SLICE {
            let at = At { db: running.db, now: clock.unix_ms };
            running.cursor = keyspace.scan_entries(at, running.cursor, BATCH, |entry| {
                // A source that already uses these groups sends keys that hash outside this shard until the
                // groups take effect.
                let is_awaited = || config.source.is_some() && config.slots.contains(groups.slot(entry.key));
                if present.is_in_the_way(groups, &config.slots, entry.key) && !is_awaited() {
                    let of = [groups.group(entry.key), present.group(entry.key)].into_iter().flatten();
                    let prefix = of.map(|group| &group.prefix).max_by_key(|prefix| prefix.len());
                    *keys.entry(prefix.cloned().unwrap_or_default()).or_default() += 1;
                }
            });
            running.db += usize::from(running.cursor == 0);
        }
        running.took += began.elapsed();
        if running.db < keyspace.databases() {
            self.counts.running = Some(running);
        } else {
            running.count.offset = log.offset();
            let again = clock.instant + LEAST_REST.max(running.took * REST);
            self.counts.last = Some((running.count, again));
        }
    }
}

/// The slot of a command's key. Channels and cursors are not keys, so key groups do not apply to them.
pub(in crate::server) fn slot_of(keyspace: &Keyspace, spec: &CommandSpec, key: &[u8]) -> Slot {
    if spec.has_keys() { keyspace.groups().slot(key) } else { key_slot(key) }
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
        if let Some(groups) = order.count {
            self.shard.begin_count(&self.keyspace, &self.routing, groups, self.clock);
        }
        let mut report = Report::new(self.routing.id(), self.routing.groups().clone());
        report.regrouping = self.keyspace.is_regrouping();
        report.count = self.shard.counts.last.as_ref().map(|(count, _)| count.clone());
        Ok(report)
    }

    fn apply_groups(&mut self) {
        self.shard.counts = Counts::default();
        let groups = self.routing.groups().groups.clone();
        if groups != *self.keyspace.groups() {
            notice!("The key groups are now {groups}");
            self.keyspace.set_groups(groups);
            self.connections.combined.review_across_slots(&self.keyspace);
        }
        if !self.routing.has_all_slots() && self.routing.groups().other().is_some() {
            // A key that a client has cached as missing may soon be created on another shard.
            self.invalidate_all();
        }
        self.retry_held();
    }
}
