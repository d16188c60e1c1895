//! The internal CRDT command, which carries updates in the replication stream of an active-active shard.

use super::{Args, CommandError, CommandResult, Ctx, DataHandler};

crate::commands! { DataHandler, Server;
    "crdt" 3 [WRITE ADMIN] => crdt, keys: FIRST [Value(RW UPDATE)], acl: [], proxy: Refuse(OneNode),
        merge: Never("only masters send it"),
        summary: "An internal command that an active-active master uses to replicate a change.", usage: "key update",
        since: "7.2.0", complexity: "O(N), where N is the size of the change in bytes.";
}

fn crdt(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    if !ctx.settings.obeys {
        return Err(CommandError::text("ERR CRDT is an internal command, which only masters send"));
    }
    crate::active::apply(ctx, args.at(1), args.at(2))
}
