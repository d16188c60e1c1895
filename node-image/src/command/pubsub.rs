//! Pub/Sub commands: SUBSCRIBE, PSUBSCRIBE, SSUBSCRIBE, the matching unsubscribe commands, PUBLISH, SPUBLISH,
//! PUBSUB.

use super::glob::glob_match;
use super::{Args, CommandError, CommandResult, help};
use crate::resp::Reply;
use crate::server::{ClientKey, PubSub, Scope, Server, ServerHandler};

kv_data::commands! { ServerHandler, PubSub;
    "subscribe" -2 [LOADING STALE PUBSUB WHILE_SUBSCRIBED PLAIN NOSCRIPT] =>
        |server, key, args| server.registrar().subscribe(key, Scope::Channel, args.from(1)),
        keys: None, scope: Channels, acl: [], proxy: Local(Subscribe),
        summary: "Subscribes to channels by name.", usage: "channel...", since: "2.0.0",
        complexity: "O(N), where N is the number of arguments.";
    "unsubscribe" -1 [LOADING STALE PUBSUB WHILE_SUBSCRIBED PLAIN NOSCRIPT] =>
        |server, key, args| unsubscribe(server, key, args, Scope::Channel),
        keys: None, acl: [], proxy: Local(Unsubscribe),
        summary: "Unsubscribes from channels.", usage: "[channel...]", since: "2.0.0",
        complexity: "O(N), where N is the number of channels or patterns.";
    "psubscribe" -2 [LOADING STALE PUBSUB WHILE_SUBSCRIBED PLAIN NOSCRIPT] =>
        |server, key, args| server.registrar().subscribe(key, Scope::Pattern, args.from(1)),
        keys: None, scope: ChannelPatterns, acl: [], proxy: Local(Subscribe),
        summary: "Subscribes to channels by glob pattern.", usage: "pattern...",
        since: "2.0.0", complexity: "O(N), where N is the number of arguments.";
    "punsubscribe" -1 [LOADING STALE PUBSUB WHILE_SUBSCRIBED PLAIN NOSCRIPT] =>
        |server, key, args| unsubscribe(server, key, args, Scope::Pattern),
        keys: None, acl: [], proxy: Local(Unsubscribe),
        summary: "Unsubscribes from channel patterns.",
        usage: "[pattern...]", since: "2.0.0", complexity: "O(N), where N is the number of channels or patterns.";
    "ssubscribe" -2 [LOADING STALE PUBSUB WHILE_SUBSCRIBED PLAIN NOSCRIPT] =>
        |server, key, args| server.registrar().subscribe(key, Scope::Shard, args.from(1)),
        keys: ALL [Slot(NOT_KEY)], scope: Channels, acl: [], proxy: Local(Subscribe),
        summary: "Subscribes to shard channels.", usage: "shardchannel...", since: "7.0.0",
        complexity: "O(N), where N is the number of arguments.";
    "sunsubscribe" -1 [LOADING STALE PUBSUB WHILE_SUBSCRIBED PLAIN NOSCRIPT] =>
        |server, key, args| unsubscribe(server, key, args, Scope::Shard),
        keys: ALL [Slot(NOT_KEY)], acl: [], proxy: Local(Unsubscribe),
        summary: "Unsubscribes from shard channels.", usage: "[shardchannel...]", since: "7.0.0",
        complexity: "O(N), where N is the number of channels or patterns.";
    "publish" 3 [FAST LOADING STALE PUBSUB MAY_REPLICATE PLAIN] =>
        |server, key, args| publish(server, key, args, Scope::Channel),
        keys: None, scope: Channel, acl: [], proxy: Publish,
        summary: "Publishes a message to a channel's subscribers.", usage: "channel message", since: "2.0.0",
        complexity: "O(N + P), where N is the number of subscribers to the channel and P is the number of subscribed patterns.";
    "spublish" 3 [FAST LOADING STALE PUBSUB MAY_REPLICATE PLAIN] =>
        |server, key, args| publish(server, key, args, Scope::Shard),
        keys: FIRST [Slot(NOT_KEY)], scope: Channel, acl: [], proxy: Publish,
        summary: "Publishes a message to a shard channel's subscribers.", usage: "shardchannel message", since: "7.0.0",
        complexity: "O(N), where N is the number of subscribers to the channel.";
    "pubsub" -2 [LOADING STALE PLAIN] => pubsub, keys: None, acl: [], proxy: Forward,
        summary: "Inspects channels and subscriptions.", usage: "", since: "2.8.0",
        complexity: "Depends on the subcommand.",
        subcommands: {
            "pubsub|channels" -2 [PUBSUB LOADING STALE PLAIN], keys: None, acl: [], proxy: AtMaster,
                summary: "Returns the channels that have subscribers.", usage: "[pattern]", since: "2.8.0",
                complexity: "O(N), where N is the number of channels or patterns.";
            "pubsub|help" 2 [LOADING STALE PLAIN], keys: None, acl: [], proxy: Forward,
                summary: "Lists the subcommands.", usage: "", since: "6.2.0", complexity: "O(1)";
            "pubsub|numpat" 2 [PUBSUB LOADING STALE PLAIN], keys: None, acl: [], proxy: AtMaster,
                summary: "Returns the number of patterns that have subscribers.", usage: "", since: "2.8.0",
                complexity: "O(1)";
            "pubsub|numsub" -2 [PUBSUB LOADING STALE PLAIN], keys: None, acl: [], proxy: AtMaster,
                summary: "Returns the number of subscribers for each channel.", usage: "[channel...]", since: "2.8.0",
                complexity: "O(N), where N is the number of arguments.";
            "pubsub|shardchannels" -2 [PUBSUB LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(Concat),
                summary: "Returns the shard channels that have subscribers.", usage: "[pattern]", since: "7.0.0",
                complexity: "O(N), where N is the number of channels or patterns.";
            "pubsub|shardnumsub" -2 [PUBSUB LOADING STALE PLAIN], keys: None, acl: [], proxy: Masters(SumPairs),
                summary: "Returns the number of subscribers for each shard channel.", usage: "[shardchannel...]",
                since: "7.0.0", complexity: "O(N), where N is the number of arguments.";
        };
}

fn unsubscribe(server: &mut Server, key: ClientKey, args: Args<'_>, scope: Scope) -> CommandResult {
    server.registrar().unsubscribe(key, scope, args.from(1));
    Ok(())
}

fn publish(server: &mut Server, key: ClientKey, args: Args<'_>, scope: Scope) -> CommandResult {
    server.pubsub.check_memory(scope, args.at(1), args.at(2))?;
    server.publish_for(key, scope, args.at(1), args.at(2));
    Ok(())
}

fn pubsub(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let subcommand = args.at(1).to_ascii_lowercase();
    match (subcommand.as_slice(), args.len()) {
        (b"channels", 2 | 3) => channels(
            &mut server.clients.reply(&server.tunables, key),
            &server.pubsub,
            Scope::Channel,
            args.get(2),
        ),
        (b"shardchannels", 2 | 3) => channels(
            &mut server.clients.reply(&server.tunables, key),
            &server.pubsub,
            Scope::Shard,
            args.get(2),
        ),
        (b"numsub", _) => numbers(
            &mut server.clients.reply(&server.tunables, key),
            &server.pubsub,
            Scope::Channel,
            args.from(2),
        ),
        (b"shardnumsub", _) => numbers(
            &mut server.clients.reply(&server.tunables, key),
            &server.pubsub,
            Scope::Shard,
            args.from(2),
        ),
        (b"help", count) => help::reply(&mut server.reply(key), count, help::PUBSUB)?,
        (b"numpat", 2) => {
            let count = server.pubsub.of(Scope::Pattern).len();
            server.reply(key).count(count);
        }
        (b"numpat", _) => return Err(CommandError::Arity("pubsub|numpat".into())),
        (b"channels" | b"shardchannels", _) => return Err(help::malformed("PUBSUB", args.at(1))),
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}

fn channels(reply: &mut Reply<'_>, pubsub: &PubSub, scope: Scope, pattern: Option<&[u8]>) {
    let fits = |name: &[u8]| pattern.is_none_or(|pattern| glob_match(pattern, name));
    let found: Vec<_> = pubsub.of(scope).keys().filter(|name| fits(name)).cloned().collect();
    reply.strings(&found);
}

fn numbers(reply: &mut Reply<'_>, pubsub: &PubSub, scope: Scope, names: &[&[u8]]) {
    let subscribers = pubsub.of(scope);
    let counts: Vec<_> =
        names.iter().map(|name| subscribers.get(*name).map_or(0, |keys| keys.len())).collect();
    reply.array(names.len() * 2);
    for (name, count) in names.iter().zip(counts) {
        reply.bulk(name);
        reply.count(count);
    }
}
