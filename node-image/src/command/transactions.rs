//! Transactions: MULTI, EXEC, DISCARD, WATCH, UNWATCH.

use super::{Args, CommandError, CommandResult};
use crate::server::{ClientKey, Server, ServerHandler};

kv_data::commands! { ServerHandler, Transactions;
    "multi" 1 [FAST LOADING STALE PLAIN NOSCRIPT] => |server, key, _| server.clients.multi(&server.tunables, key),
        keys: None, acl: [TRANSACTION], proxy: Local(Multi),
        summary: "Begins a transaction, queuing commands until EXEC.", usage: "", since: "1.2.0", complexity: "O(1)";
    "exec" 1 [LOADING STALE BRIEF PLAIN NOSCRIPT] => |server, key, _| server.exec(key),
        keys: None, acl: [TRANSACTION], proxy: Local(Exec),
        summary: "Executes the transaction's queued commands atomically.", usage: "", since: "1.2.0",
        complexity: "Depends on the queued commands.";
    "discard" 1 [FAST LOADING STALE PLAIN NOSCRIPT] => discard, keys: None, acl: [TRANSACTION], proxy: Local(Discard),
        summary: "Aborts the transaction and discards its queued commands.", usage: "", since: "2.0.0",
        complexity: "O(N), where N is the number of queued commands, watched keys and subscriptions.";
    "watch" -2 [FAST LOADING STALE PLAIN NOSCRIPT] => watch, keys: ALL [Metadata(RO)], acl: [TRANSACTION],
        proxy: Local(Watch),
        summary: "Watches keys, so that the next transaction aborts if any of them is modified.", usage: "key...",
        since: "2.2.0", complexity: "O(N), where N is the number of arguments.";
    "unwatch" 1 [FAST LOADING STALE PLAIN NOSCRIPT] => unwatch, keys: None, acl: [TRANSACTION], proxy: Local(Unwatch),
        summary: "Cancels WATCH for all keys.", usage: "", since: "2.2.0",
        complexity: "O(N), where N is the number of queued commands, watched keys and subscriptions.";
}

fn discard(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    if !server.clients.discard(&mut server.keyspace, key) {
        return Err(CommandError::text("ERR DISCARD without MULTI"));
    }
    server.reply(key).ok();
    Ok(())
}

fn watch(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    server.clients.watch(&mut server.keyspace, &server.tunables, key, args.from(1), server.clock)?;
    server.reply(key).ok();
    Ok(())
}

fn unwatch(server: &mut Server, key: ClientKey, _: Args<'_>) -> CommandResult {
    server.clients.unwatch(&mut server.keyspace, key);
    server.reply(key).ok();
    Ok(())
}
