//! Distinguishes redirects and temporary rejections ("refusals") from errors caused by the request itself.
//!
//! A refused request changed nothing, so the proxy may retry it. Refusals are matched on the servers' actual
//! messages, not just the error code. A script can return the same text, so `worker/script_errors.rs`
//! determines where an error came from.

use crate::config::host_and_port;

/// Why a node did not run a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal<'a> {
    /// Another node serves the slot. An empty host means the host of the replying node.
    Moved { host: &'a str, port: u16 },
    /// The key is at another node, which serves it after `ASKING`.
    Ask { host: &'a str, port: u16 },
    /// The node has only some of the keys, is loading, is no longer the master, or cannot currently confirm
    /// writes.
    NotNow,
}

const NOT_NOW: [&str; 14] = [
    "TRYAGAIN Multiple keys request",
    "TRYAGAIN The key groups",
    "CLUSTERDOWN The ",
    "CLUSTERDOWN Hash slot not served",
    "CLUSTERDOWN This master",
    "CLUSTERDOWN writes are held",
    "LOADING Redis is loading",
    "LOADING Valkey is loading",
    "LOADING This node",
    "MASTERDOWN Link with",
    "MASTERDOWN The data",
    "READONLY You can't write against",
    "NOREPLICAS Not enough good replicas",
    "UNBLOCKED force unblock",
];

impl<'a> Refusal<'a> {
    /// Parses an error message as a refusal.
    pub fn of(error: &'a [u8]) -> Option<Self> {
        let text = std::str::from_utf8(error).ok()?;
        let text = text.strip_prefix("EXECABORT Transaction discarded because of: ").unwrap_or(text);
        // Servers append the script name to errors raised inside a script. Such a script may already have
        // written, unless it ran on a replica.
        if text.contains(" script: ") && !text.starts_with("READONLY ") {
            return None;
        }
        let mut words = text.split(' ');
        match [words.next(), words.next(), words.next(), words.next()] {
            [Some(kind @ ("MOVED" | "ASK")), Some(slot), Some(address), None]
                if slot.parse::<u16>().is_ok() =>
            {
                let (host, port) = host_and_port(address)?;
                Some(if kind == "ASK" { Self::Ask { host, port } } else { Self::Moved { host, port } })
            }
            _ => NOT_NOW.iter().any(|start| text.starts_with(start)).then_some(Self::NotNow),
        }
    }

    /// The host and the port of a redirection.
    pub fn address(self) -> Option<(&'a str, u16)> {
        match self {
            Self::Moved { host, port } | Self::Ask { host, port } => Some((host, port)),
            Self::NotNow => None,
        }
    }
}

/// The slot that a `MOVED` error names.
pub(crate) fn moved_slot(error: &[u8]) -> Option<u16> {
    str::from_utf8(error).ok()?.split_once("MOVED ")?.1.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_of_servers_are_recognised() {
        for (text, refusal) in [
            ("MOVED 12 10.0.0.1:6379", Refusal::Moved { host: "10.0.0.1", port: 6379 }),
            ("MOVED 12 :6380", Refusal::Moved { host: "", port: 6380 }),
            ("ASK 12 ::1:7000", Refusal::Ask { host: "::1", port: 7000 }),
            (
                "EXECABORT Transaction discarded because of: MOVED 1 a:2",
                Refusal::Moved { host: "a", port: 2 },
            ),
            ("CLUSTERDOWN The cluster is down", Refusal::NotNow),
            ("TRYAGAIN The key groups of the cluster are being changed", Refusal::NotNow),
            (
                "READONLY You can't write against a read only replica. script: ab, on @user_script:1.",
                Refusal::NotNow,
            ),
        ] {
            assert_eq!(Refusal::of(text.as_bytes()), Some(refusal), "{text}");
        }
    }

    #[test]
    fn errors_of_a_request_that_may_have_written_are_no_refusals() {
        for text in [
            "TRYAGAIN",
            "LOADING the user's cart",
            "MOVED to another queue",
            "CLUSTERDOWN The cluster is down script: ab, on @user_script:3.",
            "UNCERTAIN no replica has answered",
            "UNBLOCKED client unblocked via CLIENT UNBLOCK",
            "READONLY This cluster is replicating from a:1, and will accept writes once spec.source is removed",
        ] {
            assert_eq!(Refusal::of(text.as_bytes()), None, "{text}");
        }
    }
}
