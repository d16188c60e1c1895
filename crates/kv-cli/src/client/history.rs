//! Command history for the interactive prompt: where it is stored, and which lines are excluded.

use std::path::PathBuf;

use kv_types::directive::{Kind, lookup};

use super::scope::{Words, word};

/// Returns the history file: `KV_CLI_HISTFILE` if set, otherwise a file in the home directory. Returns `None`
/// if history is disabled.
pub(super) fn file() -> Option<PathBuf> {
    match std::env::var_os("KV_CLI_HISTFILE") {
        Some(file) => (!file.is_empty() && file != "/dev/null").then(|| file.into()),
        None => Some(std::env::home_dir()?.join(".kvcluster_history")),
    }
}

/// Whether a command may have a password among its arguments.
pub(super) fn is_secret(words: &Words) -> bool {
    let all = || (0..words.len()).map(|index| word(words, index));
    let is_plain =
        |name: &str| name != "user" && lookup(name).is_some_and(|it| !matches!(it.kind, Kind::Secret));
    match (word(words, 0).as_str(), word(words, 1).as_str()) {
        ("auth" | "sentinel", _) => true,
        ("hello", _) => words.len() > 2,
        ("migrate", _) => all().any(|word| word.starts_with("auth")),
        ("acl", "dryrun") => true,
        ("acl", _) => words.len() > 3,
        ("config", "get") => false,
        ("config", _) => !all().skip(2).step_by(2).all(|name| is_plain(&name)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use kv_types::directive::split_args;

    use super::*;

    #[test]
    fn lines_with_passwords_are_known() {
        let is = |line: &str| is_secret(&split_args(line.as_bytes()).unwrap());
        let secret = [
            "AUTH x",
            "hello 3 auth app x",
            "ACL SETUSER app on >x",
            "acl setusr app >x",
            "config set maxmemory 1 requirepass x",
            "config set primaryauth x",
            "config set requirepas x",
            "migrate h 1 k 0 1 AUTH2 app x",
        ];
        assert_eq!(secret.iter().find(|line| !is(line)), None);
        let plain =
            ["get auth", "hello 3", "acl getuser app", "config get requirepass", "config set maxmemory 1"];
        assert_eq!(plain.iter().find(|line| is(line)), None);
    }
}
