//! Parses the shebang line of scripts and libraries, such as `#!lua name=shop`, which selects the engine and
//! sets flags.

use bitflags::bitflags;
use kv_data::command::CommandError;
use kv_types::directive::split_args;

bitflags! {
    /// The flags of a script or function. Source: "Script flags" in Redis' documentation of Lua.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct ScriptFlags: u8 {
        /// The script is read-only.
        const NO_WRITES = 1;
        /// The script may write even when `maxmemory` is reached.
        const ALLOW_OOM = 1 << 1;
        /// The script may run on a replica that is too stale to serve other reads.
        const ALLOW_STALE = 1 << 2;
        /// The script does not run in a cluster.
        const NO_CLUSTER = 1 << 3;
        /// The script may access keys in multiple slots. In kvcluster every script may do so, as long as its
        /// shard owns all of those slots.
        const ALLOW_CROSS_SLOT_KEYS = 1 << 4;
    }
}

impl ScriptFlags {
    /// Parses the flags from a script's shebang line. Returns `None` if the line is missing or invalid.
    #[must_use]
    pub fn of(text: &[u8]) -> Option<Self> {
        of_script(text).ok()?.1
    }

    const NAMES: [(&str, Self); 5] = [
        ("no-writes", Self::NO_WRITES),
        ("allow-oom", Self::ALLOW_OOM),
        ("allow-stale", Self::ALLOW_STALE),
        ("no-cluster", Self::NO_CLUSTER),
        ("allow-cross-slot-keys", Self::ALLOW_CROSS_SLOT_KEYS),
    ];

    /// The flag with this name.
    #[must_use]
    pub fn named(name: &[u8]) -> Option<Self> {
        Self::NAMES.iter().find(|(known, _)| known.as_bytes() == name).map(|(_, flag)| *flag)
    }

    /// The names of the flags that are set.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Self::NAMES.into_iter().filter(move |(_, flag)| self.contains(*flag)).map(|(name, _)| name)
    }
}

fn refuse<T>(text: &str) -> Result<T, CommandError> {
    Err(CommandError::text(format!("ERR {text}")))
}

/// Splits source code into the shebang line and the body. The body keeps the leading newline, so that line
/// numbers stay correct.
fn split(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let text = text.strip_prefix(b"#!")?;
    text.split_at_checked(memchr::memchr(b'\n', text)?)
}

/// Returns a script's body, and the flags from its shebang line if it has one.
pub(super) fn of_script(text: &[u8]) -> Result<(&[u8], Option<ScriptFlags>), CommandError> {
    if !text.starts_with(b"#!") {
        return Ok((text, None));
    }
    let Some((first, rest)) = split(text) else { return refuse("Invalid script shebang") };
    let first = String::from_utf8_lossy(first);
    let (engine, options) = first.split_once(char::is_whitespace).unwrap_or((&first, ""));
    if !engine.eq_ignore_ascii_case("lua") {
        return refuse(&format!("Could not find scripting engine '{engine}'"));
    }
    let mut said = ScriptFlags::empty();
    for word in options.split_whitespace() {
        let Some(flags) = word.strip_prefix("flags=") else {
            return refuse(&format!("Unknown lua shebang option: {word}"));
        };
        for name in flags.split(',').filter(|name| !name.is_empty()) {
            match ScriptFlags::named(name.as_bytes()) {
                Some(flag) => said |= flag,
                None => return refuse(&format!("Unexpected flag in script shebang: {name}")),
            }
        }
    }
    Ok((rest, Some(said)))
}

/// Returns a library's name and its body without the shebang line.
pub(super) fn of_library(text: &[u8]) -> Result<(String, &[u8]), CommandError> {
    if !text.starts_with(b"#!") {
        return refuse("Missing library metadata");
    }
    let Some((first, rest)) = split(text) else { return refuse("Invalid library metadata") };
    let Ok(words) = split_args(first) else { return refuse("Invalid library metadata") };
    let mut words = words.iter().map(|word| String::from_utf8_lossy(word));
    let engine = if first.starts_with(b" ") { "".into() } else { words.next().unwrap_or_default() };
    if !engine.eq_ignore_ascii_case("lua") {
        return refuse(&format!("Engine '{engine}' not found"));
    }
    let mut name = None;
    for word in words {
        match word.split_once('=') {
            Some((key, _)) if key.eq_ignore_ascii_case("name") && name.is_some() => {
                return refuse("Invalid metadata value, name argument was given multiple times");
            }
            Some((key, value)) if key.eq_ignore_ascii_case("name") => name = Some(value.to_owned()),
            _ => return refuse(&format!("Invalid metadata value given: {word}")),
        }
    }
    match name {
        None => refuse("Library name was not given"),
        Some(name) => named(name, "Library").map(|name| (name, rest)),
    }
}

/// Returns the name of a library or a function if it is valid.
pub(super) fn named(name: String, what: &str) -> Result<String, CommandError> {
    if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Ok(name);
    }
    refuse(&format!(
        "{what} names can only contain letters, numbers, or underscores(_) and must be at least one character long"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_first_line_says() {
        let script =
            |text: &str| of_script(text.as_bytes()).map_err(|error| error.to_string()).map(|(_, said)| said);
        assert_eq!(script("return 1"), Ok(None));
        assert_eq!(script("#!lua\nreturn 1"), Ok(Some(ScriptFlags::empty())));
        let both = ScriptFlags::NO_WRITES | ScriptFlags::ALLOW_OOM;
        assert_eq!(script("#!lua flags=no-writes,allow-oom\n"), Ok(Some(both)));
        assert_eq!(both.names().collect::<Vec<_>>(), ["no-writes", "allow-oom"]);
        for (wrong, word) in
            [("#!lua", "shebang"), ("#!js\n", "js"), ("#!lua flags=x\n", "x"), ("#!lua a=b\n", "a=b")]
        {
            assert!(script(wrong).unwrap_err().contains(word), "{wrong}");
        }
        let library = |text: &str| {
            let read = of_library(text.as_bytes()).map_err(|error| error.to_string());
            read.map(|(name, rest)| (name, rest.to_vec()))
        };
        assert_eq!(library("#!Lua name=\"a_1\"\nx").unwrap(), ("a_1".to_owned(), b"\nx".to_vec()));
        for (wrong, word) in [
            ("return 1", "Missing"),
            ("#!lua name=a", "Invalid library"),
            ("#! name=a\n", "Engine ''"),
            ("#!lua\n", "not given"),
            ("#!lua name=a name=b\n", "multiple"),
            ("#!lua name=a-b\n", "Library names"),
            ("#!lua name=a b=c\n", "b=c"),
        ] {
            assert!(library(wrong).unwrap_err().contains(word), "{wrong}");
        }
    }
}
