//! What a request needs, and why it is refused.

use std::ops::Range;

use super::catalog::{CATALOG, Facts, read_access};
use super::rule::Access;
use crate::command::introspect::access;
use crate::command::{Args, CommandSpec, KeySpec};

/// A request to decide on.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The command, or the subcommand.
    pub spec: &'a CommandSpec,
    /// Its arguments, beginning with the name.
    pub args: Args<'a>,
    /// The selected database.
    pub db: usize,
    /// The number of databases of the node.
    pub databases: usize,
}

/// What a user lacks for a request. If several selectors refuse it, the greatest denial tells most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// A database.
    Database,
    /// The command.
    Command,
    /// A key.
    Key,
    /// The right password.
    Login,
    /// A channel.
    Channel,
    /// A user with the name in its certificate.
    Certificate,
}

impl Reason {
    /// All reasons, in their order.
    pub const ALL: [Self; 6] =
        [Self::Database, Self::Command, Self::Key, Self::Login, Self::Channel, Self::Certificate];

    /// The name in `ACL LOG`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Database => "database",
            Self::Command => "command",
            Self::Key => "key",
            Self::Login => "auth",
            Self::Channel => "channel",
            Self::Certificate => "tls-cert",
        }
    }
}

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Denial {
    /// What the user lacks.
    pub reason: Reason,
    /// The index of the argument that is refused; 0 for the command itself.
    pub at: usize,
}

impl Denial {
    /// What is refused: a name of a command, of a key or of a channel, or the number of a database.
    #[must_use]
    pub fn object<'a>(&self, request: &Request<'a>) -> &'a [u8] {
        if self.at == 0 { request.spec.full_name.as_bytes() } else { request.args.at(self.at) }
    }

    /// The error for the client, without its code.
    #[must_use]
    pub fn text(&self, user: &str, request: &Request<'_>) -> String {
        match self.reason {
            Reason::Key => "No permissions to access a key".to_owned(),
            Reason::Channel => "No permissions to access a channel".to_owned(),
            Reason::Database => "No permissions to access database".to_owned(),
            Reason::Command | Reason::Login | Reason::Certificate => self.details(user, request),
        }
    }

    /// The error, without its code, for a command that was allowed when it was queued.
    #[must_use]
    pub fn text_at_exec(&self) -> String {
        let what = match self.reason {
            Reason::Command => " to execute the command or subcommand",
            Reason::Key => " to touch the specified keys",
            Reason::Channel => " to access one of the channels used as arguments",
            Reason::Database | Reason::Login | Reason::Certificate => "",
        };
        format!(
            "ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no \
             longer allowed for the following reason: no permission{what}"
        )
    }

    /// The reply to `ACL DRYRUN`, which names what is refused.
    #[must_use]
    pub fn details(&self, user: &str, request: &Request<'_>) -> String {
        let object = String::from_utf8_lossy(self.object(request));
        let lacks = match self.reason {
            Reason::Database => format!("to access database {object}"),
            Reason::Command | Reason::Login | Reason::Certificate => format!("to run the '{object}' command"),
            Reason::Key => format!("to access the '{object}' key"),
            Reason::Channel => format!("to access the '{object}' channel"),
        };
        format!("User {user} has no permissions {lacks}")
    }
}

/// What a request needs.
#[derive(Debug)]
pub(super) struct Needs {
    /// The command. `None` if users can never be allowed to run it.
    pub facts: Option<&'static Facts>,
    /// The arguments that are keys.
    pub keys: Vec<(usize, Access)>,
    /// The arguments that are channels to publish or to subscribe to.
    pub channels: Range<usize>,
    /// The channels are patterns.
    pub by_pattern: bool,
    /// The arguments that are numbers of databases, and the numbers.
    pub databases: Vec<(usize, usize)>,
    /// Whether it works on the selected database.
    pub selected_database: bool,
    /// Whether it works on all databases.
    pub all_databases: bool,
}

impl Needs {
    pub fn of(request: &Request<'_>) -> Self {
        let &Request { spec, args, .. } = request;
        // Nodes without an operator talk by subcommands that are not described. Those are for whoever may join nodes.
        let facts = CATALOG.named(if spec.full_name == "cluster" { "cluster|meet" } else { spec.full_name });
        let has_keys = spec.has_keys();
        let mut keys = Vec::new();
        if let Some(facts) = facts.filter(|_| has_keys) {
            let [first, others] = facts.keys;
            let first = access::of_first_key(spec, args).map_or(first, read_access);
            let access = std::iter::once(first).chain(std::iter::repeat(others));
            keys.extend(spec.keys.positions(args).into_iter().zip(access));
            if let (KeySpec::Behind { first: at, .. }, true) = (spec.keys, keys.is_empty()) {
                keys.push((at, first)); // without a list of keys, MIGRATE moves the key with the empty name
            }
        }
        let channels = match spec.name {
            "publish" | "spublish" => 1..2,
            "subscribe" | "ssubscribe" | "psubscribe" => 1..args.len(),
            _ => 0..0,
        };
        let uses_database = facts.is_some_and(|facts| facts.uses_database);
        Self {
            facts,
            keys,
            channels,
            by_pattern: spec.name == "psubscribe",
            databases: databases(request),
            selected_database: uses_database && !["select", "swapdb", "flushall"].contains(&spec.name),
            all_databases: [
                "flushall",
                "cluster|cancelslotmigrations",
                "cluster|flushslot",
                "cluster|migrateslots",
            ]
            .contains(&spec.full_name),
        }
    }
}

/// The databases that a request names. There are none if it names one that does not exist; the command itself reports
/// the error.
fn databases(request: &Request<'_>) -> Vec<(usize, usize)> {
    let &Request { spec, args, databases, .. } = request;
    let places: Vec<usize> = match spec.name {
        "select" => vec![1],
        "move" => vec![2],
        "swapdb" => vec![1, 2],
        "copy" => {
            let (mut places, mut index) = (Vec::new(), 3);
            while index < args.len() {
                if args.is(index, "DB") {
                    places.push(index + 1);
                    index += 1;
                }
                index += 1;
            }
            places
        }
        _ => return Vec::new(),
    };
    let number = |at: usize| usize::try_from(args.integer(at).ok()?).ok().filter(|db| *db < databases);
    places.into_iter().map(|at| Some((at, number(at)?))).collect::<Option<_>>().unwrap_or_default()
}

/// The option by which SORT reads keys that the request does not name.
pub(super) fn looks_up(request: &Request<'_>) -> Option<&'static str> {
    let args = matches!(request.spec.name, "sort" | "sort_ro").then_some(request.args)?;
    let mut index = 2;
    while index + 1 < args.len() {
        if args.is(index, "BY") && args.at(index + 1).contains(&b'*') {
            return Some("BY");
        }
        if args.is(index, "GET") {
            return Some("GET");
        }
        let values = if args.is(index, "LIMIT") {
            2
        } else {
            usize::from(args.is(index, "BY") || args.is(index, "STORE"))
        };
        index += 1 + values;
    }
    None
}
