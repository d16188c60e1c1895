//! A local cluster's Secrets, stored as directories with one file per key.

use std::collections::BTreeMap;
use std::fs;
use std::io;

use kv_engine::provider::SecretValues;

use super::layout::{Layout, LayoutError};

/// Reads a Secret, or returns `None` if its directory does not exist.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn values(layout: &Layout, name: &str) -> Result<Option<SecretValues>, LayoutError> {
    let folder = layout.secret(name, "");
    let failed = |path: &std::path::Path| {
        let path = path.to_owned();
        move |source| LayoutError::Read { path, source }
    };
    let entries = match fs::read_dir(&folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries.map_err(failed(&folder))?,
    };
    let mut values = BTreeMap::new();
    for entry in entries {
        let entry = entry.map_err(failed(&folder))?;
        let (path, key) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        // Skip dotfiles, which are unfinished files or Kubernetes internals in a mounted Secret.
        if !key.starts_with('.') && path.is_file() {
            values.insert(key, fs::read(&path).map_err(failed(&path))?);
        }
    }
    Ok(Some(values))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_a_folder_of_files() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        assert_eq!(values(&layout, "app").unwrap(), None);
        layout.save_secret("app", "password", b"one\n").unwrap();
        layout.save_secret("app", "old", b"two").unwrap();
        let expected = [("old".to_owned(), b"two".to_vec()), ("password".to_owned(), b"one\n".to_vec())];
        assert_eq!(values(&layout, "app").unwrap(), Some(expected.into()));
    }
}
