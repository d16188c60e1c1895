//! Manages a local cluster's `kv-backup`: its process, its configuration, and pending backup requests.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use kv_api::EnvVar;
use kv_api::archiving::{BackupPlace, BackupWork, PROGRAM};
use kv_archive::{Report, Settings, is_name};
use kv_engine::provider::SightedBackup;
use kv_plan::Presence;
use kv_types::digest::digest;
use kv_types::id::ClusterUid;

use super::files::{create_dir, remove};
use super::keeper::{Files, Program, StartError, State, seeds};
use super::launch::LaunchConfig;
use super::layout::{Layout, LayoutError};
use super::ports::{BACKUP_OFFSET, check_free};
use super::process::Record;

/// Maximum number of backup requests forwarded at a time.
const MAX_REQUESTS: usize = 64;

/// The name of a cluster's `kv-backup` in events and logs.
pub fn name(cluster: &str) -> String {
    format!("{cluster}-backup")
}

/// Returns the listen address. Only the nodes and the operator connect, so `--bind` does not apply.
pub fn address(base_port: u16) -> (String, u16) {
    (Ipv4Addr::LOCALHOST.to_string(), base_port.saturating_add(BACKUP_OFFSET))
}

/// Path of the `kv-backup` log.
pub fn log(layout: &Layout) -> PathBuf {
    layout.backup().join("backup.log")
}

fn files(layout: &Layout) -> Files {
    let (config, process) = (layout.backup().join("config.json"), layout.backup().join("process.json"));
    Files { config, log: log(layout), process, arguments: &["run", "--config"] }
}

/// Returns the `kv-backup` process, if it is running.
pub fn running(layout: &Layout) -> Option<Record> {
    files(layout).running()
}

/// Directory that holds an empty file for each requested backup.
fn requests(layout: &Layout) -> PathBuf {
    layout.backup().join("requests")
}

/// Requests a backup from `up`. The request is removed when the backup completes.
pub fn request(layout: &Layout, name: &str) -> Result<(), LayoutError> {
    create_dir(&requests(layout))?;
    let path = requests(layout).join(name);
    std::fs::write(&path, b"").map_err(|source| LayoutError::Write { path, source })
}

/// Withdraws a backup request.
pub fn withdraw(layout: &Layout, name: &str) -> Result<(), LayoutError> {
    remove(&requests(layout).join(name))
}

/// Returns the names of the requested backups.
pub(super) fn requested(layout: &Layout) -> Vec<String> {
    let files = std::fs::read_dir(requests(layout)).into_iter().flatten().flatten();
    files
        .filter_map(|file| file.file_name().into_string().ok())
        .filter(|name| is_name(name))
        .take(MAX_REQUESTS)
        .collect()
}

/// Removes the requests for completed backups. Otherwise they would be taken again once retention deletes
/// them.
pub(super) fn end_requests(layout: &Layout, report: &Report) {
    let is_made =
        |name: &String| report.archive.iter().flat_map(|all| &all.backups).any(|made| made.name == *name);
    // A failed removal is retried with the next report.
    requested(layout).into_iter().filter(is_made).for_each(|name| _ = withdraw(layout, &name));
}

/// Returns the observed state of `kv-backup`. `state` is `None` until the first nodes have started.
pub(super) fn sighted(base_port: u16, state: Option<State>) -> SightedBackup {
    let mut seen = SightedBackup { source: Some(address(base_port)), ..SightedBackup::default() };
    if let Some(State { presence, record, problem, .. }) = state {
        seen.address = (presence == Presence::Running).then(|| address(base_port));
        seen.restore_id = record.and_then(|record| Some(record.template?.split_once(' ')?.1.to_owned()));
        seen.problem = problem.map(|why| format!("{PROGRAM} is not running: {why}"));
    }
    seen
}

/// The [`Program`] implementation for `kv-backup`.
pub(super) struct BackupProgram {
    pub cluster: String,
    pub layout: Layout,
    pub base_port: u16,
}

impl BackupProgram {
    fn settings(&self, work: &BackupWork, launch: &LaunchConfig, nodes: Vec<String>) -> Settings {
        let (ip, port) = address(self.base_port);
        let settings = work.settings(BackupPlace {
            uid: ClusterUid(launch.uid.clone()),
            listen: format!("{ip}:{port}"),
            nodes,
            password_file: self.layout.control_password(),
            tls_file: launch.tls_file.clone(),
            scratch: self.layout.backup().join("scratch"),
            node_program: launch.program.clone(),
            secret_dir: &|name| self.layout.secret(name, ""),
            claim_dir: &|_| None,
        });
        Settings { is_local: true, ..settings }
    }
}

impl Program for BackupProgram {
    const FILE: &'static str = PROGRAM;
    const REMEDY: &'static str = "remove spec.backup, spec.restore and spec.sites";
    const EVENTS: [&'static str; 3] =
        ["BackupProgramStarted", "BackupProgramExited", "BackupProgramNotStarted"];

    fn name(&self) -> String {
        name(&self.cluster)
    }

    fn port(&self) -> u16 {
        address(self.base_port).1
    }

    fn files(&self) -> Files {
        files(&self.layout)
    }

    /// Returns a digest of the settings, followed by a space and the restore ID if there is one. The node
    /// list is excluded because `kv-backup` discovers nodes automatically.
    fn template(&self, launch: &LaunchConfig) -> Option<String> {
        let work = launch.archiving.work.as_ref()?;
        let parts = (self.settings(work, launch, Vec::new()), &launch.restarted);
        let mut json = serde_json::to_vec(&parts).unwrap_or_default();
        json.extend(work.env().iter().flat_map(|variable| serde_json::to_vec(variable).unwrap_or_default()));
        let digest = digest(&json);
        Some(work.restore_id().map_or_else(|| digest.clone(), |id| format!("{digest} {id}")))
    }

    fn prepare(&self, launch: &LaunchConfig) -> Result<Option<String>, StartError> {
        let Some(work) = launch.archiving.work.as_ref() else { return Ok(None) };
        if let Some(name) = work.secrets().find(|name| !self.layout.secret(name, "").is_dir()) {
            return Err(StartError::NoSecret { name: name.to_owned(), folder: self.layout.secret(name, "") });
        }
        check_free(&[self.port()])?;
        let settings = self.settings(work, launch, seeds(&self.layout, &self.cluster)?);
        create_dir(&settings.scratch)?;
        let text = serde_json::to_string_pretty(&settings);
        Ok(Some(
            text.map_err(|error| LayoutError::Damaged { path: self.files().config, why: error.to_string() })?,
        ))
    }

    fn env(&self, launch: &LaunchConfig) -> Result<Vec<(String, String)>, StartError> {
        let resolve = |EnvVar { name, value, value_from }: &EnvVar| {
            let Some(entry) = value_from.as_ref().map(|source| &source.secret_key_ref) else {
                return Ok((name.clone(), value.clone().unwrap_or_default()));
            };
            let path = self.layout.secret(&entry.name, &entry.key);
            match std::fs::read_to_string(&path) {
                Ok(text) => Ok((name.clone(), text)),
                Err(source) => Err(StartError::NoVariable { name: name.clone(), path, source }),
            }
        };
        launch.archiving.work.iter().flat_map(BackupWork::env).map(resolve).collect()
    }

    fn may_replace(&self, _: &LaunchConfig) -> bool {
        true
    }
}
