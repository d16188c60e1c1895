//! Restores into a running test cluster with the `restore` command.

use k8s_openapi::jiff::Timestamp;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;

use super::kind::Kind;
use super::local::{Local, output};
use super::{Cluster, Error, Programs, Result, eventually};
use crate::scenario::SETTLE_WITHIN;

/// The `restore` command of a cluster with `spec.backup`. Times are Unix times in milliseconds.
#[allow(async_fn_in_trait, reason = "tests run on one task each and need no bounds on the futures")]
pub trait Restore: Cluster {
    /// Builds the command, without arguments.
    async fn restore_command(&self) -> Result<Command>;

    /// Runs the command, and returns the preview and the result. Fails if the restore is refused or takes too long.
    async fn restore(&self, arguments: &[&str]) -> Result<String> {
        let mut command = self.restore_command().await?;
        command.args(arguments);
        tokio::time::timeout(SETTLE_WITHIN, output(command)).await.map_err(|_| Error::TooLate {
            what: format!("restore {}", arguments.join(" ")),
            waited_s: SETTLE_WITHIN.as_secs(),
            last: self.history(),
        })?
    }

    /// Restores the keys that match `pattern`, as of `time_ms` or the latest recovery point.
    async fn restore_keys(&self, pattern: &str, time_ms: Option<u64>, replace: bool) -> Result<String> {
        let (keys, time) = (format!("--keys={pattern}"), time_argument(time_ms));
        let optional = time.as_deref().into_iter().chain(replace.then_some("--replace"));
        self.restore(&["--yes", &keys].into_iter().chain(optional).collect::<Vec<_>>()).await
    }

    /// Restores a shard that has lost its data, as of `time_ms` or its last recovery point.
    async fn restore_shard(&self, shard: usize, time_ms: Option<u64>) -> Result<String> {
        let (shard, time) = (format!("--shard={shard}"), time_argument(time_ms));
        self.restore(&["--yes", &shard].into_iter().chain(time.as_deref()).collect::<Vec<_>>()).await
    }
}

fn time_argument(time_ms: Option<u64>) -> Option<String> {
    let time = Timestamp::from_millisecond(time_ms?.cast_signed()).unwrap_or(Timestamp::MAX);
    Some(format!("--time={time}"))
}

impl Restore for Local {
    async fn restore_command(&self) -> Result<Command> {
        let mut command = Command::new(Programs::find()?.path("kv-operator"));
        command.args(["local", "restore", "--dir"]).arg(self.dir());
        Ok(command)
    }
}

impl Restore for Kind {
    async fn restore_command(&self) -> Result<Command> {
        let mut command = Command::new(Programs::find()?.path("kubectl-kv"));
        command.args(["restore", &self.view().await?.metadata.name, "--namespace", self.namespace()]);
        Ok(command)
    }
}

impl Local {
    /// Kills a shard's nodes, and deletes `path` in each of their data directories. An empty path deletes the whole
    /// volume. The operator is stopped meanwhile, so that no node restarts with its data.
    ///
    /// # Errors
    /// If a process cannot be killed or started, or a file cannot be deleted.
    pub async fn lose_volumes(&mut self, shard: usize, path: &str) -> Result<()> {
        let view = self.view().await?;
        let nodes = view.status.shards.iter().filter(|one| usize::from(one.index) == shard);
        let names: Vec<_> = nodes.flat_map(|one| &one.nodes).map(|node| node.name.as_str()).collect();
        self.kill_operator().await?;
        let mut processes = self.processes().await?;
        processes.retain(|process| names.contains(&process.node.as_str()));
        // Otherwise the remaining nodes could elect a master and write files while the others are deleted.
        for process in &processes {
            kill(Pid::from_raw(process.pid), Signal::SIGSTOP).map_err(std::io::Error::from)?;
        }
        for process in &processes {
            std::fs::remove_dir_all(std::path::Path::new(&process.dir).join("data").join(path))?;
            kill(Pid::from_raw(process.pid), Signal::SIGKILL).map_err(std::io::Error::from)?;
        }
        // A killed node holds its ports until all of its threads have exited.
        let all_exited = async || {
            let running = processes.iter().find(|process| !has_exited(process.pid));
            Ok(running.map_or(Ok(()), |process| Err(format!("{} is still running", process.node))))
        };
        eventually("the killed nodes have exited", SETTLE_WITHIN, all_exited).await?;
        self.start_operator()
    }
}

/// Whether a process is gone, or is a zombie without other threads.
fn has_exited(pid: i32) -> bool {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{pid}/status")) else { return true };
    status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n")
}
