//! What has changed about commands since their first version, for `COMMAND DOCS`. The versions are those of Redis up to
//! 7.2, and of Valkey from 8.0 on.

/// The changes of a command or subcommand, each with its version. The oldest comes first.
pub(super) fn of(name: &str) -> Vec<(&'static str, &'static str)> {
    let rows = ROWS
        .iter()
        .filter(|(_, names, _)| names.contains(name) && names.split(' ').any(|listed| listed == name));
    rows.map(|(version, _, change)| (*version, *change)).collect()
}

/// The columns are version, commands and change, in the order of the versions.
#[rustfmt::skip] // One row a change, so that the table can be read and sorted as one.
const ROWS: &[(&str, &str, &str)] = &[
    ("2.0.0", "zrangebyscore", "New option: WITHSCORES."),
    ("2.4.0", "hdel lpush rpush sadd srem zadd zrem", "One call takes several elements."),
    ("2.6.0", "srandmember", "New argument: a count."),
    ("2.6.12", "set", "New options: EX, PX, NX and XX."),
    ("2.8.0", "ttl pttl", "A missing key gives -2."),
    ("2.8.12", "client|kill", "Filters choose the clients, among them ID."),
    ("2.8.12", "client|list", "New field: id."),
    ("3.0.0", "migrate", "New options: COPY and REPLACE."),
    ("3.0.0", "restore restore-asking", "New option: REPLACE."),
    ("3.0.2", "zadd", "New options: NX, XX, CH and INCR."),
    ("3.0.3", "exists", "One call takes several keys."),
    ("3.0.6", "migrate", "New option: KEYS."),
    ("3.2.0", "client|kill", "TYPE can be master."),
    ("3.2.0", "renamenx", "A key can be renamed to itself without an error."),
    ("3.2.0", "spop", "New argument: a count."),
    ("3.2.2", "bgsave", "New option: SCHEDULE."),
    ("4.0.0", "cluster|meet", "New argument: the port of the bus."),
    ("4.0.0", "cluster|slots", "Nodes come with their ids."),
    ("4.0.0", "flushall flushdb", "New option: ASYNC."),
    ("4.0.0", "hset lpushx rpushx", "One call takes several elements."),
    ("4.0.0", "slowlog|get", "Entries have the address and the name of their client."),
    ("4.0.7", "migrate", "New option: AUTH."),
    ("5.0.0", "client|kill", "TYPE replica means the same as slave."),
    ("5.0.0", "client|list", "New filter: TYPE."),
    ("5.0.0", "restore restore-asking", "New options: ABSTTL, IDLETIME and FREQ."),
    ("6.0.0", "auth", "A user can be named."),
    ("6.0.0", "blpop brpop brpoplpush bzpopmax bzpopmin", "The timeout can have a fraction."),
    ("6.0.0", "client|list", "New field: user."),
    ("6.0.0", "migrate", "New option: AUTH2."),
    ("6.0.0", "scan", "New option: TYPE."),
    ("6.0.0", "set", "New option: KEEPTTL."),
    ("6.0.0", "xinfo|stream", "New option: FULL."),
    ("6.2.0", "acl|getuser acl|setuser", "Users have rights to channels."),
    ("6.2.0", "client|kill", "New filter: LADDR."),
    ("6.2.0", "client|list", "New filter: ID. New fields: argv-mem, tot-mem, laddr and redir."),
    ("6.2.0", "client|pause", "WRITE holds only the commands that write."),
    ("6.2.0", "flushall flushdb", "New option: SYNC."),
    ("6.2.0", "geoadd", "New options: NX, XX and CH."),
    ("6.2.0", "georadius georadius_ro georadiusbymember georadiusbymember_ro", "COUNT can be followed by ANY."),
    ("6.2.0", "hello", "The version of the protocol can be left out."),
    ("6.2.0", "lpop rpop", "New argument: a count."),
    ("6.2.0", "script|flush", "New options: ASYNC and SYNC."),
    ("6.2.0", "set", "New options: GET, EXAT and PXAT."),
    ("6.2.0", "xadd", "New options: NOMKSTREAM, MINID and LIMIT."),
    ("6.2.0", "xpending", "New option: IDLE."),
    ("6.2.0", "xpending xrange xrevrange", "The bounds can be left out of the range."),
    ("6.2.0", "xtrim", "New options: MINID and LIMIT."),
    ("6.2.0", "zadd", "New options: GT and LT."),
    ("6.2.0", "zrange", "New options: BYSCORE, BYLEX, REV and LIMIT."),
    ("7.0.0", "acl|getuser", "The reply has selectors, and shows patterns as rules."),
    ("7.0.0", "acl|setuser", "New rules: selectors, and rights to only read or only write keys."),
    ("7.0.0", "bitcount bitpos", "The range can count bits: BYTE or BIT."),
    ("7.0.0", "client|list", "New fields: resp, multi-mem, rbs and rbp."),
    ("7.0.0", "cluster|slots", "Nodes come with their other addresses."),
    ("7.0.0", "command|info", "Without a name the reply has all commands."),
    ("7.0.0", "config|get config|set", "One call takes several directives."),
    ("7.0.0", "expire expireat pexpire pexpireat", "New options: NX, XX, GT and LT."),
    ("7.0.0", "georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch geosearchstore", "Units can be written in capitals."),
    ("7.0.0", "info", "One call takes several sections."),
    ("7.0.0", "set", "NX can be combined with GET."),
    ("7.0.0", "shutdown", "New options: NOW, FORCE and ABORT."),
    ("7.0.0", "xadd", "An id can leave its sequence number to the server: ms-*."),
    ("7.0.0", "xautoclaim", "The reply also names pending entries that were deleted."),
    ("7.0.0", "xgroup|create xgroup|setid", "New option: ENTRIESREAD."),
    ("7.0.0", "xinfo|groups", "New fields: entries-read and lag."),
    ("7.0.0", "xinfo|stream", "New fields: max-deleted-entry-id, entries-added, recorded-first-entry-id, entries-read and lag."),
    ("7.0.0", "xsetid", "New options: ENTRIESADDED and MAXDELETEDID."),
    ("7.0.3", "client|list", "New field: ssub."),
    ("7.2.0", "acl|log", "Entries have an id, and the times of their first and last occurrence."),
    ("7.2.0", "xinfo|consumers", "idle counts from the last attempt to read, and the new field inactive from the last success."),
    ("7.2.0", "xinfo|stream", "seen-time is the last attempt to read, and the new field active-time the last success."),
    ("7.2.0", "zrank zrevrank", "New option: WITHSCORE."),
    ("8.0.0", "bitcount", "The end of the range can be left out."),
    ("8.0.0", "client|kill", "New filter: MAXAGE."),
    ("8.0.0", "client|kill client|list", "TYPE primary means the same as master."),
    ("8.0.0", "cluster|setslot", "New option: TIMEOUT."),
    ("8.0.0", "zscan", "New option: NOSCORES."),
    ("8.1.0", "bgsave", "New option: CANCEL."),
    ("8.1.0", "client|kill", "ID takes several ids."),
    ("8.1.0", "client|list", "New filters: USER, ADDR, LADDR, SKIPME and MAXAGE."),
    ("8.1.0", "hello", "New field: availability_zone, if the node has one."),
    ("8.1.0", "set", "New option: IFEQ."),
    ("9.0.0", "client|kill client|list", "New filters: NAME, IDLE, FLAGS, LIB-NAME, LIB-VER, DB, CAPA, IP, and those with NOT-."),
    ("9.0.0", "cluster|replicate", "NO ONE makes a replica a master without slots."),
    ("9.0.0", "geosearch geosearchstore", "New option: BYPOLYGON."),
    ("9.0.0", "shutdown", "New options: SAFE and FAILOVER."),
    ("9.1.0", "acl|getuser acl|setuser", "Users have rights to databases."),
    ("9.1.0", "cluster|shards", "Shards come with their ids."),
    ("9.1.0", "cluster|shards cluster|slots", "Nodes come with their availability zones."),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::introspect::named;
    use crate::command::table::NODE;

    #[test]
    fn changes_are_in_order_and_of_commands_that_existed_before() {
        let numbers =
            |version: &str| version.split('.').map(|part| part.parse().unwrap()).collect::<Vec<u8>>();
        assert!(ROWS.is_sorted_by_key(|(version, ..)| numbers(version)));
        for (version, names, _) in ROWS {
            for name in names.split(' ') {
                let since =
                    named(&NODE, name.as_bytes()).unwrap_or_else(|| panic!("{name} is no command")).since;
                assert!(numbers(since) <= numbers(version), "{name} came with {since}");
            }
        }
    }
}
