//! The layout of a local cluster's directory, and access to its files.
//!
//! | path | contents |
//! |---|---|
//! | `cluster.yaml` | the applied KvCluster, with its UID and generation |
//! | `control-password` | the control protocol password, readable only by the owner |
//! | `settings.json` | base port, workloads, and the nodes that are being removed |
//! | `status.json` | the latest status, with the PID of the `up` that wrote it |
//! | `failovers.json` | receipts of recent failovers and switchovers |
//! | `votes.json` | the operator's last vote in each shard |
//! | `secrets/NAME/password` | the password for `spec.auth.secretRef` or `spec.source.secretRef`, written by the user or taken from a Secret in the manifest |
//! | `secrets/NAME/username` | the user name for `spec.source.secretRef` |
//! | `secrets/NAME/ca.crt`, `tls.crt`, `tls.key` | the certificates for `spec.source.tls.secretRef` |
//! | `secrets/_proxy/password` | the generated proxy password |
//! | `lock` | locked by the running `up`; contains its PID |
//! | `edit.lock` | locked while a process edits `cluster.yaml` |
//! | `up.log` | the output of a detached `up` |
//! | `nodes/NAME/data` | the node's data directory |
//! | `nodes/NAME/node.log` | the node's log, rotated to `node.log.old` |
//! | `nodes/NAME/index` | the node's index, which determines its ports |
//! | `nodes/NAME/process.json` | the node's process record |
//! | `proxy/` | the proxy's `config.json`, `proxy.log` and `process.json` |
//! | `kv-backup/` | the equivalent files for `kv-backup`, plus backup `requests` and `scratch` space for restores and drills |

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use kv_api::{KvClusterStatus, Receipt};
use kv_engine::quote::quoted_path;
use kv_plan::Workload;
use serde::{Deserialize, Serialize};

use super::files::{
    create_dir, is_temporary, random_hex, read, read_json, to_json, write, write_json, write_with,
};

/// Why a file in the cluster directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file cannot be written.
    #[error("cannot write {path}: {source}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file's contents are invalid.
    #[error("{path} is corrupt: {why}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// Another `up` is using the directory.
    #[error("{dir} is in use: `kv-operator local up` is already running with process id {pid}")]
    Locked {
        /// The cluster directory.
        dir: PathBuf,
        /// Process id of the other `up`.
        pid: String,
    },
    /// The directory contains no cluster.
    #[error("{} does not contain a cluster; start one with `kv-operator local up --dir {}`", .0.display(), quoted_path(.0))]
    NoCluster(PathBuf),
}

/// The local provider's persistent state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// The data port of the first node.
    pub base_port: u16,
    /// The workloads that were last applied.
    pub workloads: Vec<Workload>,
    /// Nodes that are being removed and may still be running. If this `up` is killed, the next one waits for
    /// them to exit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leaving: Vec<Seat>,
    /// Address that nodes listen on in addition to loopback. The unspecified address means all interfaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bind: Option<IpAddr>,
}

/// A node's position in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seat {
    /// Index of the node's shard.
    pub shard: u16,
    /// The node's number within the shard.
    pub ordinal: u16,
}

/// The status and the process that wrote it. The status is only valid while that process is running.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatusFile {
    /// Process id of the `up` that wrote the status.
    pub pid: i32,
    /// The status.
    pub status: KvClusterStatus,
}

/// The Secret with the password that was given on the command line.
pub const LOGIN: &str = "login";

/// Marker file in Secret directories that the operator created, as opposed to the user.
const MADE: &str = ".made";

/// A local cluster's directory.
#[derive(Clone, Debug)]
pub struct Layout {
    dir: PathBuf,
}

impl Layout {
    /// Creates a layout for `dir`, which need not exist. A relative path is resolved against the working
    /// directory.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { dir: std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()) }
    }

    /// The cluster directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Path of the applied KvCluster.
    #[must_use]
    pub fn cluster(&self) -> PathBuf {
        self.dir.join("cluster.yaml")
    }

    #[doc(hidden)]
    pub fn status(&self) -> PathBuf {
        self.dir.join("status.json")
    }

    /// Writes the status along with this process's PID. If that fails, for example on a full disk, the old
    /// status is removed so that readers query the nodes instead of using stale data.
    ///
    /// # Errors
    /// Fails if the status cannot be written.
    pub fn save_status(&self, status: &KvClusterStatus) -> Result<(), LayoutError> {
        let pid = i32::try_from(std::process::id()).unwrap_or_default();
        let file = StatusFile { pid, status: status.clone() };
        // Skip the fsync, which would stall nodes on the same disk.
        let written = write_with(&self.status(), &to_json(&self.status(), &file)?, 0o644, false);
        written.inspect_err(|_| self.forget_status())
    }

    /// Reads the last status written by any `up`.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn load_status(&self) -> Result<Option<StatusFile>, LayoutError> {
        read_json(&self.status())
    }

    /// Removes the status file once it is stale.
    pub fn forget_status(&self) {
        // If the removal fails, the PID in the file still shows that the status is stale.
        let _ = fs::remove_file(self.status());
    }

    fn failovers(&self) -> PathBuf {
        self.dir.join("failovers.json")
    }

    /// Writes the failover and switchover records if they have changed.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save_failovers(&self, receipts: &[Receipt]) -> Result<(), LayoutError> {
        let path = self.failovers();
        if self.load_failovers().is_ok_and(|before| before == receipts) {
            return Ok(());
        }
        write_with(&path, &to_json(&path, &receipts)?, 0o644, false)
    }

    /// Reads the failover and switchover records, newest first.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn load_failovers(&self) -> Result<Vec<Receipt>, LayoutError> {
        Ok(read_json(&self.failovers())?.unwrap_or_default())
    }

    /// The file with the operator's last vote in each shard.
    #[must_use]
    pub fn votes(&self) -> PathBuf {
        self.dir.join("votes.json")
    }

    /// Marker file that exists while the nodes are stopped for hibernation.
    pub(super) fn hibernated(&self) -> PathBuf {
        self.dir.join("hibernated")
    }

    /// The file with the spec that stays in effect while the cluster is paused.
    pub(super) fn spec_before_pause(&self) -> PathBuf {
        self.dir.join("paused.json")
    }

    /// The file with the control password.
    #[must_use]
    pub fn control_password(&self) -> PathBuf {
        self.dir.join("control-password")
    }

    /// The output of a detached `up`.
    #[must_use]
    pub fn up_log(&self) -> PathBuf {
        self.dir.join("up.log")
    }

    /// Path of the file for one key of a Secret.
    #[must_use]
    pub fn secret(&self, name: &str, key: &str) -> PathBuf {
        self.dir.join("secrets").join(name).join(key)
    }

    /// Whether a Secret's directory is non-empty and was created by the user.
    #[must_use]
    pub fn is_users_secret(&self, name: &str) -> bool {
        let has_files = fs::read_dir(self.secret(name, "")).is_ok_and(|mut files| files.next().is_some());
        has_files && !self.secret(name, MADE).exists()
    }

    /// Writes one key of a Secret to a file that only the owner can read.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save_secret(&self, name: &str, key: &str, value: &[u8]) -> Result<(), LayoutError> {
        let path = self.secret(name, key);
        let folder = self.dir.join("secrets").join(name);
        if !self.is_users_secret(name) && !folder.join(MADE).exists() {
            create_dir(&folder)?;
            write(&folder.join(MADE), b"")?;
        }
        if fs::read(&path).is_ok_and(|known| known == value) {
            return Ok(());
        }
        write_with(&path, value, 0o600, true)
    }

    /// Removes all files that the operator wrote, and then the directory if it is empty.
    ///
    /// # Errors
    /// Fails if a file or directory cannot be removed.
    pub fn purge(&self) -> Result<(), LayoutError> {
        let files = [
            self.cluster(),
            self.status(),
            self.control_password(),
            self.settings(),
            self.up_log(),
            self.votes(),
            self.hibernated(),
            self.spec_before_pause(),
            self.failovers(),
            self.edit_lock(),
        ];
        let broken = |path: PathBuf| move |source| LayoutError::Write { path, source };
        let users = super::delegated::directory::<kv_api::kv_user::KvUser>(self);
        let operations = super::delegated::directory::<kv_api::kv_operation::KvOperation>(self);
        for (path, removed) in [self.nodes(), self.proxy(), self.backup(), users, operations]
            .into_iter()
            .map(|path| (path.clone(), fs::remove_dir_all(path)))
            .chain(files.into_iter().map(|path| (path.clone(), fs::remove_file(path))))
        {
            match removed {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(broken(path)(error)),
                _ => {}
            }
        }
        // Only remove Secrets that the operator created, not the user's.
        let secrets = self.dir.join("secrets");
        for secret in fs::read_dir(&secrets).into_iter().flatten().flatten() {
            if secret.path().join(MADE).exists() {
                fs::remove_dir_all(secret.path()).map_err(broken(secret.path()))?;
            }
        }
        _ = fs::remove_dir(secrets);
        // Remove temporary files left by killed processes, because they may contain a password.
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            if is_temporary(&entry.file_name().to_string_lossy()) {
                fs::remove_file(entry.path()).map_err(broken(entry.path()))?;
            }
        }
        fs::remove_file(self.dir.join("lock")).map_err(broken(self.dir.join("lock")))?;
        match fs::remove_dir(&self.dir) {
            Err(error) if error.kind() != io::ErrorKind::DirectoryNotEmpty => {
                Err(broken(self.dir.clone())(error))
            }
            _ => Ok(()),
        }
    }

    fn settings(&self) -> PathBuf {
        self.dir.join("settings.json")
    }

    fn nodes(&self) -> PathBuf {
        self.dir.join("nodes")
    }

    /// A node's directory.
    #[must_use]
    pub fn node(&self, name: &str) -> PathBuf {
        self.nodes().join(name)
    }

    /// A node's data directory.
    #[must_use]
    pub fn data(&self, name: &str) -> PathBuf {
        self.node(name).join("data")
    }

    /// A node's log.
    #[must_use]
    pub fn log(&self, name: &str) -> PathBuf {
        self.node(name).join("node.log")
    }

    /// Path of a node's process record.
    #[must_use]
    pub fn process(&self, name: &str) -> PathBuf {
        self.node(name).join("process.json")
    }

    /// The directory for `kv-backup`. It is not called `backup`, because a user may put the store there.
    pub(super) fn backup(&self) -> PathBuf {
        self.dir.join("kv-backup")
    }

    /// The proxy's directory.
    #[must_use]
    pub fn proxy(&self) -> PathBuf {
        self.dir.join("proxy")
    }

    /// The proxy's configuration file.
    #[must_use]
    pub fn proxy_config(&self) -> PathBuf {
        self.proxy().join("config.json")
    }

    /// The proxy's log.
    #[must_use]
    pub fn proxy_log(&self) -> PathBuf {
        self.proxy().join("proxy.log")
    }

    /// Path of the proxy's process record.
    #[must_use]
    pub fn proxy_process(&self) -> PathBuf {
        self.proxy().join("process.json")
    }

    /// Returns the sorted names of the nodes that have a directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn node_names(&self) -> Result<Vec<String>, LayoutError> {
        let path = self.nodes();
        let entries = match fs::read_dir(&path) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(source) => return Err(LayoutError::Read { path, source }),
        };
        let mut names: Vec<_> =
            entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        Ok(names)
    }

    /// Returns a node's index, if one has been assigned.
    #[must_use]
    pub fn index(&self, name: &str) -> Option<u16> {
        fs::read_to_string(self.node(name).join("index")).ok()?.trim().parse().ok()
    }

    /// Returns a node's index, assigning the lowest free one to a new node. The index is stable for as long
    /// as the node's directory exists.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or written.
    pub fn claim_index(&self, name: &str) -> Result<u16, LayoutError> {
        if let Some(index) = self.index(name) {
            return Ok(index);
        }
        let taken: Vec<u16> = self.node_names()?.iter().filter_map(|other| self.index(other)).collect();
        let index = (0..u16::MAX).find(|index| !taken.contains(index)).unwrap_or(u16::MAX);
        create_dir(&self.data(name))?;
        write(&self.node(name).join("index"), format!("{index}\n").as_bytes())?;
        Ok(index)
    }

    /// Reads the provider's settings, or returns `None` for a new directory.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn load_settings(&self) -> Result<Option<Settings>, LayoutError> {
        read_json(&self.settings())
    }

    /// Writes the provider's settings.
    ///
    /// # Errors
    /// Fails if the settings file cannot be written.
    pub fn save_settings(&self, settings: &Settings) -> Result<(), LayoutError> {
        write_json(&self.settings(), settings)
    }

    /// The control password. The first call generates it.
    ///
    /// # Errors
    /// Fails if the password file cannot be read or written.
    pub fn make_control_password(&self) -> Result<String, LayoutError> {
        let path = self.control_password();
        if let Some(password) = read(&path)? {
            return Ok(password.trim().to_owned());
        }
        let password = random_hex().map_err(|source| LayoutError::Write { path: path.clone(), source })?;
        write_with(&path, format!("{password}\n").as_bytes(), 0o600, true)?;
        Ok(password)
    }

    /// The control password, if there is one.
    ///
    /// # Errors
    /// Fails if the password file cannot be read.
    pub fn load_control_password(&self) -> Result<Option<String>, LayoutError> {
        Ok(read(&self.control_password())?.map(|text| text.trim().to_owned()))
    }

    /// Blocks until it acquires the exclusive lock for editing the stored KvCluster. The lock is released on
    /// drop. The directory must exist.
    ///
    /// # Errors
    /// Fails if the file cannot be locked.
    pub fn edit(&self) -> Result<Lock, LayoutError> {
        let path = self.edit_lock();
        let open = || {
            let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path)?;
            file.lock()?;
            Ok(Lock { _file: file })
        };
        open().map_err(|source| LayoutError::Write { path: path.clone(), source })
    }

    fn edit_lock(&self) -> PathBuf {
        self.dir.join("edit.lock")
    }

    /// Locks the directory until the returned guard is dropped or the process exits.
    ///
    /// # Errors
    /// Fails if another process holds the lock.
    pub fn lock(&self) -> Result<Lock, LayoutError> {
        create_dir(&self.dir)?;
        let path = self.dir.join("lock");
        let broken = |source| LayoutError::Write { path: path.clone(), source };
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(broken)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let pid = self.lock_holder().map_or_else(|| "unknown".into(), |pid| pid.to_string());
                return Err(LayoutError::Locked { dir: self.dir.clone(), pid });
            }
            Err(TryLockError::Error(source)) => return Err(broken(source)),
        }
        file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id())).map_err(broken)?;
        Ok(Lock { _file: file })
    }

    /// Removes the directory if it contains nothing but lock files.
    pub fn leave_unused(&self) {
        let locks = [self.dir.join("lock"), self.edit_lock()];
        let Ok(entries) = fs::read_dir(&self.dir) else { return };
        if entries.flatten().all(|entry| locks.contains(&entry.path())) {
            // Leftover lock files are harmless, so ignore errors.
            for lock in locks {
                let _ = fs::remove_file(lock);
            }
            let _ = fs::remove_dir(&self.dir);
        }
    }

    /// Returns the PID of the `up` that has locked the directory, if any.
    #[must_use]
    pub fn lock_holder(&self) -> Option<i32> {
        let path = self.dir.join("lock");
        let file = File::open(&path).ok()?;
        match file.try_lock_shared() {
            Err(TryLockError::WouldBlock) => fs::read_to_string(&path).ok()?.trim().parse().ok(),
            _ => None,
        }
    }
}

/// Guard for a lock on the cluster directory.
#[derive(Debug)]
pub struct Lock {
    _file: File,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::temporary;

    #[test]
    fn numbers_stay_and_the_lowest_free_one_is_given() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        for (name, index) in [("a-0-0", 0), ("a-0-1", 1), ("a-1-0", 2), ("a-0-1", 1)] {
            assert_eq!(layout.claim_index(name).unwrap(), index);
        }
        fs::remove_dir_all(layout.node("a-0-1")).unwrap();
        assert_eq!(layout.claim_index("a-0-2").unwrap(), 1);
        assert_eq!(layout.claim_index("a-0-1").unwrap(), 3);
    }

    #[test]
    fn a_status_that_cannot_be_written_leaves_no_older_one() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        let status = KvClusterStatus { ready: "2/2".into(), ..KvClusterStatus::default() };
        layout.save_status(&status).unwrap();
        assert_eq!(layout.load_status().unwrap().unwrap().status, status);
        // Root can write to a read-only file, so make the write fail by putting a directory in its place.
        fs::create_dir(temporary(&layout.status())).unwrap();
        assert!(layout.save_status(&KvClusterStatus::default()).is_err());
        assert_eq!(layout.load_status().unwrap(), None);
    }

    #[test]
    fn what_failed_or_killed_writers_leave_goes_and_what_others_put_there_stays() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(&dir.path().join("cluster"));
        let lock = layout.lock().unwrap();
        assert!(write(&layout.dir().join("lock/x"), b"x").is_err());
        // A file cannot be renamed over a directory.
        fs::create_dir_all(layout.votes()).unwrap();
        assert!(write(&layout.votes(), b"x").is_err());
        assert!(!temporary(&layout.votes()).exists());
        fs::remove_dir(layout.votes()).unwrap();
        fs::write(layout.dir().join("control-password.123.tmp"), "secret").unwrap();
        fs::write(layout.dir().join("notes.tmp"), "mine").unwrap();
        layout.purge().unwrap();
        drop(lock);
        let left: Vec<_> =
            fs::read_dir(layout.dir()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["notes.tmp"]);
    }

    #[test]
    fn a_folder_has_one_owner() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        assert_eq!(layout.lock_holder(), None);
        let lock = layout.lock().unwrap();
        let text = layout.lock().unwrap_err().to_string();
        assert!(text.contains(&std::process::id().to_string()), "{text}");
        drop(lock);
        assert_eq!(layout.lock_holder(), None);
        layout.lock().unwrap();
    }

    #[test]
    fn the_control_password_is_kept_and_private() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        let password = layout.make_control_password().unwrap();
        assert_eq!(password.len(), 32);
        assert_eq!(layout.make_control_password().unwrap(), password);
        let mode = fs::metadata(layout.control_password()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
