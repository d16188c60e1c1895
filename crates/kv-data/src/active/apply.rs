//! Validates and applies the updates of active-active replication.

use std::borrow::Cow;

use kv_crdt::note::Note;
use kv_crdt::{Admission, Atom, Context, Delta, Dot, Edit, Kind, Malformed, Update, Wire};

use super::key::Key;
use super::stored::{Name, is_dump, shared};
use super::{deferred, eviction, flush, staging, strings};
use crate::command::row::{self, Merge};
use crate::command::{Args, CommandError, CommandResult, Ctx, Event, Flags};
use crate::keyspace::{At, Keyspace, Layer};
use crate::rdb::payload::restore;

impl From<Malformed> for CommandError {
    fn from(error: Malformed) -> Self {
        Self::text(format!("ERR {error}"))
    }
}

pub(super) fn check(keyspace: &Keyspace, db: usize) -> Result<(), Malformed> {
    (db < keyspace.databases()).then_some(()).ok_or(Malformed)
}

/// Fails if an atom from another site has a payload that this node cannot decode. Accepting it would record a
/// dot for a value that is missing here.
pub(super) fn check_payload(atom: &Atom<'_>) -> CommandResult {
    match atom.is_dump().then(|| restore(atom.bytes())) {
        Some(Err(why)) => Err(CommandError::text(format!(
            "ERR a value from the other site cannot be read ({why}); update spec.image, or delete the key \
             at the primary"
        ))),
        _ => Ok(()),
    }
}

/// Whether an update may need more memory than it frees.
#[must_use]
pub fn grows(update: &[u8]) -> bool {
    let Ok(Update::Delta(delta)) = Update::decode(update) else { return false };
    let mut adds = delta.changes.iter().flat_map(|change| &change.adds);
    match &delta.edit {
        Some(edit) => {
            let mut rows = edit.commands.iter().filter_map(|words| row::find(words.first()?));
            rows.any(|row| row.spec.flags.contains(Flags::DENYOOM))
        }
        None => adds.any(|atom| atom.is_value() || atom.count().is_some()),
    }
}

/// Decides how to handle an update from another site. A context update is never applied: it is either already known or
/// shows that the slot is behind. An undecodable value also marks its slot as missing updates, and the subsequent merge
/// reports the error.
///
/// # Errors
/// If the update is malformed, or comes from a site with different key groups or more databases.
pub fn admit(keyspace: &Keyspace, key: &[u8], update: &[u8]) -> Result<Admission, Malformed> {
    let none = Context::default();
    let own = |slot| keyspace.active().and_then(|active| active.context(slot)).unwrap_or(&none);
    let delta = match Update::decode(update)? {
        Update::Context(slot, context) if own(slot).covers_all(&context) => return Ok(Admission::Known),
        Update::Context(..) => return Ok(Admission::Behind),
        Update::Absent(..) | Update::MoreAbsent(..) | Update::Eviction(..) | Update::CaughtUp(..) => {
            return Err(Malformed);
        }
        Update::Delta(delta) => delta,
    };
    check(keyspace, delta.db)?;
    if keyspace.groups().slot(key) != delta.slot && delta.floor().is_none() {
        return Err(Malformed);
    }
    let lacks_base =
        |edit: &Edit<'_>| shared(&Name { db: delta.db, key }.header(keyspace).0.whole) != Some(edit.base);
    let is_unreadable = || delta.whole_value().is_some_and(|atom| check_payload(atom).is_err());
    // An unfinished merge may already have applied the effects of later writes.
    let is_pending = || {
        let pending = keyspace.active().and_then(|active| active.pending.get(&delta.slot));
        pending.zip(delta.span.as_ref()).is_some_and(|(pending, span)| pending.covers(span.last))
    };
    Ok(match delta.admit(own(delta.slot)) {
        Admission::Apply if is_pending() || delta.note() == Some(Note::Converted) => Admission::Behind,
        Admission::Apply if delta.edit.as_ref().map_or_else(is_unreadable, lacks_base) => Admission::Behind,
        admission => admission,
    })
}

/// Applies an update from this site's replication stream, or a remote update that was [admitted](admit).
///
/// # Errors
/// If the update is malformed, or one of its commands fails.
pub fn apply(ctx: &mut Ctx<'_>, key: &[u8], update: &[u8]) -> CommandResult {
    let Ok(update) = Update::decode(update) else { return staging::apply(ctx, key, update) };
    let active = ctx.keyspace.active_mut();
    match update {
        Update::Delta(delta) if let Some(floor) = delta.floor() => active.raise_floor(delta.slot, floor),
        Update::Delta(delta) => match (delta.pending(), delta.note().filter(|_| delta.span.is_none())) {
            (Some(pending), _) => active.set_pending(delta.slot, pending),
            (_, Some(Note::Upgraded(is_upgraded))) => active.is_upgraded = is_upgraded,
            (_, Some(Note::Converting(is_converting))) => active.is_converting = is_converting,
            (_, Some(Note::Leave)) => ctx.keyspace.deactivate(),
            (_, Some(Note::Flush(db, dot))) => flush::apply(ctx.keyspace, db, dot, true),
            _ => apply_delta(ctx, Name { db: delta.db, key }, delta, None)?,
        },
        Update::Context(slot, context) => active.set_context(slot, context),
        Update::Absent(slot, absent) => active.set_absent(slot, absent),
        Update::MoreAbsent(slot, more) => active.add_absent(slot, |absent| absent.extend(&more)),
        Update::CaughtUp(first, last, are) => active.set_caught_up(first, last, are),
        Update::Eviction(slot, db, atoms) => {
            check(ctx.keyspace, db)?;
            let header = Name { db, key }.header(ctx.keyspace).0;
            if ctx.keyspace.delete(At { db, now: ctx.now }, key, true) && ctx.keyspace.notes_touched() {
                ctx.effects.note(db, key, Event::DEL);
            }
            eviction::finish(ctx.keyspace, slot, Name { db, key }, &header, &atoms);
        }
    }
    ctx.effects.changed(1);
    Ok(())
}

/// `staged` identifies the atom whose value is in [`Layer::Staged`].
#[inline]
pub(super) fn apply_delta(
    ctx: &mut Ctx<'_>,
    name: Name<'_>,
    mut delta: Delta<'_>,
    staged: Option<Dot>,
) -> CommandResult {
    check(ctx.keyspace, name.db)?;
    if !deferred::applies(ctx.keyspace, name, &delta) {
        return change_key(ctx, name, delta, staged);
    }
    let (slot, records) = (delta.slot, deferred::enforce(ctx.keyspace, name, &mut delta));
    change_key(ctx, name, delta, staged)?;
    records.into_iter().try_for_each(|record| {
        let mut delta = Delta::local(slot, name.db);
        deferred::carry_out(ctx.keyspace, name, record, &mut delta);
        change_key(ctx, name, delta, None)
    })
}

fn change_key(ctx: &mut Ctx<'_>, name: Name<'_>, mut delta: Delta<'_>, staged: Option<Dot>) -> CommandResult {
    if !ctx.keyspace.notes_touched() && strings::apply(ctx.keyspace, name, &delta, ctx.now) {
        return Ok(());
    }
    let mut open = Key::open(ctx.keyspace, name, delta.slot, ctx.now);
    open.staged = staged;
    match &delta.edit {
        Some(edit) if open.shared == Some(edit.base) => {
            run(ctx, name, &edit.commands)?;
            open.is_done = true;
        }
        // The target of a slot migration receives the edited value later.
        Some(_) => {
            delta.changes.iter_mut().for_each(|change| change.adds.retain(|atom| atom.reset().is_some()))
        }
        None => open.is_done = delta.note() == Some(Note::Converted),
    }
    let before = open.kind;
    open.apply(ctx.keyspace, delta);
    open.is_done = false;
    open.close(ctx.keyspace);
    if ctx.keyspace.notes_touched() {
        notify(ctx, &open, before);
    }
    Ok(())
}

/// Runs the commands that an update carries in place of a value. The commands must not access any other key.
pub(super) fn run(ctx: &mut Ctx<'_>, name: Name<'_>, commands: &[Vec<Cow<'_, [u8]>>]) -> CommandResult {
    let db = std::mem::replace(&mut ctx.db, name.db);
    let outcome = commands.iter().try_for_each(|words| {
        let words: Vec<&[u8]> = words.iter().map(AsRef::as_ref).collect();
        let args = Args::new(&words);
        let row = row::find(args.at(0))
            .filter(|row| matches!(row.details.merge, Some(Merge::Edit | Merge::Primary)));
        let row = row.filter(|row| row.spec.keys.indices(args).all(|index| args.at(index) == name.key));
        let spec = &row.ok_or(Malformed)?.spec;
        spec.check(args)?;
        (spec.handler)(ctx, args)
    });
    ctx.db = db;
    outcome
}

/// Records the keyspace events that equivalent commands would have raised.
#[cold]
fn notify(ctx: &mut Ctx<'_>, key: &Key<'_>, before: Option<Kind>) {
    let entry = key.name.entry(ctx.keyspace, Layer::Keys);
    let expiry = entry.filter(|_| key.has_new_expiry).map(|entry| entry.expire_at);
    let gained = match key.kind.filter(|_| key.has_gained) {
        Some(Kind::Hash) => Some(Event::Hash("hset")),
        Some(Kind::Set) => Some(Event::Set("sadd")),
        Some(Kind::SortedSet) => Some(Event::SortedSet("zadd")),
        Some(_) if entry.is_some_and(|entry| is_dump(entry.value)) => Some(Event::Generic("restore")),
        kind => kind.map(|_| Event::String("set")),
    };
    let lost = match key.kind.filter(|kind| before == Some(*kind)) {
        _ if !key.has_lost => None,
        Some(Kind::Hash) => Some(Event::Hash("hdel")),
        Some(Kind::Set) => Some(Event::Set("srem")),
        Some(Kind::SortedSet) => Some(Event::SortedSet("zrem")),
        _ => Some(Event::DEL),
    };
    let expiry = expiry.map(|time| Event::Generic(if time == 0 { "persist" } else { "expire" }));
    for event in [lost, gained, expiry].into_iter().flatten() {
        ctx.effects.note(key.name.db, key.name.key, event);
    }
}
