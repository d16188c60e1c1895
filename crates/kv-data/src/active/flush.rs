//! `FLUSHDB` and `FLUSHALL` at an active-active site.
//!
//! A flush drops the local keys, and adds a dot to the version vector of every slot. The other sites then find that
//! they are behind, and merging each slot removes the atoms that this site had seen. An older atom that this site
//! receives later and then evicts or expires is removed too.

use kv_crdt::note::Note;
use kv_crdt::{Dot, Update, Wire};
use kv_types::slot::SLOT_COUNT;

use super::stored::Name;
use super::{Site, context, is_upgraded};
use crate::command::{Args, CommandError, CommandResult, Ctx};
use crate::keyspace::{Keyspace, Layer};

/// Counters are deleted one by one until their updates reach this size.
const MAX_COUNTER_BYTES: usize = 2 << 20;

/// If an update is a flush, returns its database, or `None` for all databases.
#[must_use]
pub fn flushed_by(update: &[u8]) -> Option<Option<usize>> {
    let Ok(Update::Delta(delta)) = Update::decode(update) else { return None };
    if let Note::Flush(db, _) = delta.note()? { Some(db) } else { None }
}

/// Drops the keys of one database, or of all, and records the flush in every slot that was ever written.
pub(super) fn apply(keyspace: &mut Keyspace, db: Option<usize>, dot: Dot, lazily: bool) {
    for db in (0..keyspace.databases()).filter(|each| db.is_none_or(|db| db == *each)) {
        for layer in [Layer::Keys, Layer::Headers, Layer::Elements, Layer::Staged] {
            keyspace.flush(keyspace.stored(layer, db), lazily);
        }
    }
    let active = keyspace.active_mut();
    for slot in 0..SLOT_COUNT {
        if active.context(slot).is_some_and(|context| !context.is_empty()) {
            active.add_absent(slot, |absent| absent.add_flush(dot, db));
        }
    }
}

impl Site {
    pub(super) fn flush(&mut self, ctx: &mut Ctx<'_>, db: Option<usize>, args: Args<'_>) -> CommandResult {
        let lazily = crate::command::keys::flushes_lazily(ctx, args)?;
        if !is_upgraded(ctx.keyspace) {
            return Err(CommandError::text(
                "ERR A flush is not available until all active-active sites have been upgraded and have \
                 connected to each other",
            ));
        }
        let active = ctx.keyspace.active_mut();
        let origin = active.writer(self.prefix, ctx.random);
        for each in (0..ctx.keyspace.databases()).filter(|each| db.is_none_or(|db| db == *each)) {
            self.delete_shared_counters(ctx, each, origin);
        }
        let dot = ctx.keyspace.active_mut().clock.next(origin, ctx.now);
        apply(ctx.keyspace, db, dot, lazily);
        self.written.push(b"", |out| out.extend(Note::Flush(db, dot).to_update()));
        for slot in 0..SLOT_COUNT {
            let mut context = context(ctx.keyspace, slot);
            if !context.is_empty() {
                context.add(dot);
                self.written.push(b"", |out| Update::Context(slot, context.clone()).write(out));
                ctx.keyspace.active_mut().set_context(slot, context);
            }
        }
        ctx.effects.changed(1);
        ctx.reply.ok();
        Ok(())
    }

    /// Deletes the keys that other sites have incremented. Without the resulting reset records, an increment that is
    /// concurrent with the flush brings back its site's whole subtotal.
    fn delete_shared_counters(&mut self, ctx: &mut Ctx<'_>, db: usize, origin: u32) {
        let (headers, mut from) = (ctx.keyspace.stored(Layer::Headers, db), 0);
        while let Some(slot) = ctx.keyspace.next_occupied_slot(headers, from) {
            let is_shared = |key: &&[u8]| {
                let header = Name { db, key }.header(ctx.keyspace).0;
                (header.counters > 0 || header.whole.has_counts())
                    && header.all_dots().last_dots().iter().any(|dot| dot.origin != origin)
            };
            let keys = ctx.keyspace.iter_slot(headers, slot).map(|entry| entry.key).filter(is_shared);
            for key in keys.take(MAX_COUNTER_BYTES / 128).map(<[u8]>::to_vec).collect::<Vec<_>>() {
                if self.written.bytes.len() >= MAX_COUNTER_BYTES {
                    return;
                }
                self.delete(ctx, Name { db, key: &key });
            }
            from = slot + 1;
        }
    }
}
