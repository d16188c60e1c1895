//! `FLUSHDB` on a master that is importing slots. The imported keys still belong to another shard, so they stay.

use kv_types::slot::{SLOT_COUNT, Slot};

use super::Ctx;
use crate::keyspace::At;

/// Number of keys per replicated command.
const BATCH: usize = 64;

/// Memory for replicating the deletion of a key, in addition to copies of its name.
const KEY_OVERHEAD: usize = 80;

/// Deleting more keys one by one would block clients for too long.
const MAX_KEYS: usize = 1_000_000;

/// If the database has imported keys, tries to delete only the others. Replicas do not know about the import, so
/// each deletion is replicated. Returns false, without deleting anything, if the caller must flush the database.
pub(super) fn flush_own_slots(ctx: &mut Ctx<'_>, lazily: bool) -> bool {
    let (db, keyspace) = (ctx.db, &*ctx.keyspace);
    let Some(imports) = &keyspace.imports else { return false };
    if imports.slots.iter().all(|slot| keyspace.slot_len(db, slot) == 0) {
        return false;
    }
    let own: Vec<Slot> = (0..SLOT_COUNT).filter(|slot| !imports.slots.contains(*slot)).collect();
    let keys = || own.iter().flat_map(|slot| keyspace.iter_slot(db, *slot));
    if !imports.survive_flush
        || ctx.settings.obeys
        || own.iter().map(|slot| keyspace.slot_len(db, *slot)).sum::<usize>() > MAX_KEYS
        || ctx.reply.ensure(keys().map(|entry| 3 * entry.key.len() + KEY_OVERHEAD).sum()).is_err()
    {
        ctx.keyspace.imports.iter_mut().for_each(|imports| imports.were_flushed = true);
        return false;
    }
    for slot in own {
        let keys: Vec<Box<[u8]>> = ctx.keyspace.iter_slot(db, slot).map(|entry| entry.key.into()).collect();
        keys.iter().for_each(|key| _ = ctx.keyspace.delete(At { db, now: 0 }, key, lazily));
        ctx.effects.changed(keys.len());
        for batch in keys.chunks(BATCH) {
            let words: Vec<&[u8]> =
                std::iter::once(&b"UNLINK"[..]).chain(batch.iter().map(AsRef::as_ref)).collect();
            ctx.effects.replicate(&words);
        }
    }
    true
}
