//! The table of all directives.

use super::{Change, Directive, Effect, Kind, SetBy};

/// The minimum of some sizes, as in Redis. With less, the node could serve no client.
const MB: u64 = 1 << 20;

/// What a signal may do in addition to ending the process.
const SHUTDOWN: Kind = Kind::SomeOf(&["default", "save", "nosave", "now", "force", "safe", "failover"]);

const fn directive(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Directive {
    Directive {
        name,
        aliases: &[],
        kind,
        default,
        change: Change::Live,
        set_by: SetBy::User,
        effect: Effect::Full,
        help,
    }
}

impl Directive {
    const fn alias(mut self, aliases: &'static [&'static str]) -> Self {
        self.aliases = aliases;
        self
    }

    const fn restart(mut self) -> Self {
        self.change = Change::Restart;
        self
    }

    const fn operator(mut self) -> Self {
        self.set_by = SetBy::Operator;
        self
    }

    const fn no_effect(mut self) -> Self {
        self.effect = Effect::None;
        self
    }

    const fn refused(mut self, instead: &'static str) -> Self {
        self.effect = Effect::Refused(instead);
        self
    }
}

/// All directives, in groups. By default users can set a directive, a running node can change it, and it has an effect.
/// `alias`, `restart`, `operator`, `no_effect` and `refused` mark the exceptions.
#[rustfmt::skip] // One row a directive, so that the table can be read and sorted as one.
pub static DIRECTIVES: &[Directive] = &[
    // Network
    directive("port", Kind::Integer { min: 0, max: 65535 }, "6379", "Port for clients; 0 for none. In a cluster only a restart changes it.").operator(),
    directive("bind", Kind::Words, "* -::*", "Addresses to listen on; * is every one, and - before an address ignores that it is missing. In a cluster only a restart changes it.").operator(),
    directive("protected-mode", Kind::Bool, "yes", "Refuse clients from other machines as long as the user default has no password, whatever bind says."),
    directive("tcp-backlog", Kind::Integer { min: 0, max: i64::MAX }, "511", "Connections that may wait to be accepted.").restart(),
    directive("timeout", Kind::Integer { min: 0, max: i64::MAX }, "0", "Close a client that is idle for this many seconds, but not the operator or a node; 0 for never."),
    directive("tcp-keepalive", Kind::Integer { min: 0, max: i64::MAX }, "300", "Seconds between the kernel's probes of silent clients; 0 for none."),
    directive("maxclients", Kind::Integer { min: 1, max: u32::MAX as i64 }, "10000", "Most clients at one time."),
    directive("unixsocket", Kind::Text, "", "Path of a Unix socket for clients on this machine; a socket that is there is replaced.").restart().operator(),
    directive("unixsocketgroup", Kind::Text, "", "Group of its file.").restart().operator().no_effect(),
    directive("unixsocketperm", Kind::Text, "0", "Permissions of its file, such as 770; 0: those that the process gives new files.").restart().operator(),
    directive("cluster-announce-ip", Kind::Host, "", "Address that clients and peers are told, without an operator.").alias(&["announce-ip"]).operator(),
    directive("socket-mark-id", Kind::Integer { min: 0, max: u32::MAX as i64 }, "0", "Mark of the sockets, for routing.").restart().operator().no_effect(),
    directive("bind-source-addr", Kind::Text, "", "Address that a replica comes from when it connects to its parent.").operator(),
    directive("mptcp", Kind::Bool, "no", "Take connections of Multipath TCP.").restart().no_effect(),
    directive("repl-mptcp", Kind::Bool, "no", "Speak Multipath TCP with the parent.").restart().no_effect(),
    directive("max-new-connections-per-cycle", Kind::Integer { min: 1, max: 1000 }, "10", "Connections that are taken in one go.").no_effect(),
    directive("max-new-tls-connections-per-cycle", Kind::Integer { min: 1, max: 1000 }, "1", "The same of tls-port.").no_effect(),
    directive("rdma-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port for clients that speak RDMA.").restart().operator().refused("the node speaks TCP only: remove the line, and have clients connect to port"),
    directive("rdma-bind", Kind::Words, "", "Addresses for RDMA.").restart().operator().no_effect(),
    directive("rdma-rx-size", Kind::Memory, "1mb", "Size of a buffer for RDMA.").restart().no_effect(),
    directive("rdma-completion-vector", Kind::Integer { min: -1, max: 1024 }, "-1", "Interrupt that RDMA uses.").restart().no_effect(),
    directive("gopher-enabled", Kind::Bool, "no", "Answer clients that speak Gopher.").no_effect(),
    // TLS
    directive("tls-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port for clients that speak TLS (1.2 and 1.3), besides port; 0 for none. In a cluster only a restart changes it.").operator(),
    directive("tls-cert-file", Kind::Text, "", "PEM file with the node's certificate, and those between it and its authority. Renewed files are taken up within a second.").operator(),
    directive("tls-key-file", Kind::Text, "", "PEM file with the certificate's key.").operator(),
    directive("tls-client-cert-file", Kind::Text, "", "PEM file with the certificate that the node shows its parent; without one, that of tls-cert-file.").operator(),
    directive("tls-client-key-file", Kind::Text, "", "PEM file with that certificate's key.").operator(),
    directive("tls-ca-cert-file", Kind::Text, "", "PEM file with the authorities that sign certificates of clients and of the parent; without one, a parent may have one of the system's authorities.").operator(),
    directive("tls-ca-cert-dir", Kind::Text, "", "Folder of files with more authorities.").operator(),
    directive("tls-auth-clients", Kind::Enum(&["yes", "no", "optional"]), "yes", "Whether clients of tls-port must show a certificate; optional: one that is shown must be good.").operator(),
    directive("tls-replication", Kind::Bool, "no", "Speak TLS with the parent.").operator(),
    directive("tls-cluster", Kind::Bool, "no", "Speak TLS with the other nodes of a cluster without an operator, and for MIGRATE; clients are told tls-port. In a cluster only a restart changes it.").operator(),
    directive("tls-session-caching", Kind::Bool, "yes", "Let clients resume TLS sessions."),
    directive("tls-session-cache-size", Kind::Integer { min: 0, max: i64::MAX }, "20480", "Sessions that are kept, at most 20480."),
    directive("tls-session-cache-timeout", Kind::Integer { min: 0, max: i64::MAX }, "300", "Seconds for which sessions are kept.").no_effect(),
    directive("tls-prefer-server-ciphers", Kind::Bool, "no", "The node's order of ciphers counts, not the client's."),
    directive("tls-ciphers", Kind::Text, "", "Ciphers of TLS 1.2, as a list of OpenSSL. The node has ECDHE with AES-GCM or ChaCha20; a list that selects none of them allows all of them."),
    directive("tls-ciphersuites", Kind::Text, "", "Ciphers of TLS 1.3, separated by colons: TLS_AES_256_GCM_SHA384, TLS_AES_128_GCM_SHA256, TLS_CHACHA20_POLY1305_SHA256; all of them if it is empty."),
    directive("tls-protocols", Kind::Text, "", "Versions of TLS, separated by spaces: TLSv1.2, TLSv1.3; both if it is empty."),
    directive("tls-dh-params-file", Kind::Text, "", "Parameters of a key exchange that is not used any more.").no_effect(),
    directive("tls-key-file-pass", Kind::Secret, "", "Password of an encrypted tls-key-file (PKCS #8 with AES).").operator(),
    directive("tls-client-key-file-pass", Kind::Secret, "", "Password of an encrypted tls-client-key-file.").operator(),
    directive("tls-auth-clients-user", Kind::Enum(&["off", "cn", "uri"]), "off", "The part of a client's certificate that names its user. Such a client needs no password.").operator(),
    directive("tls-auto-reload-interval", Kind::Integer { min: 0, max: i64::MAX }, "0", "Seconds after which renewed certificates are taken up; that always happens within one.").no_effect(),
    // Process
    directive("daemonize", Kind::Bool, "no", "Go to the background as soon as the node is ready; not as the first process of a container, nor if a service manager is told (supervised).").restart().operator(),
    directive("supervised", Kind::Enum(&["no", "auto", "systemd", "upstart"]), "no", "Tell systemd when the node is ready; auto: if it asks for that.").restart().operator(),
    directive("pidfile", Kind::Text, "", "File that the process id is written to.").restart().operator(),
    directive("loglevel", Kind::Enum(&["debug", "verbose", "notice", "warning", "nothing"]), "notice", "How much is logged."),
    directive("log-format", Kind::Enum(&["legacy", "logfmt", "json"]), "legacy", "Form of the log's lines: that of Redis, pid=... role=..., or a JSON object."),
    directive("log-timestamp-format", Kind::Enum(&["legacy", "iso8601", "milliseconds"]), "legacy", "Form of the time in these lines, in UTC."),
    directive("logfile", Kind::Text, "", "File for the log; empty for standard output.").restart().operator(),
    directive("syslog-enabled", Kind::Bool, "no", "Log to the system log.").restart().no_effect(),
    directive("syslog-ident", Kind::Text, "redis", "Name in the system log.").restart().no_effect(),
    directive("syslog-facility", Kind::Enum(&["user", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7"]), "local0", "Facility of the system log.").restart().no_effect(),
    directive("crash-log-enabled", Kind::Bool, "yes", "Log the state at a crash.").no_effect(),
    directive("crash-memcheck-enabled", Kind::Bool, "yes", "Check the memory at a crash.").no_effect(),
    directive("always-show-logo", Kind::Bool, "no", "Log a logo at the start.").restart().no_effect(),
    directive("set-proc-title", Kind::Bool, "yes", "Show port and mode in the process title.").restart().no_effect(),
    directive("proc-title-template", Kind::Text, "'{title} {listen-addr} {server-mode}'", "Form of the process title.").no_effect(),
    directive("locale-collate", Kind::Text, "", "Locale that strings are compared by.").no_effect(),
    directive("ignore-warnings", Kind::Text, "", "Faults of the system that do not stop the start.").no_effect(),
    directive("availability-zone", Kind::Text, "", "Zone of a data centre that the node is in, which HELLO and INFO tell clients.").operator(),
    directive("extended-redis-compatibility", Kind::Bool, "no", "Say that the server is Redis where that matters to clients.").no_effect(),
    directive("databases", Kind::Integer { min: 1, max: 1_000_000 }, "16", "Number of databases, also of a KvCluster.").restart(),
    directive("dir", Kind::Text, ".", "Folder of all files of the node; outside of a cluster CONFIG SET can change it, see enable-protected-configs.").restart().operator(),
    directive("loadmodule", Kind::Lines { min: 1, max: usize::MAX, words: "a file and the module's arguments" }, "", "A module to load.").restart().operator().refused("the node has no modules: remove the line, and keep the data of a module in a server that has it"),
    directive("sentinel", Kind::Lines { min: 0, max: usize::MAX, words: "a setting of Sentinel" }, "", "A setting of Sentinel.").restart().operator().refused("this is a file of Sentinel: run redis-sentinel with it, or a KvCluster, whose nodes answer Sentinel's clients on sentinel-port"),
    directive("include", Kind::Text, "", "Another file to read at this point.").restart().operator(),
    directive("io-threads", Kind::Integer { min: 1, max: 128 }, "1", "Threads for clients: one executes, the others read requests and write replies. Under a CPU limit the default is its whole processors, up to 8. Without an operator, CONFIG SET changes it, too.").restart(),
    directive("io-threads-do-reads", Kind::Bool, "no", "These threads read in any case.").restart().no_effect(),
    directive("io-threads-always-active", Kind::Bool, "no", "Use these threads for few clients, too.").no_effect(),
    directive("events-per-io-thread", Kind::Integer { min: 0, max: i64::MAX }, "2", "Events from which on another thread is used.").no_effect(),
    directive("prefetch-batch-max-size", Kind::Integer { min: 0, max: 128 }, "16", "Requests whose keys are fetched from memory together.").no_effect(),
    directive("min-io-threads-avoid-copy-reply", Kind::Integer { min: 0, max: i64::MAX }, "7", "Threads from which on replies are not copied.").no_effect(),
    directive("min-string-size-avoid-copy-reply", Kind::Integer { min: 0, max: i64::MAX }, "16384", "Size from which on a string is not copied for a reply.").no_effect(),
    directive("min-string-size-avoid-copy-reply-threaded", Kind::Integer { min: 0, max: i64::MAX }, "65536", "The same with other threads.").no_effect(),
    directive("hz", Kind::Integer { min: 0, max: i32::MAX as i64 }, "10", "Background runs in a second, from 1 to 500."),
    directive("dynamic-hz", Kind::Bool, "yes", "More background runs with more clients.").no_effect(),
    directive("jemalloc-bg-thread", Kind::Bool, "yes", "Give memory back in the background.").no_effect(),
    directive("disable-thp", Kind::Bool, "yes", "Turn transparent huge pages off.").restart().no_effect(),
    directive("server-cpulist", Kind::Text, "", "Processors that clients are served on.").alias(&["server_cpulist"]).restart().no_effect(),
    directive("bio-cpulist", Kind::Text, "", "Processors for what runs in the background.").alias(&["bio_cpulist"]).restart().no_effect(),
    directive("aof-rewrite-cpulist", Kind::Text, "", "Processors for rewriting the append-only file.").alias(&["aof_rewrite_cpulist"]).restart().no_effect(),
    directive("bgsave-cpulist", Kind::Text, "", "Processors for snapshots.").alias(&["bgsave_cpulist"]).restart().no_effect(),
    directive("hash-seed", Kind::Text, "", "What tables are hashed with.").restart().no_effect(),
    directive("watchdog-period", Kind::Integer { min: 0, max: i64::MAX }, "0", "Milliseconds after which a command that still runs is logged.").no_effect(),
    directive("use-exit-on-panic", Kind::Bool, "no", "End by exit at a fault.").no_effect(),
    directive("enable-debug-assert", Kind::Bool, "no", "Check more for faults.").restart().no_effect(),
    directive("debug-context", Kind::Text, "", "Text that is logged at a crash.").no_effect(),
    directive("req-res-logfile", Kind::Text, "", "File that requests and replies are logged to.").restart().operator().no_effect(),
    directive("oom-score-adj", Kind::Enum(&["no", "yes", "relative", "absolute"]), "no", "Adjust how soon the kernel ends the process when memory is short: by oom-score-adj-values, or (absolute) to them."),
    directive("oom-score-adj-values", Kind::Words, "0 200 800", "Adjustments for a master, a replica and a child process, from -2000 to 2000; the node has no child processes."),
    directive("enable-debug-command", Kind::Enum(&["no", "yes", "local"]), "no", "Who may run DEBUG: nobody, anybody, or clients of this machine.").restart(),
    directive("enable-protected-configs", Kind::Enum(&["no", "yes", "local"]), "no", "Who may change dbfilename by CONFIG SET: nobody, anybody, or clients of this machine.").restart(),
    directive("enable-module-command", Kind::Enum(&["no", "yes", "local"]), "no", "Who may run MODULE.").restart().no_effect(),
    directive("shutdown-timeout", Kind::Integer { min: 0, max: i64::MAX }, "10", "Seconds that a stopping master that is not managed waits until its replicas have everything."),
    directive("shutdown-on-sigint", SHUTDOWN, "default", "What SIGINT does besides ending the node: any of save, nosave, now, force, safe and failover, as SHUTDOWN has them."),
    directive("shutdown-on-sigterm", SHUTDOWN, "default", "The same for SIGTERM."),
    // Snapshots
    directive("save", Kind::SavePoints, "3600 1 300 100 60 10000", "Write a snapshot after so many seconds if so many keys changed; an empty text for never."),
    directive("dbfilename", Kind::FileName, "dump.rdb", "Name of the snapshot file; see enable-protected-configs.").operator(),
    directive("rdbcompression", Kind::Bool, "yes", "Compress strings of more than 20 bytes in snapshot files; not in those sent to replicas; those of 1 MB and more stand as they are."),
    directive("rdbchecksum", Kind::Bool, "yes", "End snapshot files with a checksum. One that is there is always checked.").restart(),
    directive("kv-rdb-dialect", Kind::Enum(&["redis", "valkey"]), "redis", "Which of the two can read hashes whose fields expire in files and in payloads of DUMP; their formats differ. A node reads both. Payloads for Valkey also keep the active-time of consumers."),
    directive("stop-writes-on-bgsave-error", Kind::Bool, "yes", "Refuse writes when a snapshot in the background failed, until one is saved; only with save points."),
    directive("rdb-save-incremental-fsync", Kind::Bool, "yes", "Sync snapshots to the disk as they are written, every 4 MB."),
    directive("rdb-version-check", Kind::Enum(&["strict", "relaxed"]), "strict", "Refuse snapshots of newer versions; those whose values are known are read in any case.").no_effect(),
    directive("rdb-del-sync-files", Kind::Bool, "no", "Delete snapshot files that were only made for replicas.").no_effect(),
    directive("sanitize-dump-payload", Kind::Enum(&["no", "yes", "clients"]), "no", "Check snapshots deeply when they are loaded.").no_effect(),
    directive("rdb-key-save-delay", Kind::Integer { min: i64::MIN, max: i64::MAX }, "0", "For tests: microseconds for which each key holds a snapshot up; if negative, so many keys do for one.").operator(),
    directive("key-load-delay", Kind::Integer { min: i64::MIN, max: i64::MAX }, "0", "For tests: the same while a snapshot is loaded.").operator(),
    directive("loading-process-events-interval-bytes", Kind::Memory, "2mb", "Bytes after which clients are served while data are loaded; they are served all the time.").no_effect(),
    // Append-only file
    directive("appendonly", Kind::Bool, "no", "Log every write to disk.").restart(),
    directive("appendfilename", Kind::FileName, "appendonly.aof", "Base name of the append-only files.").restart().operator(),
    directive("appenddirname", Kind::FileName, "appendonlydir", "Folder of the append-only files.").restart().operator(),
    directive("appendfsync", Kind::Enum(&["always", "everysec", "no"]), "everysec", "When writes are synced to the disk."),
    directive("no-appendfsync-on-rewrite", Kind::Bool, "no", "Do not sync while the file is rewritten.").no_effect(),
    directive("auto-aof-rewrite-percentage", Kind::Integer { min: 0, max: i64::MAX }, "100", "Rewrite the file when it grew by so many percent; 0 for never."),
    directive("auto-aof-rewrite-min-size", Kind::Memory, "64mb", "Do not rewrite a file that is smaller."),
    directive("aof-load-truncated", Kind::Bool, "yes", "Start when the end of the file is cut off."),
    directive("aof-use-rdb-preamble", Kind::Bool, "yes", "The base of a rewritten file is a snapshot; it always is one. A base of commands is read.").no_effect(),
    directive("aof-rewrite-incremental-fsync", Kind::Bool, "yes", "Sync the base of a rewritten file as it is written, every 4 MB."),
    directive("aof-timestamp-enabled", Kind::Bool, "no", "Write the time into the file, once in a second, so that valkey-check-aof can cut it there."),
    directive("aof-disable-auto-gc", Kind::Bool, "no", "Keep append-only files that are not needed any more.").no_effect(),
    // Replication
    directive("replicaof", Kind::HostPort, "", "The parent that feeds this node; no one for a master.").alias(&["slaveof"]).restart().operator(),
    directive("masterauth", Kind::Secret, "", "Password that a replica presents to its parent.").alias(&["primaryauth"]).operator(),
    directive("masteruser", Kind::Text, "", "User that a replica presents to its parent.").alias(&["primaryuser"]).operator(),
    directive("replica-serve-stale-data", Kind::Bool, "yes", "Answer reads while the link to the parent is down.").alias(&["slave-serve-stale-data"]),
    directive("replica-read-only", Kind::Bool, "yes", "Refuse writes on a replica.").alias(&["slave-read-only"]),
    directive("replica-max-staleness", Kind::Integer { min: 0, max: i64::MAX }, "0", "Milliseconds by which a replica's data may be older than its master's for it to answer reads: clients of a cluster are sent to the master (MOVED), others are told MASTERDOWN; 0 for no bound. In a cluster the age is measured four times a second; elsewhere by the master's pings (repl-ping-replica-period)."),
    directive("dual-channel-replication-enabled", Kind::Bool, "no", "Send a snapshot and the stream over two connections.").no_effect(),
    directive("repl-rdb-channel", Kind::Bool, "yes", "The same, as Redis 8 calls it.").no_effect(),
    directive("replica-full-sync-buffer-limit", Kind::Memory, "0", "Bytes of the stream that a replica keeps while it loads a snapshot.").no_effect(),
    directive("propagation-error-behavior", Kind::Enum(&["ignore", "panic", "panic-on-replicas"]), "ignore", "What happens when a command of the stream cannot be applied; the link to the parent ends.").no_effect(),
    directive("import-mode", Kind::Bool, "no", "Keep expired keys while another server writes its data here."),
    directive("repl-diskless-sync", Kind::Bool, "yes", "Send snapshots to replicas without a file; one that cannot take that gets a file in any case."),
    directive("repl-diskless-sync-delay", Kind::Integer { min: 0, max: i64::MAX }, "5", "Seconds to wait for more replicas before a snapshot is sent; for no longer than sending it takes unless repl-diskless-sync-max-replicas is set."),
    directive("repl-diskless-sync-max-replicas", Kind::Integer { min: 0, max: i64::MAX }, "0", "Do not wait when so many replicas are there; 0 for no such number."),
    directive("repl-diskless-load", Kind::Enum(&["disabled", "on-empty-db", "swapdb", "flush-before-load"]), "disabled", "A snapshot is loaded as it comes, beside the old data, which stays readable until then, as with swapdb.").no_effect(),
    directive("repl-ping-replica-period", Kind::Integer { min: 1, max: i64::MAX }, "10", "Seconds between the pings that a master sends to its replicas.").alias(&["repl-ping-slave-period"]),
    directive("repl-timeout", Kind::Integer { min: 1, max: i64::MAX }, "60", "Seconds of silence after which a replication link is closed."),
    directive("repl-disable-tcp-nodelay", Kind::Bool, "no", "Gather the stream to replicas into fewer packets.").no_effect(),
    directive("repl-backlog-size", Kind::Memory, "1mb", "Bytes of the stream that are kept for replicas that come back."),
    directive("repl-backlog-ttl", Kind::Integer { min: 0, max: i64::MAX }, "3600", "Seconds after which a master without replicas frees its backlog; 0 for never."),
    directive("replica-priority", Kind::Integer { min: 0, max: i64::MAX }, "100", "Preference in an election of Sentinel; 0 for never.").alias(&["slave-priority"]).operator(),
    directive("replica-announced", Kind::Bool, "yes", "Whether Sentinels that watch this replica tell their clients of it. The Sentinel port of a node ignores it."),
    directive("replica-ignore-maxmemory", Kind::Bool, "yes", "Leave eviction to the master.").alias(&["slave-ignore-maxmemory"]).no_effect(),
    directive("replica-lazy-flush", Kind::Bool, "yes", "Free the old data on a thread of its own after a full resync.").alias(&["slave-lazy-flush"]),
    directive("replica-ignore-disk-write-errors", Kind::Bool, "no", "Go on when the disk fails on a replica.").no_effect(),
    directive("min-replicas-to-write", Kind::Integer { min: 0, max: i64::MAX }, "0", "Refuse writes (NOREPLICAS) with fewer replicas that have acknowledged of late; 0 for never.").alias(&["min-slaves-to-write"]),
    directive("min-replicas-max-lag", Kind::Integer { min: 0, max: i64::MAX }, "10", "Seconds since its last acknowledgement up to which a replica counts for min-replicas-to-write; 0 for never.").alias(&["min-slaves-max-lag"]),
    directive("replica-announce-ip", Kind::Host, "", "Address that a replica tells its parent.").alias(&["slave-announce-ip"]).operator(),
    directive("replica-announce-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port that a replica tells its parent; 0 for its own.").alias(&["slave-announce-port"]).operator(),
    // Security
    directive("requirepass", Kind::Secret, "", "Password of the default user.").operator(),
    directive("aclfile", Kind::Text, "", "File of users, with their passwords (docs/security.md).").restart().operator(),
    directive("user", Kind::Lines { min: 1, max: usize::MAX, words: "a name and rules" }, "", "A user, and what it may do (docs/security.md).").restart().operator(),
    directive("rename-command", Kind::Lines { min: 2, max: 2, words: "a command and its new name" }, "", "Another name by which clients call a command; an empty one switches it off.").restart().operator(),
    directive("acllog-max-len", Kind::Integer { min: 0, max: i64::MAX }, "128", "Entries that ACL LOG keeps."),
    directive("acl-pubsub-default", Kind::Enum(&["allchannels", "resetchannels"]), "resetchannels", "Channels that a new user may use."),
    // Memory
    directive("maxmemory", Kind::Memory, "0", "Bytes at which eviction starts: of data, clients and the replication backlog, without what slow replicas and the disk have waiting; 0 for no limit."),
    directive("maxmemory-policy", Kind::Enum(&["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl", "allkeys-lru", "allkeys-lfu", "allkeys-random", "noeviction"]), "noeviction", "What is evicted."),
    directive("maxmemory-samples", Kind::Integer { min: 1, max: i32::MAX as i64 }, "5", "Keys that are looked at to find one to evict, up to 64."),
    directive("maxmemory-eviction-tenacity", Kind::Integer { min: 0, max: 100 }, "10", "How hard eviction tries.").no_effect(),
    directive("maxmemory-clients", Kind::MemoryOrPercent, "0", "Bytes that all clients' buffers together may take, or a percentage of maxmemory: beyond it the clients with the largest ones are closed; 0 for no limit."),
    directive("lfu-log-factor", Kind::Integer { min: 0, max: i64::MAX }, "10", "How slowly the counter of uses grows."),
    directive("lfu-decay-time", Kind::Integer { min: 0, max: i64::MAX }, "1", "Minutes in which the counter of uses falls by one."),
    directive("active-expire-effort", Kind::Integer { min: 1, max: 10 }, "1", "How hard expired keys are looked for: from a quarter of the processor's time and a tenth of the keys left, to 43 percent and a hundredth."),
    directive("lazyfree-lazy-eviction", Kind::Bool, "yes", "Free evicted keys on a thread of its own, if that can take long."),
    directive("lazyfree-lazy-expire", Kind::Bool, "yes", "Free expired keys on a thread of its own, if that can take long."),
    directive("lazyfree-lazy-server-del", Kind::Bool, "yes", "Free overwritten keys on a thread of its own, if that can take long."),
    directive("lazyfree-lazy-user-del", Kind::Bool, "yes", "Free keys deleted by DEL on a thread of its own, if that can take long."),
    directive("lazyfree-lazy-user-flush", Kind::Bool, "yes", "Free flushed databases on a thread of its own, if that can take long."),
    directive("activedefrag", Kind::Bool, "no", "Move data together in memory.").no_effect(),
    directive("active-defrag-ignore-bytes", Kind::Memory, "100mb", "Waste up to which nothing is moved.").no_effect(),
    directive("active-defrag-threshold-lower", Kind::Integer { min: 0, max: 1000 }, "10", "Percent of waste at which moving starts.").no_effect(),
    directive("active-defrag-threshold-upper", Kind::Integer { min: 0, max: 1000 }, "100", "Percent of waste at which moving is at its hardest.").no_effect(),
    directive("active-defrag-cycle-min", Kind::Integer { min: 1, max: 99 }, "1", "Least percent of the processor for moving.").no_effect(),
    directive("active-defrag-cycle-max", Kind::Integer { min: 1, max: 99 }, "25", "Most percent of the processor for moving.").no_effect(),
    directive("active-defrag-max-scan-fields", Kind::Integer { min: 1, max: i64::MAX }, "1000", "Fields looked at in one go.").no_effect(),
    directive("active-defrag-cycle-us", Kind::Integer { min: 0, max: 100000 }, "500", "Microseconds of one go.").no_effect(),
    directive("activerehashing", Kind::Bool, "yes", "Grow tables in the background.").no_effect(),
    // Encodings
    directive("hash-max-listpack-entries", Kind::Integer { min: 0, max: i64::MAX }, "512", "Most fields of a hash in the compact form.").alias(&["hash-max-ziplist-entries"]),
    directive("hash-max-listpack-value", Kind::Memory, "64", "Longest value of a hash in the compact form.").alias(&["hash-max-ziplist-value"]),
    directive("list-max-listpack-size", Kind::Integer { min: i32::MIN as i64, max: i32::MAX as i64 }, "-2", "Largest list in the compact form: so many elements, or, if negative, -1 to -5 for 4, 8, 16, 32, 64 kB.").alias(&["list-max-ziplist-size"]),
    directive("list-compress-depth", Kind::Integer { min: 0, max: i64::MAX }, "0", "Pieces at a list's ends that are not compressed.").no_effect(),
    directive("list-max-ziplist-entries", Kind::Integer { min: 0, max: i64::MAX }, "512", "Most elements of a list in the compact form, until Redis 3.2; list-max-listpack-size decides.").no_effect(),
    directive("list-max-ziplist-value", Kind::Memory, "64", "Longest element of a list in the compact form, until Redis 3.2.").no_effect(),
    directive("set-max-intset-entries", Kind::Integer { min: 0, max: i64::MAX }, "512", "Most numbers of a set in the compact form."),
    directive("set-max-listpack-entries", Kind::Integer { min: 0, max: i64::MAX }, "128", "Most members of a set in the compact form."),
    directive("set-max-listpack-value", Kind::Memory, "64", "Longest member of a set in the compact form."),
    directive("zset-max-listpack-entries", Kind::Integer { min: 0, max: i64::MAX }, "128", "Most members of a sorted set in the compact form.").alias(&["zset-max-ziplist-entries"]),
    directive("zset-max-listpack-value", Kind::Memory, "64", "Longest member of a sorted set in the compact form.").alias(&["zset-max-ziplist-value"]),
    directive("hll-sparse-max-bytes", Kind::Memory, "3000", "Largest HyperLogLog in the compact form."),
    directive("stream-node-max-bytes", Kind::Memory, "4096", "Bytes from which on a block of a stream takes no more entries; 0 for no limit."),
    directive("stream-node-max-entries", Kind::Integer { min: 0, max: i64::MAX }, "100", "Most entries of a block of a stream; 0 for no limit."),
    // Bloom filters
    directive("bf.bloom-capacity", Kind::Integer { min: 1, max: i64::MAX }, "100", "Items for which a Bloom filter is made if the command names no capacity."),
    directive("bf.bloom-expansion", Kind::Integer { min: 0, max: u32::MAX as i64 }, "2", "Factor by which such a filter grows when it is full; 0: it does not grow."),
    directive("bf.bloom-fp-rate", Kind::Fraction, "0.01", "Rate of false positives of such a filter."),
    directive("bf.bloom-tightening-ratio", Kind::Fraction, "0.5", "Factor by which that rate falls each time a filter grows."),
    directive("bf.bloom-memory-usage-limit", Kind::Memory, "128mb", "Bytes of the largest Bloom filter that a client can make, also by RESTORE and COPY."),
    directive("bf.bloom-use-random-seed", Kind::Bool, "yes", "Hash each new filter with a seed of its own."),
    directive("bf.bloom-defrag-enabled", Kind::Bool, "yes", "Move filters together in memory.").no_effect(),
    // Clients
    directive("client-output-buffer-limit", Kind::OutputLimits, "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60", "Output at which a client that does not read is closed, for each class; not the operator, nor a node that asks."),
    directive("client-query-buffer-limit", Kind::MemoryFrom(MB), "1gb", "Largest input of a client that is buffered; not of the operator and of nodes."),
    directive("client-default-resp", Kind::Integer { min: 2, max: 3 }, "2", "Version of the protocol that clients begin with.").restart().refused("remove the line: a client chooses version 3 by HELLO 3"),
    directive("proto-max-bulk-len", Kind::MemoryFrom(MB), "512mb", "Largest single string in a request, in a command of a script, or in a value of RESTORE."),
    directive("notify-keyspace-events", Kind::EventFlags, "", "Which changes of keys subscribers are notified of."),
    directive("slowlog-log-slower-than", Kind::Integer { min: -1, max: i64::MAX }, "10000", "Microseconds from which a command is logged as slow; -1 for never.").alias(&["commandlog-execution-slower-than"]),
    directive("slowlog-max-len", Kind::Integer { min: 0, max: i64::MAX }, "128", "Entries of the slow log.").alias(&["commandlog-slow-execution-max-len"]),
    directive("commandlog-request-larger-than", Kind::Integer { min: -1, max: i64::MAX }, "1048576", "Bytes above which COMMANDLOG has a request as large; -1 for never."),
    directive("commandlog-large-request-max-len", Kind::Integer { min: 0, max: i64::MAX }, "128", "Entries of the log of large requests."),
    directive("commandlog-reply-larger-than", Kind::Integer { min: -1, max: i64::MAX }, "1048576", "Bytes above which COMMANDLOG has a reply as large; -1 for never."),
    directive("commandlog-large-reply-max-len", Kind::Integer { min: 0, max: i64::MAX }, "128", "Entries of the log of large replies."),
    directive("hide-user-data-from-log", Kind::Bool, "yes", "Keep keys and values out of the log; only a command that cannot be replicated is named there, with its key.").no_effect(),
    directive("latency-monitor-threshold", Kind::Integer { min: 0, max: i64::MAX }, "0", "Milliseconds from which LATENCY shows a command; 0 for never."),
    directive("latency-tracking", Kind::Bool, "yes", "Record how often commands take how long, for LATENCY HISTOGRAM and INFO latencystats."),
    directive("latency-tracking-info-percentiles", Kind::Words, "50 99 99.9", "Percentiles that INFO latencystats shows."),
    directive("tracking-table-max-keys", Kind::Integer { min: 0, max: i64::MAX }, "1000000", "Most keys that are tracked for client-side caching; 0 for no limit. Clients are told to drop the others."),
    directive("busy-reply-threshold", Kind::Integer { min: 0, max: i64::MAX }, "5000", "Milliseconds after which other clients get BUSY while a script runs; 0 for never. A node of a cluster stops a script that has written nothing then, at the latest after two thirds of spec.failover.busyAfter.").alias(&["lua-time-limit"]),
    directive("lua-replicate-commands", Kind::Bool, "yes", "Replicate what a script changes, and not the script; that is always so.").no_effect(),
    directive("lua-enable-insecure-api", Kind::Bool, "no", "Show scripts old functions.").alias(&["lua-enable-deprecated-api"]).no_effect(),
    // Cluster
    directive("cluster-enabled", Kind::Bool, "no", "Run as a node of a cluster.").restart().operator(),
    directive("cluster-config-file", Kind::Text, "nodes.conf", "The node keeps its state in a file of its own, node.json.").restart().operator().no_effect(),
    directive("cluster-config-save-behavior", Kind::Enum(&["sync", "best-effort"]), "sync", "What happens when that file cannot be written.").operator().no_effect(),
    directive("cluster-databases", Kind::Integer { min: 1, max: i32::MAX as i64 }, "1", "Number of databases of a cluster without an operator; in a KvCluster it equals databases.").restart().operator(),
    directive("cluster-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port of the cluster bus; there is none.").restart().operator().no_effect(),
    directive("cluster-node-timeout", Kind::Integer { min: 1, max: i64::MAX }, "15000", "Milliseconds of silence after which a node counts as down; with an operator failover.downAfter decides.").operator(),
    directive("cluster-announce-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port that clients are told, without an operator; 0: the node's own.").operator(),
    directive("cluster-announce-bus-port", Kind::Integer { min: 0, max: 65535 }, "0", "Bus port that is shown, without an operator; there is none. 0: the node's port and 10000.").operator(),
    directive("cluster-announce-hostname", Kind::Host, "", "Host name that clients are told, without an operator.").operator(),
    directive("cluster-announce-human-nodename", Kind::Text, "", "Name of the node in the log.").operator().no_effect(),
    directive("cluster-announce-tls-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port that nodes and clients are told with tls-cluster.").operator(),
    directive("cluster-announce-client-ipv4", Kind::Text, "", "Address that clients are told who come by IPv4.").operator(),
    directive("cluster-announce-client-ipv6", Kind::Text, "", "Address that clients are told who come by IPv6.").operator(),
    directive("cluster-announce-client-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port that clients are told, but not nodes.").operator(),
    directive("cluster-announce-client-tls-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port for TLS that clients are told, but not nodes.").operator(),
    directive("cluster-preferred-endpoint-type", Kind::Enum(&["ip", "hostname", "unknown-endpoint"]), "ip", "What clients of a cluster are told to connect to: addresses, host names, or ports only."),
    directive("cluster-require-full-coverage", Kind::Bool, "yes", "Whether cluster_state is ok only when all slots are given out. Slots that somebody has are served in any case, except with kv-cluster-strict."),
    directive("cluster-allow-reads-when-down", Kind::Bool, "no", "With kv-cluster-strict: answer reads while the cluster is down."),
    directive("cluster-allow-pubsubshard-when-down", Kind::Bool, "yes", "With kv-cluster-strict: serve sharded publish and subscribe while the cluster is down."),
    directive("cluster-allow-replica-migration", Kind::Bool, "yes", "Replicas stay in their shard.").operator().no_effect(),
    directive("cluster-migration-barrier", Kind::Integer { min: 0, max: i64::MAX }, "1", "Replicas stay in their shard.").operator().no_effect(),
    directive("cluster-replica-validity-factor", Kind::Integer { min: 0, max: i64::MAX }, "10", "Elections go by epochs and offsets.").alias(&["cluster-slave-validity-factor"]).operator().no_effect(),
    directive("cluster-replica-no-failover", Kind::Bool, "no", "Elections are the operator's.").alias(&["cluster-slave-no-failover"]).operator().no_effect(),
    directive("cluster-link-sendbuf-limit", Kind::Memory, "0", "There is no cluster bus.").operator().no_effect(),
    directive("cluster-ping-interval", Kind::Integer { min: 0, max: i64::MAX }, "0", "There is no cluster bus.").operator().no_effect(),
    directive("cluster-message-gossip-perc", Kind::Integer { min: 1, max: 100 }, "10", "There is no cluster bus.").operator().no_effect(),
    directive("cluster-blacklist-ttl", Kind::Integer { min: 0, max: i64::MAX }, "60", "Seconds for which a forgotten node stays forgotten.").operator().no_effect(),
    directive("cluster-manual-failover-timeout", Kind::Integer { min: 1, max: i64::MAX }, "5000", "Without an operator: milliseconds that CLUSTER FAILOVER, and the last step of a move of slots, may take. Higher values than the default change nothing for CLUSTER FAILOVER.").operator(),
    directive("cluster-slot-stats-enabled", Kind::Bool, "no", "Count what CLUSTER SLOT-STATS shows of each slot besides its keys."),
    directive("cluster-slot-migration-log-max-len", Kind::Integer { min: 0, max: i64::MAX }, "1000", "Moves of slots that are remembered.").operator(),
    directive("slot-migration-max-failover-repl-bytes", Kind::Integer { min: -1, max: i64::MAX }, "0", "Without an operator: bytes that may be unsent when the source of a slot move holds writes; at least 256 kB count, and -1 for any number.").operator(),
    directive("cluster-compatibility-sample-ratio", Kind::Integer { min: 0, max: 100 }, "0", "Percent of the commands of which it is counted whether a cluster would take them.").no_effect(),
    // Managed nodes
    directive("kv-cluster-uid", Kind::Text, "", "UID of the cluster; a node that has one is managed by an operator.").restart().operator(),
    directive("kv-shard", Kind::Integer { min: 0, max: 1023 }, "0", "Index of the shard.").restart().operator(),
    directive("kv-node-name", Kind::Text, "", "Name of the node.").restart().operator(),
    directive("kv-control-password-file", Kind::Text, "", "File with the password of the users kv-operator and kv-replica.").restart().operator(),
    directive("kv-await-users", Kind::Bool, "no", "The user default is off until the operator has sent its rules.").restart().operator(),
    directive("kv-tls-file", Kind::Text, "", "File with the certificates of spec.tls. With it, all ports for clients speak TLS.").restart().operator(),
    directive("kv-password-file", Kind::Text, "", "File with the password of the default user.").restart().operator(),
    directive("sentinel-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port on which a node of a cluster speaks the Sentinel protocol; 0 for none.").restart().operator(),
    directive("kv-external-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port for clients outside the nodes' network, which are told the nodes' external addresses; 0 for none.").restart().operator(),
    directive("kv-external-sentinel-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port of the Sentinel protocol for clients outside the nodes' network; 0 for none.").restart().operator(),
    directive("kv-health-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port of /livez, /readyz and /metrics over HTTP; 0 for none.").restart().operator(),
    directive("kv-handover-timeout", Kind::Integer { min: 0, max: i64::MAX }, "10000", "Milliseconds that a stopping master waits for another one to take over.").operator(),
    directive("kv-same-machine", Kind::Bool, "no", "All nodes of the cluster run on this machine: each client is told the address by which it came.").operator(),
    directive("kv-linger", Kind::Integer { min: -1, max: i64::MAX }, "-1", "Milliseconds for which a node of a cluster that a signal stops goes on answering, as clients are still sent to it; -1: 2500 on Kubernetes, 0 elsewhere.").operator(),
    directive("kv-dirty-reads", Kind::Bool, "no", "Where replies wait for replicas (spec.replication.acknowledge): whether reads may show writes that are not with enough of them yet, and need no lease."),
    directive("kv-replica-reads", Kind::Bool, "no", "In a cluster of one shard: whether replicas, which may be behind, answer reads of clients that did not send READONLY, as clients of Sentinel expect it."),
    directive("kv-tiering", Kind::Bool, "no", "Whether values that are seldom used go to the disk when maxmemory is reached.").operator(),
    directive("kv-tiering-volume-size", Kind::Memory, "0", "With kv-tiering: the bytes that the node's files may take; 0 for all that the file system has free.").operator(),
    directive("kv-tiering-all-cold", Kind::Bool, "no", "With kv-tiering, for tests: the values of each command go to the disk after it.").operator(),
    directive("kv-cluster-strict", Kind::Bool, "no", "Without an operator: refuse what Redis Cluster refuses. That is all keys while the cluster is down, and keys of several slots in a script with flags.").operator(),
    directive("kv-move-rate", Kind::Memory, "0", "Bytes that a master sends per second, at the most, of slots that move to another shard; 0 for no limit.").operator(),
    directive("kv-site", Kind::Text, "", "The name of this site; spec.sites.self decides.").operator(),
    directive("kv-site-primary", Kind::Text, "", "The site that is to take writes; spec.sites.primary decides.").operator(),
    directive("kv-site-force-epoch", Kind::Integer { min: 0, max: 1_000_000_000 }, "0", "The site epoch that this site may begin without the other; spec.sites.forceEpoch decides.").operator(),
    directive("kv-site-mode", Kind::Text, "", "active-active if all sites take writes; spec.sites.mode decides.").operator(),
    directive("kv-site-peers", Kind::Text, "", "The other active-active sites, separated by commas; spec.sites.peers decides.").operator(),
    directive("kv-source-ca", Kind::Secret, "", "PEM text of the authorities that sign the certificate of the source (spec.source.tls).").operator(),
    directive("kv-source-cert", Kind::Secret, "", "PEM text of the certificate that the node shows the source.").operator(),
    directive("kv-source-key", Kind::Secret, "", "PEM text of that certificate's key.").operator(),
    directive("kv-busy-after", Kind::Integer { min: 1000, max: 3_600_000 }, "15000", "Milliseconds after which a node that works on one command counts as silent; spec.failover.busyAfter decides.").operator(),
    directive("kv-game-days", Kind::Bool, "no", "Whether KVFAULT inflicts faults on the node; spec.failover.gameDays decides.").operator(),
    directive("kv-resync-wait-timeout", Kind::Integer { min: 0, max: i64::MAX }, "2000", "Milliseconds that a node whose parent is gone waits for a new one before it starts over.").operator(),
];

#[cfg(test)]
mod tests {
    use super::super::{lookup, parse_file};

    /// Directives that some versions have dropped, renamed or added, as they stand in files of these versions.
    #[test]
    fn files_of_all_versions_load() {
        for (version, text) in [
            (
                "Redis 2.6",
                "slave-serve-stale-data yes\nlist-max-ziplist-entries 512\nlist-max-ziplist-value 64",
            ),
            ("Redis 3.2", "list-max-ziplist-size -2\nsupervised no\nprotected-mode yes\nhz 1000"),
            ("Redis 4.0", "aof-use-rdb-preamble no\nslave-lazy-flush no\nactive-defrag-cycle-max 75"),
            (
                "Redis 6.2",
                "gopher-enabled no\nlua-replicate-commands yes\nserver_cpulist 0-7:2\nio-threads-do-reads no",
            ),
            ("Redis 7.4", "locale-collate \"\"\nmax-new-connections-per-cycle 10\nbio-cpulist 1,3"),
            ("Redis 8.0", "repl-rdb-channel yes\nreplica-full-sync-buffer-limit 0\nmaxmemory-samples 100"),
            ("Valkey 8.1", "availability-zone \"zone 1\"\nprefetch-batch-max-size 16\nlog-format logfmt"),
            (
                "Valkey 9.1",
                "cluster-databases 1\nmptcp no\ntls-auto-reload-interval 0\nhide-user-data-from-log yes",
            ),
        ] {
            let read = parse_file(text, version).map_err(|error| error.to_string());
            assert_eq!(read.map(|settings| settings.len()), Ok(text.lines().count()), "{version}");
        }
    }

    /// A node that ignored these directives would be dangerous.
    #[test]
    fn what_is_refused_says_what_to_do() {
        for (text, expected) in [
            ("loadmodule /a.so x", "keep the data of a module in a server that has it"),
            ("sentinel monitor shop 127.0.0.1 6379 2", "run redis-sentinel with it"),
            ("sentinel", "a KvCluster, whose nodes answer Sentinel's clients"),
            ("rdma-port 6379", "have clients connect to port"),
        ] {
            let error = parse_file(text, "f").unwrap_err().to_string();
            assert!(error.contains("is not supported; ") && error.contains(expected), "{error}");
        }
        assert!(parse_file("tls-key-file-pass \"\"\nrdma-port 0", "f").is_ok());
        assert!(lookup("vm-enabled").is_none(), "no server since Redis 2.6 has taken it");
    }
}
