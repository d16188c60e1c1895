//! Background retirement of old writer IDs. See [`kv_crdt::floor`] for the rules.

use kv_crdt::Delta;
use kv_crdt::floor::Retirable;
use kv_types::slot::{SLOT_COUNT, SlotSet};

use super::{Site, is_upgraded};
use crate::command::Ctx;

/// Each retirement lists its slot's whole context, and the retirements of one call form a transaction.
const MAX_BATCH_BYTES: usize = 64 << 10;

impl Site {
    /// Checks up to `budget` slots, retires writer IDs in those that are in `slots`, and returns the number of slots changed.
    /// This master must have received all writes that any site had at the time `retirable.before_ms`.
    #[doc(hidden)]
    pub fn retire_writers(
        &mut self,
        ctx: &mut Ctx<'_>,
        slots: &SlotSet,
        retirable: Retirable,
        budget: usize,
    ) -> usize {
        if !is_upgraded(ctx.keyspace) {
            return 0;
        }
        let (active, mut count) = (ctx.keyspace.active_mut(), 0);
        let mut bytes = 0;
        for _ in 0..budget {
            if bytes >= MAX_BATCH_BYTES {
                break;
            }
            let slot = self.next_to_retire;
            self.next_to_retire = (slot + 1) % SLOT_COUNT;
            // An unfinished merge may still deliver writes below the new floor.
            if slots.contains(slot)
                && !active.pending.contains_key(&slot)
                && let Some(span) = active.context(slot).and_then(|context| retirable.span(context))
            {
                bytes += size_of_val(span.needs.last_dots());
                active.raise_floor(slot, span.last);
                let delta = Delta { span: Some(span), ..Delta::local(slot, 0) };
                self.written.push(b"", |out| delta.write_update(out));
                count += 1;
            }
        }
        count
    }
}
