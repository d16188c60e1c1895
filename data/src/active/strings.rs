//! The short way of the most common write: a string replaces the only atom of its key, or none. It does what [`super::key`] would, with
//! fewer look-ups and no copy of the value.

use kv_core::slot::Slot;
use kv_crdt::{Atom, Change, Clear, Content, Context, Delta, Dot, Place};
use smallvec::smallvec;

use super::Site;
use super::stored::Name;
use crate::command::{Args, CommandResult, Ctx, DataHandler};
use crate::keyspace::{Active, At, Expire, Keyspace, Layer};

/// The dot of a key that is a string and nothing else, or `Some(None)` if it has no atom. `None` for other keys, and if it has expired.
#[inline]
fn only_atom(keyspace: &Keyspace, name: Name<'_>, now: u64) -> Option<Option<Dot>> {
    match name.entry(keyspace, Layer::Keys) {
        Some(entry) => {
            entry.dot().filter(|_| entry.value.string().is_some() && !entry.is_expired(now)).map(Some)
        }
        None => name.entry(keyspace, Layer::Headers).is_none().then_some(None),
    }
}

impl Site {
    /// Runs a command with [`Merge::Set`](crate::command::row::Merge::Set). `None` if its key needs the long way.
    #[inline]
    pub(super) fn set(
        &mut self,
        ctx: &mut Ctx<'_>,
        handler: DataHandler,
        args: Args<'_>,
    ) -> Option<CommandResult> {
        let (name, now) = (Name { db: ctx.db, key: args.at(1) }, ctx.now);
        let old = only_atom(ctx.keyspace, name, now)?;
        let outcome = handler(ctx, args);
        ctx.effects.take_instead().into_iter().for_each(|commands| ctx.effects.recycle(commands));
        let mut emit = |active: &mut Active, slot: Slot, content: Option<Content<'_>>| {
            let origin = *active.origin.get_or_insert_with(|| ctx.random.u32(..));
            let dot = active.clock.next(origin, now);
            let span = active.context(slot).map_or_else(|| Context::default().span(dot), |it| it.span(dot));
            let clear = active.evicted(slot).map(|evicted| Clear { seen: evicted.clone(), spared: None });
            let mut change = Change { place: Place::WHOLE, removes: smallvec![], adds: smallvec![] };
            change.removes.extend(old);
            change.adds.extend(content.map(|content| Atom { dot, content }));
            active.add_write(slot, dot, change.adds.is_empty().then_some((name.db, name.key)));
            let delta =
                Delta { slot, span: Some(span), db: name.db, clear, changes: [change].into(), edit: None };
            self.written.push(name.key, |out| delta.write_update(out));
            dot
        };
        let is_written = ctx.effects.dirty() > 0
            && ctx.keyspace.stamp(name.db, name.key, |active, slot, entry| {
                let bytes = entry.value.string().unwrap_or_default().into();
                emit(active, slot, Some(Content::Value { bytes, is_dump: false, expire_at: entry.expire_at }))
            });
        if !is_written && outcome.is_ok() && name.entry(ctx.keyspace, Layer::Keys).is_none() {
            let (slot, active) = (ctx.keyspace.groups().slot(name.key), ctx.keyspace.active_mut());
            if old.is_some() || active.evicted(slot).is_some() {
                emit(active, slot, None);
            }
        }
        Some(outcome)
    }
}

/// Applies a delta if it is such a write, and returns whether it has.
#[inline]
pub(super) fn apply(keyspace: &mut Keyspace, name: Name<'_>, delta: &Delta<'_>, now: u64) -> bool {
    if let ([Change { place, removes, adds }], None, Some(span)) = (&*delta.changes, &delta.edit, &delta.span)
        && let [Atom { dot, content: Content::Value { bytes, is_dump: false, expire_at } }] = &**adds
        && *place == Place::WHOLE
        && only_atom(keyspace, name, 0).is_some_and(|old| **removes == *old.as_slice())
    {
        let at = At { db: name.db, now };
        keyspace.aside(false, |keyspace| keyspace.set_str(at, name.key, bytes, Expire::time(*expire_at)));
        keyspace.set_dot(name.db, name.key, Some(*dot));
        keyspace.active_mut().add_write(delta.slot, span.last, None);
        return true;
    }
    false
}
