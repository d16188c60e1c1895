//! Routes the updates in a peer's stream to the local masters. Does no I/O.

use kv_crdt::protocol::COMMAND;
use kv_crdt::{Context, Origin, Route, Update, Wire};
use kv_types::slot::SlotSet;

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

/// Returns an update that changes nothing, and that a master can only apply if it has the writes of `origins` that
/// `update` depends on.
fn precondition(update: &[u8], origins: &[Origin]) -> Option<Vec<u8>> {
    let Ok(Update::Delta(delta)) = Update::decode(update) else { return None };
    let needs = delta.span?.needs;
    let needs: Context =
        needs.last_dots().iter().copied().filter(|dot| origins.contains(&dot.origin)).collect();
    (!needs.is_empty()).then(|| Update::Context(delta.slot, needs).encode())
}

/// Calls `each` with the target index, key and update of every command completed by `bytes`. Returns false if the
/// stream cannot be read any further.
///
/// Transactions are delivered only when complete. They start with preconditions for the writes of the `omitted` origins,
/// so that a master does not stop in the middle of one.
pub(super) fn sort(
    units: &mut Units,
    bytes: &[u8],
    (targets, omitted): (&[Target], &[Origin]),
    mut each: impl FnMut(usize, &[u8], &[u8]),
) -> bool {
    units.take(bytes, |unit| {
        let updates = unit.commands().filter_map(|(args, _)| {
            let is_update = args.len() == 3 && args.at(0).eq_ignore_ascii_case(COMMAND.as_bytes());
            let Route { slot, origin } = is_update.then(|| Update::route(args.at(2)))??;
            let takes = |target: &Target| {
                target.slots.contains(slot) && (origin.is_none() || origin != target.origin)
            };
            Some((targets.iter().position(takes)?, args.at(1), args.at(2)))
        });
        if !omitted.is_empty() && unit.commands().nth(1).is_some() {
            for (index, _, update) in updates.clone() {
                precondition(update, omitted).into_iter().for_each(|update| each(index, b"", &update));
            }
        }
        updates.for_each(|(index, key, update)| each(index, key, update));
    }) && units.waiting() <= LONGEST_UNIT
}

#[cfg(test)]
mod tests {
    use kv_crdt::{Delta, Dot, Span};
    use kv_data::resp::encode;
    use kv_types::slot::even_share;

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
            assert!(sort(&mut units, &[byte], (&targets, &[]), |index, key, _| batch
                .push(format!("{} {index}", key.escape_ascii()))));
            batches.extend((!batch.is_empty()).then(|| batch.join(", ")));
        }
        assert_eq!((batches, units.waiting()), (vec!["a0 0".to_owned(), "b1 1, c0 0".to_owned()], 0));
        assert!(!sort(&mut units, b"*x\r\n", (&targets, &[]), |_, _, _| {}));
    }

    #[test]
    fn a_transaction_starts_with_its_dependencies_on_omitted_writes() {
        let (omitted, relayed) = (Dot { time: 5, origin: 1 }, Dot { time: 6, origin: 2 });
        let write = |slot, needs: &[Dot]| {
            let span =
                Span { after: 0, last: Dot { time: 9, origin: 3 }, needs: needs.iter().copied().collect() };
            Delta { span: Some(span), ..Delta::local(slot, 0) }.to_update()
        };
        let (writes, mut stream) = ([write(1, &[relayed]), write(2, &[omitted, relayed])], Vec::new());
        encode(&mut stream, &[b"MULTI"]);
        writes.iter().for_each(|write| encode(&mut stream, &[COMMAND.as_bytes(), b"k", write]));
        encode(&mut stream, &[b"EXEC"]);
        let (targets, mut sent) = ([Target { slots: SlotSet::all(), origin: None }], Vec::new());
        sort(&mut Units::default(), &stream, (&targets, &[1]), |_, _, update| sent.push(update.to_vec()));
        let [first, second] = writes;
        assert_eq!(sent, [Update::Context(2, Context::from_iter([omitted])).encode(), first, second]);
    }
}
