//! CLIENT LIST, INFO, KILL, PAUSE, UNBLOCK and REPLY: inspecting and controlling client connections.

use std::time::{Duration, Instant};

use super::{Args, CommandError, CommandResult};
use crate::acl::Users;
use crate::config::Tunables;
use crate::resp::{Reply, parse_i64};
use crate::server::{Client, ClientKey, Clients, Clock, Kind, Pauses, Replies, Server, User};

pub(super) fn info(server: &mut Server, key: ClientKey) {
    let line = server.clients.get(key).map(|client| describe(server, client)).unwrap_or_default();
    server.reply(key).verbatim(format!("{line}\n"));
}

fn describe(server: &Server, client: &Client) -> String {
    client.describe(server.clock.instant, is_dirty(server, client))
}

/// Whether a key that the client watches has changed.
fn is_dirty(server: &Server, client: &Client) -> bool {
    client.session.as_ref().is_some_and(|session| session.is_dirty(&server.keyspace, server.clock))
}

pub(super) fn list(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let filters = Filters::parse(&server.users, args, 2)?;
    let mut text = String::new();
    let sentinel = came_by_sentinel(server, key);
    let mut oldest_first: Vec<_> = server.clients.iter().collect();
    oldest_first.sort_unstable_by_key(|(_, client)| client.id);
    for (candidate, client) in oldest_first {
        let skipped = client.sentinel != sentinel || filters.skip_me == Some(true) && candidate == key;
        if filters.fit(server, client) && !skipped {
            text.push_str(&describe(server, client));
            text.push('\n');
        }
    }
    server.reply(key).verbatim(&text);
    Ok(())
}

/// Whether a client is connected to `sentinel-port`. Such clients see only each other, and other clients do not see
/// them.
fn came_by_sentinel(server: &Server, key: ClientKey) -> bool {
    server.clients.get(key).is_some_and(|client| client.sentinel)
}

pub(super) fn kill(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let sentinel = came_by_sentinel(server, key);
    if args.len() == 3 {
        let is = |client: &Client| client.address().as_bytes() == args.at(2);
        let found = server.clients.keys_where(|client| client.sentinel == sentinel && is(client));
        let Some(&victim) = found.first() else { return Err(CommandError::text("ERR No such client")) };
        server.reply(key).ok();
        end(&mut server.clients, victim, key);
        return Ok(());
    }
    let filters = Filters::parse(&server.users, args, 2)?;
    let fits = |client: &Client| client.sentinel == sentinel && filters.fit(server, client);
    let mut victims = server.clients.keys_where(fits);
    victims.retain(|victim| filters.skip_me == Some(false) || *victim != key);
    server.reply(key).count(victims.len());
    victims.into_iter().for_each(|victim| end(&mut server.clients, victim, key));
    Ok(())
}

/// Closes a client. If a client closes itself, it gets its reply first.
fn end(clients: &mut Clients, victim: ClientKey, asking: ClientKey) {
    if victim == asking {
        if let Some(client) = clients.get_mut(victim) {
            client.closing = true;
        }
    } else {
        clients.get(victim).into_iter().for_each(|client| client.stream.hang_up());
        clients.doom(victim);
    }
}

/// `CLIENT PAUSE milliseconds [WRITE | ALL]`
pub(super) fn pause(
    reply: &mut Reply<'_>,
    pauses: &mut Pauses,
    clock: Clock,
    args: Args<'_>,
) -> CommandResult {
    let all = match args.get(3) {
        None => true,
        Some(_) if args.is(3, "all") => true,
        Some(_) if args.is(3, "write") => false,
        Some(_) => return Err(CommandError::text("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let millis =
        parse_i64(args.at(2)).ok_or(CommandError::text("ERR timeout is not an integer or out of range"))?;
    let millis = u64::try_from(millis).map_err(|_| CommandError::text("ERR timeout is negative"))?;
    let until = clock.instant.checked_add(Duration::from_millis(millis));
    let until = until.ok_or(CommandError::text("ERR timeout is not an integer or out of range"))?;
    pauses.pause_clients(until, all, clock.instant);
    reply.ok();
    Ok(())
}

/// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`
pub(super) fn unblock(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let error = match args.get(3) {
        None => false,
        Some(_) if args.is(3, "timeout") => false,
        Some(_) if args.is(3, "error") => true,
        Some(_) => return Err(CommandError::text("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
    };
    let id = u64::try_from(args.integer(2)?).ok();
    let found = server.clients.keys_where(|client| Some(client.id) == id);
    let unblocked = found.first().is_some_and(|found| server.end_wait(*found, error));
    server.reply(key).one_or_zero(unblocked);
    Ok(())
}

/// `CLIENT REPLY ON | OFF | SKIP`
pub(super) fn replies(
    clients: &mut Clients,
    tunables: &Tunables,
    key: ClientKey,
    args: Args<'_>,
) -> CommandResult {
    let Some(client) = clients.get_mut(key) else { return Ok(()) };
    match args.at(2).to_ascii_lowercase().as_slice() {
        b"on" => {
            client.replies = Replies::Sent;
            clients.reply(tunables, key).ok();
        }
        b"off" => client.replies = Replies::Off,
        b"skip" if client.replies == Replies::Off => {}
        b"skip" => client.replies = Replies::SkipNext,
        _ => return Err(CommandError::Syntax),
    }
    Ok(())
}

/// All client flag letters that Valkey defines.
const FLAGS: &[u8] = b"OSMPxbtRBdcuAUreTIiEN";

/// A filter for CLIENT LIST and CLIENT KILL.
enum Filter<'a> {
    Ids(Vec<u64>),
    Address(&'a [u8]),
    LocalAddress(&'a [u8]),
    Ip(&'a [u8]),
    User(&'a [u8]),
    Name(&'a [u8]),
    LibName(&'a [u8]),
    LibVersion(&'a [u8]),
    /// Capability letters. The client must have all of them.
    Capabilities(&'a [u8]),
    /// Flag letters. The client must have all of them.
    Flags(&'a [u8]),
    Type(Type),
    /// At least this many seconds old.
    Age(u64),
    /// Idle for at least this many seconds.
    Idle(u64),
    Db(usize),
}

/// A client type.
enum Type {
    Normal,
    Replica,
    Master,
    PubSub,
}

impl Type {
    fn named(name: &[u8]) -> Result<Self, CommandError> {
        Ok(match name.to_ascii_lowercase().as_slice() {
            b"normal" => Self::Normal,
            b"replica" | b"slave" => Self::Replica,
            b"master" | b"primary" => Self::Master,
            b"pubsub" => Self::PubSub,
            _ => {
                let name = String::from_utf8_lossy(name);
                return Err(CommandError::text(format!("ERR Unknown client type '{name}'")));
            }
        })
    }

    fn is_of(&self, client: &Client) -> bool {
        match self {
            Self::Normal => matches!(client.kind, Kind::Normal) && !client.is_subscriber(),
            Self::Replica => matches!(client.kind, Kind::Replica(_)),
            Self::Master => client.is_parent(),
            Self::PubSub => client.is_subscriber(),
        }
    }
}

/// The filters of CLIENT LIST and CLIENT KILL. A client must match all of them.
struct Filters<'a> {
    /// The filters. The flag is true for a filter that must not match (`NOT-`).
    all: Vec<(bool, Filter<'a>)>,
    /// The value of `SKIPME`, if it was given.
    skip_me: Option<bool>,
}

impl<'a> Filters<'a> {
    fn parse(users: &Users, args: Args<'a>, mut index: usize) -> Result<Self, CommandError> {
        let mut filters = Self { all: Vec::new(), skip_me: None };
        while index < args.len() {
            let value = args.get(index + 1).ok_or(CommandError::Syntax)?;
            let word = args.at(index).to_ascii_lowercase();
            let (not, name) = match word.strip_prefix(b"not-") {
                Some(name) => (true, name),
                None => (false, word.as_slice()),
            };
            let filter = match name {
                b"id" => {
                    let mut ids = vec![id(value)?];
                    // More ids may follow. The next non-numeric argument starts another filter.
                    while let Some(more) = args.get(index + 2).filter(|word| parse_i64(word).is_some()) {
                        ids.push(id(more)?);
                        index += 1;
                    }
                    Filter::Ids(ids)
                }
                b"addr" => Filter::Address(value),
                b"laddr" => Filter::LocalAddress(value),
                b"ip" => Filter::Ip(value),
                b"user" => Filter::User(user(users, value)?),
                b"name" => Filter::Name(value),
                b"lib-name" => Filter::LibName(value),
                b"lib-ver" => Filter::LibVersion(value),
                b"capa" if value.iter().all(|letter| *letter == b'r') => Filter::Capabilities(value),
                b"flags" if value.iter().all(|letter| FLAGS.contains(letter)) => Filter::Flags(value),
                b"capa" | b"flags" => {
                    let filter = if not { word.to_ascii_uppercase() } else { b"provided".to_vec() };
                    let [name, filter, value] = [name, filter.as_slice(), value].map(<[u8]>::escape_ascii);
                    return Err(CommandError::text(format!(
                        "ERR Unknown {name} found in the {filter} filter: {value}"
                    )));
                }
                b"type" => Filter::Type(Type::named(value)?),
                b"maxage" => Filter::Age(seconds(value, "maxage")?),
                b"idle" => Filter::Idle(seconds(value, "idle")?),
                b"db" => {
                    let db = parse_i64(value).and_then(|db| usize::try_from(db).ok());
                    Filter::Db(db.ok_or(CommandError::text(
                        "ERR DB number should be between 0 and the number of databases",
                    ))?)
                }
                b"skipme" if !not => {
                    filters.skip_me = Some(match value.to_ascii_lowercase().as_slice() {
                        b"yes" => true,
                        b"no" => false,
                        _ => return Err(CommandError::Syntax),
                    });
                    index += 2;
                    continue;
                }
                _ => return Err(CommandError::Syntax),
            };
            filters.add(not, filter);
            index += 2;
        }
        Ok(filters)
    }

    /// Adds a filter. A later filter replaces an earlier one of the same kind, except that ids accumulate.
    fn add(&mut self, not: bool, filter: Filter<'a>) {
        let kind = std::mem::discriminant(&filter);
        let same =
            |known: &&mut (bool, Filter<'a>)| known.0 == not && std::mem::discriminant(&known.1) == kind;
        match (self.all.iter_mut().find(same), filter) {
            (Some((_, Filter::Ids(ids))), Filter::Ids(more)) => ids.extend(more),
            (Some(known), filter) => known.1 = filter,
            (None, filter) => self.all.push((not, filter)),
        }
    }

    fn fit(&self, server: &Server, client: &Client) -> bool {
        self.all.iter().all(|(not, filter)| filter.fits(server, client) != *not)
    }
}

impl Filter<'_> {
    fn fits(&self, server: &Server, client: &Client) -> bool {
        let since = |then: Instant| server.clock.instant.saturating_duration_since(then).as_secs();
        match self {
            Filter::Ids(ids) => ids.contains(&client.id),
            Filter::Address(address) => client.address().as_bytes() == *address,
            Filter::LocalAddress(address) => client.local_address().as_bytes() == *address,
            Filter::Ip(ip) => client.peer.ip().to_string().as_bytes() == *ip,
            Filter::User(name) => client.user_name().as_bytes() == *name,
            Filter::Name(name) => client.name.as_bytes() == *name,
            Filter::LibName(name) => client.lib_name.as_bytes() == *name,
            Filter::LibVersion(version) => client.lib_version.as_bytes() == *version,
            Filter::Capabilities(letters) => {
                letters.iter().all(|letter| client.capabilities().as_bytes().contains(letter))
            }
            Filter::Flags(letters) => {
                let flags = client.flags(is_dirty(server, client));
                letters.iter().all(|letter| flags.as_bytes().contains(letter))
            }
            Filter::Type(wanted) => wanted.is_of(client),
            Filter::Age(least) => since(client.since) >= *least,
            Filter::Idle(least) => since(client.active) >= *least,
            Filter::Db(db) => client.db == *db,
        }
    }
}

/// Returns the name if there is a user with this name.
fn user<'a>(users: &Users, name: &'a [u8]) -> Result<&'a [u8], CommandError> {
    let peers = [User::Operator, User::Replica];
    let found = peers.into_iter().any(|user| user.name().as_bytes() == name) || users.have(name);
    let unknown = || CommandError::text(format!("ERR No such user '{}'", String::from_utf8_lossy(name)));
    if found { Ok(name) } else { Err(unknown()) }
}

fn id(text: &[u8]) -> Result<u64, CommandError> {
    let id = u64::try_from(parse_i64(text).ok_or(CommandError::Syntax)?).ok().filter(|id| *id > 0);
    id.ok_or(CommandError::text("ERR client-id should be greater than 0"))
}

fn seconds(text: &[u8], name: &str) -> Result<u64, CommandError> {
    let number = parse_i64(text)
        .ok_or_else(|| CommandError::text(format!("ERR {name} is not an integer or out of range")))?;
    let number = u64::try_from(number).ok().filter(|number| *number > 0);
    number.ok_or_else(|| CommandError::text(format!("ERR {name} should be greater than 0")))
}
