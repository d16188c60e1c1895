//! Persists the operator's tiering directives. A node needs them before it loads its data, which may not fit
//! in memory, but the operator cannot reach the node until loading is done.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use kv_types::directive::{self, Settings, Value};

use super::{checksum, fs};

/// Name of the file in the node's directory. It exists only while tiering is on.
const FILE: &str = "tiering.json";

const TIERING: &str = "kv-tiering";
const MAXMEMORY: &str = "maxmemory";
const DIRECTIVES: [&str; 3] = [TIERING, "kv-tiering-volume-size", MAXMEMORY];

/// Cap on `maxmemory` at startup, as a percentage of the container's memory. Matches the operator's default.
const SHARE: u64 = 80;

/// Saves the directives for the next startup, or removes the file if tiering is off.
pub(crate) fn store(dir: &Path, settings: &Settings) -> io::Result<()> {
    let path = dir.join(FILE);
    if !settings.bool(TIERING) {
        return if path.exists() { std::fs::remove_file(path) } else { Ok(()) };
    }
    let text = |name: &'static str| Some((name, settings.get(name)?.to_string()));
    let texts: BTreeMap<_, _> = DIRECTIVES.into_iter().filter_map(text).collect();
    let content = checksum::seal(&serde_json::to_string(&texts)?);
    if std::fs::read(&path).is_ok_and(|present| present == content.as_bytes()) {
        return Ok(());
    }
    fs::write_atomically(&path, content.as_bytes())
}

/// Returns the saved directives for another node to [`import`]. Fails if tiering is off.
pub(crate) fn export(dir: &Path) -> io::Result<Vec<u8>> {
    std::fs::read(dir.join(FILE))
}

/// Saves the directives of another node, unless they are damaged.
pub(crate) fn import(dir: &Path, content: &[u8]) -> io::Result<()> {
    checksum::open(content).ok_or(io::ErrorKind::InvalidData)?;
    fs::write_atomically(&dir.join(FILE), content)
}

/// Applies the saved directives and returns their previous values. On failure, none are applied.
///
/// The container's memory limit may have been lowered since the last startup, so `maxmemory` is capped below
/// the available memory reported by `free`.
pub(crate) fn restore(
    dir: &Path,
    settings: &mut Settings,
    free: impl FnOnce() -> Option<u64>,
) -> io::Result<BTreeMap<&'static str, Value>> {
    let bytes = match std::fs::read(dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        outcome => outcome?,
    };
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("{FILE} is damaged"));
    let mut texts: BTreeMap<String, String> =
        serde_json::from_slice(checksum::open(&bytes).ok_or_else(damaged)?)?;
    let room = free().map_or(u64::MAX, |free| (free / 100 * SHARE).max(1));
    if let Some(max) = texts.get_mut(MAXMEMORY)
        && directive::parse_memory(max).is_some_and(|max| max > room)
    {
        *max = room.to_string();
    }
    let parse = |name: &str| {
        let directive = directive::lookup(name)?;
        Some((directive, directive::parse_value(directive, &[texts.get(name)?.as_str()]).ok()?))
    };
    let values: Vec<_> = DIRECTIVES.into_iter().map(parse).collect::<Option<_>>().ok_or_else(damaged)?;
    let mut before = BTreeMap::new();
    for (directive, value) in values {
        before.extend(settings.get(directive.name).map(|earlier| (directive.name, earlier.clone())));
        settings.set(directive, value);
    }
    Ok(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_finds_the_last_directives_within_the_limit_of_its_container() {
        let dir = tempfile::tempdir().unwrap();
        let started = |free: Option<u64>| {
            let mut settings = Settings::default();
            let before = restore(dir.path(), &mut settings, || free)?;
            io::Result::Ok((settings.bool(TIERING), settings.number(MAXMEMORY), before.len()))
        };
        let mut settings = Settings::default();
        settings.load(&directive::parse_file("kv-tiering yes\nmaxmemory 1000000", "f").unwrap());
        store(dir.path(), &settings).unwrap();
        assert_eq!(started(None).unwrap(), (true, 1_000_000, 3));
        assert_eq!(started(Some(500_000)).unwrap(), (true, 400_000, 3));
        std::fs::write(dir.path().join(FILE), "nonsense").unwrap();
        assert!(started(None).is_err());
        store(dir.path(), &Settings::default()).unwrap();
        assert_eq!(started(None).unwrap(), (false, 0, 0));
    }
}
