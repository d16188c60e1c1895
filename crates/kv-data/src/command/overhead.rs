//! The commands that nodes and proxies exclude from application traffic.

/// Whether a command, such as `config|get`, is for cluster control, connection setup or monitoring. An idle cluster
/// also receives these commands.
#[inline]
#[must_use]
pub fn is_overhead(full_name: &str) -> bool {
    let name = full_name.as_bytes().split(|byte| *byte == b'|').next().unwrap_or_default();
    let is_control = matches!(name, b"kv" | b"proxy" | b"replconf" | b"cluster" | b"config" | b"role");
    let is_setup = matches!(name, b"auth" | b"hello" | b"client" | b"command" | b"select" | b"ping");
    let is_monitoring =
        matches!(name, b"info" | b"latency" | b"slowlog" | b"commandlog" | b"memory" | b"clusterscan");
    is_control || is_setup || is_monitoring
}
