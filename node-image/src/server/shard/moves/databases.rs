//! Database selection in the slot migration stream.
//!
//! Commands apply to database 0, except between `SELECT n` and `SELECT 0`. A target running a release that
//! migrates only database 0 fails at the first `SELECT`. It therefore never puts a key in the wrong database,
//! and can still receive slots that use only database 0.

use kv_data::command::row::Scope;
use kv_data::transfer::{in_database, push_select};

use crate::command::{Args, CommandSpec, table};
use crate::resp::encode;

/// Suffix added to the ID of a write pause (hold) if its slots have keys outside database 0. The ID is part of the
/// transfer certificate, so the target knows not to accept these slots from a new source master that sends only
/// database 0.
const WITH_DATABASES: &str = "-databases";

/// Appends a command that was executed in database `db`.
pub(super) fn push_change(out: &mut Vec<u8>, db: usize, args: Args<'_>) {
    if db == 0 && table::lookup(args.at(0)).and_then(|spec| other_database(db, spec, args)).is_some() {
        push_select(out, 0);
    }
    in_database(db, out, |out| encode(out, args.all()));
}

/// The destination database of a keyed command run in `db`, if it writes to a different database.
pub(in crate::server) fn other_database(db: usize, spec: &CommandSpec, args: Args<'_>) -> Option<usize> {
    let Scope::Databases(places) = table::details(spec).scope else { return None };
    let place = places(args).pop().filter(|_| spec.has_keys())?;
    usize::try_from(args.integer(place).ok()?).ok().filter(|other| *other != db)
}

/// Builds the ID of a slot migration's write pause from a random string.
pub(super) fn hold_id(random: String, with_databases: bool) -> String {
    if with_databases { random + WITH_DATABASES } else { random }
}

/// Whether the slots of the write pause `id` had keys outside database 0. If so, a `SELECT` precedes the end-of-data
/// marker.
pub(super) fn has_databases(id: &str) -> bool {
    id.ends_with(WITH_DATABASES)
}

/// Appends the end-of-data marker for the write pause `id`.
pub(super) fn push_mark(out: &mut Vec<u8>, id: &str) {
    if has_databases(id) {
        push_select(out, 0);
    }
    encode(out, &[b"KV", b"MARK", id.as_bytes()]);
}
