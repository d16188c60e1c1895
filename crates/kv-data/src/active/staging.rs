//! Applies [`Staging`] updates.

use kv_crdt::chunk::Staging;
use kv_crdt::{Content, Delta, Dot, Kind, Malformed, Place, Register};
use kv_types::slot::Slot;

use super::Updates;
use super::apply::{apply_delta, check, run};
use super::stored::{Name, shared, shown};
use crate::command::{CommandResult, Ctx, Effects};
use crate::keyspace::{Keyspace, Layer};
use crate::resp::{Protocol, Reply};

#[cold]
pub(super) fn apply(ctx: &mut Ctx<'_>, key: &[u8], update: &[u8]) -> CommandResult {
    let (db, update) = Staging::decode(update)?;
    check(ctx.keyspace, db)?;
    ctx.keyspace.activate();
    let name = Name { db, key };
    match update {
        Staging::Reset(_) => name.remove(ctx.keyspace, Layer::Staged),
        Staging::Extend(commands) => ctx.keyspace.aside(true, |keyspace| {
            let (db, mut void) = (keyspace.stored(Layer::Staged, db), Vec::new());
            // Separate effects keep the commands from raising keyspace events.
            let hidden = &mut Ctx {
                keyspace,
                db,
                now: ctx.now,
                reply: Reply::new(&mut void, Protocol::Resp2),
                effects: &mut Effects::default(),
                random: ctx.random,
                settings: ctx.settings,
            };
            run(hidden, Name { db, key }, &commands)
        })?,
        Staging::Commit(dot, delta) => commit(ctx, name, dot, *delta)?,
    }
    ctx.effects.changed(1);
    Ok(())
}

fn commit(ctx: &mut Ctx<'_>, name: Name<'_>, dot: Dot, mut delta: Delta<'_>) -> CommandResult {
    let value = name.entry(ctx.keyspace, Layer::Staged).ok_or(Malformed)?.value;
    let change = delta.changes.iter_mut().find(|change| change.place.kind == Kind::Whole).ok_or(Malformed)?;
    let mut after = Register::default();
    name.header(ctx.keyspace).0.whole.into_atoms().for_each(|atom| after.insert(atom));
    after.apply(change);
    let is_visible = shared(&after) == Some(dot);
    for atom in change.adds.iter_mut().filter(|atom| atom.dot == dot && !is_visible) {
        // A value that loses a conflict is stored in its atom.
        if let Content::Value { bytes, .. } = &mut atom.content {
            *bytes = shown(value, &Place::WHOLE).unwrap_or_default().into_owned().into();
        }
    }
    apply_delta(ctx, name, delta, is_visible.then_some(dot))?;
    name.remove(ctx.keyspace, Layer::Staged);
    Ok(())
}

/// Appends the updates that delete a slot's staged values.
pub(super) fn discard(keyspace: &Keyspace, slot: Slot, out: &mut Updates) {
    for db in 0..keyspace.databases() {
        for entry in keyspace.iter_slot(keyspace.stored(Layer::Staged, db), slot) {
            out.push(entry.key, |out| out.extend(Staging::Reset(0).encode(slot, db)));
        }
    }
}
