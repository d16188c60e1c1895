//! What the rules need to know of each command.

use std::collections::HashMap;
use std::sync::LazyLock;

use super::rule::Access;
use crate::command::CommandSpec;
use crate::command::introspect::{access, categories};
use crate::command::table::{self, NODE, SENTINEL};

/// The names of all categories.
pub const CATEGORIES: [&str; 22] = [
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
];

/// A set of categories. Each has the bit of its place in [`CATEGORIES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Categories(u32);

impl Categories {
    /// The category with this name.
    pub fn named(name: &str) -> Option<Self> {
        CATEGORIES.iter().position(|known| *known == name).map(|place| Self(1 << place))
    }

    fn of(spec: &CommandSpec) -> Self {
        let names = categories::categories(spec).into_iter().filter_map(|name| name.strip_prefix('@'));
        Self(names.filter_map(Self::named).fold(0, |all, one| all | one.0))
    }

    pub fn intersect(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// The facts about a command or subcommand.
#[derive(Debug)]
pub(super) struct Facts {
    /// Its place in the catalog.
    pub id: usize,
    /// Its row in the table of commands.
    pub spec: &'static CommandSpec,
    /// The place of the command that it is a subcommand of.
    pub parent: Option<usize>,
    /// The categories that it is in.
    pub categories: Categories,
    /// The access to its first key, and to its other keys.
    pub keys: [Access; 2],
    /// Whether it works on the selected database.
    pub uses_database: bool,
}

impl Facts {
    fn new(id: usize, spec: &'static CommandSpec, parent: Option<usize>) -> Self {
        let of_keys = access::accesses(spec);
        let keys = [of_keys.clone().next(), of_keys.last()].map(|text| read_access(text.unwrap_or_default()));
        let categories = Categories::of(spec);
        let mut of_data = ["keyspace", "read", "write"].into_iter().filter_map(Categories::named);
        let has_keys = spec.has_keys();
        let uses_database = has_keys || of_data.any(|data| categories.intersect(data));
        Self { id, spec, parent, categories, keys, uses_database }
    }
}

/// Reads the access to a key from the words of `COMMAND INFO`. Commands that only tell whether a key exists, or how long
/// its value is, have neither kind of access.
pub(super) fn read_access(text: &str) -> Access {
    text.split(' ').fold(Access::empty(), |all, word| match word {
        "access" => all | Access::READ,
        "insert" | "delete" | "update" => all | Access::WRITE,
        _ => all,
    })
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
    /// Every command, in the order of the ids.
    pub fn all(&self) -> &[Facts] {
        &self.all
    }

    /// The command with this full name, in lower case.
    pub fn named(&self, name: &str) -> Option<&Facts> {
        self.all.get(*self.by_name.get(name)?)
    }
}

/// The names of the commands of the data port in a category. `None` if there is no such category.
#[must_use]
pub fn commands_of(category: &str) -> Option<Vec<&'static str>> {
    let category = Categories::named(&category.to_ascii_lowercase())?;
    let found = CATALOG.all().iter().filter(|facts| facts.categories.intersect(category));
    Some(found.filter(|facts| facts.spec.name != "sentinel").map(|facts| facts.spec.full_name).collect())
}
