//! Allocates ports below the ephemeral range, so that no outgoing connection can take them. Concurrent nextest tests
//! use disjoint ranges, so one test cannot take the port of another's restarting node.

use std::net::TcpListener;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};

fn slot() -> Option<u16> {
    std::env::var("NEXTEST_TEST_GLOBAL_SLOT").ok()?.parse().ok()
}

fn listen(port: u16) -> Option<TcpListener> {
    TcpListener::bind(("127.0.0.1", port)).ok()
}

/// Finds a free port. Consecutive calls return different ports.
pub fn free_port() -> u16 {
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(fastrand::u16(..)));
    let (first, count) = slot().map_or((10_000, 8192), |slot| (10_000 + slot % 16 * 256, 256));
    (0..count)
        .map(|_| first + NEXT.fetch_add(1, Ordering::Relaxed) % count)
        .find(|port| listen(*port).is_some())
        .expect("a free port")
}

/// Returns a base port for a local cluster, and a listener that keeps other tests out of its range.
pub fn reserve_cluster_ports() -> (u16, TcpListener) {
    /// Exceeds any test's node count.
    const PORTS: u16 = 40;
    /// The offsets of a node's data, health and Sentinel ports, and of the proxy ports.
    const OFFSETS: [u16; 4] = [0, 1500, 3000, 4500];
    let own = slot().map(|slot| 26_000 + slot % 32 * PORTS);
    let fallbacks = std::iter::repeat_with(|| 20_300 + fastrand::u16(..28) * PORTS).take(200);
    let reserve = |base: u16| {
        let last = base + PORTS - 1;
        let reservation = listen(last)?;
        let mut ports = (base..last).flat_map(|port| OFFSETS.map(|offset| port + offset));
        ports.all(|port| listen(port).is_some()).then_some((base, reservation))
    };
    own.into_iter().chain(fallbacks).find_map(reserve).expect("a range of free ports")
}
