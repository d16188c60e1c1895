//! The folder of a local cluster: its files, and how they are read and written.
//!
//! | path | contents |
//! |---|---|
//! | `cluster.yaml` | the applied KvCluster, with its uid and generation |
//! | `control-password` | password of the control protocol, which only the owner can read |
//! | `settings.json` | base port, workloads, and the nodes that are leaving |
//! | `status.json` | the last status, with the process id of the `up` that wrote it |
//! | `failovers.json` | receipts of the last changes of master |
//! | `votes.json` | the operator's last vote in each shard |
//! | `secrets/NAME/password` | the password that `spec.auth.secretRef` or `spec.source.secretRef` names, from the user or from a Secret in the file of the KvCluster |
//! | `secrets/NAME/username` | the user that `spec.source.secretRef` names |
//! | `secrets/NAME/ca.crt`, `tls.crt`, `tls.key` | the certificates that `spec.source.tls.secretRef` names |
//! | `secrets/_proxy/password` | the generated password of the proxy |
//! | `lock` | locked by the running `up`, with its process id |
//! | `edit.lock` | locked while a process edits `cluster.yaml` |
//! | `up.log` | the output of a detached `up` |
//! | `nodes/NAME/data` | the node's own files |
//! | `nodes/NAME/node.log` | the node's log; `node.log.old` has its older part |
//! | `nodes/NAME/index` | the node's number, which determines its ports |
//! | `nodes/NAME/process.json` | the record of the node's process |
//! | `proxy/` | the proxy's `config.json`, its `proxy.log`, and `process.json` with the record of its process |
//! | `kv-backup/` | the same for `kv-backup`, the `requests` for backups, and the `scratch` files of restores and drills |

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use kv_core::plan::Workload;
use serde::{Deserialize, Serialize};

use super::files::{
    create_dir, is_temporary, random_hex, read, read_json, to_json, write, write_json, write_with,
};
use crate::crd::{KvClusterStatus, Receipt};
use crate::quote::quoted_path;

/// Why a file of the cluster's folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The file cannot be written.
    #[error("cannot write {path}: {source}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The contents of the file are wrong.
    #[error("{path} is damaged: {why}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// Another `up` uses the folder.
    #[error("{dir} is in use: `kv-operator local up` runs already, with process id {pid}")]
    Locked {
        /// The folder.
        dir: PathBuf,
        /// Process id of the other `up`.
        pid: String,
    },
    /// There is no cluster in the folder.
    #[error("{} holds no cluster; start one with `kv-operator local up --dir {}`", .0.display(), quoted_path(.0))]
    NoCluster(PathBuf),
}

/// What the local provider must remember.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// The data port of the first node.
    pub base_port: u16,
    /// The workloads that were last applied.
    pub workloads: Vec<Workload>,
    /// The nodes that were told to leave, and may still run. If this `up` is killed, the next one waits for them to
    /// end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leaving: Vec<Seat>,
    /// The address at which nodes serve clients beside the loopback address; an unspecified address stands for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bind: Option<IpAddr>,
}

/// The place of a node in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seat {
    /// Index of the node's shard.
    pub shard: u16,
    /// The node's number within the shard.
    pub ordinal: u16,
}

/// The status, with the process that wrote it: after the end of that process the status is worthless.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatusFile {
    /// Process id of the `up` that wrote the status.
    pub pid: i32,
    /// The status.
    pub status: KvClusterStatus,
}

/// The Secret with the password that was given on the command line.
pub const LOGIN: &str = "login";

/// The file that marks the folder of a Secret as made by this program, not by the user.
const MADE: &str = ".made";

/// The folder of a local cluster.
#[derive(Clone, Debug)]
pub struct Layout {
    dir: PathBuf,
}

impl Layout {
    /// A folder, which need not exist. A relative path starts at the working folder.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { dir: std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()) }
    }

    /// The folder.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The applied KvCluster.
    #[must_use]
    pub fn cluster(&self) -> PathBuf {
        self.dir.join("cluster.yaml")
    }

    pub(crate) fn status(&self) -> PathBuf {
        self.dir.join("status.json")
    }

    /// Writes the status in the name of this process. If that fails, as on a full disk, removes the old status: readers
    /// then ask the nodes, instead of reading an outdated status.
    ///
    /// # Errors
    /// If the status cannot be written.
    pub fn save_status(&self, status: &KvClusterStatus) -> Result<(), LayoutError> {
        let pid = i32::try_from(std::process::id()).unwrap_or_default();
        let file = StatusFile { pid, status: status.clone() };
        // Without a sync, for which nodes on the same disk would have to wait.
        let written = write_with(&self.status(), &to_json(&self.status(), &file)?, 0o644, false);
        written.inspect_err(|_| self.forget_status())
    }

    /// The status that some `up` wrote last.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn load_status(&self) -> Result<Option<StatusFile>, LayoutError> {
        read_json(&self.status())
    }

    /// Removes the status, since it is no longer true.
    pub fn forget_status(&self) {
        // If that fails, the process id in the file shows that the status is outdated.
        let _ = fs::remove_file(self.status());
    }

    fn failovers(&self) -> PathBuf {
        self.dir.join("failovers.json")
    }

    /// Writes the receipts of the last changes of master, if they have changed.
    ///
    /// # Errors
    /// If they cannot be written.
    pub fn save_failovers(&self, receipts: &[Receipt]) -> Result<(), LayoutError> {
        let path = self.failovers();
        if self.load_failovers().is_ok_and(|before| before == receipts) {
            return Ok(());
        }
        write_with(&path, &to_json(&path, &receipts)?, 0o644, false)
    }

    /// The receipts of the last changes of master, the latest first.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn load_failovers(&self) -> Result<Vec<Receipt>, LayoutError> {
        Ok(read_json(&self.failovers())?.unwrap_or_default())
    }

    /// The file with the operator's last vote in each shard.
    #[must_use]
    pub fn votes(&self) -> PathBuf {
        self.dir.join("votes.json")
    }

    /// The file that exists while the nodes are stopped for a hibernation.
    pub(super) fn hibernated(&self) -> PathBuf {
        self.dir.join("hibernated")
    }

    /// The file with the spec that a paused cluster goes on with.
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

    /// The file with the value that a Secret has under this key.
    #[must_use]
    pub fn secret(&self, name: &str, key: &str) -> PathBuf {
        self.dir.join("secrets").join(name).join(key)
    }

    /// Whether the folder of a Secret has files, and was made by the user.
    #[must_use]
    pub fn is_users_secret(&self, name: &str) -> bool {
        let has_files = fs::read_dir(self.secret(name, "")).is_ok_and(|mut files| files.next().is_some());
        has_files && !self.secret(name, MADE).exists()
    }

    /// Writes the value that a Secret has under this key. Only the owner can read the file.
    ///
    /// # Errors
    /// If it cannot be written.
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

    /// Removes all files that this program wrote, and the folder, unless it holds other files.
    ///
    /// # Errors
    /// If something cannot be removed.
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
        for (path, removed) in [self.nodes(), self.proxy(), self.backup()]
            .into_iter()
            .map(|path| (path.clone(), fs::remove_dir_all(path)))
            .chain(files.into_iter().map(|path| (path.clone(), fs::remove_file(path))))
        {
            match removed {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(broken(path)(error)),
                _ => {}
            }
        }
        // Removes only Secrets that this program made. The user made the others.
        let secrets = self.dir.join("secrets");
        for secret in fs::read_dir(&secrets).into_iter().flatten().flatten() {
            if secret.path().join(MADE).exists() {
                fs::remove_dir_all(secret.path()).map_err(broken(secret.path()))?;
            }
        }
        _ = fs::remove_dir(secrets);
        // Files that a process was writing when it was killed. They may hold a password.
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

    /// The folder of a node.
    #[must_use]
    pub fn node(&self, name: &str) -> PathBuf {
        self.nodes().join(name)
    }

    /// The folder of a node's own files.
    #[must_use]
    pub fn data(&self, name: &str) -> PathBuf {
        self.node(name).join("data")
    }

    /// A node's log.
    #[must_use]
    pub fn log(&self, name: &str) -> PathBuf {
        self.node(name).join("node.log")
    }

    /// The file with the record of a node's process.
    #[must_use]
    pub fn process(&self, name: &str) -> PathBuf {
        self.node(name).join("process.json")
    }

    /// The folder of `kv-backup`. It is not `backup`, where a user may keep the store.
    pub(super) fn backup(&self) -> PathBuf {
        self.dir.join("kv-backup")
    }

    /// The folder of the proxy.
    #[must_use]
    pub fn proxy(&self) -> PathBuf {
        self.dir.join("proxy")
    }

    /// The configuration of the proxy.
    #[must_use]
    pub fn proxy_config(&self) -> PathBuf {
        self.proxy().join("config.json")
    }

    /// The proxy's log.
    #[must_use]
    pub fn proxy_log(&self) -> PathBuf {
        self.proxy().join("proxy.log")
    }

    /// The file with the record of the proxy's process.
    #[must_use]
    pub fn proxy_process(&self) -> PathBuf {
        self.proxy().join("process.json")
    }

    /// Names of the nodes that have a folder, in order.
    ///
    /// # Errors
    /// If the folder cannot be read.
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

    /// The number of a node, if it has one.
    #[must_use]
    pub fn index(&self, name: &str) -> Option<u16> {
        fs::read_to_string(self.node(name).join("index")).ok()?.trim().parse().ok()
    }

    /// The number of a node. A new node gets the lowest free number. The number stays the same while the node's folder
    /// exists, whatever other nodes come and go.
    ///
    /// # Errors
    /// If the folder cannot be read or written.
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

    /// The provider's settings; `None` in a new folder.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn load_settings(&self) -> Result<Option<Settings>, LayoutError> {
        read_json(&self.settings())
    }

    /// Writes the provider's settings.
    ///
    /// # Errors
    /// If they cannot be written.
    pub fn save_settings(&self, settings: &Settings) -> Result<(), LayoutError> {
        write_json(&self.settings(), settings)
    }

    /// The control password. The first call generates it.
    ///
    /// # Errors
    /// If it cannot be read or written.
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
    /// If it cannot be read.
    pub fn load_control_password(&self) -> Result<Option<String>, LayoutError> {
        Ok(read(&self.control_password())?.map(|text| text.trim().to_owned()))
    }

    /// Waits for the right to edit the applied KvCluster. Others must wait until the returned lock is dropped. The
    /// folder must exist.
    ///
    /// # Errors
    /// If the file cannot be locked.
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

    /// Reserves the folder for this process, until the lock is dropped or the process ends.
    ///
    /// # Errors
    /// If another process has reserved it.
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

    /// Removes the folder if it never held anything but locks.
    pub fn leave_unused(&self) {
        let locks = [self.dir.join("lock"), self.edit_lock()];
        let Ok(entries) = fs::read_dir(&self.dir) else { return };
        if entries.flatten().all(|entry| locks.contains(&entry.path())) {
            // Files that cannot be removed do no harm.
            for lock in locks {
                let _ = fs::remove_file(lock);
            }
            let _ = fs::remove_dir(&self.dir);
        }
    }

    /// Process id of the `up` that has reserved the folder; `None` if none runs.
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

/// Proof that this process has reserved the folder.
#[derive(Debug)]
pub struct Lock {
    _file: File,
}

#[cfg(test)]
mod tests {
    use super::super::files::temporary;
    use super::*;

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
        // Root can write even a read-only file. But a folder in its place makes the write fail.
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
        // Nothing can take the place of a folder.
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
