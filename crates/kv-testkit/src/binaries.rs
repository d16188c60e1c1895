//! Locates the binaries under test, and refuses stale ones.
//!
//! Cargo rebuilds only the binaries of the packages that it tests, so `cargo test -p kv-e2e` would otherwise run
//! whichever node was built last.

use std::path::{Path, PathBuf};

const PRODUCT: [&str; 5] = ["kv-node", "kv-proxy", "kv-backup", "kv-operator", "kubectl-kv"];

/// Unlike a plain `cargo build`, this enables the features that only tests use.
const ADVICE: &str = "run `cargo build --workspace --bins --examples`, or set KV_BIN_DIR";

/// The directory with the workspace's binaries, for the profile that the running binary was built with.
pub fn build_dir() -> PathBuf {
    build_dir_of_test().unwrap_or_else(|| std::env::current_exe().unwrap().parent().unwrap().to_owned())
}

/// Like [`build_dir`], but `None` unless a test is running. Cargo puts tests in `build/PACKAGE/HASH/out` below that directory.
fn build_dir_of_test() -> Option<PathBuf> {
    let binary = std::env::current_exe().unwrap();
    let out = binary.parent().filter(|dir| dir.ends_with("out"))?;
    Some(out.ancestors().nth(3).filter(|dir| dir.ends_with("build"))?.parent()?.to_owned())
}

/// The path of a binary of the package under test: in `KV_BIN_DIR` if set, or else in [`build_dir`].
pub fn path(name: &str) -> PathBuf {
    chosen_dir().unwrap_or_else(build_dir).join(name)
}

fn chosen_dir() -> Option<PathBuf> {
    std::env::var_os("KV_BIN_DIR").map(|dir| std::path::absolute(dir).unwrap())
}

/// The directory that contains the `required` binaries: `KV_BIN_DIR` if set, or else [`build_dir`].
///
/// # Errors
/// If one of them is missing, or if a test would use a binary in the build directory that is older than its sources.
pub fn find(required: &[&str]) -> Result<PathBuf, String> {
    let chosen = chosen_dir();
    let is_test = build_dir_of_test().is_some();
    // scripts/nextest has just built every binary, and edits during its run must not fail tests.
    let may_be_stale = is_test && chosen.is_none() && std::env::var_os("KV_WORKSPACE_IS_BUILT").is_none();
    let dir = chosen.unwrap_or_else(build_dir);
    if let Some(name) = required.iter().find(|name| !dir.join(name).is_file()) {
        return Err(format!("{name} is not in {}: {ADVICE}", dir.display()));
    }
    if may_be_stale {
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
        for name in PRODUCT {
            if let Some(source) = changed_source(&dir.join(name), workspace) {
                return Err(format!("{name} is older than {}: {ADVICE}", source.display()));
            }
        }
    }
    Ok(dir)
}

/// A source of `binary` that was changed or deleted after the binary was built.
fn changed_source(binary: &Path, workspace: &Path) -> Option<PathBuf> {
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    let built = modified(binary)?;
    // `cargo build` lists a binary's sources in a dep-info file. `cargo test` does not, so any source may be one.
    let sources = std::fs::read_to_string(binary.with_extension("d"))
        .map_or_else(|_| all_sources(workspace), |text| dependencies(&text));
    sources.into_iter().find(|source| modified(source).is_none_or(|time| time > built))
}

/// Parses a Makefile rule, in which spaces in paths are escaped.
fn dependencies(rule: &str) -> Vec<PathBuf> {
    let rule = rule.replace("\\ ", "\0");
    rule.split_whitespace().skip(1).map(|path| path.replace('\0', " ").into()).collect()
}

fn all_sources(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = path.read_dir() else {
        return Vec::from_iter(path.extension().is_some_and(|it| it == "rs").then(|| path.to_owned()));
    };
    let is_product =
        |path: &PathBuf| ![".git", "target", "tests", "e2e"].iter().any(|name| path.ends_with(name));
    entries
        .flatten()
        .map(|entry| entry.path())
        .filter(is_product)
        .flat_map(|path| all_sources(&path))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::{Duration, UNIX_EPOCH};

    use super::changed_source;

    #[test]
    fn a_binary_is_stale_after_one_of_its_sources_changes() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, second| {
            let path = dir.path().join(name);
            File::create(&path).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(second)).unwrap();
            path
        };
        let (source, binary) = (write("a source.rs", 1), write("binary", 2));
        let changed = || changed_source(&binary, dir.path());
        assert_eq!(changed(), None);
        let other = write("other.rs", 3);
        assert_eq!(changed(), Some(other), "without dep-info, every source counts");

        let rule = format!("binary: {}\n", source.to_str().unwrap().replace(' ', "\\ "));
        std::fs::write(binary.with_extension("d"), rule).unwrap();
        assert_eq!(changed(), None);
        assert_eq!(Some(write("a source.rs", 3)), changed());
        std::fs::remove_file(&source).unwrap();
        assert_eq!(changed(), Some(source));
    }
}
