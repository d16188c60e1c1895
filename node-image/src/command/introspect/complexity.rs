//! How the time of each command grows with the data, for `COMMAND DOCS`. The statements are about the structures of this
//! node. A small collection is packed and searched from its start; its size is bounded, so that counts as constant.

use std::collections::HashMap;
use std::sync::LazyLock;

/// The complexity of a command or subcommand.
pub(super) fn of(name: &str) -> Option<&'static str> {
    BY_NAME.get(name).copied().or(name.ends_with("|help").then_some("O(1)"))
}

static BY_NAME: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    ROWS.iter().flat_map(|(text, names)| names.split(' ').map(move |name| (name, *text))).collect()
});

/// Each statement, and the commands for which it holds.
#[rustfmt::skip] // The formatter would break most rows into four lines.
const ROWS: &[(&str, &str)] = &[
    ("O(1)",
     "acl|genpass acl|whoami asking client|caching client|getname client|getredir client|id client|import-source \
      client|info client|no-evict client|no-touch client|pause client|reply client|setinfo client|setname \
      cluster|countkeysinslot cluster|myid cluster|myshardid commandlog|len slowlog|len command|count dbsize decr \
      decrby echo expire expireat expiretime pexpire pexpireat pexpiretime persist ttl pttl type get getbit getdel \
      getex getset set setex psetex setnx incr incrby incrbyfloat strlen delifeq hello hexists hget hincrby \
      hincrbyfloat hlen hsetnx hstrlen lastsave llen lmove blmove rpoplpush brpoplpush lolwut module|list module|load \
      module|loadex module|unload monitor multi object|encoding object|freq object|idletime object|refcount ping \
      pubsub|numpat quit readonly readwrite replconf scard script|debug script|kill function|kill function|stats \
      select sismember smove time xlen zcard zscore geodist waitoffset kvfault"),
    ("Depends on the subcommand.",
     "acl client cluster commandlog config debug function kv latency memory module object pubsub script slowlog xgroup \
      xinfo cluster|syncslots"),
    ("O(N) for N arguments.",
     "client|capa exists touch watch mget mset msetex msetnx hmget hset hmset hdel hgetdel httl hpttl hexpiretime \
      hpexpiretime sadd srem smismember zmscore geohash geopos lpush lpushx rpush rpushx pfadd subscribe psubscribe \
      ssubscribe pubsub|numsub pubsub|shardnumsub script|exists command|getkeys command|getkeysandflags config|set"),
    ("O(N) for N keys, and the time to free their elements.", "del"),
    ("O(N) for N keys; large values are freed by another thread.", "unlink"),
    ("O(N) for N keys.", "blpop brpop"),
    ("O(N) for N elements taken.", "lpop rpop spop"),
    ("O(K + N) for K keys, and N elements taken.", "lmpop blmpop"),
    ("O(N) for N elements in the reply.", "hgetall hkeys hvals smembers hrandfield srandmember"),
    ("O(N) for a list of N elements; O(1) near its ends.", "lindex lset"),
    ("O(N) for a list of N elements.", "linsert lpos lrem"),
    ("O(N + M) for N elements before the range, and M within it.", "lrange"),
    ("O(N) for N elements removed.", "ltrim"),
    ("O(M log N) for M fields named, and N fields that expire.",
     "hexpire hexpireat hpexpire hpexpireat hpersist hgetex hsetex"),
    ("O(N) for N bytes added; a string that is moved or being saved is copied first.", "append setrange"),
    ("O(1), unless the string has to grow.", "setbit"),
    ("O(N) for N operations, unless the string has to grow.", "bitfield bitfield_ro"),
    ("O(N) for N bytes in the range.", "getrange substr bitcount bitpos"),
    ("O(N) for N bytes in all strings.", "bitop"),
    ("O(N) for N bytes of the key or the string.", "cluster|keyslot digest delex"),
    ("O(N * M) for strings of N and M bytes.", "lcs"),
    ("O(N) for N keys, each with 16,384 registers.", "pfcount pfmerge pfdebug"),
    ("O(1), but it takes seconds.", "pfselftest"),
    ("O(N) for a value of N bytes.", "copy dump restore restore-asking bf.load bf.loadchunk bf.scandump bf.reserve"),
    ("O(N) for N bytes in all values.", "migrate"),
    ("O(1) for a collection; O(N) for a string of N bytes.", "rename renamenx move"),
    ("O(1), and the time to look at the samples.", "memory|usage"),
    ("O(N) for a COUNT of N; a whole pass looks at every element.", "scan hscan sscan zscan clusterscan"),
    ("O(1), unless most keys have expired.", "randomkey"),
    ("O(N) for N keys in the database.", "keys"),
    ("O(N) for N keys; with ASYNC another thread frees them.", "flushall flushdb cluster|flushslot"),
    ("O(N) for N keys that clients watch or wait for.", "swapdb"),
    ("O(N) for N keys in the reply.", "cluster|getkeysinslot"),
    ("O(N log N) for N elements; O(N) if they are not sorted.", "sort sort_ro"),
    ("O(N) for N members in all sets.", "sdiff sdiffstore sunion sunionstore"),
    ("O(N * K) for K sets, of which the smallest has N members.", "sinter sintercard sinterstore"),
    ("O(log N) for a sorted set of N members.", "zcount zlexcount zincrby zrank zrevrank"),
    ("O(K + log N) for K keys, and a sorted set of N members.", "bzpopmax bzpopmin"),
    ("O(M log N) for M members added, taken or picked, in a sorted set of N.",
     "zadd zrem zpopmax zpopmin zmpop bzmpop zrandmember zremrangebylex zremrangebyrank zremrangebyscore geoadd"),
    ("O(log N + M) for a sorted set of N members, with M in the range.",
     "zrange zrangebylex zrangebyscore zrevrange zrevrangebylex zrevrangebyscore"),
    ("O(log N + M log M) for a sorted set of N members, with M in the range.", "zrangestore"),
    ("O(N + M log M) for N members in all sets, and M in the result.", "zdiff zdiffstore zunion zunionstore"),
    ("O(N * K + M log M) for K sets, N members in the smallest, and M in the result.", "zinter zintercard zinterstore"),
    ("O(log N + C + M log M) for N places, C of them in the cells around the area, and M within it.",
     "georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch geosearchstore"),
    ("O(log N) for a stream of N entries, and the time to trim it.", "xadd"),
    ("O(N) for N entries removed.", "xtrim"),
    ("O(log N + M) for a stream of N entries, with M in the reply.", "xrange xrevrange xread"),
    ("O(M log N) for M entries named or looked at, of N in the stream or pending in the group.",
     "xack xackdel xautoclaim xclaim xdel xdelex xpending xreadgroup"),
    ("O(log N) for N entries, groups or consumers.", "xsetid xgroup|create xgroup|createconsumer xgroup|setid"),
    ("O(N log N) for N pending entries.", "xgroup|delconsumer xgroup|destroy"),
    ("O(N) for N groups, consumers and entries in the reply.", "xinfo|consumers xinfo|groups xinfo|stream"),
    ("O(N * L * K) for N items, L arrays of bits, and K hashes.", "bf.add bf.exists bf.insert bf.madd bf.mexists"),
    ("O(L) for L arrays of bits.", "bf.card bf.info"),
    ("Depends on the script.", "eval eval_ro evalsha evalsha_ro fcall fcall_ro"),
    ("O(N) for N bytes of source.", "script|load script|show function|load function|restore function|dump"),
    ("O(N) for N scripts or functions.", "script|flush function|delete function|flush function|list"),
    ("Depends on the queued commands.", "exec"),
    ("O(N) for N queued commands, watched keys and subscriptions.", "discard unwatch reset"),
    ("O(N) for N channels or patterns.", "unsubscribe punsubscribe sunsubscribe pubsub|channels pubsub|shardchannels"),
    ("O(N + P) for N subscribers of the channel, and P patterns.", "publish"),
    ("O(N) for N subscribers of the channel.", "spublish"),
    ("O(N) for N connections.", "client|kill client|list client|unblock client|unpause info memory|doctor memory|stats"),
    ("O(N * N) at most, for N prefixes.", "client|tracking"),
    ("O(N) for N prefixes.", "client|trackinginfo"),
    ("O(N) for N passwords of the user.", "auth"),
    ("O(N) for N rules.", "acl|dryrun acl|getuser acl|setuser"),
    ("O(N) for N users, with their rules and connections.", "acl|deluser acl|list acl|load acl|save acl|users"),
    ("O(N) for N entries of the log.", "acl|log commandlog|get commandlog|reset slowlog|get slowlog|reset"),
    ("O(N) for N commands.", "acl|cat command command|docs command|info command|list config|resetstat latency|histogram"),
    ("O(N) for N directives.", "config|get config|rewrite"),
    ("O(N) for N kinds of events.", "latency|doctor latency|graph latency|history latency|latest latency|reset"),
    ("Depends on the allocator of the system.", "memory|malloc-stats memory|purge"),
    ("O(N) for N keys, while clients wait.", "save"),
    ("O(N) for N keys if a snapshot is saved; O(1) otherwise.", "shutdown"),
    ("O(1); the keys are handled in small steps afterwards.", "bgsave bgrewriteaof psync sync replicaof slaveof"),
    ("O(N) for N replicas.", "failover role wait waitaof"),
    ("O(N + S) for N nodes and S slots.",
     "cluster|addslots cluster|addslotsrange cluster|bumpepoch cluster|cancelslotmigrations \
      cluster|count-failure-reports cluster|delslots cluster|delslotsrange cluster|failover cluster|flushslots \
      cluster|forget cluster|getslotmigrations cluster|info cluster|links cluster|meet cluster|migrateslots \
      cluster|nodes cluster|replicas cluster|replicate cluster|reset cluster|saveconfig cluster|set-config-epoch \
      cluster|setslot cluster|shards cluster|slaves cluster|slots"),
    ("O(S log S) for S slots.", "cluster|slot-stats"),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::{self, NODE};

    #[test]
    fn every_command_is_in_one_row() {
        let subcommands = NODE.all().flat_map(table::subcommands_of).map(|spec| spec.full_name);
        let names: Vec<_> = NODE.all().map(|spec| spec.full_name).chain(subcommands).collect();
        let listed: Vec<_> = ROWS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        let count = |name: &str| listed.iter().filter(|other| **other == name).count();
        let wrong: Vec<_> = names.iter().filter(|name| of(name).is_none() || count(name) > 1).collect();
        assert!(wrong.is_empty(), "in no row, or in several: {wrong:?}");
        // Only some builds have the command that injects faults.
        let stray: Vec<_> =
            listed.iter().filter(|name| !names.contains(name) && **name != "kvfault").collect();
        assert!(stray.is_empty(), "no commands: {stray:?}");
    }
}
