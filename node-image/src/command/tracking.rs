//! Client-side caching: CLIENT TRACKING, CACHING, GETREDIR and TRACKINGINFO.

use super::{Args, CommandError, CommandResult};
use crate::config::Tunables;
use crate::server::tracking::{Mode, Tracker, Wishes};
use crate::server::{Client, ClientKey, Clients, Server};

/// `CLIENT TRACKING ON | OFF [REDIRECT id] [PREFIX prefix]... [BCAST] [OPTIN] [OPTOUT] [NOLOOP]`
pub(super) fn tracking(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let mut options = Wishes::default();
    let (mut broadcast, mut opt_in, mut opt_out) = (false, false, false);
    let mut index = 3;
    while index < args.len() {
        match (args.at(index).to_ascii_lowercase().as_slice(), args.get(index + 1)) {
            (b"redirect", Some(_)) if options.redirect.is_some() => {
                return Err(CommandError::text("ERR A client can only redirect to a single other client"));
            }
            (b"redirect", Some(_)) => {
                index += 1;
                options.redirect = Some(receiver(server, args.integer(index)?)?);
            }
            (b"prefix", Some(prefix)) => {
                index += 1;
                options.prefixes.push(prefix);
            }
            (b"bcast", _) => broadcast = true,
            (b"optin", _) => opt_in = true,
            (b"optout", _) => opt_out = true,
            (b"noloop", _) => options.no_loop = true,
            _ => return Err(CommandError::Syntax),
        }
        index += 1;
    }
    if args.is(2, "off") {
        server.tracking.disable(&mut server.clients, &mut server.keyspace, key);
    } else if !args.is(2, "on") {
        return Err(CommandError::Syntax);
    } else if !server.clients.get(key).is_some_and(Client::takes_invalidations) {
        return Err(CommandError::text("ERR only clients on the data port can track keys"));
    } else if !broadcast && !options.prefixes.is_empty() {
        return Err(CommandError::text("ERR PREFIX option requires BCAST mode to be enabled"));
    } else {
        options.mode = mode(tracker(server, key).map(|tracker| tracker.mode), broadcast, opt_in, opt_out)?;
        server.begin_tracking(key, &options)?;
    }
    server.reply(key).ok();
    Ok(())
}

fn tracker(server: &Server, key: ClientKey) -> Option<&Tracker> {
    server.clients.get(key)?.tracker()
}

/// Looks up the `REDIRECT` target.
fn receiver(server: &Server, id: i64) -> Result<(u64, ClientKey), CommandError> {
    let is = |client: &Client| u64::try_from(id) == Ok(client.id) && client.takes_invalidations();
    let found = server.clients.iter().find(|(_, client)| is(client)).map(|(key, client)| (client.id, key));
    found.ok_or(CommandError::text("ERR The client ID you want redirect to does not exist"))
}

/// Returns the tracking mode that the options select. `before` is the client's current mode.
fn mode(before: Option<Mode>, broadcast: bool, opt_in: bool, opt_out: bool) -> Result<Mode, CommandError> {
    let switch = |what: &str| {
        CommandError::text(format!(
            "ERR You can't switch {what} before disabling tracking for this client, and then re-enabling it with a different mode."
        ))
    };
    if before.is_some_and(|before| (before == Mode::Broadcast) != broadcast) {
        return Err(switch("BCAST mode on/off"));
    }
    match (broadcast, opt_in, opt_out) {
        (true, false, false) => Ok(Mode::Broadcast),
        (true, ..) => Err(CommandError::text("ERR OPTIN and OPTOUT are not compatible with BCAST")),
        (_, true, true) => Err(CommandError::text("ERR You can't specify both OPTIN mode and OPTOUT mode")),
        (_, true, _) if before != Some(Mode::OptOut) => Ok(Mode::OptIn),
        (_, _, true) if before != Some(Mode::OptIn) => Ok(Mode::OptOut),
        (_, false, false) => Ok(Mode::Reads),
        _ => Err(switch("OPTIN/OPTOUT mode")),
    }
}

/// `CLIENT CACHING YES | NO`
pub(super) fn caching(
    clients: &mut Clients,
    tunables: &Tunables,
    key: ClientKey,
    args: Args<'_>,
) -> CommandResult {
    let in_transaction = clients.is_executing(key);
    let tracker = clients.get_mut(key).and_then(Client::tracker_mut).ok_or(CommandError::text(
        "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
    ))?;
    let (needed, word, name) = match args.at(2).to_ascii_lowercase().as_slice() {
        b"yes" => (Mode::OptIn, "YES", "OPTIN"),
        b"no" => (Mode::OptOut, "NO", "OPTOUT"),
        _ => return Err(CommandError::Syntax),
    };
    if tracker.mode != needed {
        let text =
            format!("ERR CLIENT CACHING {word} is only valid when tracking is enabled in {name} mode.");
        return Err(CommandError::text(text));
    }
    tracker.make_exception(in_transaction);
    clients.reply(tunables, key).ok();
    Ok(())
}

/// `CLIENT GETREDIR`
pub(super) fn redirection(clients: &mut Clients, tunables: &Tunables, key: ClientKey) {
    let id = clients.get(key).map_or(-1, Client::redirection);
    clients.reply(tunables, key).integer(id);
}

/// `CLIENT TRACKINGINFO`
pub(super) fn info(server: &mut Server, key: ClientKey) {
    let id = server.clients.get(key).map_or(-1, Client::redirection);
    let tracker = tracker(server, key);
    let flags = tracker.map_or(vec!["off"], flags);
    let prefixes: Vec<Vec<u8>> = tracker.into_iter().flat_map(Tracker::prefixes).map(Vec::from).collect();
    let mut reply = server.reply(key);
    reply.map(3);
    reply.field("flags").string_set(&flags);
    reply.field("redirect").integer(id);
    reply.field("prefixes").strings(&prefixes);
}

fn flags(tracker: &Tracker) -> Vec<&'static str> {
    let is = |mode| tracker.mode == mode;
    let flags = [
        ("on", true),
        ("bcast", is(Mode::Broadcast)),
        ("optin", is(Mode::OptIn)),
        ("caching-yes", is(Mode::OptIn) && tracker.has_exception()),
        ("optout", is(Mode::OptOut)),
        ("caching-no", is(Mode::OptOut) && tracker.has_exception()),
        ("noloop", tracker.no_loop),
        ("broken_redirect", tracker.is_broken),
    ];
    flags.into_iter().filter(|(_, holds)| *holds).map(|(flag, _)| flag).collect()
}
