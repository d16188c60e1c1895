//! `KVFAULT`: inflicts the faults of a game day. Unlike `KV`, ordinary clients can use it, if they have the permission for it.

use std::time::Duration;

use super::{Args, CommandError, CommandResult};
use crate::server::{ClientKey, Server, ServerHandler};

kv_data::commands! { ServerHandler, Server;
    "kvfault" -2 [ADMIN STALE NO_MULTI PLAIN] => fault, keys: None, acl: [], proxy: Forward,
        summary: "Inflicts a fault on this node, for game days.", usage: "", since: "7.2.0", complexity: "O(1)";
}

fn fault(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if !server.tunables.game_days {
        return Err(CommandError::text(
            "ERR game days are not allowed here; the KvCluster allows them by spec.failover.gameDays: Allowed",
        ));
    }
    match (args.at(1).to_ascii_lowercase().as_slice(), args.len()) {
        (b"kill", 2) => server.crash(),
        (b"freeze", 3) => server.freeze(time(args)?),
        (b"isolate", 3) => server.isolate(time(args)?),
        _ => {
            return Err(CommandError::text(
                "ERR try KVFAULT KILL | FREEZE milliseconds | ISOLATE milliseconds",
            ));
        }
    }
    server.reply(key).ok();
    Ok(())
}

fn time(args: Args<'_>) -> Result<Duration, CommandError> {
    u64::try_from(args.integer(2)?).map(Duration::from_millis).map_err(|_| CommandError::NotInteger)
}
