//! The options of the sockets that clients connect to.

use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use socket2::{SockRef, TcpKeepalive};

/// Has the system send short replies at once, and check after `keepalive` without data whether the client still exists
/// (`tcp-keepalive`). Other sockets than those of TCP have no such options.
pub(crate) fn tune(socket: &SockRef<'_>, keepalive: Option<Duration>) {
    let _ = socket.set_tcp_nodelay(true);
    if let Some(period) = keepalive {
        let interval = period.max(Duration::from_secs(3)) / 3;
        let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(period).with_interval(interval));
    }
}

/// One in this many files is for connections in a TLS handshake.
pub const GREETED: u64 = 16;

/// How many connections may be in a TLS handshake at the same time.
pub fn greeted_at_once() -> usize {
    let files = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX) / GREETED;
    usize::try_from(files).unwrap_or(usize::MAX).min(1024)
}
