//! Assigns each command an id, so that a selector can store one permission flag per command.

use std::collections::HashMap;
use std::sync::LazyLock;

use kv_data::command::row::{Categories, Details, Scope};

use crate::command::CommandSpec;
use crate::command::table::{self, NODE, SENTINEL};

/// The names of all categories, in the order of `ACL CAT`.
pub(crate) const CATEGORY_NAMES: [&str; 23] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    "bloom",
    "json",
];

/// ACL metadata for a command or subcommand.
#[derive(Debug)]
pub(super) struct Facts {
    /// Index in the catalog.
    pub id: usize,
    /// The command table entry.
    pub spec: &'static CommandSpec,
    /// For a subcommand, the index of its parent command.
    pub parent: Option<usize>,
    /// The command's ACL categories.
    pub categories: Categories,
    /// The details from the command table entry.
    pub details: &'static Details,
    /// Whether the command operates on the selected database.
    pub uses_database: bool,
}

impl Facts {
    fn new(id: usize, spec: &'static CommandSpec, parent: Option<usize>) -> Self {
        let details = table::details(spec);
        let categories = details.acl.with_implied(spec);
        let on_data = categories.intersects(Categories::KEYSPACE | Categories::READ | Categories::WRITE);
        let uses_database = spec.has_keys() || (on_data && !matches!(details.scope, Scope::Databases(_)));
        Self { id, spec, parent, categories, details, uses_database }
    }
}

/// All commands and subcommands that users can be allowed to run.
#[derive(Debug)]
pub(super) struct Catalog {
    all: Vec<Facts>,
    by_name: HashMap<&'static str, usize, hashbrown::DefaultHashBuilder>,
}

/// The commands of the data port, and `SENTINEL`.
pub(super) static CATALOG: LazyLock<Catalog> = LazyLock::new(|| {
    let mut all = Vec::new();
    for spec in NODE.all().filter(|spec| spec.name != "kv").chain(SENTINEL.lookup(b"sentinel")) {
        let parent = all.len();
        all.push(Facts::new(parent, spec, None));
        for spec in table::subcommands_of(spec) {
            all.push(Facts::new(all.len(), spec, Some(parent)));
        }
    }
    let by_name = all.iter().map(|facts| (facts.spec.full_name, facts.id)).collect();
    Catalog { all, by_name }
});

impl Catalog {
    /// All commands, ordered by id.
    pub fn all(&self) -> &[Facts] {
        &self.all
    }

    /// Looks up a command by its full lowercase name.
    pub fn named(&self, name: &str) -> Option<&Facts> {
        self.all.get(*self.by_name.get(name)?)
    }
}

/// Returns the names of the data port commands in a category, or `None` if the category does not exist.
#[must_use]
pub fn commands_of(category: &str) -> Option<Vec<&'static str>> {
    let category = Categories::named(category)?;
    let found = CATALOG.all().iter().filter(|facts| facts.categories.intersects(category));
    Some(found.filter(|facts| facts.spec.name != "sentinel").map(|facts| facts.spec.full_name).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_categories_are_listed() {
        let listed: Option<Categories> = CATEGORY_NAMES.into_iter().map(Categories::named).collect();
        assert_eq!(listed, Some(Categories::all()));
    }
}
