//! The `JSON.*` commands. Their replies follow the Redis module where the two modules differ.
//!
//! A path's filter can reveal any part of a document, so every command with a path requires read permission.

mod arrays;
mod read;
mod request;
mod scalars;
mod write;

use super::document::Document;
use super::limits::Budget;
use crate::command::{Args, CommandResult, Ctx, DataHandler};
use crate::value::{Collection, ModuleValue, ValueRef};

crate::commands! { DataHandler, Generic;
    "json.set" -4 [WRITE DENYOOM] => write::set, keys: FIRST [Value(RW ACCESS UPDATE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Sets the JSON values at a path.",
        usage: "key path value [NX | XX] [FPHA type]", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.mset" -4 [WRITE DENYOOM] => write::mset, keys: Range { first: 1, last: -1, step: 3 } [Value(RW ACCESS UPDATE)],
        acl: [JSON], proxy: Split(Triples), merge: Whole,
        summary: "Sets JSON values in several keys.",
        usage: "<key path value>...", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.merge" 4 [WRITE DENYOOM] => write::merge, keys: FIRST [Value(RW ACCESS UPDATE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Applies a JSON merge patch to the values at a path.",
        usage: "key path value", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.del" -2 [WRITE DELETES] => write::del, keys: FIRST [Value(RW ACCESS DELETE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Deletes the JSON values at a path.",
        usage: "key [path]", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.forget" -2 [WRITE DELETES] => write::del, keys: FIRST [Value(RW ACCESS DELETE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Deletes the JSON values at a path. An alias of JSON.DEL.",
        usage: "key [path]", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.clear" -2 [WRITE DELETES] => write::clear, keys: FIRST [Value(RW ACCESS UPDATE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Empties the arrays and objects at a path, and sets the numbers to 0.",
        usage: "key [path]", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.parse" 2 [WRITE DENYOOM] => write::parse, keys: FIRST [Value(RW UPDATE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Converts a string that contains JSON text into a JSON document.",
        usage: "key", since: "8.0.0",
        complexity: "O(N), where N is the size of the value in bytes.";
    "json.get" -2 [READONLY] => read::get, keys: FIRST [Value(RO ACCESS)],
        acl: [JSON], proxy: Forward,
        summary: "Returns the values at one or more paths as JSON text.",
        usage: "key [INDENT indent] [NEWLINE newline] [SPACE space] [NOESCAPE] [path...]", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.mget" -3 [READONLY] => read::mget, keys: ALL_BUT_LAST [Value(RO ACCESS)],
        acl: [JSON], proxy: Split(Values),
        summary: "Returns the values at a path in several keys as JSON text.",
        usage: "key... path", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.resp" -2 [READONLY] => read::resp, keys: FIRST [Value(RO ACCESS)],
        acl: [JSON], proxy: Forward,
        summary: "Returns the JSON values at a path as nested replies.",
        usage: "key [path]", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.type" -2 [READONLY] => read::kind, keys: FIRST [Value(RO ACCESS)],
        acl: [JSON], proxy: Forward,
        summary: "Returns the types of the JSON values at a path.",
        usage: "key [path]", since: "8.0.0",
        complexity: "O(P), where P is the cost of evaluating the path.";
    "json.objkeys" -2 [READONLY] => read::objkeys, keys: FIRST [Value(RO ACCESS)],
        acl: [JSON], proxy: Forward,
        summary: "Returns the member names of the objects at a path.",
        usage: "key [path]", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.objlen" -2 [READONLY] => read::objlen, keys: FIRST [Value(RO ACCESS)],
        acl: [JSON], proxy: Forward,
        summary: "Returns the number of members of the objects at a path.",
        usage: "key [path]", since: "8.0.0",
        complexity: "O(P), where P is the cost of evaluating the path.";
    "json.strlen" -2 [READONLY] => scalars::strlen, keys: FIRST [Value(RO ACCESS)],
        acl: [JSON], proxy: Forward,
        summary: "Returns the lengths of the strings at a path, in bytes.",
        usage: "key [path]", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.strappend" -3 [WRITE DENYOOM] => scalars::strappend, keys: FIRST [Value(RW ACCESS INSERT)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Appends to the strings at a path.",
        usage: "key [path] value", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.toggle" -2 [WRITE DENYOOM] => scalars::toggle, keys: FIRST [Value(RW ACCESS UPDATE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Inverts the booleans at a path.",
        usage: "key [path]", since: "8.0.0",
        complexity: "O(P), where P is the cost of evaluating the path.";
    "json.numincrby" 4 [WRITE DENYOOM] => scalars::numincrby, keys: FIRST [Value(RW ACCESS UPDATE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Increments the numbers at a path.",
        usage: "key path value", since: "8.0.0",
        complexity: "O(P), where P is the cost of evaluating the path.";
    "json.nummultby" 4 [WRITE DENYOOM] => scalars::nummultby, keys: FIRST [Value(RW ACCESS UPDATE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Multiplies the numbers at a path.",
        usage: "key path value", since: "8.0.0",
        complexity: "O(P), where P is the cost of evaluating the path.";
    "json.numpowby" 4 [WRITE DENYOOM] => scalars::numpowby, keys: FIRST [Value(RW ACCESS UPDATE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Raises the numbers at a path to a power.",
        usage: "key path value", since: "8.0.0",
        complexity: "O(P), where P is the cost of evaluating the path.";
    "json.arrlen" -2 [READONLY] => arrays::len, keys: FIRST [Value(RO ACCESS)],
        acl: [JSON], proxy: Forward,
        summary: "Returns the lengths of the arrays at a path.",
        usage: "key [path]", since: "8.0.0",
        complexity: "O(P), where P is the cost of evaluating the path.";
    "json.arrindex" -4 [READONLY] => arrays::index, keys: FIRST [Value(RO ACCESS)],
        acl: [JSON], proxy: Forward,
        summary: "Returns the first index of a value in the arrays at a path.",
        usage: "key path value [start [stop]]", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.arrappend" -4 [WRITE DENYOOM] => arrays::append, keys: FIRST [Value(RW ACCESS INSERT)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Appends values to the arrays at a path.",
        usage: "key path value...", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.arrinsert" -5 [WRITE DENYOOM] => arrays::insert, keys: FIRST [Value(RW ACCESS INSERT)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Inserts values into the arrays at a path.",
        usage: "key path index value...", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.arrpop" -2 [WRITE DELETES] => arrays::pop, keys: FIRST [Value(RW ACCESS DELETE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Removes and returns an element of the arrays at a path.",
        usage: "key [path [index]]", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.arrtrim" 5 [WRITE DELETES] => arrays::trim, keys: FIRST [Value(RW ACCESS DELETE)],
        acl: [JSON], proxy: Forward, merge: Edit,
        summary: "Trims the arrays at a path to an inclusive range.",
        usage: "key path start stop", since: "8.0.0",
        complexity: "O(P + N), where P is the cost of evaluating the path, and N is the size of the affected values.";
    "json.debug" -2 [READONLY] => read::debug, keys: SECOND, acl: [], proxy: Forward,
        summary: "Shows how a JSON document is stored.", usage: "", since: "8.0.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "json.debug|help" 2 [LOADING STALE], keys: None, acl: [JSON], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "8.0.0", complexity: "O(1)";
            "json.debug|memory" -3 [READONLY], keys: SECOND [Value(RO ACCESS)], acl: [JSON], proxy: Forward,
                summary: "Returns the memory usage of the JSON values at a path.", usage: "key [path]", since: "8.0.0",
                complexity: "O(P), where P is the cost of evaluating the path.", tips: "nondeterministic_output";
        };
}

pub(super) fn check_size(ctx: &Ctx<'_>, value: &dyn ModuleValue) -> CommandResult {
    Ok(Budget::new(ctx).check_size(Document::of_ref(ValueRef::Module(value)).map_or(0, Document::len))?)
}

/// Whether a request deletes a whole document, regardless of its content.
pub(crate) fn deletes_key(args: Args<'_>) -> bool {
    (args.is(0, "json.del") || args.is(0, "json.forget")) && matches!(args.from(2), [] | [b"$" | b"."])
}
