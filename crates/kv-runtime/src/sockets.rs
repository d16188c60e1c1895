//! Socket options for client connections.

use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use socket2::{SockRef, TcpKeepalive};

/// Sets `TCP_NODELAY`, and enables keepalive probes after an idle time of `keepalive` (`tcp-keepalive`). Has
/// no effect on non-TCP sockets.
pub fn tune(socket: &SockRef<'_>, keepalive: Option<Duration>) {
    let _ = socket.set_tcp_nodelay(true);
    if let Some(period) = keepalive {
        let interval = period.max(Duration::from_secs(3)) / 3;
        let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(period).with_interval(interval));
    }
}

/// Divisor of the open file limit that gives the number of file descriptors reserved for TLS handshakes.
pub const GREETED: u64 = 16;

/// Maximum number of concurrent TLS handshakes.
pub fn greeted_at_once() -> usize {
    let files = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX) / GREETED;
    usize::try_from(files).unwrap_or(usize::MAX).min(1024)
}
