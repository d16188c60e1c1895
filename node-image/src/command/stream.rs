//! `KV STREAM`: gives a backup reader the replication stream, marks and snapshots without registering it as a
//! replica. See [`kv_protocol::backup::stream`].

use std::time::Duration;

use kv_protocol::backup::stream::LONGEST_HOLD_MS;
use kv_protocol::control::NodeState;
use kv_protocol::shard::ClusterMap;
use kv_types::id::ClusterUid;
use serde::Serialize;

use crate::command::control::{shard_index, unsigned};
use crate::command::{Args, CommandError, CommandResult};
use crate::server::{ClientKey, Purpose, Refusal, Server};

pub(super) fn stream(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let own = server.routing.identity().ok_or(Refusal::Unmanaged)?.shard;
    let shard = if args.len() > 4 { shard_index(args, 4)? } else { own };
    server.routing.check_target(&ClusterUid(args.text(3)?.to_owned()), shard)?;
    let text = match (args.at(2).to_ascii_lowercase().as_slice(), args.len()) {
        (b"map", 4) => json(&map_for_reader(server)?)?,
        (b"read", 8) => {
            let (from, kept) = ((args.text(5)?, unsigned(args, 6)?), unsigned(args, 7)?);
            let head = server.stream_head(Purpose::Backup)?;
            let bytes = server.replication.reader.read(
                Purpose::Backup,
                (server.log.history(), &head),
                from,
                kept,
                server.clock.instant,
            );
            let head = json(&head)?;
            let mut reply = server.reply(key);
            reply.array(2);
            reply.bulk(&head);
            reply.bulk(&bytes);
            return Ok(());
        }
        (b"mark", 7) => {
            let hold = Duration::from_millis(unsigned(args, 6)?.min(LONGEST_HOLD_MS));
            json(&server.mark_stream(unsigned(args, 5)?, hold)?)?
        }
        (b"release", 6) => {
            let is_unchanged = server.release_mark(unsigned(args, 5)?);
            server.reply(key).integer(is_unchanged.into());
            return Ok(());
        }
        (b"snapshot", 5) => json(&server.begin_snapshot_for(Purpose::Backup, None)?)?,
        (b"next", 6) => {
            let (is_last, bytes) =
                server.replication.reader_snapshots.next_piece(args.text(5)?, server.clock.instant)?;
            let mut reply = server.reply(key);
            reply.array(2);
            reply.integer(is_last.into());
            reply.bulk(&bytes);
            return Ok(());
        }
        (b"cancel", 6) => {
            server.replication.reader_snapshots.cancel(&mut server.keyspace, args.text(5)?);
            server.reply(key).ok();
            return Ok(());
        }
        _ => return Err(CommandError::Syntax),
    };
    server.reply(key).bulk(&text);
    Ok(())
}

pub(super) fn json(value: &impl Serialize) -> Result<Vec<u8>, CommandError> {
    serde_json::to_vec(value).map_err(|error| CommandError::text(format!("ERR {error}")))
}

/// The cluster map, updated with the configuration that this master has accepted.
fn map_for_reader(server: &Server) -> Result<ClusterMap, Refusal> {
    let routing = &server.routing;
    let leads = routing.state() == NodeState::Master && !server.shard.consensus.lease.is_lapsed();
    let map = routing.map().filter(|_| leads).ok_or(Refusal::NotMaster)?;
    Ok(ClusterMap { shards: routing.shards().cloned().collect(), ..map.clone() })
}
