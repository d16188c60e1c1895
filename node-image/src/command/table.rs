//! The command table and its lookup functions.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{LazyLock, OnceLock};

use kv_data::command::row::{Details, Row};

use super::{Args, CommandSpec, Flags, Handler};

/// Commands that work the same on `sentinel-port` as on the data port.
const SHARED: [&str; 10] = [
    "auth",
    "client",
    "command",
    "hello",
    "info",
    "ping",
    "psubscribe",
    "punsubscribe",
    "subscribe",
    "unsubscribe",
];

/// Maximum length of a command name. `rename-command` can assign long, unguessable names.
pub(crate) const NAME_MAX: usize = 128;

/// The commands accepted on one port, as an ordered list and an index by name.
#[derive(Debug)]
pub struct Table {
    all: Vec<&'static CommandSpec>,
    by_name: HashMap<Cow<'static, [u8]>, &'static CommandSpec, hashbrown::DefaultHashBuilder>,
}

/// The commands accepted on the data port.
pub static NODE: LazyLock<Table> =
    LazyLock::new(|| Table::new(rows().map(with_subcommands).collect::<Vec<_>>().leak().iter()));

/// The commands accepted on `sentinel-port`.
pub static SENTINEL: LazyLock<Table> = LazyLock::new(|| {
    // Clients need a Sentinel most when its node has lost the link to the master.
    let without_link = |spec: &CommandSpec| CommandSpec { flags: spec.flags.union(Flags::STALE), ..*spec };
    let shared = NODE.all().filter(|spec| SHARED.contains(&spec.name)).map(without_link);
    let all: Vec<_> = on_server().sentinel.iter().copied().map(with_subcommands).chain(shared).collect();
    Table::new(all.leak().iter())
});

/// The server commands.
#[derive(Debug, Default)]
pub(super) struct OnServer {
    /// Commands on the data port.
    pub node: Vec<Row<Handler>>,
    /// Commands specific to `sentinel-port`.
    pub sentinel: Vec<Row<Handler>>,
}

static ON_SERVER: OnceLock<OnServer> = OnceLock::new();

/// Registers the server commands. Later calls have no effect.
pub(super) fn complete(commands: OnServer) {
    let _ = ON_SERVER.set(commands);
}

fn on_server() -> &'static OnServer {
    #[cfg(test)]
    super::complete_tables(); // unit tests do not start a server
    ON_SERVER.get_or_init(OnServer::default)
}

/// The table entries for the data port.
pub(super) fn rows() -> impl Iterator<Item = Row<Handler>> {
    let on_data = kv_data::command::ROWS.iter().copied().flatten();
    on_data.map(|row| row.run_by(Handler::Data(row.spec.handler))).chain(on_server().node.iter().copied())
}

/// Builds the spec for a table entry and its subcommands, which inherit its name and handler.
fn with_subcommands(Row { spec, subcommands, .. }: Row<Handler>) -> CommandSpec {
    if subcommands.is_empty() {
        return spec;
    }
    let own = subcommands.iter().map(|it| CommandSpec { name: spec.name, ..it.spec.run_by(spec.handler) });
    let subcommands = own.collect::<Vec<_>>().leak();
    CommandSpec { flags: spec.flags.union(Flags::CONTAINER), subcommands, ..spec }
}

/// The remaining metadata from the table entry of a command or subcommand.
pub(crate) fn details(spec: &CommandSpec) -> &'static Details {
    static BY_NAME: LazyLock<HashMap<&str, &Details, hashbrown::DefaultHashBuilder>> = LazyLock::new(|| {
        let all = on_server().sentinel.iter().copied().chain(rows());
        let with_subcommands = |row: Row<Handler>| row.subcommands.iter().copied().chain([row.run_by(())]);
        all.flat_map(with_subcommands).map(|row| (row.spec.full_name, row.details)).collect()
    });
    BY_NAME.get(spec.full_name).copied().unwrap_or(&Details::NONE)
}

/// Whether a script may run the command. Blocking commands are allowed but return immediately.
#[must_use]
pub fn may_run_in_scripts(spec: &CommandSpec) -> bool {
    !spec.flags.intersects(Flags::NOSCRIPT | Flags::ADMIN | Flags::NO_MULTI)
}

/// Looks up a subcommand by name, ignoring case.
#[must_use]
pub fn subcommand(spec: &CommandSpec, word: &[u8]) -> Option<&'static CommandSpec> {
    spec.subcommand(word)
}

/// A command's subcommands, in table order.
pub fn subcommands_of(spec: &CommandSpec) -> impl Iterator<Item = &'static CommandSpec> + Clone + use<> {
    spec.subcommands.iter()
}

/// Resolves a request to its subcommand if the table has an entry for it, and otherwise to the command
/// itself.
#[inline]
#[must_use]
pub fn as_asked(spec: &'static CommandSpec, args: Args<'_>) -> &'static CommandSpec {
    if !spec.flags.contains(Flags::CONTAINER) {
        return spec;
    }
    spec.subcommand(args.at(1)).unwrap_or(spec)
}

impl Table {
    /// Builds a table from these commands.
    #[must_use]
    pub fn new(specs: impl Iterator<Item = &'static CommandSpec>) -> Self {
        let all: Vec<_> = specs.collect();
        let by_name = all.iter().map(|spec| (spec.name.as_bytes().into(), *spec)).collect();
        Self { all, by_name }
    }

    /// Returns a table that uses these lowercase names. Commands that are given no name are omitted.
    #[must_use]
    pub fn renamed(&self, names: HashMap<Vec<u8>, &'static CommandSpec>) -> Self {
        let has_name = |spec: &&CommandSpec| names.values().any(|named| named.name == spec.name);
        let all = self.all().filter(has_name).collect();
        Self { all, by_name: names.into_iter().map(|(name, spec)| (name.into(), spec)).collect() }
    }

    /// Every command.
    pub fn all(&self) -> impl ExactSizeIterator<Item = &'static CommandSpec> {
        self.all.iter().copied()
    }

    /// Looks up a command by name, ignoring case.
    #[must_use]
    pub fn lookup(&self, name: &[u8]) -> Option<&'static CommandSpec> {
        let mut buffer = [0; NAME_MAX];
        let lower = buffer.get_mut(..name.len())?;
        lower.copy_from_slice(name);
        lower.make_ascii_lowercase();
        self.by_name.get(&*lower).copied()
    }
}

/// Looks up a data port command by name, ignoring case.
#[must_use]
pub fn lookup(name: &[u8]) -> Option<&'static CommandSpec> {
    NODE.lookup(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_lower_case_and_found_in_any_case() {
        let mut names: Vec<_> = NODE.all().map(|spec| spec.name).collect();
        for name in &names {
            assert_eq!(*name, name.to_ascii_lowercase());
            assert_eq!(lookup(name.to_ascii_uppercase().as_bytes()).map(|spec| spec.name), Some(*name));
        }
        names.sort_unstable();
        let count = names.len();
        names.dedup();
        assert_eq!(names.len(), count);
        assert!(lookup(b"nonesuch").is_none() && lookup(b"config|get").is_none());
        assert!(lookup(&[b'x'; 1000]).is_none());
    }

    /// Health checks, master discovery, the operator and elections must always get a reply, so only the
    /// listed commands may wait for replication.
    #[test]
    fn of_the_commands_on_the_server_these_wait_until_the_data_are_confirmed() {
        let waits = |spec: &&CommandSpec| {
            matches!(spec.handler, Handler::Server(_)) && !spec.flags.contains(Flags::PLAIN)
        };
        let rows = NODE.all().chain(SENTINEL.all());
        let rows = rows.flat_map(|spec| std::iter::once(spec).chain(subcommands_of(spec)));
        let names: Vec<_> = rows.filter(waits).map(|spec| spec.full_name).collect();
        let expected = [
            "migrate",
            "memory",
            "memory|usage",
            "debug",
            "cluster",
            "cluster|countkeysinslot",
            "cluster|flushslot",
            "cluster|getkeysinslot",
            "cluster|slot-stats",
            "clusterscan",
            "fcall",
            "fcall_ro",
            "function",
            "function|delete",
            "function|dump",
            "function|flush",
            "function|list",
            "function|load",
            "function|restore",
            "function|stats",
        ];
        assert_eq!(names, expected);
    }

    /// A new administrative command must either be added to `kv_audit::is_administrative`, or listed here.
    #[test]
    fn only_queries_and_internal_admin_commands_are_missing_from_the_audit_log() {
        let rows = NODE.all().chain(SENTINEL.all());
        let rows = rows.flat_map(|spec| std::iter::once(spec).chain(subcommands_of(spec)));
        let admin =
            rows.filter(|spec| spec.flags.contains(Flags::ADMIN) && !spec.flags.contains(Flags::CONTAINER));
        let names = admin.map(|spec| spec.full_name).filter(|name| !kv_audit::is_administrative(name, &[]));
        let mut names: Vec<_> = names.collect();
        names.sort_unstable();
        names.dedup();
        let expected = "acl|dryrun acl|log acl|users client|list client|no-evict cluster|count-failure-reports \
            cluster|getslotmigrations cluster|replicas cluster|slaves commandlog|get commandlog|len config|get kv \
            latency|doctor latency|graph latency|histogram latency|history latency|latest module|list replconf \
            sentinel|ckquorum sentinel|get-master-addr-by-name sentinel|get-primary-addr-by-name sentinel|info-cache \
            sentinel|is-master-down-by-addr sentinel|is-primary-down-by-addr sentinel|master sentinel|masters \
            sentinel|myid sentinel|pending-scripts sentinel|primaries sentinel|primary sentinel|replicas \
            sentinel|sentinels sentinel|slaves slowlog|get slowlog|len";
        assert_eq!(names.join(" "), expected);
    }

    #[test]
    fn a_subcommand_is_found_by_its_second_word() {
        let resolved = |words: &[&[u8]]| as_asked(lookup(words[0]).unwrap(), Args::new(words)).full_name;
        assert_eq!(resolved(&[b"CONFIG", b"Get", b"x"]), "config|get");
        assert_eq!(resolved(&[b"CONFIG", b"nonesuch"]), "config");
        assert_eq!(resolved(&[b"CONFIG", &[b'x'; 1000]]), "config");
        assert_eq!(resolved(&[b"GET", b"get"]), "get");
        for spec in NODE.all().chain(SENTINEL.all()) {
            for it in subcommands_of(spec) {
                let word = it.full_name.strip_prefix(spec.name).unwrap().strip_prefix('|').unwrap();
                assert!(spec.flags.contains(Flags::CONTAINER), "{}", it.full_name);
                assert_eq!(spec.subcommand(word.as_bytes()).map(|found| found.full_name), Some(it.full_name));
            }
        }
    }

    #[test]
    fn every_command_has_its_complexity_and_its_changes_in_order() {
        let numbers =
            |version: &str| version.split('.').map(|part| part.parse().unwrap()).collect::<Vec<u8>>();
        for spec in NODE.all().flat_map(|spec| std::iter::once(spec).chain(subcommands_of(spec))) {
            let Details { complexity, history, .. } = details(spec);
            assert!(!complexity.is_empty(), "{}", spec.full_name);
            let versions = std::iter::once(spec.since).chain(history.iter().map(|(version, _)| *version));
            assert!(versions.is_sorted_by_key(numbers), "{}", spec.full_name);
        }
    }
}
