//! The permissions that a request requires, and the reasons for denying it.

use std::ops::Range;

use kv_data::command::row::Scope;

use super::catalog::{CATALOG, Facts};
use super::rule::Access;
use crate::command::{Args, CommandSpec, KeySpec};

/// A request to authorize.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The command, or the subcommand.
    pub spec: &'a CommandSpec,
    /// The arguments, including the command name.
    pub args: Args<'a>,
    /// The selected database.
    pub db: usize,
    /// Number of databases on the node.
    pub databases: usize,
}

/// The reason for a denial. If several selectors deny a request, the reason that sorts last is the most informative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// No permission for a database.
    Database,
    /// No permission for the command.
    Command,
    /// No permission for a key.
    Key,
    /// Authentication failed.
    Login,
    /// No permission for a channel.
    Channel,
    /// No user matches the name in the client certificate.
    Certificate,
}

impl Reason {
    /// All reasons, in declaration order.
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

/// Why a request was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Denial {
    /// The kind of permission that is missing.
    pub reason: Reason,
    /// Index of the denied argument, or 0 for the command itself.
    pub at: usize,
}

impl Denial {
    /// The denied object: a command name, key, channel or database number.
    #[must_use]
    pub fn object<'a>(&self, request: &Request<'a>) -> &'a [u8] {
        if self.at == 0 { request.spec.full_name.as_bytes() } else { request.args.at(self.at) }
    }

    /// The error message for the client, without the error code.
    #[must_use]
    pub fn text(&self, user: &str, request: &Request<'_>) -> String {
        match self.reason {
            Reason::Key => "No permissions to access a key".to_owned(),
            Reason::Channel => "No permissions to access a channel".to_owned(),
            Reason::Database => "No permissions to access database".to_owned(),
            Reason::Command | Reason::Login | Reason::Certificate => self.details(user, request),
        }
    }

    /// The error message, without the code, for a command that was allowed when queued but is denied at
    /// `EXEC`.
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

    /// The reply to `ACL DRYRUN`, which names the denied object.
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

/// The permissions that a request requires.
#[derive(Debug)]
pub(super) struct Needs {
    /// The command. `None` if users can never be allowed to run it.
    pub facts: Option<&'static Facts>,
    /// Indices of the arguments that name channels to publish or subscribe to.
    pub channels: Range<usize>,
    /// The channels are patterns.
    pub by_pattern: bool,
    /// The databases named in the request, as (argument index, database number) pairs.
    pub databases: Vec<(usize, usize)>,
    /// Whether the command operates on the selected database.
    pub selected_database: bool,
    /// Whether the command operates on all databases.
    pub all_databases: bool,
}

impl Needs {
    pub fn of(request: &Request<'_>) -> Self {
        let &Request { spec, args, .. } = request;
        // Unmanaged nodes talk to each other through subcommands that are not in the command table. These
        // require the same permission as CLUSTER MEET.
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

    /// Returns the index of each key argument with the access that it requires.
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

/// Parses the database numbers at these argument indices. Returns an empty list if any database does not
/// exist, because the command itself reports that error.
fn databases(request: &Request<'_>, places: Vec<usize>) -> Vec<(usize, usize)> {
    let &Request { args, databases, .. } = request;
    let number = |at: usize| usize::try_from(args.integer(at).ok()?).ok().filter(|db| *db < databases);
    places.into_iter().map(|at| Some((at, number(at)?))).collect::<Option<_>>().unwrap_or_default()
}

/// Returns the option, if any, that makes the request look up keys by pattern.
pub(super) fn looks_up(request: &Request<'_>) -> Option<&'static str> {
    let Scope::KeyPatterns(find) = CATALOG.named(request.spec.full_name)?.details.scope else { return None };
    find(request.args)
}
