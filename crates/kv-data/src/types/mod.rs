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

use crate::command::row::Row;
use crate::command::{CommandResult, Ctx, DataHandler};
use crate::rdb::RdbError;
use crate::rdb::module::ModuleReader;
use crate::value::{BUILT_IN_TYPES, ModuleValue, Value, ValueRef};

/// All module types.
pub(crate) const MODULES: &[ModuleType] = &[
    bloom::TYPE,
    json::TYPE,
    #[cfg(any(test, feature = "test-type"))]
    example::TYPE,
];

/// Reads the value that follows the given module type ID. Returns `None` if the value is invalid.
type ReadValue = fn(u64, &mut dyn ModuleReader) -> Result<Option<Value>, RdbError>;

/// The table entry of a module type.
pub(crate) struct ModuleType {
    /// The name that `TYPE` returns.
    name: &'static str,
    /// Identifies the type in the records of the disk tier. It must be from 6 to 15, and must never change.
    disk_tag: u8,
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

/// The disk tag and the name of every type.
fn tagged_names() -> impl Iterator<Item = (u8, &'static str)> {
    (0..).zip(BUILT_IN_TYPES).chain(MODULES.iter().map(|module| (module.disk_tag, module.name)))
}

/// The names of all types, as `TYPE` returns them.
#[doc(hidden)]
pub fn names() -> impl Iterator<Item = &'static str> {
    tagged_names().map(|(_, name)| name)
}

/// The `COMMAND DOCS` group of a command that belongs to a module type.
#[doc(hidden)]
#[must_use]
pub fn command_group(command: &str) -> Option<&'static str> {
    let command = command.split('|').next()?;
    let module = MODULES.iter().find(|module| module.commands.iter().any(|row| row.spec.name == command))?;
    Some(module.command_group)
}

pub(crate) fn tag_of(name: &str) -> Option<u8> {
    tagged_names().find_map(|(tag, known)| (known == name).then_some(tag))
}

pub(crate) fn name_of_tag(tag: u8) -> Option<&'static str> {
    tagged_names().find_map(|(known, name)| (known == tag).then_some(name))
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
    use super::*;

    #[test]
    fn names_tags_and_rdb_ids_are_unique() {
        for (tag, name) in tagged_names() {
            assert!(tag < 16, "a locator has four bits for the tag of {name}");
            assert_eq!((tag_of(name), name_of_tag(tag)), (Some(tag), Some(name)));
        }
        for module in MODULES {
            assert!(module.rdb_ids.iter().all(|id| by_rdb_id(*id).unwrap().name == module.name));
        }
    }

    #[test]
    fn released_disk_tags_keep_their_meaning() {
        let names: Vec<_> = (0..8).filter_map(name_of_tag).collect();
        assert_eq!(names, ["string", "list", "hash", "set", "zset", "stream", "bloomfltr", "ReJSON-RL"]);
    }
}
