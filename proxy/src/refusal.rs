//! Tells the errors by which a node refuses to run a request here or now from those that the request itself has caused.
//!
//! A refused request has changed nothing, so the proxy may send it again. Only the servers' own sentences count, and not their
//! first word alone. A script can return those, too: `worker/script_errors.rs` finds out whose word an error is.

use crate::config::host_and_port;

/// Why a node has not run a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal<'a> {
    /// Another node serves the slot. An empty host stands for the host of the node that says so.
    Moved { host: &'a str, port: u16 },
    /// The key is at another node, which serves it after `ASKING`.
    Ask { host: &'a str, port: u16 },
    /// The node has only a part of the keys, is loading, is no master any more, or cannot confirm writes at the moment.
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
    /// The refusal in the text of an error, if there is one.
    pub fn of(error: &'a [u8]) -> Option<Self> {
        let text = std::str::from_utf8(error).ok()?;
        let text = text.strip_prefix("EXECABORT Transaction discarded because of: ").unwrap_or(text);
        // Servers add the name of the script to the error of a command within it. Only a replica's script cannot have written before.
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
            "READONLY This cluster follows a:1, and takes writes once spec.source is removed",
        ] {
            assert_eq!(Refusal::of(text.as_bytes()), None, "{text}");
        }
    }
}
