//! Host names, as announced to other nodes and to clients.

use std::net::IpAddr;

/// Maximum host name length.
const LONGEST: usize = 253;

/// Whether `text` is an IP address or a host name. Other characters would make the name ambiguous in a line
/// of text.
#[must_use]
pub fn is_host(text: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    let is_name = !text.is_empty() && text.len() <= LONGEST && text.bytes().all(fits);
    is_name || text.parse::<IpAddr>().is_ok()
}

/// Formats `host:port`, with brackets around an IPv6 address.
#[must_use]
pub fn with_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_names_are_hosts() {
        for text in ["10.0.0.1", "fd00::1", "kv-0.kv.default.svc", "redis_node_1", "localhost"] {
            assert!(is_host(text), "{text}");
        }
        for text in ["", "a b", "10.0.0.1\n", "a,b", "a@b", "a:6379", "\u{e9}", &"x".repeat(254)] {
            assert!(!is_host(text), "{text:?}");
        }
    }
}
