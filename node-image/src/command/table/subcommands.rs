//! The descriptions of subcommands, for COMMAND, MONITOR and the counters of INFO. The handler of the main command runs
//! them.

use crate::command::Flags;

/// A subcommand. All other properties are those of its command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subcommand {
    /// The name of the command and the subcommand's own word: `config|get`.
    pub name: &'static str,
    /// The number of arguments, with the same meaning as for a command.
    pub arity: i32,
    /// The properties of the subcommand.
    pub flags: Flags,
    /// The first version of Redis or Valkey that has it.
    pub since: &'static str,
    /// One line about what it does.
    pub summary: &'static str,
}

macro_rules! subcommands {
    ($($name:literal $arity:literal [$($flag:ident)*] $since:literal, $summary:literal;)*) => {
        /// All subcommands that are described.
        pub(super) const SUBCOMMANDS: &[Subcommand] = &[$(Subcommand {
            name: $name,
            arity: $arity,
            flags: Flags::from_bits_truncate(0 $(| Flags::$flag.bits())*),
            since: $since,
            summary: $summary,
        }),*];
    };
}

subcommands! {
    "acl|cat" -2 [LOADING STALE PLAIN] "6.0.0", "Names the categories, or the commands in one.";
    "acl|deluser" -3 [ADMIN LOADING STALE PLAIN] "6.0.0", "Deletes users, and closes their connections.";
    "acl|dryrun" -4 [ADMIN LOADING STALE PLAIN] "7.0.0", "Returns whether a user may run a command.";
    "acl|genpass" -2 [LOADING STALE PLAIN] "6.0.0", "Returns a random password.";
    "acl|getuser" 3 [ADMIN LOADING STALE PLAIN] "6.0.0", "Describes a user.";
    "acl|help" 2 [LOADING STALE PLAIN] "6.0.0", "Lists the subcommands.";
    "acl|list" 2 [ADMIN LOADING STALE PLAIN] "6.0.0", "Returns all users with their rules.";
    "acl|load" 2 [ADMIN LOADING STALE PLAIN] "6.0.0", "Replaces all users by those of the aclfile.";
    "acl|log" -2 [ADMIN LOADING STALE PLAIN] "6.0.0", "Returns what was refused of late.";
    "acl|save" 2 [ADMIN LOADING STALE PLAIN] "6.0.0", "Writes all users to the aclfile.";
    "acl|setuser" -3 [ADMIN LOADING STALE PLAIN] "6.0.0", "Makes or changes a user.";
    "acl|users" 2 [ADMIN LOADING STALE PLAIN] "6.0.0", "Names all users.";
    "acl|whoami" 2 [LOADING STALE PLAIN] "6.0.0", "Names the user of the connection.";
    "client|caching" 3 [LOADING STALE PLAIN] "6.0.0", "Says whether the keys of the next command are tracked.";
    "client|capa" -3 [LOADING STALE PLAIN] "8.0.0", "Says what the client is able to do.";
    "client|getname" 2 [LOADING STALE PLAIN] "2.6.9", "Returns the name that the connection was given.";
    "client|getredir" 2 [LOADING STALE PLAIN] "6.0.0", "Returns the id of the client that gets the invalidations.";
    "client|help" 2 [LOADING STALE PLAIN] "5.0.0", "Lists the subcommands.";
    "client|id" 2 [LOADING STALE PLAIN] "5.0.0", "Returns the number of the connection, which no other one ever has.";
    "client|import-source" 3 [LOADING STALE PLAIN] "8.1.0", "Lets the connection see expired keys while import-mode is on, or not.";
    "client|info" 2 [LOADING STALE PLAIN] "6.2.0", "Describes the connection.";
    "client|kill" -3 [ADMIN LOADING STALE PLAIN] "2.4.0", "Closes connections.";
    "client|list" -2 [ADMIN LOADING STALE PLAIN] "2.4.0", "Describes the connections.";
    "client|no-evict" 3 [ADMIN LOADING STALE PLAIN] "7.0.0", "Spares the connection when clients take too much memory, or does not.";
    "client|no-touch" 3 [LOADING STALE PLAIN] "7.2.0", "Has the commands of the connection leave it unnoticed that keys are used, or not.";
    "client|pause" -3 [ADMIN LOADING STALE PLAIN] "3.0.0", "Holds the commands of all clients for a while.";
    "client|reply" 3 [LOADING STALE PLAIN] "3.2.0", "Says which commands of the connection are answered.";
    "client|setinfo" 4 [LOADING STALE PLAIN] "7.2.0", "Says which library the client uses.";
    "client|setname" 3 [LOADING STALE PLAIN] "2.6.9", "Names the connection.";
    "client|tracking" -3 [LOADING STALE PLAIN] "6.0.0", "Has the server tell when cached keys change, or not.";
    "client|trackinginfo" 2 [LOADING STALE PLAIN] "6.2.0", "Describes the tracking of keys for the connection.";
    "client|unblock" -3 [ADMIN LOADING STALE PLAIN] "5.0.0", "Ends the waiting of another client.";
    "client|unpause" 2 [ADMIN LOADING STALE PLAIN] "6.2.0", "Lets clients go on that CLIENT PAUSE holds.";
    "cluster|addslots" -3 [ADMIN STALE PLAIN] "3.0.0", "Gives slots to the node.";
    "cluster|addslotsrange" -4 [ADMIN STALE PLAIN] "7.0.0", "Gives ranges of slots to the node.";
    "cluster|bumpepoch" 2 [ADMIN STALE PLAIN] "3.0.0", "Gives the node a higher config epoch than all others have.";
    "cluster|cancelslotmigrations" 2 [ADMIN STALE PLAIN] "9.0.0", "Ends the moves of slots away from the node.";
    "cluster|count-failure-reports" 3 [ADMIN STALE PLAIN] "3.0.0", "Returns how many nodes report that a node fails.";
    "cluster|countkeysinslot" 3 [STALE] "3.0.0", "Returns the number of keys in a slot.";
    "cluster|delslots" -3 [ADMIN STALE PLAIN] "3.0.0", "Takes slots from whoever has them.";
    "cluster|delslotsrange" -4 [ADMIN STALE PLAIN] "7.0.0", "Takes ranges of slots from whoever has them.";
    "cluster|failover" -2 [ADMIN STALE PLAIN] "3.0.0", "Has the replica take the place of its master.";
    "cluster|flushslot" -3 [WRITE ADMIN] "9.0.0", "Deletes all keys of a slot.";
    "cluster|flushslots" 2 [ADMIN STALE PLAIN] "3.0.0", "Takes all slots from the node.";
    "cluster|forget" 3 [ADMIN STALE PLAIN] "3.0.0", "Takes a node out of the cluster.";
    "cluster|getkeysinslot" 4 [STALE] "3.0.0", "Returns keys of a slot.";
    "cluster|getslotmigrations" 2 [ADMIN STALE PLAIN] "9.0.0", "Describes the moves of slots between shards.";
    "cluster|help" 2 [LOADING STALE PLAIN] "5.0.0", "Lists the subcommands.";
    "cluster|info" 2 [LOADING STALE PLAIN] "3.0.0", "Describes the state of the cluster.";
    "cluster|keyslot" 3 [STALE PLAIN] "3.0.0", "Returns the slot of a key.";
    "cluster|links" 2 [STALE PLAIN] "7.0.0", "Describes the connections to other nodes.";
    "cluster|meet" -4 [ADMIN STALE PLAIN] "3.0.0", "Joins the node and another one.";
    "cluster|migrateslots" -4 [ADMIN STALE PLAIN] "9.0.0", "Moves slots with all their keys to other masters.";
    "cluster|myid" 2 [LOADING STALE PLAIN] "3.0.0", "Returns the id of the node.";
    "cluster|myshardid" 2 [LOADING STALE PLAIN] "7.2.0", "Returns the id of the node's shard.";
    "cluster|nodes" 2 [LOADING STALE PLAIN] "3.0.0", "Describes all nodes of the cluster.";
    "cluster|replicas" 3 [ADMIN STALE PLAIN] "5.0.0", "Describes the replicas of a master.";
    "cluster|replicate" -3 [ADMIN STALE PLAIN] "3.0.0", "Makes the node a replica of a master.";
    "cluster|reset" -2 [ADMIN STALE PLAIN] "3.0.0", "Takes the node out of its cluster.";
    "cluster|saveconfig" 2 [ADMIN STALE PLAIN] "3.0.0", "Writes what the node knows of the cluster to its disk.";
    "cluster|set-config-epoch" 3 [ADMIN STALE PLAIN] "3.0.0", "Sets the config epoch of a new node.";
    "cluster|setslot" -4 [ADMIN STALE PLAIN] "3.0.0", "Says who has a slot, or where its keys move.";
    "cluster|shards" 2 [LOADING STALE PLAIN] "7.0.0", "Returns the shards with their slots and nodes.";
    "cluster|slaves" 3 [ADMIN STALE PLAIN] "3.0.0", "Describes the replicas of a master.";
    "cluster|slot-stats" -4 [LOADING STALE] "8.0.0", "Returns what slots of the node take.";
    "cluster|slots" 2 [LOADING STALE PLAIN] "3.0.0", "Returns which nodes serve which slots.";
    "cluster|syncslots" -3 [ADMIN STALE PLAIN] "9.0.0", "Refuses slots that a Valkey server sends.";
    "command|count" 2 [LOADING STALE PLAIN] "2.8.13", "Returns the number of commands.";
    "command|docs" -2 [LOADING STALE PLAIN] "7.0.0", "Returns what commands do, and how they are written.";
    "command|getkeys" -3 [LOADING STALE PLAIN] "2.8.13", "Returns the keys that a command names.";
    "command|getkeysandflags" -3 [LOADING STALE PLAIN] "7.0.0", "Returns the keys that a command names, and what it does with each.";
    "command|help" 2 [LOADING STALE PLAIN] "5.0.0", "Lists the subcommands.";
    "command|info" -2 [LOADING STALE PLAIN] "2.8.13", "Returns arity, flags, keys and categories of commands.";
    "command|list" -2 [LOADING STALE PLAIN] "7.0.0", "Returns the names of commands.";
    "commandlog|get" 4 [ADMIN LOADING STALE PLAIN] "8.1.0", "Returns the latest commands of a log.";
    "commandlog|help" 2 [LOADING STALE PLAIN] "8.1.0", "Lists the subcommands.";
    "commandlog|len" 3 [ADMIN LOADING STALE PLAIN] "8.1.0", "Returns how many commands are in a log.";
    "commandlog|reset" 3 [ADMIN LOADING STALE PLAIN] "8.1.0", "Empties a log.";
    "config|get" -3 [ADMIN LOADING STALE PLAIN] "2.0.0", "Returns directives and their values.";
    "config|help" 2 [LOADING STALE PLAIN] "5.0.0", "Lists the subcommands.";
    "config|resetstat" 2 [ADMIN LOADING STALE PLAIN] "2.0.0", "Begins to count anew what INFO tells.";
    "config|rewrite" 2 [ADMIN LOADING STALE PLAIN] "2.8.0", "Writes the directives to the file that the server was started with.";
    "config|set" -4 [ADMIN LOADING STALE PLAIN] "2.0.0", "Sets directives of the running server.";
    "function|delete" 3 [WRITE] "7.0.0", "Deletes a library.";
    "function|dump" 2 [] "7.0.0", "Returns all libraries in a form for FUNCTION RESTORE.";
    "function|flush" -2 [WRITE] "7.0.0", "Deletes all libraries.";
    "function|help" 2 [LOADING STALE PLAIN] "7.0.0", "Lists the subcommands.";
    "function|kill" 2 [PLAIN] "7.0.0", "Ends the function that runs.";
    "function|list" -2 [] "7.0.0", "Describes the libraries.";
    "function|load" -3 [WRITE DENYOOM] "7.0.0", "Creates a library.";
    "function|restore" -3 [WRITE DENYOOM] "7.0.0", "Creates the libraries that FUNCTION DUMP returned.";
    "function|stats" 2 [] "7.0.0", "Describes the function that runs, and the engines.";
    "latency|doctor" 2 [ADMIN LOADING STALE PLAIN] "2.8.13", "Explains what held the server up.";
    "latency|graph" 3 [ADMIN LOADING STALE PLAIN] "2.8.13", "Draws how long an event took of late.";
    "latency|help" 2 [LOADING STALE PLAIN] "2.8.13", "Lists the subcommands.";
    "latency|histogram" -2 [ADMIN LOADING STALE PLAIN] "7.0.0", "Returns how often commands took how long.";
    "latency|history" 3 [ADMIN LOADING STALE PLAIN] "2.8.13", "Returns when an event took long, and how long.";
    "latency|latest" 2 [ADMIN LOADING STALE PLAIN] "2.8.13", "Returns how long each event took the last time.";
    "latency|reset" -2 [ADMIN LOADING STALE PLAIN] "2.8.13", "Forgets how long events took.";
    "memory|doctor" 2 [PLAIN] "4.0.0", "Explains what takes memory.";
    "memory|help" 2 [LOADING STALE PLAIN] "4.0.0", "Lists the subcommands.";
    "memory|malloc-stats" 2 [LOADING PLAIN] "4.0.0", "Returns what the allocator tells of itself.";
    "memory|purge" 2 [LOADING PLAIN] "4.0.0", "Has the allocator give memory back.";
    "memory|stats" 2 [PLAIN] "4.0.0", "Returns what takes memory.";
    "memory|usage" -3 [READONLY] "4.0.0", "Estimates the memory that a key takes.";
    "object|encoding" 3 [READONLY] "2.2.3", "Returns in which form a value is kept.";
    "object|freq" 3 [READONLY] "4.0.0", "Returns how often a key is used, on a logarithmic scale.";
    "object|help" 2 [LOADING STALE] "6.2.0", "Lists the subcommands.";
    "object|idletime" 3 [READONLY] "2.2.3", "Returns for how many seconds a key was not used.";
    "object|refcount" 3 [READONLY] "2.2.3", "Returns how many references a value has.";
    "pubsub|channels" -2 [PUBSUB LOADING STALE PLAIN] "2.8.0", "Returns the channels that have subscribers.";
    "pubsub|help" 2 [LOADING STALE PLAIN] "6.2.0", "Lists the subcommands.";
    "pubsub|numpat" 2 [PUBSUB LOADING STALE PLAIN] "2.8.0", "Returns the number of patterns that have subscribers.";
    "pubsub|numsub" -2 [PUBSUB LOADING STALE PLAIN] "2.8.0", "Returns the number of subscribers of channels.";
    "pubsub|shardchannels" -2 [PUBSUB LOADING STALE PLAIN] "7.0.0", "Returns the shard channels that have subscribers.";
    "pubsub|shardnumsub" -2 [PUBSUB LOADING STALE PLAIN] "7.0.0", "Returns the number of subscribers of shard channels.";
    "script|debug" 3 [PLAIN] "3.2.0", "Accepts NO, and refuses to debug scripts.";
    "script|exists" -3 [STALE PLAIN] "2.6.0", "Returns which scripts are known.";
    "script|flush" -2 [STALE PLAIN] "2.6.0", "Forgets all scripts.";
    "script|help" 2 [LOADING STALE PLAIN] "5.0.0", "Lists the subcommands.";
    "script|kill" 2 [PLAIN] "2.6.0", "Ends the script that runs.";
    "script|load" 3 [STALE PLAIN] "2.6.0", "Keeps a script for EVALSHA.";
    "script|show" 3 [STALE PLAIN] "8.0.0", "Returns the text of a script.";
    "sentinel|ckquorum" 3 [ADMIN STALE PLAIN] "2.8.4", "Returns whether enough nodes answer for an election.";
    "sentinel|config" -4 [ADMIN STALE PLAIN] "6.2.0", "Refuses to read or change settings: the KvCluster has them.";
    "sentinel|debug" -2 [ADMIN STALE PLAIN] "7.0.0", "Refuses to change periods: the KvCluster has them.";
    "sentinel|failover" -3 [ADMIN STALE PLAIN] "2.8.4", "Has a replica take the place of the master.";
    "sentinel|flushconfig" 2 [ADMIN STALE PLAIN] "2.8.4", "Refuses to write settings: the KvCluster has them.";
    "sentinel|get-master-addr-by-name" 3 [ADMIN STALE PLAIN] "2.8.4", "Returns the address of a master.";
    "sentinel|get-primary-addr-by-name" 3 [ADMIN STALE PLAIN] "8.0.0", "Returns the address of a master.";
    "sentinel|help" 2 [STALE PLAIN] "6.2.0", "Lists the subcommands.";
    "sentinel|info-cache" -2 [ADMIN STALE PLAIN] "3.2.0", "Refuses to return INFO of other nodes, which is not kept.";
    "sentinel|is-master-down-by-addr" 6 [ADMIN STALE PLAIN] "2.8.4", "Returns whether this node misses a master.";
    "sentinel|is-primary-down-by-addr" 6 [ADMIN STALE PLAIN] "8.0.0", "Returns whether this node misses a master.";
    "sentinel|master" 3 [ADMIN STALE PLAIN] "2.8.4", "Describes a master.";
    "sentinel|masters" 2 [ADMIN STALE PLAIN] "2.8.4", "Describes the masters.";
    "sentinel|monitor" 6 [ADMIN STALE PLAIN] "2.8.4", "Refuses to watch another master.";
    "sentinel|myid" 2 [ADMIN STALE PLAIN] "6.2.0", "Returns the id of the node.";
    "sentinel|pending-scripts" 2 [ADMIN STALE PLAIN] "2.8.4", "Returns the scripts that wait to be run, of which there are none.";
    "sentinel|primaries" 2 [ADMIN STALE PLAIN] "8.0.0", "Describes the masters.";
    "sentinel|primary" 3 [ADMIN STALE PLAIN] "8.0.0", "Describes a master.";
    "sentinel|remove" 3 [ADMIN STALE PLAIN] "2.8.4", "Refuses to stop watching the master.";
    "sentinel|replicas" 3 [ADMIN STALE PLAIN] "5.0.0", "Describes the replicas of a master.";
    "sentinel|reset" 3 [ADMIN STALE PLAIN] "2.8.4", "Forms all opinions of a master anew.";
    "sentinel|sentinels" 3 [ADMIN STALE PLAIN] "2.8.4", "Describes the other nodes as Sentinels.";
    "sentinel|set" -5 [ADMIN STALE PLAIN] "2.8.4", "Refuses to change settings: the KvCluster has them.";
    "sentinel|simulate-failure" -3 [ADMIN STALE PLAIN] "3.2.0", "Refuses to simulate a crash.";
    "sentinel|slaves" 3 [ADMIN STALE PLAIN] "2.8.0", "Describes the replicas of a master.";
    "slowlog|get" -2 [ADMIN LOADING STALE PLAIN] "2.2.12", "Returns the commands that took long.";
    "slowlog|help" 2 [LOADING STALE PLAIN] "6.2.0", "Lists the subcommands.";
    "slowlog|len" 2 [ADMIN LOADING STALE PLAIN] "2.2.12", "Returns how many commands are in the log.";
    "slowlog|reset" 2 [ADMIN LOADING STALE PLAIN] "2.2.12", "Empties the log.";
    "xgroup|create" -5 [WRITE DENYOOM] "5.0.0", "Creates a consumer group.";
    "xgroup|createconsumer" 5 [WRITE DENYOOM] "6.2.0", "Creates a consumer in a group.";
    "xgroup|delconsumer" 5 [WRITE] "5.0.0", "Deletes a consumer of a group.";
    "xgroup|destroy" 4 [WRITE] "5.0.0", "Deletes a consumer group.";
    "xgroup|help" 2 [LOADING STALE] "5.0.0", "Lists the subcommands.";
    "xgroup|setid" -5 [WRITE] "5.0.0", "Sets up to where a group has read.";
    "xinfo|consumers" 4 [READONLY] "5.0.0", "Describes the consumers of a group.";
    "xinfo|groups" 3 [READONLY] "5.0.0", "Describes the groups of a stream.";
    "xinfo|help" 2 [LOADING STALE] "5.0.0", "Lists the subcommands.";
    "xinfo|stream" -3 [READONLY] "5.0.0", "Describes a stream.";
    "module|help" 2 [LOADING STALE PLAIN] "5.0.0", "Lists the subcommands.";
    "module|list" 2 [ADMIN PLAIN] "4.0.0", "Returns the modules, of which there are none.";
    "module|load" -3 [ADMIN PLAIN] "4.0.0", "Refuses to load a module.";
    "module|loadex" -3 [ADMIN PLAIN] "7.0.0", "Refuses to load a module.";
    "module|unload" 3 [ADMIN PLAIN] "4.0.0", "Refuses to unload a module.";
}
