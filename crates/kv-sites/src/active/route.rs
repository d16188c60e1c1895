//! Routes the updates in a peer's stream to the local masters. Does no I/O.

use kv_core::slot::SlotSet;
use kv_crdt::protocol::COMMAND;
use kv_crdt::{Origin, Route, Update};

use crate::units::Units;

/// A longer write or transaction is skipped, and its slots are merged in chunks instead. Otherwise, the replicator
/// and the local master would each hold several copies of it.
const LONGEST_UNIT: u64 = 8 << 20;

/// A local master that shares slots with the stream's shard.
pub(super) struct Target {
    /// The shared slots.
    pub slots: SlotSet,
    /// The master's origin, used to filter out its own writes when the peer's stream echoes them.
    pub origin: Option<Origin>,
}

/// Calls `each` with the target index, key and update of every command completed by `bytes`. Transactions are
/// delivered only when complete. Returns false if the stream cannot be read any further.
pub(super) fn sort(
    units: &mut Units,
    bytes: &[u8],
    targets: &[Target],
    mut each: impl FnMut(usize, &[u8], &[u8]),
) -> bool {
    units.take(bytes, |unit| {
        for (args, _) in unit
            .commands()
            .filter(|(args, _)| args.len() == 3 && args.at(0).eq_ignore_ascii_case(COMMAND.as_bytes()))
        {
            let Some(Route { slot, origin }) = Update::route(args.at(2)) else { continue };
            let takes = |target: &Target| {
                target.slots.contains(slot) && (origin.is_none() || origin != target.origin)
            };
            if let Some(index) = targets.iter().position(takes) {
                each(index, args.at(1), args.at(2));
            }
        }
    }) && units.waiting() <= LONGEST_UNIT
}

#[cfg(test)]
mod tests {
    use kv_core::slot::even_share;
    use kv_crdt::{Delta, Dot, Span};
    use kv_data::resp::encode;

    use super::*;

    #[test]
    fn writes_of_others_reach_their_shards_in_order_and_transactions_stay_whole() {
        let mut stream = Vec::new();
        // Each key's name indicates its expected target, or why it has none.
        for (key, slot, origin) in [
            ("a0", 1, Some(9)),
            ("PING", 0, None),
            ("echo", 1, Some(100)),
            ("MULTI", 0, None),
            ("b1", 6000, Some(100)),
            ("c0", 2, Some(9)),
            ("EXEC", 0, None),
            ("moved", 16000, Some(9)),
            ("no write", 1, None),
        ] {
            if key.chars().all(char::is_uppercase) {
                encode(&mut stream, &[key.as_bytes()]);
                continue;
            }
            let span = origin.map(|origin| Span {
                after: 0,
                last: Dot { time: 1, origin },
                needs: kv_crdt::Context::default(),
            });
            let (mut update, changes) = (Vec::new(), Default::default());
            Delta { slot, span, db: 0, clear: None, changes, edit: None }.write_update(&mut update);
            encode(&mut stream, &[COMMAND.as_bytes(), key.as_bytes(), &update]);
        }
        let targets =
            [0, 1].map(|shard| Target { slots: even_share(shard, 3), origin: Some(100 + u32::from(shard)) });
        let (mut units, mut batches) = (Units::default(), Vec::new());
        for byte in stream {
            let mut batch = Vec::new();
            assert!(sort(&mut units, &[byte], &targets, |index, key, _| batch
                .push(format!("{} {index}", key.escape_ascii()))));
            batches.extend((!batch.is_empty()).then(|| batch.join(", ")));
        }
        assert_eq!((batches, units.waiting()), (vec!["a0 0".to_owned(), "b1 1, c0 0".to_owned()], 0));
        assert!(!sort(&mut units, b"*x\r\n", &targets, |_, _, _| {}));
    }
}
