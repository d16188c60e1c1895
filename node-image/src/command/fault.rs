//! `KVFAULT`: fault injection for game days. Unlike `KV`, it is available to ordinary clients that have the
//! permission.

use std::time::Duration;

use super::{Args, CommandError, CommandResult};
use crate::server::gate::fault::{Impairment, crash, freeze};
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
        (b"noaccept", 3) => impair(server, Impairment::NoAccept, args)?,
        (b"slow", 3) => impair(server, Impairment::Slow, args)?,
        (b"disk", 3) => impair(server, Impairment::Disk, args)?,
        (b"stall", 3) => impair(server, Impairment::Stall, args)?,
        _ => {
            return Err(CommandError::text(
                "ERR try KVFAULT KILL, or KVFAULT FREEZE | ISOLATE | NOACCEPT | SLOW | DISK | STALL milliseconds",
            ));
        }
    }
    server.reply(key).ok();
    Ok(())
}

fn impair(server: &mut Server, how: Impairment, args: Args<'_>) -> CommandResult {
    server.impair(how, time(args)?).map_err(|error| CommandError::text(format!("ERR {error}")))
}

fn time(args: Args<'_>) -> Result<Duration, CommandError> {
    u64::try_from(args.integer(2)?).map(Duration::from_millis).map_err(|_| CommandError::NotInteger)
}
