//! The receiving side of a [chunked merge](kv_crdt::chunk).

use kv_crdt::chunk::{Chunk, Location, Request, Staging, pending_update};
use kv_crdt::skipped::SkippedWrites;
use kv_crdt::{Absent, Clear, Context, Delta, Kind, Malformed, SlotCopy, Update, Wire};
use kv_types::slot::Slot;

use super::apply::check;
use super::arrivals::Arrivals;
use super::copy::{Patch, Walk};
use super::incoming::{
    Target, evict_outdated, needs_purged_tombstones, note_uncertain_merge, prepare_forwarded, prepare_merge,
};
use super::join::{Join, Joined};
use super::stored::{Name, shared};
use super::{Updates, context, interrupted, is_upgraded, pending, staging};
use crate::command::{CommandError, CommandResult};
use crate::keyspace::Keyspace;

/// The state of one merge at the master that is behind. Only one merge into a slot may run at a time.
#[derive(Debug, Default)]
pub struct Receiver {
    slot: Slot,
    can_stage: bool,
    requested: u64,
    received: u64,
    /// The merge cannot end before this many chunks have arrived.
    awaited: u64,
    /// [`Chunk::merges`] when probing began, or `None` before the first chunk.
    merges: Option<u64>,
    /// The scan for atoms to probe, while it is in progress.
    walk: Option<Walk>,
    is_congested: bool,
    resend: Vec<Location>,
    deleted: super::incoming::Deleted,
}

impl Receiver {
    /// See [`Request::can_stage`].
    #[must_use]
    pub fn new(slot: Slot, can_stage: bool) -> Self {
        Self { slot, can_stage, ..Self::default() }
    }

    /// Returns the next request, which has about `budget` bytes at most.
    pub fn request(&mut self, keyspace: &Keyspace, budget: usize) -> Request {
        let (mut probes, mut bytes) = (Vec::new(), 0);
        while bytes < budget
            && !self.is_congested
            && let Some(walk) = &mut self.walk
        {
            let has_more = walk.step(keyspace, self.slot, |_, name, place, register| {
                let at = Location::new(name.db, name.key, &place);
                bytes += at.size();
                if !register.atoms().is_empty() {
                    probes.push((at, register.atoms().iter().map(|atom| atom.dot).collect()));
                }
            });
            self.walk.take_if(|_| !has_more);
        }
        self.requested += 1;
        if !probes.is_empty() || !self.resend.is_empty() {
            self.awaited = self.requested;
        }
        Request {
            slot: self.slot,
            sequence: self.requested - 1,
            base: context(keyspace, self.slot),
            probes,
            has_more_probes: self.merges.is_none() || self.walk.is_some(),
            resend: std::mem::take(&mut self.resend),
            can_stage: self.can_stage,
        }
    }

    /// Merges a chunk, and returns whether the merge is complete. The resulting updates must be replicated as one
    /// transaction.
    ///
    /// # Errors
    /// If a chunk was lost, is malformed or does not fit in memory. The slot remains valid, but the merge must
    /// start again.
    pub fn merge(&mut self, target: &mut dyn Target, chunk: &Chunk<'_>) -> Result<bool, CommandError> {
        self.merge_chunk(target, chunk).inspect_err(|_| _ = self.discard_staged(target))
    }

    fn merge_chunk(&mut self, target: &mut dyn Target, chunk: &Chunk<'_>) -> Result<bool, CommandError> {
        let mut own = context(target.keyspace(), self.slot);
        if (chunk.copy.slot, chunk.sequence) != (self.slot, self.received) || !chunk.copy.fits(&own) {
            return Err(interrupted());
        }
        if self.received == 0 {
            if own.covers_all(&chunk.copy.context) {
                return Ok(true);
            }
            self.discard_staged(target)?;
            // Equal data can differ in size, so this estimate errs on the low side. Each chunk is checked too.
            let present = target.keyspace().slot_sizes().memory(self.slot);
            self.check_memory(target, chunk.slot_bytes.saturating_sub(present + present / 8))?;
        }
        (self.received, self.is_congested) = (self.received + 1, chunk.is_congested);
        if self.merges.replace(chunk.merges) != Some(chunk.merges) {
            self.walk = Some(Walk::default());
        }
        self.extend_pending(target, &chunk.copy.context)?;
        self.extend_pending(target, &chunk.pending)?;
        chunk.scope.iter().try_for_each(|(at, _)| self.check_key(target.keyspace(), at.db, &at.key))?;
        let keys = || chunk.scope.iter().filter(|(at, _)| at.is_key_level());
        if needs_purged_tombstones(target, (&chunk.copy, &own), keys().map(|(at, _)| Name::of(at))) {
            note_uncertain_merge(target);
        }
        prepare_merge(target, &chunk.copy, keys().map(|(at, _)| Name::of(at)), &mut self.deleted)?;
        for (key, update) in &chunk.updates {
            self.apply_forwarded(target, &own, key, update)?;
        }
        own = context(target.keyspace(), self.slot);
        for (at, kinds) in keys() {
            self.clear_replaced(target, Name::of(at), kinds, &chunk.copy)?;
        }
        self.join(target, &own, chunk)?;
        if let Some(skipped) = SkippedWrites::of(&chunk.copy, &own) {
            evict_outdated(target, &skipped, keys().map(|(at, _)| Name::of(at)));
        }
        // Corrections are local writes, which extend the context.
        own = context(target.keyspace(), self.slot);

        let is_answered = self.walk.is_none() && self.resend.is_empty() && self.received >= self.awaited;
        let Some(absent) = chunk.end.as_ref().filter(|_| is_answered) else { return Ok(false) };
        self.discard_staged(target)?;
        self.add_absent(target, absent.since(&own))?;
        own.join(&chunk.copy.context);
        target.apply(b"", &Update::Context(self.slot, own).encode())?;
        Ok(true)
    }

    fn check_key(&self, keyspace: &Keyspace, db: usize, key: &[u8]) -> Result<(), Malformed> {
        check(keyspace, db)?;
        (keyspace.groups().slot(key) == self.slot).then_some(()).ok_or(Malformed)
    }

    fn check_memory(&self, target: &mut dyn Target, bytes: usize) -> CommandResult {
        if bytes == 0 { Ok(()) } else { target.check_memory(self.slot, bytes) }
    }

    fn discard_staged(&self, target: &mut dyn Target) -> CommandResult {
        let mut updates = Updates::default();
        staging::discard(target.keyspace(), self.slot, &mut updates);
        updates.iter().try_for_each(|(key, update)| target.apply(key, update))
    }

    fn extend_pending(&self, target: &mut dyn Target, more: &Context) -> CommandResult {
        let mut all = pending(target.keyspace(), self.slot);
        if all.covers_all(more) {
            return Ok(());
        }
        all.join(more);
        target.apply(b"", &pending_update(self.slot, &all))
    }

    fn add_absent(&self, target: &mut dyn Target, more: Absent) -> CommandResult {
        if more == Absent::default() {
            return Ok(());
        }
        target.apply(b"", &Update::MoreAbsent(self.slot, more).encode())
    }

    fn apply_forwarded(
        &self,
        target: &mut dyn Target,
        own: &Context,
        key: &[u8],
        update: &[u8],
    ) -> CommandResult {
        if Update::slot(update) != Some(self.slot) {
            return Err(Malformed.into());
        }
        if let Ok((db, staging)) = Staging::decode(update) {
            self.check_key(target.keyspace(), db, key)?;
            match staging {
                Staging::Reset(bytes) => self.check_memory(target, bytes)?,
                Staging::Extend(_) => self.check_memory(target, update.len())?,
                Staging::Commit(..) => return Err(Malformed.into()),
            }
            return target.apply(key, update);
        }
        let Update::Delta(delta @ Delta { span: None, .. }) = Update::decode(update)? else {
            return Err(Malformed.into());
        };
        self.check_key(target.keyspace(), delta.db, key)?;
        if delta.edit.is_some() && super::grows(update) {
            self.check_memory(target, update.len())?;
        }
        if delta.note().is_some() {
            prepare_forwarded(target, Name { db: delta.db, key }, &delta)?;
        }
        let header = Name { db: delta.db, key }.header(target.keyspace()).0;
        let applies = match delta.edit.as_ref().zip(delta.whole_value()) {
            Some((edit, value)) => shared(&header.whole) == Some(edit.base) && !own.covers(value.dot),
            None => header.has_elements(),
        };
        if applies { target.apply(key, update) } else { Ok(()) }
    }

    /// Removes a collection in one step if the sender, whose key has `kinds`, has deleted or replaced it.
    fn clear_replaced(
        &self,
        target: &mut dyn Target,
        name: Name<'_>,
        kinds: &[Kind],
        sender: &SlotCopy<'_>,
    ) -> CommandResult {
        let header = name.header(target.keyspace()).0;
        let is_replaced = header.kinds().all(|kind| kind == Kind::Whole || !kinds.contains(&kind));
        // If this site had the collection before the merge, `Join` must decide whether the sender merely evicted it.
        let own = context(target.keyspace(), self.slot);
        let may_be_evicted = header
            .lifetime()
            .creations()
            .map(|(dot, since)| own.covers(dot) || since == 0)
            .max()
            .unwrap_or(true)
            && (is_upgraded(target.keyspace()) || header.lifetime().creations().next().is_some())
            && !sender.absent.evicted.is_empty();
        if !header.has_elements()
            || !is_replaced
            || may_be_evicted
            || !sender.context.covers_all(&header.seen)
        {
            return Ok(());
        }
        let clear = Some(Clear { seen: header.seen, spared: Some(Kind::Whole) });
        target.apply(name.key, &Delta { clear, ..Delta::local(self.slot, name.db) }.to_update())
    }

    fn join(&mut self, target: &mut dyn Target, own: &Context, chunk: &Chunk<'_>) -> CommandResult {
        let keyspace = target.keyspace();
        let mut join = Join::new(keyspace, &chunk.copy, own, target.site().0.policy);
        for (at, _) in &chunk.scope {
            for (place, register) in Name::of(at).registers(keyspace, &at.place) {
                join.visit(Name::of(at), &place, &register);
            }
        }
        let Joined { changes, mut learnt, unshared } = join.finish(&chunk.omitted)?;
        let (mut updates, mut commits) = (Updates::default(), Vec::new());
        let (mut patch, mut added, mut removed) = (Patch::new(self.slot, &mut updates), 0, 0);
        for ((db, key, place), change) in changes {
            let (name, at) = (Name { db, key: &key }, Location::new(db, &key, &place));
            added += change.adds.iter().map(|atom| at.size() + atom.bytes().len()).sum::<usize>();
            if !change.removes.is_empty() {
                removed += change.removes.len() * at.size() + name.visible_bytes(keyspace, &place);
            }
            match change.adds.iter().map(|atom| atom.dot).find(|dot| chunk.omitted.contains(dot)) {
                Some(dot) if chunk.staged.contains(&dot) => {
                    let delta = Box::new(Delta { changes: [change].into(), ..Delta::local(self.slot, db) });
                    commits.push((key, Staging::Commit(dot, delta).encode(self.slot, db)));
                }
                Some(_) => self.resend.push(at),
                None if self.resend.last() == Some(&at) => {}
                None => patch.add(name, &place, change.removes, change.adds),
            }
        }
        patch.end();
        self.check_memory(target, added.saturating_sub(removed))?;
        self.extend_pending(target, &unshared)?;
        if removed > 0 || !learnt.tombstones.is_empty() {
            // Some of the removals may be evictions, and tombstones decide which of the arriving keys are hidden. The
            // rest of the metadata is added with the last chunk.
            learnt.evicted = learnt.evicted.intersection(own);
            self.add_absent(target, learnt)?;
        }
        let mut arrivals = Arrivals::new(target, true);
        let all = commits.iter().map(|(key, update)| (&**key, &**update)).chain(updates.iter());
        all.for_each(|(key, update)| arrivals.add_update(target.keyspace(), key, update));
        commits.iter().try_for_each(|(key, update)| target.apply(key, update))?;
        updates.iter().try_for_each(|(key, update)| target.apply(key, update))?;
        for unused in chunk.copy.missing.iter().filter(|it| chunk.staged.contains(&it.atom.dot)) {
            target.apply(&unused.key, &Staging::Reset(0).encode(self.slot, unused.db))?;
        }
        arrivals.settle(target);
        Ok(())
    }
}
