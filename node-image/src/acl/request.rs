//! What a request needs, and why it is refused.

use std::ops::Range;

use kv_data::command::row::Scope;

use super::catalog::{CATALOG, Facts};
use super::rule::Access;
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
        let scope = facts.map_or(Scope::Keys, |facts| facts.details.scope);
        Self {
            facts,
            channels: match scope {
                Scope::Channel => 1..2,
                Scope::Channels | Scope::ChannelPatterns => 1..args.len(),
                _ => 0..0,
            },
            by_pattern: matches!(scope, Scope::ChannelPatterns),
            databases: if let Scope::Databases(find) = scope {
                databases(request, find(args))
            } else {
                Vec::new()
            },
            selected_database: facts.is_some_and(|facts| facts.uses_database),
            all_databases: matches!(scope, Scope::AllDatabases),
        }
    }

    /// The arguments that are keys, and the rights that each needs.
    pub fn keys(&self, request: &Request<'_>) -> impl Iterator<Item = (usize, Access)> {
        let &Request { spec, args, .. } = request;
        let places = match spec.keys {
            // Without a list of keys, MIGRATE moves the key with the empty name.
            KeySpec::Behind { first, .. } if spec.keys.indices(args).next().is_none() => {
                KeySpec::Range { first, last: first as i32, step: 1 }
            }
            places => places,
        };
        let facts = self.facts.filter(|_| spec.has_keys());
        facts.into_iter().flat_map(move |facts| facts.details.keys(places, args)).map(|(at, access)| {
            let mut rights = Access::empty();
            rights.set(Access::READ, access.reads());
            rights.set(Access::WRITE, access.writes());
            (at, rights)
        })
    }
}

/// The databases that a request names at these places. There are none if it names one that does not exist; the command
/// itself reports the error.
fn databases(request: &Request<'_>, places: Vec<usize>) -> Vec<(usize, usize)> {
    let &Request { args, databases, .. } = request;
    let number = |at: usize| usize::try_from(args.integer(at).ok()?).ok().filter(|db| *db < databases);
    places.into_iter().map(|at| Some((at, number(at)?))).collect::<Option<_>>().unwrap_or_default()
}

/// The option by which a request reads keys that it does not name.
pub(super) fn looks_up(request: &Request<'_>) -> Option<&'static str> {
    let Scope::KeyPatterns(find) = CATALOG.named(request.spec.full_name)?.details.scope else { return None };
    find(request.args)
}
