//! Describes a cross-slot command by its effect on each key, for a standby site whose shards each have only some
//! of the keys.
//!
//! The primary writes the description into its stream as the argument of a `PING`, just before the command and in
//! the same transaction. All other readers of the stream ignore it.

use super::{any_time, in_database, push_entry, push_removal};
use crate::command::row::{self, Handling, KeyFlags, Row, Scope, Split};
use crate::command::{Args, DataHandler, KeySpec};
use crate::keyspace::{Keyspace, Stored};
use crate::resp::encode;

/// Starts a description, which continues with single-key commands. They apply to database 0 until a `SELECT`.
pub const PREFIX: &[u8] = b"kv-effects:";

/// The command that stands for a key whose value is too large to include. The key must be copied.
pub const OMITTED: &str = "DUMP";

/// Maximum total size of the values in a description.
const MAX_BYTES: usize = 1 << 20;

/// If a command is equivalent to one command per key, returns the number of arguments per key.
#[must_use]
pub fn arguments_per_key(row: &Row<DataHandler>) -> Option<usize> {
    match (row.spec.keys, row.details.proxy) {
        (KeySpec::ALL, Handling::Split(Split::Count)) => Some(1),
        (KeySpec::PAIRS, _) => Some(2),
        (_, Handling::Split(Split::Triples)) => Some(3),
        _ => None,
    }
}

/// Describes a command that has just run in `db`. Returns `None` if each slot can apply the command by itself.
#[must_use]
pub fn describe(keyspace: &Keyspace, db: usize, args: Args<'_>) -> Option<Vec<u8>> {
    let Row { spec, details, .. } = row::find(args.at(0))
        .filter(|row| row.spec.keys != KeySpec::FIRST && arguments_per_key(row).is_none())?;
    let mut slots = spec.keys.indices(args).map(|at| keyspace.groups().slot(args.at(at)));
    let first = slots.next()?;
    if slots.all(|slot| slot == first) && !details.reads_by_pattern(args) {
        return None;
    }
    let destination = match details.scope {
        Scope::Databases(places) => places(args).pop().and_then(|at| args.integer(at).ok()?.try_into().ok()),
        _ => None,
    };
    let (db, mut out) = (destination.unwrap_or(db), PREFIX.to_vec());
    let keys = details.keys(spec.keys, args);
    for (at, _) in keys.filter(|(_, access)| access.changes() || !access.flags.contains(KeyFlags::RO)) {
        in_database(db, &mut out, |out| {
            let key = args.at(at);
            let Some(entry) = keyspace.peek_entry(any_time(db), key) else { return push_removal(out, key) };
            if let Some(words) =
                entry.value.resident().and_then(|value| (details.per_key)(args, at, Some(value)))
            {
                return encode(out, &words.iter().map(AsRef::as_ref).collect::<Vec<_>>());
            }
            let (start, size) = match entry.value {
                Stored::Resident(value) => (out.len(), value.memory()),
                Stored::Cold(stub) => (out.len(), stub.locator.size()),
            };
            if start + size > MAX_BYTES
                || keyspace.with_resident(&entry, |entry| push_entry(out, entry)).is_err()
            {
                out.truncate(start);
                encode(out, &[OMITTED.as_bytes(), key]);
            }
        });
    }
    Some(out)
}
