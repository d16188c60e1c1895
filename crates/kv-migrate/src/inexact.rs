//! Identifies the commands that a source replicates verbatim, although a node may compute a different result from them.
//! Their keys must be read from the source instead.
//!
//! Redis replaces most such commands with their effects, for example `INCRBYFLOAT` and `SPOP`. These remain:
//!
//! - Module commands, whose rules and defaults depend on the module's version and configuration.
//! - Stored geospatial searches, which depend on the math library and on the order in which cells are visited.
//! - Sums of three or more scores, whose rounding depends on the order of the inputs.

use kv_data::command::{Args, Flags, row};
use kv_source::Info;

const SUMS: [&str; 2] = ["zunionstore", "zinterstore"];
const SEARCHES: [&str; 3] = ["geosearchstore", "georadius", "georadiusbymember"];

/// Whether some form of the write command with this lowercase name is inexact.
fn may_be_inexact(name: &str) -> bool {
    name.contains('.') || SUMS.contains(&name) || SEARCHES.contains(&name)
}

/// Whether a replicated write command is inexact. `name` is in lowercase.
pub(crate) fn is_inexact(name: &str, args: Args<'_>) -> bool {
    match name {
        "json.set" => args.len() != 4 || !(args.is(2, "$") || args.is(2, ".")),
        _ if SUMS.contains(&name) => args.integer(2).is_ok_and(|inputs| inputs > 2),
        _ => may_be_inexact(name),
    }
}

/// The possibly inexact write commands in a server's command statistics.
pub(crate) fn in_statistics(info: &Info) -> impl Iterator<Item = String> {
    let is_write =
        |name: &str| row::find(name.as_bytes()).is_some_and(|row| row.spec.flags.contains(Flags::WRITE));
    info.calls().map(|(name, _)| name).filter(move |name| may_be_inexact(name) && is_write(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_that_have_run_count() {
        let calls =
            ["json.get:calls=9", "json.del:calls=1", "bf.add:calls=0", "zincrby:calls=1", "ft.info:calls=1"];
        let info = Info::new(calls.map(|line| format!("cmdstat_{line}\r\n")).concat().as_bytes());
        assert_eq!(Vec::from_iter(in_statistics(&info)), ["json.del"]);
    }
}
