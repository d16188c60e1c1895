//! Databases in the commands of a move.
//!
//! The commands are for database 0, except between `SELECT n` and `SELECT 0`. A target of a release that moves only database 0
//! fails at the first `SELECT`. So it gets no key that it would misplace, and slots without such keys still reach it.

use kv_data::command::row::Scope;

use crate::command::{Args, CommandSpec, table};
use crate::resp::encode;

/// The end of the id of a hold whose slots have keys outside database 0. The id is in the certificate, so a target can tell
/// that it must not take these slots from a successor of the source that sends only database 0.
const WITH_DATABASES: &str = "-databases";

/// Appends commands for a database.
pub(super) fn in_database<R>(db: usize, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
    if db == 0 {
        return write(out);
    }
    let before = out.len();
    push_select(out, db);
    let selected = out.len();
    let result = write(out);
    if out.len() == selected {
        out.truncate(before);
    } else {
        push_select(out, 0);
    }
    result
}

fn push_select(out: &mut Vec<u8>, db: usize) {
    encode(out, &[b"SELECT", itoa::Buffer::new().format(db).as_bytes()]);
}

/// Appends a command that has run in a database.
pub(super) fn push_change(out: &mut Vec<u8>, db: usize, args: Args<'_>) {
    if db == 0 && table::lookup(args.at(0)).and_then(|spec| other_database(db, spec, args)).is_some() {
        push_select(out, 0);
    }
    in_database(db, out, |out| encode(out, args.all()));
}

/// The database to which a command on keys of the database `db` writes, if that is another one.
pub(in crate::server) fn other_database(db: usize, spec: &CommandSpec, args: Args<'_>) -> Option<usize> {
    let Scope::Databases(places) = table::details(spec).scope else { return None };
    let place = places(args).pop().filter(|_| spec.has_keys())?;
    usize::try_from(args.integer(place).ok()?).ok().filter(|other| *other != db)
}

/// The id of a hold, from a random text.
pub(super) fn hold_id(random: String, with_databases: bool) -> String {
    if with_databases { random + WITH_DATABASES } else { random }
}

/// Whether the slots of a hold had keys outside database 0. Its mark then follows a `SELECT`.
pub(super) fn has_databases(id: &str) -> bool {
    id.ends_with(WITH_DATABASES)
}

/// Appends the mark that ends the data of a hold.
pub(super) fn push_mark(out: &mut Vec<u8>, id: &str) {
    if has_databases(id) {
        push_select(out, 0);
    }
    encode(out, &[b"KV", b"MARK", id.as_bytes()]);
}
