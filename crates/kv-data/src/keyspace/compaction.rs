//! Defragmentation, called *compaction* in identifiers. An incremental pass over all data reclaims the space
//! of removed entries in pages and reallocates the blocks that the allocator selects. The data itself is
//! unchanged, so observers are not notified.
//!
//! A pass runs in time slices, and the data may change between them. The pass may then miss a block or visit
//! it twice, which is harmless.

use std::ops::ControlFlow;

use kv_types::slot::Slot;

use super::Keyspace;
use crate::value::compaction::{Cursor, Mover};

/// The progress of a defragmentation pass.
#[derive(Debug, Default)]
pub struct Compaction {
    db: usize,
    slot: Slot,
    at: Cursor,
    /// Position in the index of hashes with expiring fields.
    hashes: usize,
    /// Position in the chunk table, which is visited after the databases.
    chunk: usize,
    moved: u64,
    gained: u64,
}

impl Compaction {
    /// How many blocks were moved.
    #[must_use]
    pub fn moved(&self) -> u64 {
        self.moved
    }

    /// The number of bytes moved or trimmed.
    #[must_use]
    pub fn gained(&self) -> u64 {
        self.gained
    }
}

impl Keyspace {
    /// Advances a defragmentation pass by about `bytes` bytes of data. `moves` decides whether the block
    /// containing a given address should be reallocated. Returns whether the pass is complete.
    pub fn compact(&mut self, pass: &mut Compaction, bytes: usize, moves: &dyn Fn(usize) -> bool) -> bool {
        let mut mover = Mover::new(moves, bytes);
        let progress = self.dbs.iter_mut().skip(pass.db).try_for_each(|db| {
            while let Some(db) = db
                && let Some(slot) = db.next_occupied(pass.slot)
            {
                if slot != pass.slot {
                    (pass.slot, pass.at) = (slot, Cursor::default());
                }
                db.warm_slots_after(slot);
                db.compact(slot, &mut pass.at, &mut mover)?;
                (pass.slot, pass.at) = (slot + 1, Cursor::default());
            }
            if let Some(db) = db {
                db.hashes.compact(&mut pass.hashes, &mut mover)?;
            }
            *pass = Compaction {
                db: pass.db + 1,
                moved: pass.moved,
                gained: pass.gained,
                ..Compaction::default()
            };
            ControlFlow::Continue(())
        });
        let chunks = self.tier.as_ref().map(|tier| &tier.parts);
        let is_complete = progress.is_continue()
            && chunks.is_none_or(|chunks| chunks.compact(&mut pass.chunk, &mut mover).is_continue());
        pass.moved += mover.moved;
        pass.gained += mover.gained;
        is_complete
    }
}
