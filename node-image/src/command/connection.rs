//! Connection commands: PING, ECHO, AUTH, HELLO, SELECT, CLIENT, QUIT, RESET, READONLY, READWRITE.

use std::sync::Arc;

use kv_maintenance::Notifications;

use super::{Args, CommandError, CommandResult, clients, help, tracking};
use crate::acl::{Context, Reason, Refused};
use crate::config::Tunables;
use crate::resp::Protocol;
use crate::server::{Client, ClientKey, Clients, PauseReason, Replies, Server, ServerHandler, User};

kv_data::commands! { ServerHandler, Connection;
    // Neither `LOADING` nor `STALE`: a client that sends PING wants to know whether the data is available.
    "ping" -1 [FAST WHILE_SUBSCRIBED PLAIN] => ping, keys: None, acl: [CONNECTION], proxy: Local(Ping),
        summary: "Checks that the node responds.", usage: "[message]", since: "1.0.0", complexity: "O(1)",
        tips: "request_policy:all_shards response_policy:all_succeeded";
    "echo" 2 [FAST LOADING STALE PLAIN] => echo, keys: None, acl: [CONNECTION], proxy: Local(Echo),
        summary: "Replies with its argument.", usage: "message", since: "1.0.0", complexity: "O(1)";
    "auth" -2 [FAST LOADING STALE NO_AUTH PLAIN NOSCRIPT] => auth, keys: None, acl: [CONNECTION], proxy: Local(Auth),
        summary: "Authenticates the client with a password.", usage: "[username] password", since: "1.0.0",
        complexity: "O(N), where N is the number of passwords that the user has.",
        history: ["6.0.0" "Accepts a username."];
    "hello" -1 [FAST LOADING STALE NO_AUTH PLAIN NOSCRIPT] => hello, keys: None, acl: [CONNECTION], proxy: Local(Hello),
        summary: "Negotiates the protocol version.", usage: "[protover [AUTH username password] [SETNAME clientname]]",
        since: "6.0.0", complexity: "O(1)",
        history: ["6.2.0" "The protocol version is optional.",
            "8.1.0" "New field: availability_zone, if the node has one."];
    "select" 2 [FAST LOADING STALE PLAIN] => select, keys: None, scope: Databases(|_| vec![1]), acl: [CONNECTION],
        proxy: Local(Select),
        summary: "Switches to another database.", usage: "index", since: "1.0.0", complexity: "O(1)";
    "client" -2 [LOADING STALE PLAIN NOSCRIPT] => client, keys: None, acl: [], proxy: Local(Client),
        summary: "Inspects and manages connections.", usage: "", since: "2.4.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "client|caching" 3 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Controls whether the keys of the next command are tracked.", usage: "<YES | NO>", since: "6.0.0",
                complexity: "O(1)";
            "client|capa" -3 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Declares the client's capabilities.", usage: "capability...", since: "8.0.0",
                complexity: "O(N), where N is the number of arguments.";
            "client|getname" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Returns the connection's name.", usage: "", since: "2.6.9",
                complexity: "O(1)";
            "client|getredir" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Returns the ID of the client that receives invalidation messages.", usage: "", since: "6.0.0",
                complexity: "O(1)";
            "client|help" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "5.0.0", complexity: "O(1)";
            "client|id" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Returns the connection's unique ID.", usage: "",
                since: "5.0.0", complexity: "O(1)";
            "client|import-source" 3 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION],
                proxy: Local(Client),
                summary: "Controls whether the connection sees expired keys while import-mode is on.", usage: "<ON | OFF>",
                since: "8.1.0", complexity: "O(1)";
            "client|info" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Describes the connection.", usage: "", since: "6.2.0", complexity: "O(1)",
                tips: "nondeterministic_output";
            "client|kill" -3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Closes connections.",
                usage: "<ip:port | <[ID client-id...] | [TYPE <NORMAL | MASTER | PRIMARY | SLAVE | REPLICA | PUBSUB>] | [USER username] | [ADDR ip:port] | [LADDR ip:port] | [SKIPME <YES | NO>] | [MAXAGE maxage] | [NAME name] | [IDLE idle] | [FLAGS flags] | [LIB-NAME lib-name] | [LIB-VER lib-ver] | [DB db] | [IP ip] | [CAPA capa] | [NOT-CAPA not-capa] | [NOT-TYPE <NORMAL | MASTER | PRIMARY | SLAVE | REPLICA | PUBSUB>] | [NOT-ID not-client-id...] | [NOT-USER not-username] | [NOT-ADDR ip:port] | [NOT-LADDR ip:port] | [NOT-NAME not-name] | [NOT-FLAGS not-flags] | [NOT-LIB-NAME not-lib-name] | [NOT-LIB-VER not-lib-ver] | [NOT-DB not-db] | [NOT-IP not-ip]>...>",
                since: "2.4.0", complexity: "O(N), where N is the number of connections.",
                history: ["2.8.12" "Added filters, including ID.", "3.2.0" "TYPE can be master.",
                    "5.0.0" "TYPE replica means the same as slave.", "6.2.0" "New filter: LADDR.",
                    "8.0.0" "New filter: MAXAGE.", "8.0.0" "TYPE primary means the same as master.",
                    "8.1.0" "ID accepts multiple client IDs.",
                    "9.0.0" "New filters: NAME, IDLE, FLAGS, LIB-NAME, LIB-VER, DB, CAPA, IP, and the NOT- \
                         variants."];
            "client|list" -2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Describes the connections.",
                usage: "[TYPE <NORMAL | MASTER | REPLICA | PUBSUB>] [ID client-id...] [USER username] [ADDR ip:port] [LADDR ip:port] [SKIPME <YES | NO>] [MAXAGE maxage] [NAME name] [IDLE idle] [FLAGS flags] [LIB-NAME lib-name] [LIB-VER lib-ver] [DB db] [IP ip] [CAPA capa] [NOT-CAPA not-capa] [NOT-TYPE <NORMAL | MASTER | REPLICA | PUBSUB>] [NOT-ID not-client-id...] [NOT-USER not-username] [NOT-ADDR ip:port] [NOT-LADDR ip:port] [NOT-NAME not-name] [NOT-FLAGS not-flags] [NOT-LIB-NAME not-lib-name] [NOT-LIB-VER not-lib-ver] [NOT-DB not-db] [NOT-IP not-ip]",
                since: "2.4.0", complexity: "O(N), where N is the number of connections.", tips: "nondeterministic_output",
                history: ["2.8.12" "New field: id.", "5.0.0" "New filter: TYPE.", "6.0.0" "New field: user.",
                    "6.2.0" "New filter: ID. New fields: argv-mem, tot-mem, laddr and redir.",
                    "7.0.0" "New fields: resp, multi-mem, rbs and rbp.", "7.0.3" "New field: ssub.",
                    "8.0.0" "TYPE primary means the same as master.",
                    "8.1.0" "New filters: USER, ADDR, LADDR, SKIPME and MAXAGE.",
                    "9.0.0" "New filters: NAME, IDLE, FLAGS, LIB-NAME, LIB-VER, DB, CAPA, IP, and the NOT- \
                         variants."];
            "client|maint_notifications" -3 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION],
                proxy: Local(Client),
                summary: "Turns push messages about planned maintenance on or off.",
                usage: "<ON | OFF> [MOVING-ENDPOINT-TYPE type]", since: "7.2.0", complexity: "O(1)";
            "client|no-evict" 3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Controls whether the connection is exempt from client eviction.", usage: "<ON | OFF>",
                since: "7.0.0", complexity: "O(1)";
            "client|no-touch" 3 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Controls whether the connection's commands count as key accesses for LRU and LFU.",
                usage: "<ON | OFF>", since: "7.2.0", complexity: "O(1)";
            "client|pause" -3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Urgent(First),
                summary: "Pauses commands from all clients for a given time.", usage: "timeout [WRITE | ALL]",
                since: "3.0.0", complexity: "O(1)",
                history: ["6.2.0" "WRITE pauses only write commands."];
            "client|reply" 3 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Controls which commands on the connection get a reply.", usage: "<ON | OFF | SKIP>",
                since: "3.2.0", complexity: "O(1)";
            "client|setinfo" 4 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Sets the name or version of the client library.", usage: "<LIB-NAME libname | LIB-VER libver>",
                since: "7.2.0", complexity: "O(1)", tips: "request_policy:all_nodes response_policy:all_succeeded";
            "client|setname" 3 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Sets the connection's name.", usage: "connection-name", since: "2.6.9", complexity: "O(1)",
                tips: "request_policy:all_nodes response_policy:all_succeeded";
            "client|tracking" -3 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Turns invalidation messages for client-side caching on or off.",
                usage: "<ON | OFF> [REDIRECT client-id] [PREFIX prefix]... [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
                since: "6.0.0", complexity: "O(N * N) in the worst case, where N is the number of prefixes.";
            "client|trackinginfo" 2 [LOADING STALE PLAIN NOSCRIPT], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Returns the connection's key tracking settings.", usage: "", since: "6.2.0",
                complexity: "O(N), where N is the number of prefixes.";
            "client|unblock" -3 [ADMIN LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Local(Client),
                summary: "Unblocks another client.", usage: "client-id [TIMEOUT | ERROR]", since: "5.0.0",
                complexity: "O(N), where N is the number of connections.";
            "client|unpause" 2 [ADMIN LOADING STALE PLAIN], keys: None, acl: [CONNECTION], proxy: Urgent(First),
                summary: "Resumes clients paused by CLIENT PAUSE.", usage: "", since: "6.2.0",
                complexity: "O(N), where N is the number of connections.";
        };
    "quit" -1 [FAST LOADING STALE NO_AUTH WHILE_SUBSCRIBED PLAIN NOSCRIPT] => quit, keys: None, acl: [CONNECTION],
        proxy: Local(Quit),
        summary: "Disconnects the client.", usage: "", since: "1.0.0", complexity: "O(1)";
    "reset" 1 [FAST LOADING STALE NO_AUTH WHILE_SUBSCRIBED PLAIN NOSCRIPT] => reset, keys: None, acl: [CONNECTION],
        proxy: Local(Reset),
        summary: "Resets the connection's state.", usage: "", since: "6.2.0",
        complexity: "O(N), where N is the number of queued commands, watched keys and subscriptions.";
    "readonly" 1 [FAST LOADING STALE PLAIN] => |server, key, _| set_readonly(&mut server.clients, &server.tunables, key, true),
        keys: None, acl: [CONNECTION], proxy: Local(Preference),
        summary: "Lets this connection read from a replica without being redirected.", usage: "",
        since: "3.0.0", complexity: "O(1)";
    "readwrite" 1 [FAST LOADING STALE PLAIN] => |server, key, _| set_readonly(&mut server.clients, &server.tunables, key, false),
        keys: None, acl: [CONNECTION], proxy: Local(Preference),
        summary: "Cancels READONLY for this connection.", usage: "",
        since: "3.0.0", complexity: "O(1)";
}

fn ping(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    // This error tells a Sentinel that it must replace the master. Clusters do not use Sentinels.
    if !server.tunables.cluster_enabled
        && !server.routing.is_managed()
        && let Some(error) = server.storage.disk_error(&server.log, &server.tunables)
    {
        return Err(CommandError::text(format!("MISCONF {error}")));
    }
    let listens = |client: &Client| client.protocol == Protocol::Resp2 && client.is_subscriber();
    match args.get(1) {
        Some(_) if args.len() > 2 => return Err(CommandError::Arity("ping".into())),
        text if server.clients.get(key).is_some_and(listens) => {
            server.reply(key).strings(&[b"pong", text.unwrap_or_default()]);
        }
        Some(text) => server.reply(key).bulk(text),
        None => server.reply(key).simple("PONG"),
    }
    Ok(())
}

fn echo(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    server.reply(key).bulk(args.at(1));
    Ok(())
}

/// Compares two secrets in constant time, regardless of where they first differ.
fn same_secret(a: &[u8], b: &[u8]) -> bool {
    let differing = a.iter().zip(b).fold(0, |sum, (x, y)| sum | (x ^ y));
    differing == 0 && a.len() == b.len()
}

fn authenticate(
    server: &mut Server,
    key: ClientKey,
    command: &[u8],
    user: &[u8],
    password: &[u8],
) -> CommandResult {
    let control = server.config.control_password.as_deref().unwrap_or_default().as_bytes();
    let account = server.users.log_in(user, password).cloned();
    let is = |name: &str| user == name.as_bytes();
    let found = if account.is_some() {
        Some(User::Default)
    } else if control.is_empty() || !same_secret(control, password) {
        None
    } else if is(kv_protocol::control::USER) {
        Some(User::Operator)
    } else if is(kv_protocol::control::REPLICATION_USER) {
        Some(User::Replica)
    } else {
        None
    };
    server.audit_password(key, user, found);
    let Some(found) = found else {
        let context = if server.clients.is_executing(key) { Context::Transaction } else { Context::TopLevel };
        server.authorizer().log_refusal(key, Refused::new(Reason::Login, context, command, user));
        return Err(CommandError::text("WRONGPASS invalid username-password pair or user is disabled."));
    };
    if let Some(client) = server.clients.get_mut(key) {
        client.user = found;
        client.account = account.or(client.account.take());
    }
    Ok(())
}

fn auth(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    match args.len() {
        2 if server.users.are_open() => {
            return Err(CommandError::text(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
            ));
        }
        2 => authenticate(server, key, args.at(0), b"default", args.at(1))?,
        3 => authenticate(server, key, args.at(0), args.at(1), args.at(2))?,
        _ => return Err(CommandError::Syntax),
    }
    server.reply(key).ok();
    Ok(())
}

fn hello(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let protocol = match args.get(1) {
        None => None,
        Some(b"2") => Some(Protocol::Resp2),
        Some(b"3") => Some(Protocol::Resp3),
        Some(other) if crate::resp::parse_i64(other).is_none() => {
            return Err(CommandError::text("ERR Protocol version is not an integer or out of range"));
        }
        Some(_) => return Err(CommandError::text("NOPROTO unsupported protocol version")),
    };
    let (mut login, mut name, mut is_proxy) = (None, None, false);
    let (mut listens_elsewhere, mut proxy_map) = (None, None);
    let (mut index, mut crosses_slots) = (2, false);
    while index < args.len() {
        if args.is(index, "auth") && index + 2 < args.len() {
            login = Some((args.at(index + 1), args.at(index + 2)));
            index += 3;
        } else if args.is(index, "setname") && index + 1 < args.len() {
            name = Some(client_name(args.at(index + 1))?);
            index += 2;
        } else if args.is(index, "crossslot") {
            crosses_slots = true;
            index += 1;
        } else if args.is(index, "proxy") {
            is_proxy = true;
            index += 1;
        } else if is_proxy && args.is(index, "slots") && index + 1 < args.len() {
            proxy_map = Some(server.routing.check_proxy_map(args.at(index + 1)));
            index += 2;
        } else if args.is(index, "messages") && (args.is(index + 1, "yes") || args.is(index + 1, "no")) {
            listens_elsewhere = Some(args.is(index + 1, "no"));
            index += 2;
        } else {
            let option = String::from_utf8_lossy(args.at(index)).into_owned();
            return Err(CommandError::text(format!("ERR Syntax error in HELLO option '{option}'")));
        }
    }
    if let Some((user, password)) = login {
        authenticate(server, key, args.at(0), user, password)?;
    }
    let Some(client) = server.clients.get_mut(key) else { return Ok(()) };
    if client.user == User::Nobody {
        return Err(CommandError::text(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
        ));
    }
    client.protocol = protocol.unwrap_or(client.protocol);
    client.crosses_slots |= crosses_slots && server.routing.is_managed();
    // The proxy identifies itself through HELLO because every user is allowed to run it.
    client.is_proxy |= is_proxy;
    client.proxy_map = proxy_map.unwrap_or_default();
    client.listens_elsewhere = listens_elsewhere.unwrap_or(client.listens_elsewhere);
    client.follows_redirects |= is_proxy && server.tunables.cluster_enabled;
    if let Some(name) = name {
        client.name = name;
    }
    let (proto, id) = (if client.protocol == Protocol::Resp3 { 3 } else { 2 }, client.id);
    let role = if server.replication.link().is_some() { "replica" } else { "master" };
    let fields: &[_] = match server.tunables.cluster_enabled {
        _ if client.sentinel => &[("mode", "sentinel")],
        true => &[("mode", "cluster"), ("role", role)],
        false => &[("mode", "standalone"), ("role", role)],
    };
    let zone = server.config.settings.text(kv_types::directive::AVAILABILITY_ZONE).to_owned();
    let mut reply = server.reply(key);
    reply.map(5 + fields.len() + usize::from(!zone.is_empty()));
    reply.field("server").bulk(b"redis");
    reply.field("version").bulk(kv_types::REDIS_VERSION.as_bytes());
    reply.field("proto").integer(proto);
    reply.field("id").unsigned(id);
    for (field, text) in fields {
        reply.field(field).bulk(text.as_bytes());
    }
    reply.field("modules").array(0);
    if !zone.is_empty() {
        reply.field("availability_zone").bulk(zone.as_bytes());
    }
    Ok(())
}

fn select(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let db = args.integer(1)?;
    let is_one_server = || {
        server
            .clients
            .get(key)
            .is_some_and(|client| server.routing.is_one_server_for(&server.shard.moves, client))
    };
    if server.settings.is_cluster_without_databases() && db != 0 && !is_one_server() {
        return Err(CommandError::text("ERR SELECT is not allowed in cluster mode"));
    }
    let db = usize::try_from(db)
        .ok()
        .filter(|db| *db < server.settings.databases)
        .ok_or(CommandError::text("ERR DB index is out of range"))?;
    if let Some(client) = server.clients.get_mut(key) {
        client.db = db;
    }
    server.reply(key).ok();
    Ok(())
}

fn quit(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    server.reply(key).ok();
    if let Some(client) = server.clients.get_mut(key) {
        client.closing = true;
    }
    Ok(())
}

fn reset(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    server.end_session(key);
    let user = if server.users.are_open() { User::Default } else { User::Nobody };
    if let Some(client) = server.clients.get_mut(key) {
        client.user = user;
        client.account = Some(Arc::clone(server.users.default_user()));
        client.db = 0;
        client.crosses_slots = false;
        client.protocol = Protocol::Resp2;
        client.readonly = false;
        (client.knows_cluster, client.is_proxy, client.listens_elsewhere) = (false, false, false);
        (client.no_evict, client.no_touch, client.import_source) = (false, false, false);
        client.notifications = Notifications::default();
        client.replies = Replies::Sent;
        client.name.clear();
    }
    server.reply(key).simple("RESET");
    Ok(())
}

fn set_readonly(clients: &mut Clients, tunables: &Tunables, key: ClientKey, readonly: bool) -> CommandResult {
    if let Some(client) = clients.get_mut(key) {
        client.readonly = readonly;
        // A client that follows redirects also sends this command to standalone replicas.
        client.knows_cluster |= !client.follows_redirects;
    }
    clients.reply(tunables, key).ok();
    Ok(())
}

fn client_name(name: &[u8]) -> Result<String, CommandError> {
    let printable = name.iter().all(|b| (b'!'..=b'~').contains(b));
    match String::from_utf8(name.to_vec()) {
        Ok(name) if printable && name.len() <= 1024 => Ok(name),
        _ => {
            Err(CommandError::text("ERR Client names cannot contain spaces, newlines or special characters."))
        }
    }
}

fn client(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let subcommand = args.at(1).to_ascii_lowercase();
    let arity = |fits: bool| {
        let name = format!("client|{}", String::from_utf8_lossy(&subcommand));
        if fits { Ok(()) } else { Err(CommandError::Arity(name)) }
    };
    let sentinel = server.clients.get(key).is_some_and(|client| client.sentinel);
    match subcommand.as_slice() {
        b"pause" | b"unpause" | b"unblock" if sentinel => {
            return Err(CommandError::text("ERR only clients on the data port can be paused or unblocked"));
        }
        b"id" => {
            arity(args.len() == 2)?;
            let id = server.clients.get(key).map_or(0, |client| client.id);
            server.reply(key).unsigned(id);
        }
        b"getname" => {
            arity(args.len() == 2)?;
            let name =
                server.clients.get(key).map(|client| client.name.clone()).filter(|name| !name.is_empty());
            server.reply(key).bulk_or_nil(name.as_deref().map(str::as_bytes));
        }
        b"setname" => {
            arity(args.len() == 3)?;
            let name = client_name(args.at(2))?;
            if let Some(client) = server.clients.get_mut(key) {
                client.name = name;
            }
            server.reply(key).ok();
        }
        b"capa" => {
            // Unknown capabilities are ignored for compatibility with newer clients.
            let redirect = (2..args.len()).any(|index| args.is(index, "redirect"));
            if let Some(client) = server.clients.get_mut(key) {
                client.follows_redirects |= redirect;
            }
            server.reply(key).ok();
        }
        b"maint_notifications" if offers_notifications(server, key) => {
            set_notifications(&mut server.clients, &server.tunables, key, args)?;
        }
        b"setinfo" => {
            arity(args.len() == 4)?;
            set_info(server, key, args)?;
        }
        b"info" => {
            arity(args.len() == 2)?;
            clients::info(server, key);
        }
        b"list" => clients::list(server, key, args)?,
        b"tracking" => tracking::tracking(server, key, args)?,
        b"caching" => tracking::caching(&mut server.clients, &server.tunables, key, args)?,
        b"getredir" => tracking::redirection(&mut server.clients, &server.tunables, key),
        b"trackinginfo" => tracking::info(server, key),
        b"kill" => {
            arity(args.len() >= 3)?;
            clients::kill(server, key, args)?;
        }
        b"pause" => {
            arity(args.len() == 3 || args.len() == 4)?;
            clients::pause(
                &mut server.clients.reply(&server.tunables, key),
                &mut server.pauses,
                server.clock,
                args,
            )?;
        }
        b"unpause" => {
            arity(args.len() == 2)?;
            server.resume(PauseReason::Client);
            server.reply(key).ok();
        }
        b"reply" => {
            arity(args.len() == 3)?;
            clients::replies(&mut server.clients, &server.tunables, key, args)?;
        }
        b"unblock" => {
            arity(args.len() == 3 || args.len() == 4)?;
            clients::unblock(server, key, args)?;
        }
        b"help" => help::reply(&mut server.reply(key), args.len(), help::CLIENT)?,
        b"no-evict" | b"no-touch" | b"import-source" => {
            arity(args.len() == 3)?;
            if subcommand == b"import-source" && !server.tunables.data.imports && !args.is(2, "off") {
                return Err(CommandError::text("ERR Server is not in import mode"));
            }
            if !args.is(2, "on") && !args.is(2, "off") {
                return Err(CommandError::Syntax);
            }
            let on = args.is(2, "on");
            if let Some(client) = server.clients.get_mut(key) {
                match subcommand.as_slice() {
                    b"no-evict" => client.no_evict = on,
                    b"no-touch" => client.no_touch = on,
                    _ => client.import_source = on,
                }
            }
            server.reply(key).ok();
        }
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}

/// Whether `CLIENT MAINT_NOTIFICATIONS` exists for this client. Libraries turn the feature off if the subcommand is unknown.
/// A proxy may always send it, because its links outlive a change of the directive.
fn offers_notifications(server: &Server, key: ClientKey) -> bool {
    server.config.settings.bool(kv_maintenance::DIRECTIVE)
        || server.clients.get(key).is_some_and(|client| client.is_proxy)
}

fn set_notifications(
    clients: &mut Clients,
    tunables: &Tunables,
    key: ClientKey,
    args: Args<'_>,
) -> CommandResult {
    let Some(client) = clients.get_mut(key) else { return Ok(()) };
    let outcome = client.notifications.configure(args.from(2), client.protocol == Protocol::Resp3);
    outcome.map_err(|error| CommandError::text(error.to_string()))?;
    clients.reply(tunables, key).ok();
    Ok(())
}

fn set_info(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let value = client_name(args.at(3)).map_err(|_| {
        let option = String::from_utf8_lossy(args.at(2)).into_owned();
        CommandError::text(format!("ERR {option} cannot contain spaces, newlines or special characters."))
    })?;
    let Some(client) = server.clients.get_mut(key) else { return Ok(()) };
    if args.is(2, "lib-name") {
        client.lib_name = value;
        server.hold_if_relocating(key);
    } else if args.is(2, "lib-ver") {
        client.lib_version = value;
    } else {
        let option = String::from_utf8_lossy(args.at(2)).into_owned();
        return Err(CommandError::text(format!("ERR Unrecognized option '{option}'")));
    }
    server.clients.reply(&server.tunables, key).ok();
    Ok(())
}
