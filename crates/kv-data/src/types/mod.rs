//! The table of value types. External programs should use the stable interface in `keyspace::value`.
//!
//! A *module type* is a type that Redis and Valkey provide through a module. Here, each one is a directory that
//! implements `ModuleValue` and has an entry in `MODULES`. Snapshots, tiering, slot migration, backups and
//! replication need no further code.

pub mod bloom;
#[cfg(any(test, feature = "test-type"))]
mod example;
#[doc(hidden)]
pub mod json;

use kv_value::module_format::ModuleReader;

use crate::command::row::Row;
use crate::command::{CommandResult, Ctx, DataHandler};
use crate::rdb::RdbError;
use crate::value::{BUILT_IN_TYPES, ModuleValue, Value, ValueRef};

/// All module types.
pub(crate) const MODULES: &[ModuleType] = &[
    bloom::TYPE,
    json::TYPE,
    #[cfg(any(test, feature = "test-type"))]
    example::TYPE,
];

/// Reads the value that follows the given module type ID. Returns `None` if the value is invalid.
type ReadValue = fn(u64, &mut dyn ModuleReader<RdbError>) -> Result<Option<Value>, RdbError>;

/// The table entry of a module type.
pub(crate) struct ModuleType {
    /// The name that `TYPE` returns.
    name: &'static str,
    /// The module type IDs that `read` accepts.
    rdb_ids: &'static [u64],
    pub(crate) read: ReadValue,
    /// The error message for a value that `read` finds invalid.
    pub(crate) invalid: &'static str,
    /// Rejects a value from `RESTORE` or `COPY` that the type's own commands would not let a client create.
    check_limits: fn(&Ctx<'_>, &dyn ModuleValue) -> CommandResult,
    pub(crate) commands: &'static [Row<DataHandler>],
    /// The group of the commands in `COMMAND DOCS`.
    command_group: &'static str,
    /// Whether every active-active site may write the type. Otherwise, only the primary site may.
    is_last_writer_wins: bool,
}

/// The names of all types, as `TYPE` returns them.
#[doc(hidden)]
pub fn names() -> impl Iterator<Item = &'static str> {
    BUILT_IN_TYPES.into_iter().chain(MODULES.iter().map(|module| module.name))
}

/// The `COMMAND DOCS` group of a command that belongs to a module type.
#[doc(hidden)]
#[must_use]
pub fn command_group(command: &str) -> Option<&'static str> {
    let command = command.split('|').next()?;
    let module = MODULES.iter().find(|module| module.commands.iter().any(|row| row.spec.name == command))?;
    Some(module.command_group)
}

pub(crate) fn by_rdb_id(id: u64) -> Option<&'static ModuleType> {
    MODULES.iter().find(|module| module.rdb_ids.contains(&id))
}

/// Whether a value has a module type that every active-active site may write.
pub(crate) fn is_last_writer_wins(value: ValueRef<'_>) -> bool {
    let ValueRef::Module(value) = value else { return false };
    MODULES.iter().any(|module| module.is_last_writer_wins && module.name == value.type_name())
}

/// Applies the limits of the value's type.
pub(crate) fn check_limits(ctx: &Ctx<'_>, value: &dyn ModuleValue) -> CommandResult {
    let module = MODULES.iter().find(|module| module.name == value.type_name());
    module.map_or(Ok(()), |module| (module.check_limits)(ctx, value))
}

#[cfg(test)]
mod tests {
    use kv_value::disk_tags;

    use super::*;

    #[test]
    fn names_tags_and_rdb_ids_are_unique() {
        for name in names() {
            let tag = disk_tags::of(name).expect("every type needs a disk tag");
            assert!(tag < 16, "a locator has four bits for the tag of {name}");
            assert_eq!(disk_tags::name(tag), Some(name));
        }
        for module in MODULES {
            assert!(module.rdb_ids.iter().all(|id| by_rdb_id(*id).unwrap().name == module.name));
        }
    }

    #[test]
    fn released_disk_tags_keep_their_meaning() {
        let names: Vec<_> = (0..8).filter_map(disk_tags::name).collect();
        assert_eq!(names, ["string", "list", "hash", "set", "zset", "stream", "bloomfltr", "ReJSON-RL"]);
    }
}
