//! The Server and CPU sections of `INFO`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::line;
use crate::server::Server;

/// The Valkey version whose commands this release implements. Client libraries and tools use it for feature
/// detection.
const VALKEY_VERSION: &str = "9.1.0";

pub(super) fn server(server: &Server, text: &mut String) {
    let mode = if server.tunables.cluster_enabled { "cluster" } else { "standalone" };
    describe(server, mode, server.connections.port(), text);
    let listens = |port: &str| Some(server.config.settings.number(port)).filter(|port| *port > 0);
    let bind: String =
        server.config.settings.words("bind").iter().map(|word| format!(",bind={word}")).collect();
    let ports =
        [("tcp", listens("port").map(|_| server.connections.port().into())), ("tls", listens("tls-port"))];
    let ports = ports.into_iter().filter_map(|(name, port)| Some((name, port?)));
    for (index, (name, port)) in ports.enumerate() {
        line!(text, "listener{index}:name={name}{bind},port={port}");
    }
}

pub(super) fn sentinel(server: &Server, text: &mut String) {
    describe(server, "sentinel", server.sentinel.port, text);
}

/// The first line of a system file, or an empty string if it cannot be read.
fn first_line(path: &str) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines().next().unwrap_or_default().to_owned()
}

fn describe(server: &Server, mode: &str, port: u16, text: &mut String) {
    let uptime = server.clock.millis_since(server.started.instant) / 1000;
    line!(text, "redis_version:{}", kv_types::REDIS_VERSION);
    line!(text, "server_name:kv-node");
    line!(text, "valkey_version:{VALKEY_VERSION}");
    line!(text, "valkey_release_stage:ga");
    line!(text, "kv_version:{}", kv_types::VERSION);
    line!(text, "kv_commit:{}", kv_types::commit::get());
    // These fields identify a Redis source commit, and this binary is not built from Redis sources.
    line!(text, "redis_git_sha1:00000000");
    line!(text, "redis_git_dirty:0");
    line!(text, "redis_build_id:0");
    line!(text, "redis_mode:{mode}");
    line!(text, "server_mode:{mode}");
    line!(text, "os:Linux {} {}", first_line("/proc/sys/kernel/osrelease"), std::env::consts::ARCH);
    line!(text, "arch_bits:{}", usize::BITS);
    line!(text, "monotonic_clock:POSIX clock_gettime");
    line!(text, "multiplexing_api:epoll");
    line!(text, "gcc_version:0.0.0");
    line!(text, "process_id:{}", std::process::id());
    line!(text, "process_supervised:{}", server.config.settings.text("supervised"));
    line!(text, "run_id:{}", server.run_id);
    line!(text, "tcp_port:{port}");
    line!(text, "server_time_usec:{}", server.clock.unix_ms.saturating_mul(1000));
    if let Some(millis) = server.ending.ends_in(server.clock.instant) {
        line!(text, "shutdown_in_milliseconds:{millis}");
    }
    line!(text, "uptime_in_seconds:{uptime}");
    line!(text, "uptime_in_days:{}", uptime / 86_400);
    line!(text, "hz:{}", server.tunables.hz);
    line!(text, "configured_hz:{}", server.tunables.hz);
    line!(text, "clients_hz:{}", server.tunables.hz);
    // The clock counts seconds in 24 bits.
    line!(text, "lru_clock:{}", server.clock.unix_ms / 1000 % (1 << 24));
    let program = std::env::current_exe().map(|path| path.display().to_string()).unwrap_or_default();
    line!(text, "executable:{program}");
    let file = server.config.file.as_ref().map(|file| file.display().to_string()).unwrap_or_default();
    line!(text, "config_file:{file}");
    line!(text, "availability_zone:{}", server.config.settings.text("availability-zone"));
    line!(text, "io_threads_active:{}", u8::from(server.config.settings.number("io-threads") > 1));
}

/// Returns system and user CPU time in seconds. `path` is the `stat` file of a process or thread.
fn seconds(path: &str) -> (f64, f64) {
    // Fields 14 and 15, in ticks of 1/100 s. The name before them may contain spaces.
    let stat = std::fs::read_to_string(path).unwrap_or_default();
    let mut fields = stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace().skip(11);
    let mut seconds = || fields.next().and_then(|ticks| ticks.parse::<f64>().ok()).unwrap_or(0.0) / 100.0;
    let user = seconds();
    (seconds(), user)
}

pub(super) fn cpu(server: &Server, text: &mut String) {
    // Commands run on the data thread. There are no child processes.
    let of_all = [("", seconds("/proc/self/stat")), ("_children", (0.0, 0.0))];
    for (whose, (system, user)) in
        of_all.into_iter().chain([("_main_thread", seconds("/proc/thread-self/stat"))])
    {
        line!(text, "used_cpu_sys{whose}:{system:.6}");
        line!(text, "used_cpu_user{whose}:{user:.6}");
    }
    line!(text, "used_active_time_main_thread:{:.6}", server.stats.busy.as_secs_f64());
    let threads = server.config.settings.number("io-threads");
    if threads > 1 {
        for (number, seconds) in io_seconds().range(..threads) {
            line!(text, "used_active_time_io_thread_{number}:{seconds:.6}");
        }
    }
}

/// CPU time of each I/O thread in seconds, keyed by thread number.
fn io_seconds() -> BTreeMap<u64, f64> {
    let of_thread = |task: std::fs::DirEntry| {
        let read = |name: &str| std::fs::read_to_string(task.path().join(name)).ok();
        let number: u64 = read("comm")?.trim_end().strip_prefix("kv-io-")?.parse().ok()?;
        let nanos: f64 = read("schedstat")?.split(' ').next()?.parse().ok()?;
        Some((number, nanos / 1e9))
    };
    std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(of_thread).collect()
}
