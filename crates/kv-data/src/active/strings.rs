//! Fast path for the most common write: setting a string on a key that has at most one atom. Equivalent to
//! [`super::key`], but needs fewer lookups and does not copy the value.

use kv_crdt::{Atom, Change, Content, Context, Delta, Dot, Place, StringWrite};

use super::Site;
use super::key::Key;
use super::stored::Name;
use super::write::{clear_evicted, ends_any_value};
use crate::command::row::Merge;
use crate::command::{Args, CommandResult, Ctx, DataHandler};
use crate::keyspace::{At, Expire, Keyspace, Layer, Position};

/// Returns the dot and position of a key that consists of a single string atom, or `Some(None)` if the key
/// has no atoms. Returns `None` for expired keys and all other keys.
#[inline(always)]
fn only_atom(keyspace: &Keyspace, name: Name<'_>, now: u64) -> Option<Option<(Dot, Position)>> {
    match keyspace.position(name.db, name.key) {
        Some(position) => {
            let entry =
                keyspace.string_at(name.db, position).filter(|it| !(1..now).contains(&it.expire_at))?;
            Some(Some((entry.dot?, position)))
        }
        None => name.entry(keyspace, Layer::Headers).is_none().then_some(None),
    }
}

impl Site {
    /// Runs a [`Merge::Set`] command. Returns `None` if the key needs the slow path.
    #[inline]
    pub(super) fn set(
        &mut self,
        ctx: &mut Ctx<'_>,
        handler: DataHandler,
        args: Args<'_>,
    ) -> Option<CommandResult> {
        let (name, now) = (Name { db: ctx.db, key: args.at(1) }, ctx.now);
        let (old, position) = only_atom(ctx.keyspace, name, now)?.unzip();
        let outcome = handler(ctx, args);
        ctx.effects.take_instead().into_iter().for_each(|commands| ctx.effects.recycle(commands));
        let mut is_covered = true;
        let is_written = ctx.effects.dirty() > 0
            && ctx.keyspace.stamp(name.db, name.key, position, |active, slot, entry| {
                let origin = active.writer(self.prefix, ctx.random);
                let dot = active.clock.next(origin, now);
                let span =
                    &active.context(slot).map_or_else(|| Context::default().span(dot), |it| it.span(dot));
                let (bytes, expire_at) = (entry.bytes, entry.expire_at);
                let write = StringWrite {
                    slot,
                    span,
                    db: name.db,
                    evicted: active.evicted(slot),
                    old,
                    bytes,
                    expire_at,
                };
                self.written.push(name.key, |out| write.write_update(out));
                let covers = |dot: &Dot| {
                    dot.origin == origin || active.context(slot).is_some_and(|it| it.covers(*dot))
                };
                is_covered = old.iter().all(covers)
                    && write.evicted.is_none_or(|it| it.last_dots().iter().all(covers));
                active.add_write(slot, dot);
                dot
            });
        if !is_covered
            || (!is_written
                && outcome.is_ok()
                && (old.is_some() || ends_any_value(Merge::Set, args))
                && name.entry(ctx.keyspace, Layer::Keys).is_none())
        {
            self.remove_string(ctx, name, old);
        }
        Some(outcome)
    }

    /// Removes a key's old atom and any atoms that may have been evicted. Called if the key does not exist after
    /// the command, or if the removal must be [deferred](super::deferred).
    #[cold]
    fn remove_string(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>, old: Option<Dot>) {
        let mut key = Key::open(ctx.keyspace, name, ctx.keyspace.groups().slot(name.key), ctx.now);
        self.emit(ctx, &mut key, |keyspace, _, _, delta, _| {
            clear_evicted(keyspace, delta);
            let removal =
                |old| Change { place: Place::WHOLE, removes: [old].into(), adds: Default::default() };
            delta.changes.extend(old.map(removal));
        });
        key.close(ctx.keyspace);
    }
}

/// Applies a delta if it qualifies for the fast path. Returns whether it was applied.
#[inline]
pub(super) fn apply(keyspace: &mut Keyspace, name: Name<'_>, delta: &Delta<'_>, now: u64) -> bool {
    if let ([Change { place, removes, adds }], None, Some(span)) = (&*delta.changes, &delta.edit, &delta.span)
        && let [Atom { dot, content: Content::Value { bytes, is_dump: false, expire_at } }] = &**adds
        && *place == Place::WHOLE
        && let Some((old, position)) = only_atom(keyspace, name, 0).map(Option::unzip)
        && **removes == *old.as_slice()
    {
        let at = At { db: name.db, now };
        keyspace.aside(false, |keyspace| keyspace.set_str(at, name.key, bytes, Expire::time(*expire_at)));
        keyspace.stamp(name.db, name.key, position, |_, _, _| *dot);
        keyspace.active_mut().add_write(delta.slot, span.last);
        return true;
    }
    false
}
