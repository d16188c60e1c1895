//! The `kubectl kv` plugin, which adds KvCluster commands beyond `kubectl get` and `apply`. kubectl finds the
//! `kubectl-kv` binary on PATH.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use k8s_openapi::api::core::v1::{Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Api, ListParams, Patch, PatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use kv_api::annotations::switchover_request;
use kv_api::kv_operation::{self, KvOperationSpec};
use kv_api::{KvCluster, KvClusterStatus};
use kv_engine::dialer::Dialer;
use kv_kubernetes::build::DesiredCluster;
use kv_kubernetes::controller::size;
use kv_kubernetes::{explain, names, tls};
use serde_json::json;

use super::annotated::Annotated;
use super::backup::{Backup, Backups};
use super::caveats::is_ready;
use super::client::Conflicts;
use super::dashboard::Dashboard;
use super::logs::{Choice, Logs};
use super::rebuild::Rebuild;
use super::receipts::{self, Form};
use super::report::Report;
use super::restart::Restart;
use super::restore::Restore;
use super::start_empty::StartEmpty;
use super::status::Status;
use super::switchover::{Place, Switchover};
use super::{Failure, restart_pods, slots};
use crate::gameday::command::GameDay;
use crate::gameday::{Blind, ClusterAccess, Stream, secured};

mod archive;
mod dashboard;
mod operation;
mod plan;
mod reach;

use archive::Forwarded;
use operation::{Operations, Wait};
use reach::InNamespace;

/// Inspect and manage KvClusters.
#[derive(Debug, Parser)]
#[command(name = "kubectl-kv", bin_name = "kubectl kv", version = kv_types::commit::version())]
pub struct Kubectl {
    /// Namespace of the KvCluster. Default: the context's namespace.
    #[arg(short, long, global = true)]
    namespace: Option<String>,
    /// The kubeconfig context to use. Default: the current context.
    #[arg(long, global = true)]
    context: Option<String>,
    /// The subcommand to run.
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show a KvCluster's shards, nodes, pending operations and problems. Without a name, list all KvClusters
    /// in the namespace.
    Status(Status),
    /// Open a web dashboard that runs with your permissions. Without --namespace, it shows KvClusters in all
    /// namespaces, if you are allowed to list them.
    Dashboard {
        /// Name of the KvCluster to show first.
        name: Option<String>,
        #[command(flatten)]
        dashboard: Dashboard,
    },
    /// Open an authenticated prompt for the cluster, or run a single command. Requires permission to read the
    /// KvCluster, its pods and its Secrets, and to port-forward to its pods.
    Cli {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        client: super::client::Client,
    },
    /// Show the logs of all nodes, proxies and kv-backup, plus the operator's log lines about the cluster, in
    /// time order.
    Logs {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        logs: Logs,
        /// Show logs from the previous instance of restarted containers.
        #[arg(short, long, conflicts_with = "follow")]
        previous: bool,
    },
    /// Write an archive for a bug report, with objects, events, logs and node diagnostics. Passwords, keys
    /// and values are excluded.
    Report {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        report: Report,
    },
    /// Make another node the master of a shard. Writes are paused until that node has caught up; none are
    /// lost or rejected.
    Switchover {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        change: Switchover,
    },
    /// Replace a node's volume with an empty one and wait for the node to resync. A master is switched over
    /// first. Rejected if data or quorum would be lost.
    #[command(allow_missing_positional = true)]
    Rebuild {
        /// Name of the KvCluster. Default: derived from the node name.
        name: Option<String>,
        #[command(flatten)]
        rebuild: Rebuild,
    },
    /// Check, release or abandon the source of a migration, or copy it again.
    #[command(subcommand)]
    Source(SourceCommand),
    /// Allow a shard that has lost its volumes, or a new cluster that has an earlier archive, to start without its
    /// data. Only works while the status reports VolumesLost for that shard, or ArchiveHasData.
    StartEmpty {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        consent: StartEmpty,
    },
    /// Restart all nodes and proxies, or a single node, and wait for completion. Each shard restarts one node
    /// at a time, and a master is switched over first, so no writes are lost. Ignores update windows.
    Restart {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        restart: Restart,
        /// Return immediately, without waiting for the restart to finish.
        #[arg(long)]
        no_wait: bool,
    },
    /// Back up the cluster to the store in spec.backup by creating a KvBackup, and wait for completion.
    /// Requires the same permissions as `backups`, plus permission to create KvBackups.
    Backup {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        backup: Backup,
    },
    /// Show the backups and the recovery window. Requires permission to read the KvCluster, its pods and its
    /// Secrets, and to port-forward to its pods.
    Backups {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        backups: Backups,
    },
    /// Restore the keys that match a pattern, or a shard that has lost its data, from the cluster's backups while the
    /// cluster keeps serving. Shows a preview, asks for confirmation and waits for completion.
    Restore {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        restore: Restore,
    },
    /// Run a restore test on the latest recovery point, and wait for the result. Requires permission to create
    /// KvOperations, or the same permissions as `backups`.
    Drill {
        /// Name of the KvCluster.
        name: String,
    },
    /// Show keys with recent write conflicts between the sites of an active-active cluster. Requires the same
    /// permissions as `cli`.
    Conflicts {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        conflicts: Conflicts,
    },
    /// Show which shard serves which slots, and how much memory their data uses.
    Slots {
        /// Name of the KvCluster.
        name: String,
    },
    /// Preview a change without applying it.
    ///
    /// With --file, shows every effect of an edited manifest: restarts, switchovers, full resyncs, slot migration, the
    /// impact on clients, and refusals. Exits with 1 if anything is refused, and with 3 if the preview cannot reach
    /// the end. Requires permission to patch the KvCluster (as a dry run), to list and watch its objects, to read
    /// its Secrets, and to port-forward to its pods.
    ///
    /// With --shards or --key-groups, shows the data to migrate, and each shard's memory usage afterwards.
    Plan {
        /// Name of the KvCluster. Optional with --file.
        #[arg(required_unless_present = "file")]
        name: Option<String>,
        #[command(flatten)]
        change: slots::PlanArgs,
    },
    /// Inject faults into shards, one at a time, and report the impact on clients. Requires
    /// spec.failover.gameDays to be Allowed, and permission to read the KvCluster and its Secrets and to
    /// port-forward to its pods.
    Gameday {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        day: GameDay,
    },
    /// Show the records (receipts) of recent failovers and switchovers: cause, timeline, candidates and any
    /// data loss.
    Receipts {
        /// Name of the KvCluster.
        name: String,
        /// Output format.
        #[arg(short, long, value_enum, default_value = "text")]
        output: Form,
    },
}

impl Command {
    /// Returns the KvCluster whose status the command relies on. `status` and `report` print their own
    /// staleness warnings.
    fn reads_status(&self) -> Option<&str> {
        match self {
            Self::Switchover { name, .. }
            | Self::Slots { name }
            | Self::Gameday { name, .. }
            | Self::StartEmpty { name, .. }
            | Self::Restart { name, .. }
            | Self::Restore { name, .. }
            | Self::Receipts { name, .. } => Some(name),
            Self::Plan { name, change } => name.as_deref().filter(|_| change.file.is_none()),
            Self::Rebuild { name, rebuild } => name.as_deref().or_else(|| cluster_of(&rebuild.node)),
            _ => None,
        }
    }
}

/// Extracts the KvCluster name from a node name.
fn cluster_of(node: &str) -> Option<&str> {
    node.rsplitn(3, '-').nth(2)
}

/// Converts an API error to the API server's message. Other errors keep their chain of causes.
fn failure(error: kube::Error) -> Failure {
    match error {
        kube::Error::Api(_) => explain(&error).into(),
        error => error.into(),
    }
}

#[derive(Debug, Subcommand)]
enum SourceCommand {
    /// Examine a source without changing it, and print a KvCluster that migrates it. Exits with 1 if there are obstacles.
    /// The source must be reachable from this host.
    Check(Box<super::source::Check>),
    /// Cut over with the data copied so far, if the source is down or has lost its data. Remove spec.source first.
    Abandon {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        abandon: super::source::decide::Abandon,
    },
    /// Discard the copied data and copy the source again, after the source has come back empty or with other data.
    Recopy {
        /// Name of the KvCluster.
        name: String,
    },
    /// After the cutover, stop watching the source and let it accept writes again.
    Release {
        /// Name of the KvCluster.
        name: String,
    },
}

/// Runs the subcommand.
///
/// # Errors
/// Returns a user-facing description of the failure.
pub async fn run(args: Kubectl) -> Result<ExitCode, Failure> {
    // This command works without Kubernetes.
    if let Command::Source(SourceCommand::Check(check)) = &args.command {
        return check.run().await;
    }
    let client = connect(args.context.clone()).await?;
    let is_one_namespace = args.namespace.is_some();
    let namespace = args.namespace.unwrap_or_else(|| client.default_namespace().to_owned());
    let of = |name| Named { api: Api::namespaced(client.clone(), &namespace), name };
    if let Some(name) = args.command.reads_status() {
        super::caveats::warn(&client, &of(name.to_owned()).get().await?).await;
    }
    if let Some(code) = run_as_operation(&client, &namespace, &args.command).await? {
        return Ok(code);
    }
    let reach = |name| InNamespace { client: client.clone(), namespace: namespace.clone(), name };
    match args.command {
        Command::Dashboard { name, dashboard } => {
            let first = match name {
                Some(name) => Some(dashboard::id(&of(name).get().await?)),
                None => None,
            };
            let server =
                dashboard::ApiServer::of(client.clone(), args.context, &namespace, is_one_namespace).await?;
            dashboard.run(server, first).await
        }
        Command::Cli { name, client } => client.run(&reach(name)).await,
        Command::Logs { name, logs, previous } => {
            logs.run(&reach(name), if previous { Choice::Previous } else { Choice::All }).await
        }
        Command::Report { name, report } => report.run(&reach(name)).await,
        Command::Status(status) => status.run(&client, &namespace).await,
        Command::Switchover { name, change } => change.run(&of(name)).await,
        Command::Rebuild { name, rebuild } => {
            let name = name.or_else(|| cluster_of(&rebuild.node).map(str::to_owned));
            let name = name.ok_or_else(|| {
                format!("{} is not a node name; expected a name such as shop-0-1", rebuild.node)
            })?;
            rebuild.run(&of(name)).await
        }
        Command::Source(SourceCommand::Check(check)) => check.run().await,
        Command::Source(SourceCommand::Abandon { name, abandon }) => abandon.run(&of(name)).await,
        Command::Source(SourceCommand::Recopy { name }) => super::source::decide::recopy(&of(name)).await,
        Command::Source(SourceCommand::Release { name }) => super::source::release(&of(name)).await,
        Command::StartEmpty { name, consent } => consent.run(&of(name)).await,
        Command::Restart { name, restart, no_wait } => {
            restart.run(&restart_pods::Pods::of(&client, &namespace, name), !no_wait).await
        }
        Command::Backup { name, backup } => backup.run(&Forwarded::of(reach(name)).await?).await,
        Command::Backups { name, backups } => backups.run(&Forwarded::of(reach(name)).await?).await,
        Command::Restore { name, restore } => restore.run(&of(name)).await,
        Command::Drill { name } => super::backup::drill(&Forwarded::of(reach(name)).await?).await,
        Command::Conflicts { name, conflicts } => conflicts.run(&reach(name)).await,
        Command::Slots { name } => slots::print_slots(&of(name).get().await?),
        Command::Plan { name, change } => match &change.file {
            Some(file) => {
                let namespace = is_one_namespace.then_some(namespace.as_str());
                plan::effects(&client, file, name.as_deref(), namespace).await?.print(change.output)
            }
            None => {
                let name = name.unwrap_or_default();
                change.run(&reach(name.clone()), &of(name).get().await?).await
            }
        },
        Command::Gameday { name, day } => day.run(Pods::of(&client, of(name), &namespace).await?).await,
        Command::Receipts { name, output } => {
            let (_, status) = of(name).observe().await?;
            receipts::print(&status.failovers, output)
        }
    }
}

/// Runs a command as a KvOperation. Returns `None` if the request should be sent directly.
async fn run_as_operation(
    client: &Client,
    namespace: &str,
    command: &Command,
) -> Result<Option<ExitCode>, Failure> {
    let node = |node: &String| Some(kv_operation::Node { node: node.clone() });
    let (none, mut notes) = (KvOperationSpec::default(), Vec::new());
    let (name, verb, task, wait) = match command {
        Command::Switchover { name, change } => {
            let switchover = Some(kv_operation::Switchover { shard: change.shard, to: change.to.clone() });
            let wait = Wait::OrCancel(Duration::from_secs(change.timeout));
            (name.as_str(), "switchover", KvOperationSpec { switchover, ..none }, wait)
        }
        Command::Restart { name, restart: Restart { node: Some(target), timeout }, no_wait } => {
            let clusters: Api<KvCluster> = Api::namespaced(client.clone(), namespace);
            notes = super::restart::notes(&clusters.get(name).await.map_err(failure)?);
            let wait = if *no_wait { Wait::Accepted } else { Wait::AtMost(Duration::from_secs(*timeout)) };
            (name.as_str(), "restart", KvOperationSpec { restart: node(target), ..none }, wait)
        }
        Command::Rebuild { rebuild, .. } => {
            let Some(name) = command.reads_status() else { return Ok(None) };
            let wait = Wait::AtMost(Duration::from_secs(rebuild.timeout.into()));
            (name, "rebuild", KvOperationSpec { rebuild: node(&rebuild.node), ..none }, wait)
        }
        Command::Drill { name } => (
            name.as_str(),
            "drill",
            KvOperationSpec { drill: Some(kv_operation::Drill {}), ..none },
            Wait::Finished,
        ),
        _ => return Ok(None),
    };
    if task.drill.is_none() && operation::may_edit(client, namespace, name).await {
        return Ok(None);
    }
    Operations::of(client, namespace, name, notes).run(verb, task, wait).await
}

async fn connect(context: Option<String>) -> Result<Client, Failure> {
    let failed = |error: &dyn std::fmt::Display| format!("cannot connect to Kubernetes: {error}");
    let config = match context {
        None => Config::infer().await.map_err(|error| failed(&error))?,
        Some(context) => {
            let options = KubeConfigOptions { context: Some(context), ..KubeConfigOptions::default() };
            let file = Kubeconfig::read().map_err(|error| failed(&error))?;
            Config::from_custom_kubeconfig(file, &options).await.map_err(|error| failed(&error))?
        }
    };
    Ok(Client::try_from(config).map_err(|error| failed(&error))?)
}

/// A handle to a KvCluster on the API server.
struct Named {
    api: Api<KvCluster>,
    name: String,
}

impl Named {
    async fn get(&self) -> Result<KvCluster, Failure> {
        self.api.get(&self.name).await.map_err(failure)
    }
}

impl Place for Named {
    async fn observe(&self) -> Result<(ObjectMeta, KvClusterStatus), Failure> {
        let object = self.get().await?;
        Ok((object.metadata, object.status.unwrap_or_default()))
    }

    async fn complete(&self, shard: u16, status: &mut KvClusterStatus) -> Result<(), Failure> {
        let Some(namespace) = self.api.namespace().filter(|_| size::lacks_only_healthy(status)) else {
            return Ok(());
        };
        let own = format!("{}={},{}={shard}", names::CLUSTER, self.name, names::SHARD);
        let pods = Api::<Pod>::namespaced(self.api.clone().into_client(), namespace);
        let pods = pods.list(&ListParams::default().labels(&own)).await.map_err(|error| explain(&error))?;
        let ready = pods.iter().filter(|pod| is_ready(pod)).filter_map(|pod| pod.metadata.name.as_deref());
        size::fill(status, ready.map(|node| (shard, node)));
        Ok(())
    }

    async fn set_request(&self, shard: u16, node: Option<&str>) -> Result<(), Failure> {
        self.annotate(&switchover_request::annotation(shard), node).await
    }
}

impl Annotated for Named {
    async fn read(&self) -> Result<KvCluster, Failure> {
        self.get().await
    }

    async fn annotate(&self, name: &str, value: Option<&str>) -> Result<(), Failure> {
        let patch = json!({ "metadata": { "annotations": { name: value } } });
        self.api
            .patch_metadata(&self.name, &PatchParams::default(), &Patch::Merge(patch))
            .await
            .map_err(failure)?;
        Ok(())
    }
}

/// The pods of a cluster, reached through the API server.
struct Pods {
    cluster: Named,
    pods: Api<Pod>,
    password: String,
    dialer: Dialer,
}

impl Pods {
    /// Reads the client password from the Secret named in the spec, or from the one that the operator
    /// generated.
    async fn of(client: &Client, cluster: Named, namespace: &str) -> Result<Self, Failure> {
        let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
        let object = cluster.get().await?;
        let dialer = match DesiredCluster::of(&object, "").filter(|_| object.spec.tls.is_some()) {
            Some(with_tls) => Dialer::of(tls::load_state(client, &with_tls).await?.as_ref()),
            None => Dialer::default(),
        };
        let spec = object.spec;
        let name = spec.password_secret().map_or_else(|| names::auth(&cluster.name), str::to_owned);
        let data = secrets.get(&name).await.map_err(failure)?.data.unwrap_or_default();
        let key = spec.password_key();
        let password = data.get(key).and_then(|value| kv_tls::password(&value.0).ok());
        let password = password.ok_or_else(|| format!("Secret {name} has no key named {key}"))?;
        Ok(Self { cluster, pods: Api::namespaced(client.clone(), namespace), password, dialer })
    }
}

impl ClusterAccess for Pods {
    async fn cluster(&self) -> Result<KvCluster, Blind> {
        Ok(self.cluster.api.get(&self.cluster.name).await?)
    }

    async fn dial(&self, node: &str) -> io::Result<Stream> {
        let port = names::CLIENT_PORT;
        let forwarded = self.pods.portforward(node, &[port]).await;
        let stream = forwarded.map_err(io::Error::other)?.take_stream(port);
        secured(&self.dialer, stream.ok_or(io::ErrorKind::NotConnected)?).await
    }

    fn password(&self) -> Option<&str> {
        Some(&self.password)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_that_go_by_the_status_warn_of_an_old_one() {
        let lines = [
            "restart my-shop",
            "rebuild my-shop-0-1",
            "rebuild my-shop other-0-1",
            "start-empty my-shop --shard 0",
        ];
        for line in lines {
            let args = Kubectl::parse_from(["kubectl-kv"].into_iter().chain(line.split(' ')));
            assert_eq!(args.command.reads_status(), Some("my-shop"), "{line}");
        }
    }
}
