//! Reads the host's free memory.
//!
//! Source: the manual page proc_meminfo(5).

/// The host's free memory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Host {
    /// The memory that processes can get without swapping.
    pub(super) available: u64,
    pub(super) free_swap: u64,
}

/// Returns `None` if the OS does not report the available memory.
pub(super) fn read() -> Option<Host> {
    parse(&std::fs::read_to_string("/proc/meminfo").ok()?)
}

fn parse(meminfo: &str) -> Option<Host> {
    let bytes = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_ascii_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
    };
    Some(Host { available: bytes("MemAvailable:")?, free_swap: bytes("SwapFree:").unwrap_or(0) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_is_optional() {
        let host = |available, free_swap| Some(Host { available, free_swap });
        assert_eq!(parse("MemTotal: 8 kB\nMemAvailable:   4 kB\nSwapFree: 1 kB\n"), host(4096, 1024));
        assert_eq!(parse("MemAvailable: 4 kB\n"), host(4096, 0));
        assert_eq!(parse("MemTotal: 8 kB\n"), None);
    }
}
