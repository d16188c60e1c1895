//! Applies the writes and slot copies of other sites on a master.
//!
//! Merging atoms makes the sites converge, but does not always give the result that clients expect. The master
//! therefore checks each key [before](super::expiry) and [after](super::arrivals) it changes, and corrects it with
//! ordinary writes, which replicate like any other.

use std::collections::BTreeSet;

use kv_crdt::skipped::SkippedWrites;
use kv_crdt::{Admission, Context, Delta, Merge, SlotCopy, Update, Wire};
use kv_types::slot::Slot;

use super::arrivals::Arrivals;
use super::expiry::{Preparation, Records, bases, before_delta, before_merge};
use super::stored::{Name, is_primary_only};
use super::{Site, admit, context, is_upgraded};
use crate::command::{CommandError, CommandResult, Ctx};
use crate::keyspace::{Keyspace, Layer, Policy};

/// The master that receives another site's data.
pub trait Target {
    /// The master's data.
    fn keyspace(&self) -> &Keyspace;

    /// The master's write state, and the Unix time in milliseconds.
    fn site(&self) -> (&Site, u64);

    /// Applies and replicates an update.
    ///
    /// # Errors
    /// If the update is invalid.
    fn apply(&mut self, key: &[u8], update: &[u8]) -> CommandResult;

    /// Runs `work` and replicates what it has [written](Site::written).
    fn write(&mut self, work: &mut dyn FnMut(&mut Site, &mut Ctx<'_>));

    /// Reports that a [write](Target::write) has evicted a key.
    fn note_eviction(&mut self, db: usize, key: &[u8]);

    /// # Errors
    /// If the slot cannot grow by `bytes`.
    fn check_memory(&mut self, slot: Slot, bytes: usize) -> CommandResult;
}

/// Returns false if the other site's changes must wait.
fn prepare(target: &mut dyn Target, name: Name<'_>, preparation: Preparation) -> bool {
    let mut is_ready = true;
    target.write(&mut |site, ctx| {
        let is_mergeable = name.entry(ctx.keyspace, Layer::Keys).is_some_and(|it| !is_primary_only(it.value));
        match preparation {
            Preparation::Expire => site.remove_expired(ctx, name, false),
            _ if !is_mergeable && !site.is_primary() => {}
            Preparation::Rescue => is_ready = site.rescue(ctx, name),
            Preparation::Delete(time) => is_ready = site.undo_rescue(ctx, name, time),
        }
    });
    is_ready
}

/// Applies an update from another site's stream if it is [admitted](admit). The resulting updates must be
/// replicated as one transaction.
///
/// # Errors
/// If the update is malformed, or one of its commands fails.
pub fn receive(target: &mut dyn Target, key: &[u8], update: &[u8]) -> Result<Admission, CommandError> {
    let admission = admit(target.keyspace(), key, update)?;
    if admission != Admission::Apply {
        return Ok(admission);
    }
    let Update::Delta(delta) = Update::decode(update)? else { return Ok(Admission::Behind) };
    if delta.floor().is_some() {
        return target.apply(key, update).map(|()| Admission::Apply);
    }
    let (name, (site, clock)) = (Name { db: delta.db, key }, target.site());
    let mut header = name.header(target.keyspace()).0;
    if (is_upgraded(target.keyspace()) || delta.note().is_some())
        && let Some(preparation) = before_delta(target.keyspace(), (name, &header), &delta, site.now(clock))
    {
        // The preparation may have removed the value that an edit applies to.
        if !prepare(target, name, preparation) || admit(target.keyspace(), key, update)? != Admission::Apply {
            return Ok(Admission::Behind);
        }
        header = name.header(target.keyspace()).0;
    }
    let mut arrivals = Arrivals::new(target, false);
    arrivals.add(target.keyspace(), name, &header, &delta);
    target.apply(key, update)?;
    arrivals.settle(target);
    Ok(Admission::Apply)
}

/// The database, key and hybrid time of each deletion that a merge has applied to a rescued key.
pub(super) type Deleted = BTreeSet<(usize, Vec<u8>, u64)>;

/// Prepares keys for merging `copy`. Skips the deletions that are already in `deleted`, because each scans the whole key,
/// and every chunk of a large key would repeat it.
///
/// # Errors
/// If the merge must be retried later.
pub(super) fn prepare_merge<'k>(
    target: &mut dyn Target,
    copy: &SlotCopy<'_>,
    names: impl Iterator<Item = Name<'k>>,
    deleted: &mut Deleted,
) -> CommandResult {
    if !is_upgraded(target.keyspace()) {
        return Ok(());
    }
    let (merge, (site, clock)) = (Merge::new(copy, &context(target.keyspace(), copy.slot)), target.site());
    let (now, records, mut is_ready) = (site.now(clock), Records::of(copy), true);
    for name in names {
        let header = name.header(target.keyspace()).0;
        is_ready &= before_merge(target.keyspace(), (name, &header), (copy, &merge, &records), now)
            .filter(|it| match *it {
                Preparation::Delete(time) => deleted.insert((name.db, name.key.to_vec(), time)),
                Preparation::Expire | Preparation::Rescue => true,
            })
            .is_none_or(|it| prepare(target, name, it));
    }
    check_ready(is_ready)
}

/// Like [`prepare_merge`], for a write that the sender of a chunked merge forwards.
pub(super) fn prepare_forwarded(target: &mut dyn Target, name: Name<'_>, delta: &Delta<'_>) -> CommandResult {
    let (site, clock) = target.site();
    let preparation =
        before_delta(target.keyspace(), (name, &name.header(target.keyspace()).0), delta, site.now(clock));
    check_ready(preparation.is_none_or(|it| prepare(target, name, it)))
}

fn check_ready(is_ready: bool) -> CommandResult {
    let busy = "TRYAGAIN a large key that another site has expired is still being rewritten";
    if is_ready { Ok(()) } else { Err(CommandError::text(busy)) }
}

/// Whether a tombstone that the sender of `copy` has purged could change the result for one of these keys. Under an
/// `allkeys-*` policy, a key without TTL writes does not count, because the merge can only evict it.
pub(super) fn needs_purged_tombstones<'k>(
    target: &dyn Target,
    (copy, own): (&SlotCopy<'_>, &Context),
    mut names: impl Iterator<Item = Name<'k>>,
) -> bool {
    let missed = copy.absent.forgotten.last_dots().iter().filter(|dot| !own.covers(**dot));
    let Some(purged) = missed.map(|dot| dot.time).max() else { return false };
    let merge = Merge::new(copy, own);
    let evicts_any_key = target.site().0.policy.is_some_and(|policy| !policy.volatile);
    names.any(|name| {
        let header = name.header(target.keyspace()).0;
        let lifetime = header.lifetime();
        let has_ttl_writes = lifetime.ttl_writes().next().is_some();
        let is_unexplained = |time| merge.expired(name.db, name.key, time).is_some();
        let is_ambiguous =
            |dot| own.covers(dot) && (has_ttl_writes || (!evicts_any_key && copy.absent.evicted.covers(dot)));
        if bases(&header).next().is_none() {
            // No atom shows whether the sender has removed such a key, for example one from an earlier release.
            return header.kinds().next().is_some()
                && is_unexplained(lifetime.since())
                && header.all_dots().last_dots().iter().copied().any(is_ambiguous);
        }
        // A rescued key has new dots, so only a tombstone could show that the sender has deleted it.
        let rescued = lifetime.rescues().filter(|dot| own.covers(*dot)).map(|_| lifetime.since());
        let removed = bases(&header).filter(|dot| copy.lacks(*dot) && is_ambiguous(*dot)).map(|dot| dot.time);
        rescued.chain(removed).any(|time| time < purged && is_unexplained(time))
    })
}

pub(super) fn note_uncertain_merge(target: &mut dyn Target) {
    target.write(&mut |site, ctx| site.uncertain_merge_ms = Some(ctx.now));
}

fn names_in_slot(keyspace: &Keyspace, slot: Slot) -> impl Iterator<Item = Name<'_>> {
    (0..keyspace.databases())
        .flat_map(move |db| keyspace.iter_slot(db, slot).map(move |entry| Name { db, key: entry.key }))
}

/// Evicts the keys that a merge has left out of date, if this site has an eviction policy that allows it.
pub(super) fn evict_outdated<'k>(
    target: &mut dyn Target,
    skipped: &SkippedWrites<'_>,
    names: impl Iterator<Item = Name<'k>>,
) {
    let Some(policy) = target.site().0.policy.filter(|_| is_upgraded(target.keyspace())) else { return };
    for name in names {
        let (header, mut is_evicted) = (name.header(target.keyspace()).0, false);
        if skipped.affect(name.db, name.key, header.lifetime()) {
            // A `volatile-*` policy would otherwise keep the key forever.
            let has_missed_ttl = skipped.add_first_ttl(name.db, name.key, header.lifetime());
            let policy = if has_missed_ttl { Policy::ANY } else { policy };
            target
                .write(&mut |site, ctx| is_evicted = site.evict_key(ctx.keyspace, policy, name.db, name.key));
        }
        if is_evicted {
            target.note_eviction(name.db, name.key);
        }
    }
}

/// Merges a slot copy, and returns whether it contained anything new. The resulting updates must be replicated as
/// one transaction.
///
/// # Errors
/// Like [`merge`](super::merge), and if the merge must be retried later.
pub fn receive_copy(target: &mut dyn Target, copy: &SlotCopy<'_>) -> Result<bool, CommandError> {
    let (keyspace, own) = (target.keyspace(), context(target.keyspace(), copy.slot));
    if !copy.fits(&own) || own.covers_all(&copy.context) {
        return Ok(false);
    }
    let may_have_ttl = |db| {
        let entries = keyspace.iter_slot(db, copy.slot).filter_map(|entry| entry.resident());
        entries.filter(|it| it.expire_at != 0 || it.dot().is_none()).map(move |it| (db, it.key.to_vec()))
    };
    let keys: Vec<_> = (0..keyspace.databases()).flat_map(may_have_ttl).collect();
    if needs_purged_tombstones(target, (copy, &own), names_in_slot(keyspace, copy.slot)) {
        note_uncertain_merge(target);
    }
    prepare_merge(target, copy, keys.iter().map(|(db, key)| Name { db: *db, key }), &mut Deleted::new())?;
    let updates = super::copy::merge_at(target.keyspace(), copy, target.site().0.policy)?;
    let mut arrivals = Arrivals::new(target, true);
    updates.iter().for_each(|(key, update)| arrivals.add_update(target.keyspace(), key, update));
    updates.iter().try_for_each(|(key, update)| target.apply(key, update))?;
    arrivals.settle(target);
    if let Some(skipped) = SkippedWrites::of(copy, &own) {
        let keys: Vec<_> =
            names_in_slot(target.keyspace(), copy.slot).map(|it| (it.db, it.key.to_vec())).collect();
        evict_outdated(target, &skipped, keys.iter().map(|(db, key)| Name { db: *db, key }));
    }
    Ok(true)
}
