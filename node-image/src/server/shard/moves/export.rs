//! The source of a move. It sends the keys, and then all changes to them.

use std::time::{Duration, Instant};

use kv_core::control::{ExportReport, NodeState};
use kv_core::directive::Value;
use kv_core::progress::{Moved, Progress};
use kv_core::shard::Transfer;
use kv_core::slot::{SLOT_COUNT, Slot, SlotSet};
use kv_crdt::Update;
use kv_crdt::protocol::COMMAND;
use kv_data::active::Walk;

use super::databases::{hold_id, push_change, push_mark};
use super::entries::{Batch, push_demand, push_updates};
use super::large::Large;
use super::pace::Pace;
use super::slot::SlotCopy;
use super::watchers::Watchers;
use super::{COPIED, Moves, Part, Partner, SLICE, State};
use crate::command::{Args, CommandError, CommandResult, table};
use crate::keyspace::Keyspace;
use crate::persist::rdb::pace::SAVING;
use crate::replication::random_hex;
use crate::resp::encode;
use crate::server::{ClientKey, Kind, Refusal, Server};
use crate::{notice, warning};

/// If more bytes than this wait to be sent, no further keys are copied.
const AHEAD: usize = 1024 * 1024;

/// The most bytes that may wait to be sent, apart from one part of a copied value. If the target does not read for
/// long, the export fails, and must begin again. Without an operator, `client-output-buffer-limit replica` can lower
/// this.
pub(super) const MOST: usize = 256 * 1024 * 1024;

/// Writes can be held when no more bytes than this wait to be sent.
const LITTLE: usize = 256 * 1024;

/// How long keys are copied at a time while changes pile up behind a large value. Clients must not outrun the copy.
const URGENT_SLICE: Duration = Duration::from_millis(4);

/// A master never holds writes to slots for longer than this, whatever the request says.
pub(super) const LONGEST: Duration = Duration::from_secs(10);

/// How often the target gets a sign of life.
const BEAT: Duration = Duration::from_secs(1);

/// Slots that are being sent to another master.
#[derive(Debug)]
pub(crate) struct Export {
    /// The name of the move.
    name: String,
    client: ClientKey,
    to: Partner,
    slots: SlotSet,
    /// The id of the transfer, if the slots were given away already. Their data no longer changes.
    given: Option<String>,
    /// Slots that were sent completely. Changes to their keys are passed on.
    done: SlotSet,
    /// The next slot to send, and its state if it was begun.
    next: Slot,
    begun: Option<SlotCopy>,
    /// Instead of that at an active-active site.
    walk: Option<Walk>,
    copied: bool,
    /// Set while a hold that was asked for has not begun.
    pub(super) watchers: Option<Watchers>,
    hold: Option<Hold>,
    keys: u64,
    /// The size of the largest part that was sent. A single element can be larger than [`MOST`].
    largest: usize,
    began: Instant,
    /// The size of the slots when the export began, and how much of that was sent.
    bytes: (usize, usize),
    /// The size of the slot that was begun, and how much of that was sent, roughly.
    of_begun: (usize, usize),
    /// The longest time for which writes were held.
    longest_hold: Duration,
    beat: Instant,
}

/// The present hold of writes.
#[derive(Debug)]
struct Hold {
    id: String,
    since: Instant,
    until: Instant,
    /// Whether the slots were given away during this hold.
    given: bool,
}

/// Slots that were given away, until another shard is known to serve them.
#[derive(Debug)]
pub(super) struct Leaving {
    /// Since when writes to them have been held.
    since: Instant,
    moved: Moved,
}

impl Export {
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Whether writes are held, or are about to be.
    pub(super) fn is_ending(&self) -> bool {
        self.hold.is_some() || self.watchers.is_some()
    }

    pub(super) fn slots(&self) -> &SlotSet {
        &self.slots
    }

    pub(super) fn client(&self) -> ClientKey {
        self.client
    }

    pub(super) fn state(&self) -> State {
        match self {
            Self { hold: Some(_), .. } => State::Held,
            Self { copied: true, .. } => State::Following,
            _ => State::Copying,
        }
    }

    /// Whether this export is for the given transfer.
    pub(super) fn is_of(&self, transfer: &Transfer) -> bool {
        self.to == Partner::Shard(transfer.to) && self.slots == transfer.slots
    }

    /// Whether writes to a slot are held.
    pub(super) fn holds(&self, slot: Slot) -> bool {
        self.hold.is_some() && self.slots.contains(slot)
    }

    /// When the present hold of writes ends.
    pub(crate) fn held_until(&self) -> Option<Instant> {
        self.hold.as_ref().map(|hold| hold.until)
    }

    /// Whether all data was sent that was written before the hold of this transfer. The hold must still be active.
    pub(super) fn has_sent(&self, transfer: &Transfer) -> bool {
        self.is_of(transfer) && self.hold.as_ref().is_some_and(|hold| hold.id == transfer.id)
    }

    fn progress(&self, now: Instant) -> Progress {
        let (total, done) = self.bytes;
        Progress {
            total_bytes: total as u64,
            // The slots may have grown since the export began.
            done_bytes: (done + self.of_begun.1).min(total) as u64,
            elapsed_ms: millis(now.saturating_duration_since(self.began)),
            pause_ms: millis(self.longest_hold),
        }
    }

    /// Sends the next keys. `batch` may contain keys that must be sent before anything other than more keys of the same
    /// slot.
    fn step(&mut self, keyspace: &mut Keyspace, batch: &mut Batch, out: &mut Vec<u8>) {
        let (before, bytes) = (out.len(), self.of_begun.0);
        let found = match (&mut self.begun, &mut self.walk) {
            (Some(begun), _) => begun.step(keyspace, self.next, batch, out),
            (_, Some(walk)) => push_updates(out, |updates| walk.send(keyspace, self.next, updates)),
            (None, None) => return self.begin_slot(keyspace, out),
        };
        if let Some(keys) = found {
            self.keys += keys;
            self.of_begun.1 = bytes.min(self.of_begun.1 + out.len() - before);
        } else {
            (self.bytes.1, self.of_begun) = (self.bytes.1 + bytes, (0, 0));
            self.done.insert(self.next);
            (self.begun, self.walk) = (None, None);
            self.next += 1;
        }
    }

    fn large(&self) -> Option<&Large> {
        self.begun.as_ref()?.large()
    }

    /// Whether the copy goes on whatever the pace is, because changes wait for it.
    fn is_urgent(&self) -> bool {
        self.large().is_some_and(Large::is_urgent)
    }

    /// Continues with the next slot that has keys. Empty slots on the way count as sent.
    fn begin_slot(&mut self, keyspace: &Keyspace, out: &mut Vec<u8>) {
        let sizes = keyspace.slot_sizes();
        while self.next < SLOT_COUNT {
            if self.slots.contains(self.next) {
                if keyspace.is_active() {
                    push_updates(out, |updates| updates.push_slot(keyspace, self.next));
                    (self.of_begun, self.walk) = ((sizes.memory(self.next), 0), Some(Walk::default()));
                    return;
                }
                if sizes.keys(self.next) > 0 {
                    self.of_begun = (sizes.memory(self.next), 0);
                    self.begun = Some(SlotCopy::default());
                    return;
                }
                self.done.insert(self.next);
            }
            self.next += 1;
        }
        self.copied = true;
        if let Some(id) = &self.given {
            push_mark(out, id);
        } else if self.to.shard().is_none() {
            encode(out, &[b"PING", COPIED.as_bytes()]);
        }
    }

    /// Whether more keys are to be copied now. `pending` bytes wait to be sent. `rdb-key-save-delay` slows the copy down.
    fn is_due(&self, pending: usize, pace: &Pace, now: Instant) -> bool {
        let is_time = SAVING.of(self.keys) <= now.saturating_duration_since(self.began);
        let awaits_disk = self.begun.as_ref().is_some_and(SlotCopy::awaits_disk);
        !self.copied && !awaits_disk && pending < AHEAD && is_time && (pace.lets(now) || self.is_urgent())
    }

    /// Handles a change to keys of a slot. Nothing is needed if the slot was not begun yet.
    fn pass(
        &mut self,
        keyspace: &mut Keyspace,
        (db, slot): (usize, Slot),
        keys: &[&[u8]],
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) {
        if self.done.contains(slot) || (self.walk.is_some() && self.next == slot) {
            push_change(out, db, args);
        } else if let Some(begun) = self.begun.as_mut().filter(|_| self.next == slot) {
            begun.pass(keyspace, db, keys, args, out);
        }
    }
}

impl Server {
    /// `KV EXPORT`: another master asks for slots. From now on its connection receives commands.
    /// Fails if this node is not the serving master, or if the slots do not belong to its shard.
    pub(crate) fn begin_export(&mut self, key: ClientKey, to: u16, slots: SlotSet) -> CommandResult {
        let config = self.routing.config().filter(|_| self.routing.state() == NodeState::Master);
        let config = config.ok_or(Refusal::NotMaster)?;
        let given = config.given.iter().find(|given| given.to == to && given.slots == slots);
        let given = given.map(|given| given.id.clone());
        if slots.is_empty() || (given.is_none() && !config.slots.is_superset(&slots)) {
            return Err(CommandError::text("ERR these slots are not this shard's to give"));
        }
        if given.is_some() {
            self.check_regrouped()
        } else {
            self.check_groups_agreed().and(self.check_site_moves())
        }?;
        self.drop_exports("another one was asked for");
        let name = random_hex(&mut self.random);
        if given.is_none() {
            let target = self.routing.shards().find(|config| config.shard == to).map(|config| config.master);
            self.note_begun(name.clone(), Part::Export, &slots, target);
        }
        self.send_slots(key, name, Partner::Shard(to), slots, given);
        Ok(())
    }

    pub(crate) fn export_named(&self, name: &str) -> Option<&Export> {
        self.shard.moves.exports.iter().find(|export| export.name == name)
    }

    /// Begins to send slots to a client. `given` is the id of their transfer if they were given away already.
    pub(crate) fn send_slots(
        &mut self,
        key: ClientKey,
        name: String,
        to: Partner,
        slots: SlotSet,
        given: Option<String>,
    ) {
        self.log.record(); // changes are passed on as they are added to the stream
        self.reply(key).simple("OK");
        let (libraries, site) = (self.functions.texts(), self.site_text());
        let Some(client) = self.clients.get_mut(key) else { return };
        client.kind = Kind::Export;
        if let Some(record) = site {
            encode(&mut client.output, &[b"PING", &record]);
        }
        // A shard that an operator adds has no functions yet. Without an operator, users load them at each master.
        for text in libraries.into_iter().filter(|_| to.shard().is_some()) {
            encode(&mut client.output, &[b"FUNCTION", b"LOAD", &text]);
        }
        notice!("Slots {slots} are sent to {to} at {}", client.peer);
        let sizes = self.keyspace.slot_sizes();
        let total = slots.iter().map(|slot| sizes.memory(slot)).sum();
        if self.shard.moves.exports.is_empty() {
            self.shard.moves.pace = Some(Pace::new(self.tunables.move_rate, self.clock.instant));
        }
        self.shard.moves.exports.push(Export {
            name,
            client: key,
            to,
            slots,
            given,
            done: SlotSet::default(),
            next: 0,
            begun: None,
            walk: None,
            copied: false,
            watchers: None,
            hold: None,
            keys: 0,
            largest: 0,
            began: self.clock.instant,
            bytes: (total, 0),
            of_begun: (0, 0),
            longest_hold: Duration::ZERO,
            beat: self.clock.instant,
        });
        self.review_waiting(); // none may wait for keys of several slots from now on
    }

    /// `KV HOLD`: holds writes to slots that are being exported, once their watchers are done. A mark follows the last write.
    /// Fails if the slots are not being exported, or were not sent completely.
    pub(crate) fn hold_slots(&mut self, to: u16, slots: &SlotSet, time: Duration) -> CommandResult {
        let export =
            self.shard.moves.exports.iter().find(|it| it.to == Partner::Shard(to) && it.slots == *slots);
        if !export.is_some_and(|export| export.copied && export.given.is_none()) {
            return Err(CommandError::text("ERR these slots were not sent yet"));
        }
        self.hold_after_watchers(time);
        Ok(())
    }

    /// Whether all keys were sent, and so few changes wait that writes can be held. That is [`LITTLE`], or more if
    /// `slot-migration-max-failover-repl-bytes` says so.
    pub(crate) fn is_nearly_sent(&self, export: &Export) -> bool {
        let most = match self.config.settings.get("slot-migration-max-failover-repl-bytes") {
            Some(Value::Integer(bytes)) => usize::try_from(*bytes).unwrap_or(usize::MAX).max(LITTLE),
            _ => LITTLE,
        };
        export.copied && self.clients.get(export.client).is_some_and(|client| client.pending() <= most)
    }

    /// Holds writes to the slots of an export, unless they are held already, and sends a mark.
    pub(crate) fn hold_export(&mut self, name: &str, time: Duration) {
        let since = self.clock.instant;
        let until = since + time.min(LONGEST);
        let id = random_hex(&mut self.random);
        if let Some(export) =
            self.shard.moves.exports.iter_mut().find(|it| it.name == name && it.hold.is_none())
            && let Some(client) = self.clients.get_mut(export.client)
        {
            let sizes = self.keyspace.slot_sizes();
            let id = hold_id(id, export.slots.iter().any(|slot| sizes.databases(slot).any(|db| db > 0)));
            push_mark(&mut client.output, &id);
            export.watchers = None;
            export.hold = Some(Hold { id, since, until, given: false });
            self.clients.queue_write(export.client);
        }
    }

    /// The state of the export, for reports.
    pub(in crate::server) fn export_report(&self) -> Option<ExportReport> {
        let export = self.shard.moves.exports.first()?;
        let pending = self.clients.get(export.client).map_or(0, |client| client.pending());
        // No mark has this id, so the operator waits, as it does for a mark on its way.
        let coming = || export.watchers.as_ref().map(|_| export.name.clone());
        Some(ExportReport {
            to: export.to.shard()?,
            slots: export.slots.clone(),
            following: export.copied && (pending <= LITTLE || export.is_ending()),
            held: export.hold.as_ref().map(|hold| hold.id.clone()).or_else(coming),
            keys: export.keys,
            pending_bytes: pending as u64,
            progress: export.progress(self.clock.instant),
        })
    }

    /// The last completed export, for reports.
    pub(in crate::server) fn moved_report(&self) -> Option<Moved> {
        self.shard.moves.moved.clone()
    }

    /// Called when the slots were given away. Stores the figures that are reported once another shard is known to serve
    /// the slots. The target may close the connection before that.
    pub(super) fn note_given(&mut self) {
        let now = self.clock.instant;
        let Some(export) = self.shard.moves.exports.first_mut() else { return };
        let progress = export.progress(now);
        let Some(hold) = export.hold.as_mut().filter(|hold| !hold.given) else { return };
        let Some(to) = export.to.shard() else { return };
        hold.given = true;
        let moved = Moved { slots: export.slots.clone(), to, progress };
        self.shard.moves.leaving = Some(Leaving { since: hold.since, moved });
        self.shard.moves.journal.end(&export.name, State::Done, "", self.clock.unix_ms / 1000);
    }

    /// Called when another shard serves the slots that were given away. Waiting clients are redirected now.
    pub(super) fn note_moved(&mut self) {
        let Some(Leaving { since, mut moved }) = self.shard.moves.leaving.take() else { return };
        let pause = self.millis_since(since).max(moved.progress.pause_ms);
        moved.progress.pause_ms = pause;
        notice!("The slots {} are shard {}'s: writes to them waited for {pause} ms", moved.slots, moved.to);
        self.stats.moved_slots += moved.slots.len() as u64;
        self.stats.moved_bytes += moved.progress.done_bytes;
        self.shard.moves.moved = Some(moved);
    }

    /// The index of the first export that has keys to copy now.
    fn due_export(&self) -> Option<usize> {
        let (Moves { exports, pace, .. }, now) = (&self.shard.moves, self.clock.instant);
        let pending = |export: &Export| self.clients.get(export.client).map_or(0, |client| client.pending());
        let pace = pace.as_ref()?;
        exports.iter().position(|export| export.is_due(pending(export), pace, now))
    }

    pub(super) fn can_export(&self) -> bool {
        self.due_export().is_some()
    }

    /// Copies keys of one export. The earliest goes first, so that the changes of few slots have to be passed on.
    pub(super) fn step_export(&mut self) {
        let Some(index) = self.due_export() else { return };
        let began = Instant::now();
        let now = self.clock.unix_ms;
        let Moves { exports, pace: Some(pace), .. } = &mut self.shard.moves else { return };
        let Some(export) = exports.get_mut(index) else { return };
        let Some(client) = self.clients.get_mut(export.client) else { return };
        let mut batch = Batch::new(self.keyspace.tracking(), now);
        let slice = if export.is_urgent() { URGENT_SLICE } else { SLICE };
        while export.is_due(client.pending(), pace, began) && began.elapsed() < slice {
            let before = client.output.len();
            export.step(&mut self.keyspace, &mut batch, &mut client.output);
            let sent = client.output.len().saturating_sub(before);
            export.largest = export.largest.max(sent);
            pace.sent(sent, began);
            if let Some(error) = batch.failure {
                let name = export.name.clone();
                return self.drop_export(&name, &error.to_string());
            }
        }
        let before = client.output.len();
        batch.end(&mut client.output);
        if export.copied {
            push_demand(
                &mut client.output,
                export.slots.iter().map(|slot| (slot, self.counters.demand().of(slot))),
            );
        }
        pace.sent(client.output.len() - before, began);
        self.clients.queue_write(export.client);
    }

    /// Passes on a change to keys that are being exported.
    pub(super) fn pass_effect(&mut self, db: usize, args: &[&[u8]]) {
        let Moves { exports, pace: Some(pace), .. } = &mut self.shard.moves else { return };
        let name = args.first().copied().filter(|_| !exports.is_empty());
        let Some(spec) = name.and_then(table::lookup) else { return };
        let args = Args::new(args);
        let keys: Vec<&[u8]> = spec.keys.indices(args).map(|at| args.at(at)).collect();
        if args.is(0, "function") {
            // Clients do not know a shard without slots. At any other they delete libraries themselves.
            let is_known = |to| self.routing.shards().any(|it| it.shard == to && !it.slots.is_empty());
            let takes = |to| args.is(1, "load") || !is_known(to);
            if let Some(export) = exports.iter().find(|export| export.to.shard().is_some_and(takes))
                && let Some(client) = self.clients.get_mut(export.client)
            {
                encode(&mut client.output, args.all());
                self.clients.queue_write(export.client);
            }
            return;
        }
        // All keys of a command are in the same slot.
        let of_update = if args.is(0, COMMAND) { Update::slot(args.at(2)) } else { None };
        let Some(slot) = of_update.or_else(|| Some(self.keyspace.groups().slot(keys.first()?))) else {
            return;
        };
        let concerned = exports.iter_mut().rev().find(|export| export.slots.contains(slot));
        let Some(export) = concerned.filter(|export| export.given.is_none()) else { return };
        let Some(client) = self.clients.get_mut(export.client) else { return };
        let before = client.output.len();
        export.pass(&mut self.keyspace, (db, slot), &keys, args, &mut client.output);
        pace.sent(client.output.len().saturating_sub(before), self.clock.instant);
        let most = match (export.to, usize::try_from(self.tunables.replica_output.hard)) {
            (Partner::Node(_), Ok(limit @ 1..)) => limit.clamp(4 * AHEAD, MOST),
            _ => MOST,
        };
        if client.pending() + export.large().map_or(0, Large::kept) > most.saturating_add(export.largest) {
            let name = export.name.clone();
            return self
                .drop_export(&name, "Connection lost to target: it does not take the changes fast enough");
        }
        self.clients.queue_write(export.client);
    }

    /// Ends an export. If the slots should still move, the target asks again.
    pub(crate) fn drop_export(&mut self, name: &str, why: &str) {
        let Some(index) = self.shard.moves.exports.iter().position(|export| export.name == name) else {
            return;
        };
        let mut export = self.shard.moves.exports.remove(index);
        export.begun.iter_mut().for_each(|begun| begun.give_up(&mut self.keyspace));
        self.clients.doom(export.client);
        // Without an operator the end of the connection does not tell how the move ends.
        if !self.note_broken_export(name, why) {
            warning!("The export of the slots {} to {} ends: {why}", export.slots, export.to);
            self.note_end(name, State::Failed, why);
        }
        self.retry_held();
    }

    /// Ends all exports.
    pub(in crate::server) fn drop_exports(&mut self, why: &str) {
        while let Some(name) = self.shard.moves.exports.first().map(|export| export.name.clone()) {
            self.drop_export(&name, why);
        }
    }

    /// Handles the end of a target's connection.
    pub(in crate::server) fn on_export_closed(&mut self, key: ClientKey) {
        let export = self.shard.moves.exports.iter().find(|export| export.client == key);
        if let Some(name) = export.map(|export| export.name.clone()) {
            self.drop_export(&name, "Connection lost to target");
        }
    }

    pub(super) fn tend_export(&mut self) {
        let now = self.clock.instant;
        let Moves { exports, pace: Some(pace), .. } = &mut self.shard.moves else { return };
        pace.set(self.tunables.move_rate, now);
        let mut released = false;
        for export in exports {
            if now.duration_since(export.beat) >= BEAT
                && let Some(client) = self.clients.get_mut(export.client)
            {
                export.beat = now;
                encode(&mut client.output, &[b"PING"]);
                self.clients.queue_write(export.client);
            }
            // After the slots were given away, the hold lasts until the other shard serves them.
            let own = self.routing.config().is_some_and(|config| config.slots.is_superset(&export.slots));
            if let Some(hold) = export.hold.take_if(|hold| own && now >= hold.until) {
                export.longest_hold = export.longest_hold.max(now.saturating_duration_since(hold.since));
                warning!("The slots {} were not given away in time: writes go on here.", export.slots);
                released = true;
            }
        }
        if released {
            self.retry_held();
        }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
