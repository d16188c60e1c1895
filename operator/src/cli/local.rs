//! `kv-operator local`: a cluster as processes of this machine.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use kv_core::spec::ClusterSpec;

use super::Failure;
use super::backup::{Backup, Backups};
use super::client::{Client, Conflicts};
use super::dashboard::Dashboard;
use super::gameday::GameDay;
use super::logs::{Choice, Logs};
use super::rebuild::Rebuild;
use super::receipts::Form;
use super::report::Report;
use super::restart::Restart;
use super::show::Format;
use super::slots;
use super::start_empty::StartEmpty;
use super::switchover::Switchover;
use crate::crd::KvCluster;
use crate::provider::local::admit;
use crate::provider::local::layout::{Layout, LayoutError};
use crate::provider::local::process::DEFAULT_FOLDER;
use crate::quote::quoted_path;
use crate::tls::WantedTls;
use asked::Fields;
use backup::LocalArchive;
use reach::Folder;

mod annotated;
mod asked;
mod backup;
mod dashboard;
mod detach;
mod down;
mod follow;
mod gameday;
mod list;
mod output;
mod processes;
mod reach;
mod restart;
mod status;
mod switchover;
mod up;

/// Run a cluster as processes of this machine, without Kubernetes.
#[derive(Debug, Parser)]
pub struct Args {
    /// Folder that holds everything of the cluster: what was applied, passwords, data, logs.
    #[arg(long, global = true, default_value = DEFAULT_FOLDER)]
    dir: PathBuf,
    /// What to do.
    #[command(subcommand)]
    command: Command,
}

/// A KvCluster that was accepted, and its spec for the planner.
type Admitted = (KvCluster, ClusterSpec);

#[derive(Debug, Subcommand)]
enum Command {
    /// Start the cluster and look after it until SIGTERM or Ctrl-C, which stop it; it goes on when the terminal is closed.
    ///
    /// Without a file a new cluster has three shards with a replica each, and keeps its data on disk. Where the cluster runs already, a
    /// file or number changes it.
    ///
    /// If `up` is killed, its nodes go on, and the next `up` takes them over. A node that dies is started again after
    /// 1 s, and after up to 10 s if it keeps dying.
    Up(UpArgs),
    /// Change the cluster: `up` carries it out, now if it runs, else when it is started.
    Apply {
        /// The KvCluster, in YAML or JSON; - for standard input.
        #[arg(short, long)]
        file: PathBuf,
    },
    /// Change how many shards there are, and replicas of each. Slots and their keys move while clients go on.
    Scale(Fields),
    /// Restart all nodes and the proxy, or one node: one node at a time in each shard, a master after a switchover. No
    /// write is lost. This does not wait for an update window.
    Restart {
        #[command(flatten)]
        restart: Restart,
        /// Return only when all is ready again. Default: at once.
        #[arg(long)]
        wait: bool,
    },
    /// Make a backup in the store of spec.backup now, and wait until it is complete.
    Backup(Backup),
    /// Show the backups, and the times that can be restored.
    Backups(Backups),
    /// Show the keys of an active-active cluster whose writes have lately lost against those of another site.
    Conflicts(Conflicts),
    /// Show this cluster, and the others that run on this machine, on a page in the browser.
    Dashboard(Dashboard),
    /// Open a prompt at the cluster, or run one command, logged in.
    Cli(Client),
    /// Show the log of a node, of NAME-proxy or of NAME-backup; without a name what `up` told when it ran in the background.
    Logs {
        #[command(flatten)]
        logs: Logs,
        /// Show the logs of `up` and of all its processes, merged by time. Default if `up` has never run in the background.
        #[arg(long, conflicts_with = "node")]
        all: bool,
    },
    /// Write one archive for a bug report: the KvCluster, logs and what the nodes say, without passwords, keys or values.
    Report(Report),
    /// Show the clusters that run on this machine.
    List,
    /// Show the cluster and its nodes.
    Status {
        /// Form of the output.
        #[arg(short, long, value_enum, default_value = "table")]
        output: Format,
        /// Show every shard. Default: in a cluster of more than 30 nodes only shards with a fault.
        #[arg(long)]
        all: bool,
    },
    /// Have another node lead a shard: writes wait until it has all of the data, and go on there. None is lost or refused.
    Switchover(Switchover),
    /// Give a node an empty volume, and wait until it has copied its master. A master switches over first. Refused where data or a
    /// quorum would be lost.
    Rebuild(Rebuild),
    /// Let a shard that has lost its volumes start without its data. Works only while the status says VolumesLost of it.
    StartEmpty(StartEmpty),
    /// Show which shard serves which slots, and what their data take.
    Slots,
    /// Show what would move if there were another number of shards: slots, data, time, and the memory of each shard after it.
    /// Nothing is changed.
    Plan {
        /// Number of shards.
        #[arg(long)]
        shards: u16,
    },
    /// Show receipts of the last changes of master: why, when each step was, who could have led, and what was lost.
    Receipts {
        /// Form of the output.
        #[arg(short, long, value_enum, default_value = "text")]
        output: Form,
    },
    /// Inflict faults on masters, one at a time, and show what clients notice of it. Only where spec.failover.gameDays is
    /// Allowed.
    Gameday(GameDay),
    /// Stop the cluster, whether `up` runs or not.
    Down {
        /// Remove the folder with all data, too.
        #[arg(long)]
        purge: bool,
    },
}

#[derive(Debug, Parser)]
struct UpArgs {
    /// The KvCluster, in YAML or JSON; - for standard input. Without it the one that was applied last.
    #[arg(short, long)]
    file: Option<PathBuf>,
    #[command(flatten)]
    fields: Fields,
    /// Password of the clients. It is kept in the folder, and holds until it is changed.
    #[arg(long, env = "KV_PASSWORD", hide_env_values = true, value_parser = password)]
    password: Option<String>,
    /// Address by which clients on other machines and in containers connect, beside 127.0.0.1; 0.0.0.0 for all addresses of this machine. Needs a
    /// password. Default: what the folder was started with before.
    #[arg(long)]
    bind: Option<IpAddr>,
    /// Port of the first node; the next node has the next port. For peers each node announces the port 10000 above
    /// its own; it serves health and metrics 1500 above, and speaks the Sentinel protocol 3000 above. The proxy has the
    /// port 4500 above the first node's, and the next one for health and metrics; kv-backup has the one after. Default: 7000, or what the folder was started with before.
    #[arg(long)]
    base_port: Option<u16>,
    /// URL to which each warning and each change of master is posted as JSON.
    #[arg(long, env = "KV_NOTIFY_URL", hide_env_values = true)]
    notify_url: Option<String>,
    /// Go on in the background; return when the cluster is ready, or after 60 s.
    #[arg(long)]
    detach: bool,
    /// The node program. Default: kv-node in the folder of this program.
    #[arg(long, env = "KV_NODE")]
    node_binary: Option<PathBuf>,
}

fn password(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Err(
            "an empty password would let in everybody; leave out --password, and the variable KV_PASSWORD, for a cluster \
                    without one",
        );
    }
    Ok(text.to_owned())
}

impl UpArgs {
    /// Whether the arguments ask for a change that a running `up` can carry out.
    fn changes(&self) -> bool {
        let Fields { shards, replicas } = self.fields;
        self.file.is_some() || shards.is_some() || replicas.is_some() || self.password.is_some()
    }

    /// Refuses to change the ports or address of a running cluster.
    fn check_place(&self, layout: &Layout) -> Result<(), Failure> {
        let known = layout.load_settings()?.unwrap_or_default();
        let bind = self.bind.map(|address| Some(address).filter(|address| *address != Ipv4Addr::LOCALHOST));
        let same_port = self.base_port.is_none_or(|port| port == known.base_port);
        if same_port && bind.is_none_or(|bind| bind == known.bind) {
            return Ok(());
        }
        let dir = quoted_path(layout.dir());
        let text = format!(
            "ports and addresses change when a cluster starts: stop this one with `kv-operator local down --dir {dir}` first"
        );
        Err(text.into())
    }

    fn admit(&self, layout: &Layout) -> Result<Admitted, Failure> {
        if down::runs_without_folder(layout) {
            let dir = quoted_path(layout.dir());
            let text = format!(
                "the folder of a cluster that runs was deleted; stop that with `kv-operator local down --dir {dir}`"
            );
            return Err(text.into());
        }
        asked::admit_asked(layout, self.file.as_deref(), &self.fields, self.password.as_deref())
    }
}

/// Runs the subcommand.
///
/// # Errors
/// What failed, in words for the user.
pub async fn run(args: Args) -> Result<ExitCode, Failure> {
    let layout = Layout::new(&args.dir);
    match args.command {
        // Another `up` runs, and carries out the changes.
        Command::Up(up) if up.changes() && layout.lock_holder().is_some() => {
            up.check_place(&layout)?;
            change(&layout, up.password.is_some(), || up.admit(&layout))?;
            if up.detach { detach::wait(&layout).await } else { Ok(ExitCode::SUCCESS) }
        }
        Command::Up(up) if up.detach => detach::detach(&layout, &up).await,
        Command::Up(up) => up::up(layout, &up).await,
        Command::Apply { file } => change(&layout, false, || asked::admit_file(&layout, &file)),
        Command::Scale(fields) => {
            if admit::load(&layout)?.is_none() {
                return Err(LayoutError::NoCluster(layout.dir().to_owned()).into());
            }
            if fields.shards.or(fields.replicas).is_none() {
                return Err("what to change is missing: --shards N or --replicas N".into());
            }
            change(&layout, false, || asked::admit_asked(&layout, None, &fields, None))
        }
        Command::Restart { restart, wait } => restart.run(&layout, wait).await,
        Command::Backup(backup) => backup.run(&LocalArchive::of(&layout)?).await,
        Command::Backups(backups) => backups.run(&LocalArchive::of(&layout)?).await,
        Command::Dashboard(dashboard) => {
            let (machine, first) = dashboard::Machine::of(layout)?;
            dashboard.run(machine, first).await
        }
        Command::Conflicts(conflicts) => conflicts.run(&Folder::of(layout)?).await,
        Command::Cli(client) => client.run(&Folder::of(layout)?).await,
        Command::Logs { logs, all } => {
            let choice = if all || !layout.up_log().exists() { Choice::All } else { Choice::Operators };
            logs.run(&Folder::of(layout)?, choice).await
        }
        Command::Report(report) => report.run(&Folder::of(layout)?).await,
        Command::List => list::list(),
        Command::Status { output, all } => status::status(&layout, output, all).await,
        Command::Switchover(change) => switchover::switchover(&layout, &change).await,
        Command::Rebuild(rebuild) => rebuild.run(&layout).await,
        Command::StartEmpty(consent) => consent.run(&layout).await,
        Command::Slots => slots::print_slots(&status::look_at(&layout).await?.0),
        Command::Plan { shards } => slots::print_plan(&status::look_at(&layout).await?.0, shards),
        Command::Gameday(day) => gameday::gameday(layout, day).await,
        Command::Receipts { output } => receipts(&layout, output),
        Command::Down { purge } => down::down(&layout, purge).await,
    }
}

/// Fails if no `up` runs.
fn needs_up(layout: &Layout) -> Result<(), Failure> {
    match layout.lock_holder() {
        Some(_) => Ok(()),
        None => {
            let text = format!(
                "nothing looks after it; start `kv-operator local up --dir {}` first",
                quoted_path(layout.dir())
            );
            Err(text.into())
        }
    }
}

fn receipts(layout: &Layout, form: Form) -> Result<ExitCode, Failure> {
    if admit::load(layout)?.is_none() {
        return Err(LayoutError::NoCluster(layout.dir().to_owned()).into());
    }
    super::receipts::print(&layout.load_failovers()?, form)
}

/// Has `up` carry out a change, and prints the change. `other` says that more than the KvCluster changes.
fn change(
    layout: &Layout,
    other: bool,
    admit: impl FnOnce() -> Result<Admitted, Failure>,
) -> Result<ExitCode, Failure> {
    let before =
        admit::load(layout)?.map(|(cluster, _)| (cluster.metadata.generation, WantedTls::of(&cluster)));
    let (cluster, _) = admit()?;
    let after = (cluster.metadata.generation, WantedTls::of(&cluster));
    let name = cluster.metadata.name.unwrap_or_default();
    let how = match before {
        None => "created",
        Some(before) if before == after && !other => "unchanged",
        Some(_) => "configured",
    };
    super::print(&format!("kvcluster.kvcluster.io/{name} {how}"))?;
    if layout.lock_holder().is_none() {
        super::note(&format!(
            "note: nothing looks after it; start it with `kv-operator local up --dir {}`",
            quoted_path(layout.dir())
        ));
    }
    Ok(ExitCode::SUCCESS)
}
