//! File helpers. Writes are atomic, so readers never see a partial file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::layout::LayoutError;
pub use kv_engine::random::random_hex;

/// Creates a directory and its parents.
///
/// # Errors
/// Fails if a directory cannot be created.
pub fn create_dir(path: &Path) -> Result<(), LayoutError> {
    fs::create_dir_all(path).map_err(|source| LayoutError::Write { path: path.to_owned(), source })
}

/// Reads a text file, or returns `None` if it does not exist.
///
/// # Errors
/// Fails if the file exists but cannot be read.
pub fn read(path: &Path) -> Result<Option<String>, LayoutError> {
    decode(path, kv_tls::text)
}

/// The password in a file; `None` if the file is empty or does not exist.
pub(crate) fn password(path: &Path) -> Result<Option<String>, LayoutError> {
    Ok(decode(path, kv_tls::password)?.filter(|password| !password.is_empty()))
}

fn decode(path: &Path, text: fn(&[u8]) -> io::Result<String>) -> Result<Option<String>, LayoutError> {
    match fs::read(path).and_then(|file| text(&file)) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(LayoutError::Read { path: path.to_owned(), source }),
    }
}

/// Writes a file atomically: readers see either the old or the new contents.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write(path: &Path, bytes: &[u8]) -> Result<(), LayoutError> {
    write_with(path, bytes, 0o644, true)
}

pub(super) fn write_with(path: &Path, bytes: &[u8], mode: u32, sync: bool) -> Result<(), LayoutError> {
    let temporary = temporary(path);
    let write = || {
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
        file.write_all(bytes)?;
        if sync {
            file.sync_all()?;
        }
        fs::rename(&temporary, path)?;
        match path.parent().filter(|_| sync) {
            // Sync the directory, or a power failure could bring back the old file with an older operator
            // vote.
            Some(dir) => File::open(dir)?.sync_all(),
            None => Ok(()),
        }
    };
    write().map_err(|source| {
        // If the temporary file cannot be removed now, `purge` removes it later.
        let _ = fs::remove_file(&temporary);
        LayoutError::Write { path: path.to_owned(), source }
    })
}

/// Removes a file, if it exists.
pub(super) fn remove(path: &Path) -> Result<(), LayoutError> {
    if !path.exists() {
        return Ok(());
    }
    match fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(LayoutError::Write { path: path.to_owned(), source })
        }
        _ => Ok(()),
    }
}

/// Returns the temporary path that this process uses while writing `path`.
pub(super) fn temporary(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.tmp", std::process::id()));
    path.with_file_name(name)
}

/// Whether `name` is a temporary file from an unfinished write.
pub(super) fn is_temporary(name: &str) -> bool {
    let pid = name.strip_suffix(".tmp").and_then(|name| name.rsplit_once('.'));
    pid.is_some_and(|(_, pid)| pid.parse::<u32>().is_ok())
}

/// Reads a JSON file, or returns `None` if it does not exist.
///
/// # Errors
/// Fails if the file cannot be read or parsed.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, LayoutError> {
    let Some(text) = read(path)? else { return Ok(None) };
    serde_json::from_str(&text)
        .map(Some)
        .map_err(|error| LayoutError::Damaged { path: path.to_owned(), why: error.to_string() })
}

/// Writes a value to a file as JSON.
///
/// # Errors
/// If the file cannot be written.
pub fn write_json(path: &Path, value: &impl Serialize) -> Result<(), LayoutError> {
    write(path, &to_json(path, value)?)
}

pub(super) fn to_json(path: &Path, value: &impl Serialize) -> Result<Vec<u8>, LayoutError> {
    serde_json::to_vec_pretty(value)
        .map_err(|error| LayoutError::Damaged { path: path.to_owned(), why: error.to_string() })
}
