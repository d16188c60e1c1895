//! The table of all directives.

use super::{Change, Directive, Effect, Kind, SetBy};

/// Minimum for some size directives, as in Redis. With less, the node could not serve clients.
const MB: u64 = 1 << 20;

/// Options for a shutdown triggered by a signal.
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
#[rustfmt::skip] // One line per directive, so that this can be read and sorted as a table.
pub static DIRECTIVES: &[Directive] = &[
    // Network
    directive("port", Kind::Integer { min: 0, max: 65535 }, "6379", "TCP port for clients; 0 disables it. In a cluster, changing it requires a restart.").operator(),
    directive("bind", Kind::Words, "* -::*", "Addresses to listen on. * means all addresses, and an address prefixed with - is skipped if it is unavailable. In a cluster, changing this requires a restart.").operator(),
    directive("protected-mode", Kind::Bool, "yes", "Reject clients from other hosts while the default user has no password, regardless of bind."),
    directive("tcp-backlog", Kind::Integer { min: 0, max: i64::MAX }, "511", "Maximum number of connections waiting to be accepted.").restart(),
    directive("timeout", Kind::Integer { min: 0, max: i64::MAX }, "0", "Disconnect clients that are idle for this many seconds; 0 disables the timeout. The operator and other nodes are exempt."),
    directive("tcp-keepalive", Kind::Integer { min: 0, max: i64::MAX }, "300", "Interval in seconds between TCP keepalive probes to idle clients; 0 disables them."),
    directive("maxclients", Kind::Integer { min: 1, max: u32::MAX as i64 }, "10000", "Maximum number of connected clients."),
    directive("unixsocket", Kind::Text, "", "Path of a Unix socket for local clients. An existing socket is replaced.").restart().operator(),
    directive("unixsocketgroup", Kind::Text, "", "Group that owns the Unix socket.").restart().operator().no_effect(),
    directive("unixsocketperm", Kind::Text, "0", "Permissions of the Unix socket, such as 770; 0 uses the process's umask.").restart().operator(),
    directive("cluster-announce-ip", Kind::Host, "", "Address announced to clients and peers in an unmanaged cluster.").alias(&["announce-ip"]).operator(),
    directive("socket-mark-id", Kind::Integer { min: 0, max: u32::MAX as i64 }, "0", "Socket mark for policy routing.").restart().operator().no_effect(),
    directive("bind-source-addr", Kind::Text, "", "Source address for a replica's connection to its upstream.").operator(),
    directive("mptcp", Kind::Bool, "no", "Accept Multipath TCP connections.").restart().no_effect(),
    directive("repl-mptcp", Kind::Bool, "no", "Use Multipath TCP to connect to the upstream.").restart().no_effect(),
    directive("max-new-connections-per-cycle", Kind::Integer { min: 1, max: 1000 }, "10", "Maximum number of connections accepted per event loop iteration.").no_effect(),
    directive("max-new-tls-connections-per-cycle", Kind::Integer { min: 1, max: 1000 }, "1", "Maximum number of TLS connections accepted per event loop iteration.").no_effect(),
    directive("rdma-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port for RDMA clients.").restart().operator().refused("remove the line and have clients connect to port, since the node supports only TCP"),
    directive("rdma-bind", Kind::Words, "", "Addresses for RDMA.").restart().operator().no_effect(),
    directive("rdma-rx-size", Kind::Memory, "1mb", "RDMA receive buffer size.").restart().no_effect(),
    directive("rdma-completion-vector", Kind::Integer { min: -1, max: 1024 }, "-1", "RDMA completion vector.").restart().no_effect(),
    directive("gopher-enabled", Kind::Bool, "no", "Serve the Gopher protocol.").no_effect(),
    // TLS
    directive("tls-port", Kind::Integer { min: 0, max: 65535 }, "0", "Additional port for TLS clients (TLS 1.2 and 1.3); 0 disables it. In a cluster, changing it requires a restart.").operator(),
    directive("tls-cert-file", Kind::Text, "", "PEM file with the node's certificate and any intermediate certificates. Renewed files are reloaded within a second.").operator(),
    directive("tls-key-file", Kind::Text, "", "PEM file with the private key for tls-cert-file.").operator(),
    directive("tls-client-cert-file", Kind::Text, "", "PEM file with the client certificate that the node presents to its upstream. Defaults to tls-cert-file.").operator(),
    directive("tls-client-key-file", Kind::Text, "", "PEM file with the private key for tls-client-cert-file.").operator(),
    directive("tls-ca-cert-file", Kind::Text, "", "PEM file with the CAs used to verify clients and the upstream. If unset, the upstream is verified against the system's CAs.").operator(),
    directive("tls-ca-cert-dir", Kind::Text, "", "Directory with additional CA certificates.").operator(),
    directive("tls-auth-clients", Kind::Enum(&["yes", "no", "optional"]), "yes", "Whether clients on tls-port must present a certificate. With optional, a certificate is verified only if presented.").operator(),
    directive("tls-replication", Kind::Bool, "no", "Use TLS to connect to the upstream.").operator(),
    directive("tls-cluster", Kind::Bool, "no", "Use TLS between the nodes of an unmanaged cluster and for MIGRATE, and announce tls-port to clients. In a cluster, changing this requires a restart.").operator(),
    directive("tls-session-caching", Kind::Bool, "yes", "Let clients resume TLS sessions."),
    directive("tls-session-cache-size", Kind::Integer { min: 0, max: i64::MAX }, "20480", "Number of cached TLS sessions, up to 20480."),
    directive("tls-session-cache-timeout", Kind::Integer { min: 0, max: i64::MAX }, "300", "Lifetime of cached TLS sessions in seconds.").no_effect(),
    directive("tls-prefer-server-ciphers", Kind::Bool, "no", "Prefer the node's cipher order over the client's."),
    directive("tls-ciphers", Kind::Text, "", "TLS 1.2 ciphers, as an OpenSSL cipher list. The node supports ECDHE with AES-GCM or ChaCha20. If the list matches none of these, all are enabled."),
    directive("tls-ciphersuites", Kind::Text, "", "Colon-separated TLS 1.3 cipher suites: TLS_AES_256_GCM_SHA384, TLS_AES_128_GCM_SHA256, TLS_CHACHA20_POLY1305_SHA256. If empty, all are enabled."),
    directive("tls-protocols", Kind::Text, "", "Space-separated TLS versions: TLSv1.2, TLSv1.3. If empty, both are enabled."),
    directive("tls-dh-params-file", Kind::Text, "", "Diffie-Hellman parameters, for a key exchange that is no longer used.").no_effect(),
    directive("tls-key-file-pass", Kind::Secret, "", "Password of an encrypted tls-key-file (PKCS #8 with AES).").operator(),
    directive("tls-client-key-file-pass", Kind::Secret, "", "Password of an encrypted tls-client-key-file.").operator(),
    directive("tls-auth-clients-user", Kind::Enum(&["off", "cn", "uri"]), "off", "Client certificate field that contains the user name. Clients authenticated this way need no password.").operator(),
    directive("tls-auto-reload-interval", Kind::Integer { min: 0, max: i64::MAX }, "0", "Certificate reload interval in seconds. The node always reloads certificates within one second.").no_effect(),
    // Process
    directive("daemonize", Kind::Bool, "no", "Run in the background once the node is ready. Ignored if the node is a container's first process or notifies a service manager (see supervised).").restart().operator(),
    directive("supervised", Kind::Enum(&["no", "auto", "systemd", "upstart"]), "no", "Notify systemd when the node is ready. With auto, do so only if systemd requests it.").restart().operator(),
    directive("pidfile", Kind::Text, "", "File that the process id is written to.").restart().operator(),
    directive("loglevel", Kind::Enum(&["debug", "verbose", "notice", "warning", "nothing"]), "notice", "Log verbosity."),
    directive("log-format", Kind::Enum(&["legacy", "logfmt", "json"]), "legacy", "Log format: legacy (as in Redis), logfmt (pid=... role=...) or json."),
    directive("log-timestamp-format", Kind::Enum(&["legacy", "iso8601", "milliseconds"]), "legacy", "Format of log timestamps, which are in UTC."),
    directive("logfile", Kind::Text, "", "Path of the log file. If empty, the node logs to standard output.").restart().operator(),
    directive("syslog-enabled", Kind::Bool, "no", "Log to the system log.").restart().no_effect(),
    directive("syslog-ident", Kind::Text, "redis", "Syslog identity.").restart().no_effect(),
    directive("syslog-facility", Kind::Enum(&["user", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7"]), "local0", "Syslog facility.").restart().no_effect(),
    directive("crash-log-enabled", Kind::Bool, "yes", "Log a report after a crash.").no_effect(),
    directive("crash-memcheck-enabled", Kind::Bool, "yes", "Run a memory check after a crash.").no_effect(),
    directive("always-show-logo", Kind::Bool, "no", "Log a logo at startup.").restart().no_effect(),
    directive("set-proc-title", Kind::Bool, "yes", "Show port and mode in the process title.").restart().no_effect(),
    directive("proc-title-template", Kind::Text, "'{title} {listen-addr} {server-mode}'", "Template for the process title.").no_effect(),
    directive("locale-collate", Kind::Text, "", "Locale for string comparisons.").no_effect(),
    directive("ignore-warnings", Kind::Text, "", "System warnings that should not prevent startup.").no_effect(),
    directive("availability-zone", Kind::Text, "", "The node's availability zone, as reported by HELLO and INFO. On Kubernetes, set from the topology.kubernetes.io/zone label of the node's host.").operator(),
    directive("extended-redis-compatibility", Kind::Bool, "no", "Identify as Redis where clients depend on it.").no_effect(),
    directive("databases", Kind::Integer { min: 1, max: 1_000_000 }, "16", "Number of databases. Also applies to a KvCluster.").restart(),
    directive("dir", Kind::Text, ".", "Directory for all of the node's files. Outside a cluster, it can be changed with CONFIG SET; see enable-protected-configs.").restart().operator(),
    directive("loadmodule", Kind::Lines { min: 1, max: usize::MAX, words: "a file and the module's arguments" }, "", "A module to load.").restart().operator().refused("remove the line and keep module data on a server that has the module, since the node cannot load modules"),
    directive("sentinel", Kind::Lines { min: 0, max: usize::MAX, words: "a Sentinel setting" }, "", "A Sentinel setting.").restart().operator().refused("this is a Sentinel configuration file: run redis-sentinel with it, or use a KvCluster, whose nodes serve Sentinel clients on sentinel-port"),
    directive("include", Kind::Text, "", "Another file to read at this point.").restart().operator(),
    directive("io-threads", Kind::Integer { min: 1, max: 128 }, "1", "Number of threads that serve clients. One executes commands, and the others read requests and write replies. With a CPU limit, the default is the number of whole CPUs, up to 8. On an unmanaged node, it can also be changed with CONFIG SET.").restart(),
    directive("io-threads-do-reads", Kind::Bool, "no", "Use I/O threads for reads. The node always does.").restart().no_effect(),
    directive("io-threads-always-active", Kind::Bool, "no", "Use I/O threads even when there are few clients.").no_effect(),
    directive("events-per-io-thread", Kind::Integer { min: 0, max: i64::MAX }, "2", "Number of events needed to activate another I/O thread.").no_effect(),
    directive("prefetch-batch-max-size", Kind::Integer { min: 0, max: 128 }, "16", "Number of requests whose keys are prefetched together.").no_effect(),
    directive("min-io-threads-avoid-copy-reply", Kind::Integer { min: 0, max: i64::MAX }, "7", "Minimum number of I/O threads for zero-copy replies.").no_effect(),
    directive("min-string-size-avoid-copy-reply", Kind::Integer { min: 0, max: i64::MAX }, "16384", "Minimum string size for zero-copy replies.").no_effect(),
    directive("min-string-size-avoid-copy-reply-threaded", Kind::Integer { min: 0, max: i64::MAX }, "65536", "Minimum string size for zero-copy replies when I/O threads are used.").no_effect(),
    directive("hz", Kind::Integer { min: 0, max: i32::MAX as i64 }, "10", "How many times per second background tasks run, from 1 to 500."),
    directive("dynamic-hz", Kind::Bool, "yes", "Increase hz as the number of clients grows.").no_effect(),
    directive("jemalloc-bg-thread", Kind::Bool, "yes", "Release memory in a background thread.").no_effect(),
    directive("disable-thp", Kind::Bool, "yes", "Turn transparent huge pages off.").restart().no_effect(),
    directive("server-cpulist", Kind::Text, "", "CPU affinity of the threads that serve clients.").alias(&["server_cpulist"]).restart().no_effect(),
    directive("bio-cpulist", Kind::Text, "", "CPU affinity of background threads.").alias(&["bio_cpulist"]).restart().no_effect(),
    directive("aof-rewrite-cpulist", Kind::Text, "", "CPU affinity of AOF rewrites.").alias(&["aof_rewrite_cpulist"]).restart().no_effect(),
    directive("bgsave-cpulist", Kind::Text, "", "CPU affinity of background saves.").alias(&["bgsave_cpulist"]).restart().no_effect(),
    directive("hash-seed", Kind::Text, "", "Seed for hash tables.").restart().no_effect(),
    directive("watchdog-period", Kind::Integer { min: 0, max: i64::MAX }, "0", "Log commands that are still running after this many milliseconds.").no_effect(),
    directive("use-exit-on-panic", Kind::Bool, "no", "Exit instead of aborting on a panic.").no_effect(),
    directive("enable-debug-assert", Kind::Bool, "no", "Enable additional assertions.").restart().no_effect(),
    directive("debug-context", Kind::Text, "", "Text to include in crash reports.").no_effect(),
    directive("req-res-logfile", Kind::Text, "", "File that requests and replies are logged to.").restart().operator().no_effect(),
    directive("oom-score-adj", Kind::Enum(&["no", "yes", "relative", "absolute"]), "no", "Adjust the process's OOM killer score using oom-score-adj-values. The values are relative unless this is set to absolute."),
    directive("oom-score-adj-values", Kind::Words, "0 200 800", "Adjustments for a master, a replica and a child process, from -2000 to 2000; the node has no child processes."),
    directive("enable-debug-command", Kind::Enum(&["no", "yes", "local"]), "no", "Who may run DEBUG: nobody (no), any client (yes) or local clients (local).").restart(),
    directive("enable-protected-configs", Kind::Enum(&["no", "yes", "local"]), "no", "Who may change dbfilename with CONFIG SET: nobody (no), any client (yes) or local clients (local).").restart(),
    directive("enable-module-command", Kind::Enum(&["no", "yes", "local"]), "no", "Who may run MODULE.").restart().no_effect(),
    directive("shutdown-timeout", Kind::Integer { min: 0, max: i64::MAX }, "10", "Maximum number of seconds that an unmanaged master waits at shutdown for its replicas to catch up."),
    directive("shutdown-on-sigint", SHUTDOWN, "default", "SHUTDOWN options to apply on SIGINT: any of save, nosave, now, force, safe and failover."),
    directive("shutdown-on-sigterm", SHUTDOWN, "default", "SHUTDOWN options to apply on SIGTERM; see shutdown-on-sigint."),
    // Snapshots
    directive("save", Kind::SavePoints, "3600 1 300 100 60 10000", "Save points, as pairs of seconds and changes. A snapshot is saved when both numbers of a pair are reached. An empty string disables automatic snapshots."),
    directive("dbfilename", Kind::FileName, "dump.rdb", "Name of the snapshot file; see enable-protected-configs.").operator(),
    directive("rdbcompression", Kind::Bool, "yes", "Compress strings longer than 20 bytes in RDB files. Strings of 1 MB or more, and snapshots sent to replicas, are not compressed."),
    directive("rdbchecksum", Kind::Bool, "yes", "Append a checksum to RDB files. An existing checksum is always verified.").restart(),
    directive("kv-rdb-dialect", Kind::Enum(&["redis", "valkey"]), "redis", "Whether RDB files and DUMP payloads use the Redis or the Valkey format for hashes with field TTLs. A node reads both. Valkey payloads also preserve the active-time of stream consumers."),
    directive("stop-writes-on-bgsave-error", Kind::Bool, "yes", "Reject writes after a background save fails, until a save succeeds. Applies only if save points are configured."),
    directive("rdb-save-incremental-fsync", Kind::Bool, "yes", "Call fsync every 4 MB while writing an RDB file."),
    directive("rdb-version-check", Kind::Enum(&["strict", "relaxed"]), "strict", "Reject RDB files of newer versions. The node always loads them if it supports all their value types.").no_effect(),
    directive("rdb-del-sync-files", Kind::Bool, "no", "Delete RDB files that were created only for replication.").no_effect(),
    directive("sanitize-dump-payload", Kind::Enum(&["no", "yes", "clients"]), "no", "Fully validate snapshots when loading them.").no_effect(),
    directive("rdb-key-save-delay", Kind::Integer { min: i64::MIN, max: i64::MAX }, "0", "For testing: delay per key in microseconds while saving a snapshot. A negative value -N means one microsecond per N keys.").operator(),
    directive("key-load-delay", Kind::Integer { min: i64::MIN, max: i64::MAX }, "0", "For testing: like rdb-key-save-delay, but while loading a snapshot.").operator(),
    directive("loading-process-events-interval-bytes", Kind::Memory, "2mb", "Number of bytes to load between serving clients. The node serves clients continuously while loading.").no_effect(),
    // Append-only file
    directive("appendonly", Kind::Bool, "no", "Log every write to disk.").restart(),
    directive("appendfilename", Kind::FileName, "appendonly.aof", "Base name of the append-only files.").restart().operator(),
    directive("appenddirname", Kind::FileName, "appendonlydir", "Directory for AOF files.").restart().operator(),
    directive("appendfsync", Kind::Enum(&["always", "everysec", "no"]), "everysec", "When to fsync the AOF."),
    directive("no-appendfsync-on-rewrite", Kind::Bool, "no", "Skip fsync during an AOF rewrite.").no_effect(),
    directive("auto-aof-rewrite-percentage", Kind::Integer { min: 0, max: i64::MAX }, "100", "Rewrite the AOF when it has grown by this percentage; 0 disables automatic rewrites."),
    directive("auto-aof-rewrite-min-size", Kind::Memory, "64mb", "Minimum AOF size for an automatic rewrite."),
    directive("aof-load-truncated", Kind::Bool, "yes", "Start even if the AOF is truncated."),
    directive("aof-use-rdb-preamble", Kind::Bool, "yes", "Write the AOF base file in RDB format. The node always does, but can also load a base file of commands.").no_effect(),
    directive("aof-rewrite-incremental-fsync", Kind::Bool, "yes", "Call fsync every 4 MB while writing the AOF base file."),
    directive("aof-timestamp-enabled", Kind::Bool, "no", "Write a timestamp to the AOF once per second, so that valkey-check-aof can truncate it to a point in time."),
    directive("aof-disable-auto-gc", Kind::Bool, "no", "Keep obsolete AOF files.").no_effect(),
    // Replication
    directive("replicaof", Kind::HostPort, "", "Host and port of the upstream to replicate from, or 'no one' for a master.").alias(&["slaveof"]).restart().operator(),
    directive("masterauth", Kind::Secret, "", "Password with which a replica authenticates to its upstream.").alias(&["primaryauth"]).operator(),
    directive("masteruser", Kind::Text, "", "User name with which a replica authenticates to its upstream.").alias(&["primaryuser"]).operator(),
    directive("replica-serve-stale-data", Kind::Bool, "yes", "Serve reads while the link to the upstream is down.").alias(&["slave-serve-stale-data"]),
    directive("replica-read-only", Kind::Bool, "yes", "Reject writes on a replica.").alias(&["slave-read-only"]),
    directive("replica-max-staleness", Kind::Integer { min: 0, max: i64::MAX }, "0", "Maximum replication lag in milliseconds at which a replica serves reads; 0 for no limit. Beyond it, cluster clients are redirected to the master (MOVED), and other clients get MASTERDOWN. Lag is measured four times per second in a cluster, and otherwise from the master's pings (repl-ping-replica-period)."),
    directive("dual-channel-replication-enabled", Kind::Bool, "no", "Send a snapshot and the stream over two connections.").no_effect(),
    directive("repl-rdb-channel", Kind::Bool, "yes", "The Redis 8 equivalent of dual-channel-replication-enabled.").no_effect(),
    directive("replica-full-sync-buffer-limit", Kind::Memory, "0", "Maximum amount of the replication stream that a replica buffers while loading a snapshot.").no_effect(),
    directive("propagation-error-behavior", Kind::Enum(&["ignore", "panic", "panic-on-replicas"]), "ignore", "What to do when a replicated command cannot be applied. The node always closes the link to its upstream.").no_effect(),
    directive("import-mode", Kind::Bool, "no", "Keep expired keys while data is being imported from another server."),
    directive("repl-diskless-sync", Kind::Bool, "yes", "Send snapshots to replicas without writing a file. Replicas that do not support this are always served from a file."),
    directive("repl-diskless-sync-delay", Kind::Integer { min: 0, max: i64::MAX }, "5", "Seconds to wait for more replicas before sending a snapshot. Unless repl-diskless-sync-max-replicas is set, the wait is limited to the time that sending takes."),
    directive("repl-diskless-sync-max-replicas", Kind::Integer { min: 0, max: i64::MAX }, "0", "Stop waiting once this many replicas have connected; 0 disables the threshold."),
    directive("repl-diskless-load", Kind::Enum(&["disabled", "on-empty-db", "swapdb", "flush-before-load"]), "disabled", "How a replica loads a snapshot. As with swapdb, the node loads it from the socket and keeps serving the old data until it is done.").no_effect(),
    directive("repl-ping-replica-period", Kind::Integer { min: 1, max: i64::MAX }, "10", "Seconds between the pings that a master sends to its replicas.").alias(&["repl-ping-slave-period"]),
    directive("repl-timeout", Kind::Integer { min: 1, max: i64::MAX }, "60", "Close a replication link after this many seconds without traffic."),
    directive("repl-disable-tcp-nodelay", Kind::Bool, "no", "Disable TCP_NODELAY on replica connections to send fewer packets.").no_effect(),
    directive("repl-backlog-size", Kind::Memory, "1mb", "Size of the replication backlog, which lets reconnecting replicas do a partial resync."),
    directive("repl-backlog-ttl", Kind::Integer { min: 0, max: i64::MAX }, "3600", "Seconds after which a master without replicas frees its backlog; 0 for never."),
    directive("replica-priority", Kind::Integer { min: 0, max: i64::MAX }, "100", "Priority for promotion by Sentinel; 0 means never promote.").alias(&["slave-priority"]).operator(),
    directive("replica-announced", Kind::Bool, "yes", "Whether Sentinels that monitor this replica announce it to their clients. The node's own Sentinel port ignores this."),
    directive("replica-ignore-maxmemory", Kind::Bool, "yes", "Leave eviction to the master.").alias(&["slave-ignore-maxmemory"]).no_effect(),
    directive("replica-lazy-flush", Kind::Bool, "yes", "Free the old data in a background thread after a full resync.").alias(&["slave-lazy-flush"]),
    directive("replica-ignore-disk-write-errors", Kind::Bool, "no", "Keep replicating after a disk write error.").no_effect(),
    directive("min-replicas-to-write", Kind::Integer { min: 0, max: i64::MAX }, "0", "Reject writes (NOREPLICAS) unless this many replicas have sent an acknowledgement within min-replicas-max-lag; 0 disables the check.").alias(&["min-slaves-to-write"]),
    directive("min-replicas-max-lag", Kind::Integer { min: 0, max: i64::MAX }, "10", "Maximum number of seconds since a replica's last acknowledgement for it to count towards min-replicas-to-write; 0 disables the check.").alias(&["min-slaves-max-lag"]),
    directive("replica-announce-ip", Kind::Host, "", "Address that a replica announces to its upstream.").alias(&["slave-announce-ip"]).operator(),
    directive("replica-announce-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port that a replica announces to its upstream; 0 uses the listening port.").alias(&["slave-announce-port"]).operator(),
    // Security
    directive("requirepass", Kind::Secret, "", "Password of the default user.").operator(),
    directive("aclfile", Kind::Text, "", "File with ACL users and their passwords (docs/features/unmanaged.md).").restart().operator(),
    directive("user", Kind::Lines { min: 1, max: usize::MAX, words: "a name and rules" }, "", "Define an ACL user and its permissions (docs/features/unmanaged.md).").restart().operator(),
    directive("rename-command", Kind::Lines { min: 2, max: 2, words: "a command and its new name" }, "", "Rename a command. An empty name disables the command.").restart().operator(),
    directive("acllog-max-len", Kind::Integer { min: 0, max: i64::MAX }, "128", "Maximum number of entries in ACL LOG."),
    directive("acl-pubsub-default", Kind::Enum(&["allchannels", "resetchannels"]), "resetchannels", "Default Pub/Sub channel permissions for new users."),
    // Memory
    directive("maxmemory", Kind::Memory, "0", "Memory usage at which eviction starts; 0 for no limit. Includes data, clients and the replication backlog, but not data buffered for slow replicas or the disk."),
    directive("maxmemory-policy", Kind::Enum(&["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl", "allkeys-lru", "allkeys-lfu", "allkeys-random", "noeviction"]), "noeviction", "Eviction policy."),
    directive("maxmemory-samples", Kind::Integer { min: 1, max: i32::MAX as i64 }, "5", "Number of keys sampled per eviction, up to 64."),
    directive("maxmemory-eviction-tenacity", Kind::Integer { min: 0, max: 100 }, "10", "How aggressively to evict keys.").no_effect(),
    directive("maxmemory-clients", Kind::MemoryOrPercent, "0", "Limit on the total size of client buffers, in bytes or as a percentage of maxmemory; 0 for no limit. Above it, the clients with the largest buffers are disconnected."),
    directive("lfu-log-factor", Kind::Integer { min: 0, max: i64::MAX }, "10", "Logarithmic factor of the LFU counter. Higher values make it grow more slowly."),
    directive("lfu-decay-time", Kind::Integer { min: 0, max: i64::MAX }, "1", "Minutes after which a key's LFU counter is decremented."),
    directive("active-expire-effort", Kind::Integer { min: 1, max: 10 }, "1", "Effort spent on removing expired keys. 1 uses up to 25% of CPU time and tolerates 10% expired keys; 10 uses up to 43% and tolerates 1%."),
    directive("lazyfree-lazy-eviction", Kind::Bool, "yes", "Free large evicted values in a background thread."),
    directive("lazyfree-lazy-expire", Kind::Bool, "yes", "Free large expired values in a background thread."),
    directive("lazyfree-lazy-server-del", Kind::Bool, "yes", "Free large overwritten values in a background thread."),
    directive("lazyfree-lazy-user-del", Kind::Bool, "yes", "Free large values deleted by DEL in a background thread."),
    directive("lazyfree-lazy-user-flush", Kind::Bool, "yes", "Free large flushed databases in a background thread."),
    directive("activedefrag", Kind::Bool, "no", "Enable active defragmentation.").no_effect(),
    directive("active-defrag-ignore-bytes", Kind::Memory, "100mb", "Minimum amount of fragmented memory to start defragmentation.").no_effect(),
    directive("active-defrag-threshold-lower", Kind::Integer { min: 0, max: 1000 }, "10", "Minimum fragmentation percentage to start defragmentation.").no_effect(),
    directive("active-defrag-threshold-upper", Kind::Integer { min: 0, max: 1000 }, "100", "Fragmentation percentage at which defragmentation uses maximum effort.").no_effect(),
    directive("active-defrag-cycle-min", Kind::Integer { min: 1, max: 99 }, "1", "Minimum CPU percentage for defragmentation.").no_effect(),
    directive("active-defrag-cycle-max", Kind::Integer { min: 1, max: 99 }, "25", "Maximum CPU percentage for defragmentation.").no_effect(),
    directive("active-defrag-max-scan-fields", Kind::Integer { min: 1, max: i64::MAX }, "1000", "Maximum number of fields scanned per defragmentation step.").no_effect(),
    directive("active-defrag-cycle-us", Kind::Integer { min: 0, max: 100000 }, "500", "Duration of a defragmentation cycle in microseconds.").no_effect(),
    directive("activerehashing", Kind::Bool, "yes", "Rehash tables in the background.").no_effect(),
    // Encodings
    directive("hash-max-listpack-entries", Kind::Integer { min: 0, max: i64::MAX }, "512", "Maximum number of fields in a listpack-encoded hash.").alias(&["hash-max-ziplist-entries"]),
    directive("hash-max-listpack-value", Kind::Memory, "64", "Maximum value length in a listpack-encoded hash.").alias(&["hash-max-ziplist-value"]),
    directive("list-max-listpack-size", Kind::Integer { min: i32::MIN as i64, max: i32::MAX as i64 }, "-2", "Maximum size of a listpack-encoded list: a number of elements, or -1 to -5 for 4, 8, 16, 32 or 64 kB.").alias(&["list-max-ziplist-size"]),
    directive("list-compress-depth", Kind::Integer { min: 0, max: i64::MAX }, "0", "Number of uncompressed nodes at each end of a list.").no_effect(),
    directive("list-max-ziplist-entries", Kind::Integer { min: 0, max: i64::MAX }, "512", "Maximum number of elements in a ziplist-encoded list, before Redis 3.2. Use list-max-listpack-size instead.").no_effect(),
    directive("list-max-ziplist-value", Kind::Memory, "64", "Maximum element length in a ziplist-encoded list, before Redis 3.2.").no_effect(),
    directive("set-max-intset-entries", Kind::Integer { min: 0, max: i64::MAX }, "512", "Maximum number of members in an intset-encoded set."),
    directive("set-max-listpack-entries", Kind::Integer { min: 0, max: i64::MAX }, "128", "Maximum number of members in a listpack-encoded set."),
    directive("set-max-listpack-value", Kind::Memory, "64", "Maximum member length in a listpack-encoded set."),
    directive("zset-max-listpack-entries", Kind::Integer { min: 0, max: i64::MAX }, "128", "Maximum number of members in a listpack-encoded sorted set.").alias(&["zset-max-ziplist-entries"]),
    directive("zset-max-listpack-value", Kind::Memory, "64", "Maximum member length in a listpack-encoded sorted set.").alias(&["zset-max-ziplist-value"]),
    directive("hll-sparse-max-bytes", Kind::Memory, "3000", "Maximum size of a HyperLogLog in the sparse encoding."),
    directive("stream-node-max-bytes", Kind::Memory, "4096", "Size in bytes at which a stream block is full; 0 for no limit."),
    directive("stream-node-max-entries", Kind::Integer { min: 0, max: i64::MAX }, "100", "Maximum number of entries per stream block; 0 for no limit."),
    // Bloom filters
    directive("bf.bloom-capacity", Kind::Integer { min: 1, max: i64::MAX }, "100", "Default capacity of a new Bloom filter."),
    directive("bf.bloom-expansion", Kind::Integer { min: 0, max: u32::MAX as i64 }, "2", "Default factor by which a full Bloom filter grows; 0 disables scaling."),
    directive("bf.bloom-fp-rate", Kind::Fraction, "0.01", "Default false positive rate of a new Bloom filter."),
    directive("bf.bloom-tightening-ratio", Kind::Fraction, "0.5", "Factor applied to the false positive rate each time a Bloom filter grows."),
    directive("bf.bloom-memory-usage-limit", Kind::Memory, "128mb", "Maximum size of a Bloom filter that a client can create, including with RESTORE and COPY."),
    directive("bf.bloom-use-random-seed", Kind::Bool, "yes", "Use a random hash seed for each new Bloom filter."),
    directive("bf.bloom-defrag-enabled", Kind::Bool, "yes", "Defragment Bloom filters.").no_effect(),
    // Clients
    directive("client-output-buffer-limit", Kind::OutputLimits, "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60", "Output buffer limits per client class, above which a client is disconnected. Control connections from the operator and other nodes are exempt."),
    directive("client-query-buffer-limit", Kind::MemoryFrom(MB), "1gb", "Maximum size of a client's input buffer. The operator and other nodes are exempt."),
    directive("client-default-resp", Kind::Integer { min: 2, max: 3 }, "2", "Default RESP version for new connections.").restart().refused("remove the line and have clients select RESP3 with HELLO 3"),
    directive("proto-max-bulk-len", Kind::MemoryFrom(MB), "512mb", "Maximum size of a single string in a request, in a command called by a script, or in a RESTORE payload."),
    directive("notify-keyspace-events", Kind::EventFlags, "", "Classes of keyspace events to publish."),
    directive("slowlog-log-slower-than", Kind::Integer { min: -1, max: i64::MAX }, "10000", "Slow log threshold in microseconds; -1 disables the slow log.").alias(&["commandlog-execution-slower-than"]),
    directive("slowlog-max-len", Kind::Integer { min: 0, max: i64::MAX }, "128", "Maximum number of slow log entries.").alias(&["commandlog-slow-execution-max-len"]),
    directive("commandlog-request-larger-than", Kind::Integer { min: -1, max: i64::MAX }, "1048576", "Record requests larger than this many bytes in COMMANDLOG; -1 disables this."),
    directive("commandlog-large-request-max-len", Kind::Integer { min: 0, max: i64::MAX }, "128", "Maximum number of large requests in COMMANDLOG."),
    directive("commandlog-reply-larger-than", Kind::Integer { min: -1, max: i64::MAX }, "1048576", "Record replies larger than this many bytes in COMMANDLOG; -1 disables this."),
    directive("commandlog-large-reply-max-len", Kind::Integer { min: 0, max: i64::MAX }, "128", "Maximum number of large replies in COMMANDLOG."),
    directive("hide-user-data-from-log", Kind::Bool, "yes", "Keep keys and values out of the log. The node logs a command and its key only if the command cannot be replicated.").no_effect(),
    directive("latency-monitor-threshold", Kind::Integer { min: 0, max: i64::MAX }, "0", "Threshold in milliseconds for recording a command in LATENCY; 0 disables the latency monitor."),
    directive("latency-tracking", Kind::Bool, "yes", "Track per-command latency distributions for LATENCY HISTOGRAM and INFO latencystats."),
    directive("latency-tracking-info-percentiles", Kind::Words, "50 99 99.9", "Percentiles that INFO latencystats shows."),
    directive("tracking-table-max-keys", Kind::Integer { min: 0, max: i64::MAX }, "1000000", "Maximum number of keys tracked for client-side caching; 0 for no limit. Excess keys are invalidated."),
    directive("busy-reply-threshold", Kind::Integer { min: 0, max: i64::MAX }, "5000", "Milliseconds that a script may run before other clients get BUSY; 0 disables this. A cluster node also kills a script that has not written anything at that point, or after two thirds of spec.failover.busyAfter at the latest.").alias(&["lua-time-limit"]),
    directive("lua-replicate-commands", Kind::Bool, "yes", "Replicate a script's effects instead of the script itself. The node always does.").no_effect(),
    directive("lua-enable-insecure-api", Kind::Bool, "no", "Expose deprecated Lua functions to scripts.").alias(&["lua-enable-deprecated-api"]).no_effect(),
    // Cluster
    directive("cluster-enabled", Kind::Bool, "no", "Run in cluster mode.").restart().operator(),
    directive("cluster-config-file", Kind::Text, "nodes.conf", "Cluster state file. The node always uses its own file, node.json.").restart().operator().no_effect(),
    directive("cluster-config-save-behavior", Kind::Enum(&["sync", "best-effort"]), "sync", "What to do when the cluster state file cannot be written.").operator().no_effect(),
    directive("cluster-databases", Kind::Integer { min: 1, max: i32::MAX as i64 }, "1", "Number of databases in an unmanaged cluster. A KvCluster uses the databases directive instead.").restart().operator(),
    directive("cluster-port", Kind::Integer { min: 0, max: 65535 }, "0", "Cluster bus port. The node has no cluster bus.").restart().operator().no_effect(),
    directive("cluster-node-timeout", Kind::Integer { min: 1, max: i64::MAX }, "15000", "Milliseconds after which an unresponsive node is considered down. A KvCluster uses spec.failover.downAfter instead.").operator(),
    directive("cluster-announce-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port announced to clients in an unmanaged cluster; 0 uses the listening port.").operator(),
    directive("cluster-announce-bus-port", Kind::Integer { min: 0, max: 65535 }, "0", "Bus port displayed in an unmanaged cluster, although there is no cluster bus; 0 uses the node's port plus 10000.").operator(),
    directive("cluster-announce-hostname", Kind::Host, "", "Host name announced to clients in an unmanaged cluster.").operator(),
    directive("cluster-announce-human-nodename", Kind::Text, "", "Name of the node in the log.").operator().no_effect(),
    directive("cluster-announce-tls-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port announced to nodes and clients when tls-cluster is enabled.").operator(),
    directive("cluster-announce-client-ipv4", Kind::Text, "", "Address announced to clients that connect over IPv4.").operator(),
    directive("cluster-announce-client-ipv6", Kind::Text, "", "Address announced to clients that connect over IPv6.").operator(),
    directive("cluster-announce-client-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port announced to clients, but not to other nodes.").operator(),
    directive("cluster-announce-client-tls-port", Kind::Integer { min: 0, max: 65535 }, "0", "TLS port announced to clients, but not to other nodes.").operator(),
    directive("cluster-preferred-endpoint-type", Kind::Enum(&["ip", "hostname", "unknown-endpoint"]), "ip", "Endpoint type announced to cluster clients: IP addresses, host names or ports only. On Kubernetes, new clusters default to `hostname`."),
    directive("cluster-require-full-coverage", Kind::Bool, "yes", "Report cluster_state as ok only when all slots are assigned. Assigned slots are served regardless, unless kv-cluster-strict is enabled."),
    directive("cluster-allow-reads-when-down", Kind::Bool, "no", "With kv-cluster-strict: serve reads while the cluster is down."),
    directive("cluster-allow-pubsubshard-when-down", Kind::Bool, "yes", "With kv-cluster-strict: serve sharded Pub/Sub while the cluster is down."),
    directive("cluster-allow-replica-migration", Kind::Bool, "yes", "Ignored because replicas never move between shards.").operator().no_effect(),
    directive("cluster-migration-barrier", Kind::Integer { min: 0, max: i64::MAX }, "1", "Ignored because replicas never move between shards.").operator().no_effect(),
    directive("cluster-replica-validity-factor", Kind::Integer { min: 0, max: i64::MAX }, "10", "Ignored because elections are based on epochs and offsets.").alias(&["cluster-slave-validity-factor"]).operator().no_effect(),
    directive("cluster-replica-no-failover", Kind::Bool, "no", "Ignored because the operator runs elections.").alias(&["cluster-slave-no-failover"]).operator().no_effect(),
    directive("cluster-link-sendbuf-limit", Kind::Memory, "0", "Ignored because there is no cluster bus.").operator().no_effect(),
    directive("cluster-ping-interval", Kind::Integer { min: 0, max: i64::MAX }, "0", "Ignored because there is no cluster bus.").operator().no_effect(),
    directive("cluster-message-gossip-perc", Kind::Integer { min: 1, max: 100 }, "10", "Ignored because there is no cluster bus.").operator().no_effect(),
    directive("cluster-blacklist-ttl", Kind::Integer { min: 0, max: i64::MAX }, "60", "Seconds before a node removed with CLUSTER FORGET may rejoin.").operator().no_effect(),
    directive("cluster-manual-failover-timeout", Kind::Integer { min: 1, max: i64::MAX }, "5000", "In an unmanaged cluster: timeout in milliseconds for CLUSTER FAILOVER and for the final step of a slot migration. For CLUSTER FAILOVER, it is capped at the default.").operator(),
    directive("cluster-slot-stats-enabled", Kind::Bool, "no", "Collect per-slot statistics other than key counts for CLUSTER SLOT-STATS."),
    directive("cluster-slot-migration-log-max-len", Kind::Integer { min: 0, max: i64::MAX }, "1000", "Number of slot migrations kept in the migration log.").operator(),
    directive("slot-migration-max-failover-repl-bytes", Kind::Integer { min: -1, max: i64::MAX }, "0", "In an unmanaged cluster: maximum number of unsent bytes at which the source of a slot migration pauses writes. The effective minimum is 256 kB; -1 means no limit.").operator(),
    directive("cluster-compatibility-sample-ratio", Kind::Integer { min: 0, max: 100 }, "0", "Percentage of commands sampled for cluster compatibility.").no_effect(),
    // Managed nodes
    directive("kv-cluster-uid", Kind::Text, "", "UID of the cluster; a node that has one is managed by an operator.").restart().operator(),
    directive("kv-shard", Kind::Integer { min: 0, max: 1023 }, "0", "Index of the shard.").restart().operator(),
    directive("kv-node-name", Kind::Text, "", "Name of the node.").restart().operator(),
    directive("kv-control-password-file", Kind::Text, "", "File with the password of the users kv-operator and kv-replica.").restart().operator(),
    directive("kv-await-users", Kind::Bool, "no", "Disable the default user until the operator has sent its rules.").restart().operator(),
    directive("kv-tls-file", Kind::Text, "", "File with the certificates for spec.tls. If set, all client ports accept TLS.").restart().operator(),
    directive("kv-password-file", Kind::Text, "", "File with the password of the default user.").restart().operator(),
    directive("sentinel-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port on which a cluster node serves the Sentinel protocol; 0 disables it.").restart().operator(),
    directive("kv-sentinel-master-names", Kind::Words, "", "Additional master names for Sentinel clients. Set from spec.sentinel.masterNames.").restart().operator(),
    directive("kv-external-port", Kind::Integer { min: 0, max: 65535 }, "0", "Port for clients outside the nodes' network; 0 disables it. Clients on this port are given the nodes' external addresses.").restart().operator(),
    directive("kv-external-sentinel-port", Kind::Integer { min: 0, max: 65535 }, "0", "Sentinel port for clients outside the nodes' network; 0 disables it.").restart().operator(),
    directive("kv-health-port", Kind::Integer { min: 0, max: 65535 }, "0", "HTTP port for /livez, /readyz and /metrics; 0 disables it.").restart().operator(),
    directive("kv-handover-timeout", Kind::Integer { min: 0, max: i64::MAX }, "10000", "Milliseconds that a master waits at shutdown for another node to take over.").operator(),
    directive("kv-same-machine", Kind::Bool, "no", "Whether all nodes of the cluster run on this host. If so, each client is given the address that it connected to.").operator(),
    directive("kv-linger", Kind::Integer { min: -1, max: i64::MAX }, "-1", "Milliseconds that a cluster node keeps serving after a stop signal, because clients may still be routed to it. -1 means 2500 on Kubernetes and 0 elsewhere.").operator(),
    directive("kv-dirty-reads", Kind::Bool, "no", "Allow reads without a lease, and let them return writes that have not yet reached enough replicas. Applies when replies wait for replicas (spec.replication.acknowledge)."),
    directive("kv-replica-reads", Kind::Bool, "no", "In a single-shard cluster, let replicas serve possibly stale reads to clients that have not sent READONLY, as Sentinel clients expect."),
    directive("kv-maintenance-notifications", Kind::Bool, "no", "Send maintenance notifications to clients that request them, from nodes and proxies. Some client libraries misbehave when they receive one: read Maintenance notifications in the manual first."),
    directive("kv-audit-log", Kind::Bool, "no", "Log authentications, denials and administrative commands as JSON lines, on nodes and proxies. See Audit log in the manual."),
    directive("kv-tiering", Kind::Bool, "no", "Spill rarely used values to disk when maxmemory is reached.").operator(),
    directive("kv-tiering-volume-size", Kind::Memory, "0", "With kv-tiering: maximum total size of the node's files; 0 allows all free space on the file system.").operator(),
    directive("kv-tiering-all-cold", Kind::Bool, "no", "With kv-tiering, for testing: spill the values that a command used right after it runs.").operator(),
    directive("kv-cluster-strict", Kind::Bool, "no", "In an unmanaged cluster, reject the same requests as Redis Cluster: any key while the cluster is down, and cross-slot keys in a script that declares flags.").operator(),
    directive("kv-move-rate", Kind::Memory, "0", "Maximum number of bytes per second that a master sends during slot migration; 0 for no limit.").operator(),
    directive("kv-site", Kind::Text, "", "Name of this site. Set from spec.sites.self.").operator(),
    directive("kv-site-primary", Kind::Text, "", "Name of the site that should accept writes. Set from spec.sites.primary.").operator(),
    directive("kv-site-force-epoch", Kind::Integer { min: 0, max: 1_000_000_000 }, "0", "Site epoch that this site may enter without the other site's agreement. Set from spec.sites.forceEpoch.").operator(),
    directive("kv-site-mode", Kind::Text, "", "Site mode: active-active if all sites accept writes. Set from spec.sites.mode.").operator(),
    directive("kv-site-peers", Kind::Text, "", "Comma-separated names of the other active-active sites. Set from spec.sites.peers.").operator(),
    directive("kv-source-ca", Kind::Secret, "", "PEM-encoded CA certificates used to verify the source (spec.source.tls).").operator(),
    directive("kv-source-cert", Kind::Secret, "", "PEM-encoded client certificate that the node presents to the source.").operator(),
    directive("kv-source-key", Kind::Secret, "", "PEM-encoded private key for kv-source-cert.").operator(),
    directive("kv-source-decision", Kind::Text, "", "The user's decision about a copy whose source has lost its data. Set by the source recopy and source abandon commands.").operator(),
    directive("kv-busy-after", Kind::Integer { min: 1000, max: 3_600_000 }, "15000", "Milliseconds after which a node that is busy with a single command is considered unresponsive. Set from spec.failover.busyAfter.").operator(),
    directive("kv-max-lag", Kind::Integer { min: 0, max: 3_600_000 }, "0", "Milliseconds that a write may take to reach half of the replicas before further writes must wait; 0 for no limit. Set from spec.replication.acknowledge.maxLag.").operator(),
    directive("kv-max-lag-timeout", Kind::Integer { min: 0, max: 60_000 }, "1000", "Milliseconds that writes wait once kv-max-lag is exceeded, before they are rejected with NOREPLICAS. Set from spec.replication.acknowledge.timeout.").operator(),
    directive("kv-game-days", Kind::Bool, "no", "Allow fault injection with KVFAULT. Set from spec.failover.gameDays.").operator(),
    directive("kv-resync-wait-timeout", Kind::Integer { min: 0, max: i64::MAX }, "2000", "Milliseconds that a relaying replica waits to catch up with a downstream replica that is ahead of it, before falling back to a full resync.").operator(),
];

#[cfg(test)]
mod tests {
    use super::super::{lookup, parse_file};

    /// Configuration excerpts from various server versions, with directives that were dropped, renamed or
    /// added.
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

    /// Silently ignoring these directives would be dangerous.
    #[test]
    fn what_is_refused_says_what_to_do() {
        for (text, expected) in [
            ("loadmodule /a.so x", "keep module data on a server that has the module"),
            ("sentinel monitor shop 127.0.0.1 6379 2", "run redis-sentinel with it"),
            ("sentinel", "a KvCluster, whose nodes serve Sentinel clients"),
            ("rdma-port 6379", "have clients connect to port"),
        ] {
            let error = parse_file(text, "f").unwrap_err().to_string();
            assert!(error.contains("is not supported; ") && error.contains(expected), "{error}");
        }
        assert!(parse_file("tls-key-file-pass \"\"\nrdma-port 0", "f").is_ok());
        assert!(lookup("vm-enabled").is_none(), "no server since Redis 2.6 has taken it");
    }
}
