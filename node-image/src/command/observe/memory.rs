//! MEMORY: reports memory usage.

use std::fmt::Write as _;

use crate::command::{Args, CommandError, CommandResult, help};
use crate::keyspace::At;

use crate::server::{ClientKey, Memory, Server};

/// Per-key overhead in bytes, beyond the name and value: length fields and a share of the page's free space.
const KEY_OVERHEAD: usize = 16;

pub(super) fn memory(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    match args.at(1).to_ascii_lowercase().as_slice() {
        b"usage" => usage(server, key, args)?,
        b"stats" => stats(server, key),
        b"doctor" => {
            let text = doctor(&Memory::of(server));
            server.reply(key).verbatim(text);
        }
        b"malloc-stats" => server.reply(key).bulk(b"See INFO memory for allocator statistics"),
        b"purge" => {
            crate::memory::give_back();
            server.reply(key).ok();
        }
        b"help" => help::reply(&mut server.reply(key), args.len(), help::MEMORY)?,
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}

/// `MEMORY USAGE key [SAMPLES count]`. The size of a value is always known exactly, so samples are not needed.
/// Cold values report their size on disk and are not loaded, so a search for large keys keeps the working set in memory.
fn usage(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    match args.len() {
        3 => {}
        5 if args.is(3, "SAMPLES") && args.integer(4)? >= 0 => {}
        _ => return Err(CommandError::Syntax),
    }
    let at = At { db: server.clients.get(key).map_or(0, |client| client.db), now: server.clock.unix_ms };
    let entry = server.keyspace.peek_entry(at, args.at(2));
    let bytes = entry
        .map(|entry| entry.key.len() + entry.stored_bytes() + KEY_OVERHEAD)
        .map(|bytes| bytes + kv_data::active::hidden_memory(&server.keyspace, at.db, args.at(2)));
    server.reply(key).or_nil(bytes, |reply, bytes| reply.count(bytes));
    Ok(())
}

fn stats(server: &mut Server, key: ClientKey) {
    let memory = Memory::of(server);
    let backlog = &server.log.history().backlog;
    let keys: usize = (0..server.keyspace.databases()).map(|db| server.keyspace.len(db)).sum();
    let (keys, clients) = (keys as u64, server.clients.totals());
    let (eval, functions) = memory.scripts;
    let numbers = [
        ("peak.allocated", memory.peak),
        ("total.allocated", memory.used),
        ("startup.allocated", 0),
        ("replication.backlog", (backlog.memory() - server.clients.backlog_for_replicas(&server.log)) as u64),
        ("clients.slaves", (clients.replicas + server.clients.backlog_for_replicas(&server.log)) as u64),
        ("clients.normal", clients.normal() as u64),
        ("cluster.links", 0),
        ("aof.buffer", server.log.file().buffered() as u64),
        ("lua.caches", eval),
        ("functions.caches", functions),
        ("overhead.total", memory.overhead()),
        ("keys.count", keys),
        ("keys.bytes-per-key", memory.data / keys.max(1)),
        ("dataset.bytes", memory.data),
        ("allocator.allocated", memory.allocated),
        ("allocator.active", memory.active),
        ("allocator.resident", memory.active),
        ("allocator.muzzy", 0),
        ("allocator-fragmentation.bytes", memory.active.saturating_sub(memory.allocated)),
        ("allocator-rss.bytes", 0),
        ("rss-overhead.bytes", memory.resident.saturating_sub(memory.active)),
        ("fragmentation.bytes", memory.resident.saturating_sub(memory.used)),
    ];
    let shares = [
        ("dataset.percentage", memory.data_percent()),
        ("peak.percentage", memory.peak_percent()),
        ("allocator-fragmentation.ratio", memory.allocator_fragmentation()),
        ("allocator-rss.ratio", 1.0),
        ("rss-overhead.ratio", memory.resident_overhead()),
        ("fragmentation", memory.fragmentation()),
    ];
    let mut reply = server.reply(key);
    reply.map(numbers.len() + shares.len());
    for (name, number) in numbers {
        reply.field(name).unsigned(number);
    }
    for (name, share) in shares {
        reply.field(name).double(share);
    }
}

/// Reports unusual memory usage and what to do about it.
fn doctor(memory: &Memory) -> String {
    /// Below this usage, the baseline memory of the process skews all ratios.
    const LITTLE: u64 = 64 << 20;
    let mut text = String::new();
    if memory.used < LITTLE {
        return "Memory usage is too low to analyze.\n".to_owned();
    }
    if memory.peak > memory.used / 2 * 3 {
        let _ = writeln!(
            text,
            "Memory usage has dropped: {} MB at its peak, {} MB now. The difference may not have been \
             released to the system yet.",
            memory.peak >> 20,
            memory.used >> 20
        );
    }
    if memory.fragmentation() > 1.5 {
        let _ = writeln!(
            text,
            "Resident memory is {:.1} times the used memory. See the kv_mem_* fields of INFO memory for a \
             breakdown.",
            memory.fragmentation()
        );
    }
    if memory.overhead() > memory.data {
        text.push_str(
            "Overhead uses more memory than the data: CLIENT LIST shows which clients have large buffers \
             (tot-mem).\n",
        );
    }
    if text.is_empty() { "No memory issues detected.\n".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_unusual_is_told() {
        let mb = |mb: u64| mb << 20;
        let usual = Memory {
            used: mb(1000),
            peak: mb(1100),
            data: mb(900),
            resident: mb(1200),
            active: mb(1200),
            allocated: mb(1100),
            scripts: (0, 0),
        };
        assert_eq!(doctor(&usual), "No memory issues detected.\n");
        assert!(doctor(&Memory { peak: mb(3000), ..usual }).contains("3000 MB at its peak"));
        assert!(doctor(&Memory { resident: mb(2500), ..usual }).contains("2.5 times"));
        assert!(doctor(&Memory { data: mb(100), ..usual }).contains("CLIENT LIST"));
    }
}
