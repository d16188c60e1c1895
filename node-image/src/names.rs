//! The command names that clients use, which `rename-command` can change.
//!
//! The replication stream, files and logs always contain the original names, because a node that reads them
//! may use different names.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::OnceLock;

use kv_types::directive::Settings;

use crate::command::CommandSpec;
use crate::command::table::{self, NAME_MAX, Table};

/// Commands that nodes and clients of a cluster need under their original names.
const NEEDED: &[&str] = &[
    "auth", "client", "cluster", "hello", "kv", "ping", "psync", "quit", "replconf", "reset", "select",
    "sitesync", "sync",
];

/// The table with the new names. Set once, if any command was renamed.
static RENAMED: OnceLock<Table> = OnceLock::new();

/// Why a command cannot be renamed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RenameError {
    /// The command does not exist or has already been renamed.
    #[error("rename-command: there is no command '{0}'")]
    Unknown(String),
    /// Another command has the new name.
    #[error("rename-command: the new name '{0}' is already used by another command")]
    Taken(String),
    /// The new name is too long.
    #[error("rename-command: the new name of '{0}' is longer than {NAME_MAX} bytes")]
    Long(String),
    /// The cluster needs the original name.
    #[error("rename-command: cluster nodes and clients need '{0}' under its original name; remove the line")]
    Needed(String),
}

/// Applies the renames in order, as Redis does, so a name that has been freed can be reused.
fn renamed(renames: &[Vec<String>], in_cluster: bool) -> Result<Table, RenameError> {
    let own = |spec: &'static CommandSpec| (spec.name.as_bytes().to_vec(), spec);
    let mut names: HashMap<_, _> = table::NODE.all().map(own).collect();
    for rename in renames {
        let [old, new] = rename.as_slice() else { continue };
        let name = old.to_ascii_lowercase();
        let spec = names.remove(name.as_bytes()).ok_or_else(|| RenameError::Unknown(old.clone()))?;
        if in_cluster && NEEDED.contains(&spec.name) {
            return Err(RenameError::Needed(old.clone()));
        }
        if new.len() > NAME_MAX {
            return Err(RenameError::Long(old.clone()));
        }
        if !new.is_empty() && names.insert(new.as_bytes().to_ascii_lowercase(), spec).is_some() {
            return Err(RenameError::Taken(new.clone()));
        }
    }
    Ok(table::NODE.renamed(names))
}

/// Applies the `rename-command` directives for the lifetime of the process.
///
/// # Errors
/// Fails on the first invalid rename.
pub fn rename(settings: &Settings) -> Result<(), RenameError> {
    let renames = settings.lines("rename-command");
    if !renames.is_empty() {
        let table = renamed(renames, settings.bool("cluster-enabled"))?;
        RENAMED.get_or_init(|| table);
    }
    Ok(())
}

/// The data port's command table, with renames applied.
#[must_use]
pub fn table() -> &'static Table {
    RENAMED.get().unwrap_or(&table::NODE)
}

/// Replaces a renamed command in a client's request with its original name.
#[must_use]
#[inline(always)]
pub fn translate<'a, 'b>(spec: Option<&CommandSpec>, request: &'b [&'a [u8]]) -> Cow<'b, [&'a [u8]]> {
    let Some(spec) = spec.filter(|_| RENAMED.get().is_some()) else { return Cow::Borrowed(request) };
    match request.split_first() {
        Some((name, rest)) if !name.eq_ignore_ascii_case(spec.name.as_bytes()) => {
            Cow::Owned(std::iter::once(spec.name.as_bytes()).chain(rest.iter().copied()).collect())
        }
        _ => Cow::Borrowed(request),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(pairs: &[(&str, &str)]) -> Result<Table, RenameError> {
        let pairs: Vec<_> =
            pairs.iter().map(|(old, new)| vec![(*old).to_owned(), (*new).to_owned()]).collect();
        renamed(&pairs, false)
    }

    #[test]
    fn commands_are_renamed_one_after_the_other() {
        let secret = "b840fc02d524045429941cc15f59e41cb7be6c52".repeat(2);
        let found =
            names(&[("FLUSHALL", ""), ("config", &secret), ("get", "old"), ("set", "GET"), ("Old", "set")]);
        let found = found.unwrap();
        let name = |name: &str| found.lookup(name.as_bytes()).map(|spec| spec.name);
        assert_eq!((name("flushall"), name("config"), name("old")), (None, None, None));
        assert_eq!((name(&secret), name("get"), name("Set")), (Some("config"), Some("set"), Some("get")));
        assert!(names(&[("keys", "KEYS")]).is_ok(), "its own name is free by then");
        let count = table::NODE.all().len();
        assert_eq!(found.all().len(), count - 1);
        assert!(found.all().all(|spec| spec.name != "flushall"));
        assert!(names(&[("LOLWUT", "x")]).unwrap().lookup(b"x").is_some());
    }

    #[test]
    fn what_cannot_be_is_refused() {
        let refused = |pairs: &[(&str, &str)]| names(pairs).unwrap_err();
        assert_eq!(refused(&[("nonesuch", "x")]), RenameError::Unknown("nonesuch".into()));
        assert_eq!(refused(&[("keys", "a"), ("KEYS", "b")]), RenameError::Unknown("KEYS".into()));
        assert_eq!(refused(&[("keys", &"k".repeat(129))]), RenameError::Long("keys".into()));
        assert_eq!(refused(&[("keys", "Get")]), RenameError::Taken("Get".into()));
        let needed = renamed(&[vec!["PSYNC".into(), String::new()]], true).unwrap_err();
        assert_eq!(needed, RenameError::Needed("PSYNC".into()));
    }
}
