//! Keeps credentials out of validation messages, which appear in the status, in events and in CI logs.

/// Text that marks a secret in a connection string, a signed URL or a `redis-cli` command.
const MARKERS: [&str; 7] = ["password=", "pwd=", "key=", "sig=", "token=", " -a ", " --pass "];

/// Hides each double-quoted value in a message that may contain credentials.
pub(super) fn without_credentials(message: &str) -> String {
    let mut is_escaped = false;
    let parts = message.split(|c| {
        let is_quote = c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_quote
    });
    let parts = parts
        .enumerate()
        .map(|(index, part)| if index % 2 == 1 && has_credentials(part) { "[hidden]" } else { part });
    parts.collect::<Vec<_>>().join("\"")
}

fn has_credentials(value: &str) -> bool {
    let value = value.to_ascii_lowercase();
    // A cron expression may start with `@`.
    value.trim_start_matches('@').contains('@') || MARKERS.iter().any(|marker| value.contains(marker))
}
