//! Rejects a source's data if a part of it would be lost without the user's confirmation.

use kv_data::rdb::payload::library_name;
use kv_protocol::backup::orders::{is_migration, is_rdb_import, is_restore};
use kv_script::{Functions, Text};
use kv_types::source::Source;

use crate::command::{Args, CommandError, change_libraries};
use crate::replication::{Attach, Outcome};

/// Whether all of a source's function libraries must load. The migrator of a routed copy checks them itself. A backup
/// must be restorable even if the libraries of its shards conflict.
pub(in crate::server) fn requires_all_libraries(source: &Source) -> bool {
    is_rdb_import(source) || !(is_restore(source) || is_migration(source))
}

fn describe(source: &Source, text: Option<&[u8]>, error: &CommandError) -> String {
    let library = text.map_or_else(
        || "A function library".to_owned(),
        |text| format!("The function library {:.100}", library_name(text).escape_ascii().to_string()),
    );
    let advice = if is_rdb_import(source) {
        "add its name to spec.restore.exclude.functions"
    } else {
        "change or delete it at the source, or add its name to spec.source.exclude.functions, which requires that \
         kv-backup can reach the source"
    };
    format!("{library} does not load ({:.200}): {advice}", error.to_string())
}

/// Rejects a snapshot that has unsupported module data, such as search indexes, or a library that does not load.
pub(super) fn check_snapshot(source: &Source, attach: &Attach, outcome: Outcome) -> Outcome {
    let Outcome::Loaded { functions, .. } = &outcome else { return outcome };
    if let names @ [_, ..] = attach.skipped_modules() {
        return Outcome::Unfit(format!(
            "The source has module data that cannot be copied, such as search indexes: to leave it out, add {} to \
             spec.source.exclude.modules",
            names.join(", ")
        ));
    }
    let mut trial = Functions::default();
    for text in functions.iter().filter(|_| requires_all_libraries(source)) {
        if let Err(error) = trial.load(Text::clone(text), false, None) {
            return Outcome::Unfit(describe(source, Some(text), &error));
        }
    }
    outcome
}

/// Runs a FUNCTION command from a source's stream. The error is a message for the user.
pub(in crate::server) fn apply_function(
    source: &Source,
    functions: &mut Functions,
    args: Args<'_>,
) -> Result<(), String> {
    let text = args.all().last().copied().filter(|_| args.is(1, "load"));
    change_libraries(functions, args, None).map(drop).map_err(|error| describe(source, text, &error))
}
