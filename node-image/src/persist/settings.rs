//! Persists the operator's directives, so that a restarted node has them before it loads its data, even if no operator
//! is running.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use kv_types::capacity::MAXMEMORY_PERCENT;
use kv_types::directive::{self, Change, Directive, Kind, Settings, Value};
use serde::{Deserialize, Serialize};

use super::checksum;
use super::fs::NewFile;
use crate::warning;

/// File name within the data directory.
const FILE: &str = "settings.json";

const MAXMEMORY: &str = "maxmemory";

/// Delay before a failed write is retried.
const RETRY: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stored {
    directives: BTreeMap<String, String>,
    /// The container's memory limit when the directives arrived.
    memory_limit: Option<u64>,
}

/// Credentials are never written to disk. Neither are the site directives, because another site may be promoted while
/// the node is down; see [`super::site_role`].
fn is_stored(directive: &Directive) -> bool {
    let is_credential = directive.kind == Kind::Secret || directive.name == "masteruser";
    directive.change == Change::Live && !is_credential && !directive.name.starts_with("kv-site")
}

/// Writes the operator's directives to the data directory.
#[derive(Debug, Default)]
pub(crate) struct SettingsFile {
    /// Directives that could not be written, and when to try again.
    unsaved: Option<(Stored, Instant)>,
}

impl SettingsFile {
    /// Replaces the stored directives. A failed write is retried, because a node with a full disk must still accept
    /// new directives.
    pub(crate) fn store(
        &mut self,
        dir: &Path,
        directives: &BTreeMap<String, String>,
        memory_limit: Option<u64>,
        now: Instant,
    ) {
        let kept = directives.iter().filter_map(|(name, text)| {
            let directive = directive::lookup(name).filter(|directive| is_stored(directive))?;
            Some((directive.name.to_owned(), text.clone()))
        });
        let stored = Stored { directives: kept.collect(), memory_limit };
        self.unsaved = write(dir, &stored).err().map(|error| {
            warning!("Cannot save the operator's directives for the next startup, and will retry: {error}");
            (stored, now + RETRY)
        });
    }

    /// Called periodically.
    pub(crate) fn retry_if_due(&mut self, dir: &Path, now: Instant) {
        if let Some((stored, _)) = self.unsaved.take_if(|(_, due)| now >= *due) {
            self.unsaved = write(dir, &stored).is_err().then_some((stored, now + RETRY));
        }
    }
}

fn write(dir: &Path, stored: &Stored) -> io::Result<()> {
    let (path, content) = (dir.join(FILE), checksum::seal(&serde_json::to_string(stored)?));
    if std::fs::read(&path).is_ok_and(|present| present == content.as_bytes()) {
        return Ok(());
    }
    let mut file = NewFile::secret(&path)?;
    file.write(content.as_bytes())?;
    file.commit()
}

/// Applies the stored directives and returns their previous values. On failure, none are applied. Directives that this
/// release does not understand are skipped. `memory_limit` is the container's current limit.
pub(crate) fn restore(
    dir: &Path,
    settings: &mut Settings,
    memory_limit: Option<u64>,
) -> io::Result<BTreeMap<&'static str, Value>> {
    let bytes = match std::fs::read(dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        outcome => outcome?,
    };
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("{FILE} is damaged"));
    let stored: Stored =
        checksum::open(&bytes).and_then(|text| serde_json::from_slice(text).ok()).ok_or_else(damaged)?;
    let mut before = BTreeMap::new();
    for (name, text) in &stored.directives {
        let Some(directive) = directive::lookup(name).filter(|directive| is_stored(directive)) else {
            continue;
        };
        let value = match directive::parse_value(directive, &[text.as_str()]) {
            Ok(Value::Bytes(bytes)) if directive.name == MAXMEMORY => {
                Value::Bytes(adjust_maxmemory(bytes, stored.memory_limit, memory_limit))
            }
            Ok(value) => value,
            Err(_) => continue,
        };
        before.extend(settings.get(directive.name).map(|earlier| (directive.name, earlier.clone())));
        settings.set(directive, value);
    }
    Ok(before)
}

/// Adapts `maxmemory` to a memory limit that has changed. A value that the operator derived from the old limit follows
/// the new one. Any other value is kept, unless it leaves too little headroom below a lower limit.
fn adjust_maxmemory(maxmemory: u64, old_limit: Option<u64>, new_limit: Option<u64>) -> u64 {
    let derive = |limit: u64| (limit / 1024 / 100).max(1) * MAXMEMORY_PERCENT * 1024;
    let Some(limit) = new_limit.filter(|_| new_limit != old_limit) else { return maxmemory };
    // The kernel rounds a limit down to whole pages, which can change the derived value by one step.
    let is_derived = old_limit.is_some_and(|old| maxmemory.abs_diff(derive(old)) <= MAXMEMORY_PERCENT * 1024);
    if is_derived {
        derive(limit)
    } else if old_limit.is_none_or(|old| limit < old) {
        maxmemory.min(derive(limit))
    } else {
        maxmemory
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MI: u64 = 1 << 20;

    #[test]
    fn maxmemory_follows_a_changed_memory_limit() {
        let (of_128, of_256) = (104_800 << 10, 209_680 << 10);
        for (maxmemory, old, new, expected) in [
            (of_256, Some(256), Some(256), of_256),
            (of_256, Some(256), Some(128), of_128),
            (of_128, Some(128), Some(256), of_256),
            (of_256, Some(256), None, of_256),
            (250 * MI, Some(256), Some(256), 250 * MI),
            (250 * MI, Some(256), Some(128), of_128),
            (250 * MI, None, Some(128), of_128),
            (50 * MI, Some(128), Some(256), 50 * MI),
            (50 * MI, Some(256), Some(128), 50 * MI),
            (0, Some(256), Some(128), 0),
        ] {
            let [old, new] = [old, new].map(|limit: Option<u64>| limit.map(|mebibytes| mebibytes * MI));
            assert_eq!(adjust_maxmemory(maxmemory, old, new), expected, "{maxmemory} {old:?} {new:?}");
        }
    }

    #[test]
    fn a_failed_write_is_retried() {
        let parent = tempfile::tempdir().unwrap();
        let (dir, now, mut file) = (parent.path().join("missing"), Instant::now(), SettingsFile::default());
        file.store(&dir, &[("timeout".to_owned(), "7".to_owned())].into(), None, now);
        std::fs::create_dir(&dir).unwrap();
        file.retry_if_due(&dir, now + RETRY);
        let mut settings = Settings::default();
        restore(&dir, &mut settings, None).unwrap();
        assert_eq!(settings.number("timeout"), 7);
    }
}
