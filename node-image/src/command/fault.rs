//! `KVFAULT`: fault injection for game days. Unlike `KV`, it is available to ordinary clients that have the
//! permission.

use std::time::Duration;

use super::{Args, CommandError, CommandResult};
use crate::server::gate::fault::{crash, freeze};
use crate::server::{ClientKey, Server, ServerHandler};

kv_data::commands! { ServerHandler, Server;
    "kvfault" -2 [ADMIN STALE NO_MULTI PLAIN] => fault, keys: None, acl: [], proxy: Forward,
        summary: "Injects a fault into this node, for game days.", usage: "", since: "7.2.0", complexity: "O(1)";
}

fn fault(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if !server.tunables.game_days {
        return Err(CommandError::text(
            "ERR game days are not allowed here; to allow them, set spec.failover.gameDays: Allowed in \
             the KvCluster",
        ));
    }
    match (args.at(1).to_ascii_lowercase().as_slice(), args.len()) {
        (b"kill", 2) => crash(),
        (b"freeze", 3) => freeze(time(args)?),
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
