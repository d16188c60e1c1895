//! `kubectl kv`: commands for KvClusters beyond `kubectl get` and `apply`. kubectl finds the program `kubectl-kv` on
//! PATH.

use std::io;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use k8s_openapi::api::core::v1::{Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Api, ListParams, Patch, PatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde_json::json;

use super::Failure;
use super::annotated::Annotated;
use super::backup::{Backup, Backups};
use super::caveats::is_ready;
use super::client::Conflicts;
use super::dashboard::Dashboard;
use super::gameday::GameDay;
use super::logs::{Choice, Logs};
use super::rebuild::Rebuild;
use super::receipts::{self, Form};
use super::report::Report;
use super::restart::Restart;
use super::restart_pods;
use super::slots;
use super::start_empty::StartEmpty;
use super::status::Status;
use super::switchover::{Place, Switchover};
use crate::controller::size;
use crate::crd::{KvCluster, KvClusterStatus};
use crate::engine::dialer::Dialer;
use crate::gameday::{Blind, Ground, Stream, secured};
use crate::provider::kubernetes::build::Cluster;
use crate::provider::kubernetes::{explain, names, tls};
use crate::wish;

mod archive;
mod dashboard;
mod reach;

use archive::Forwarded;
use reach::InNamespace;

/// Works with KvClusters, as `kubectl kv`.
#[derive(Debug, Parser)]
#[command(name = "kubectl-kv", bin_name = "kubectl kv", version = kv_core::commit::version())]
pub struct Kubectl {
    /// Namespace of the KvCluster. Default: that of the context.
    #[arg(short, long, global = true)]
    namespace: Option<String>,
    /// Context of the kubeconfig. Default: the current one.
    #[arg(long, global = true)]
    context: Option<String>,
    /// What to do.
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show a KvCluster with its shards and nodes, what it waits for, and what is wrong. Without a name: all of the namespace.
    Status(Status),
    /// Show the KvClusters on a page in the browser, with your own rights. Without --namespace: those of all namespaces, if you may
    /// list them.
    Dashboard {
        /// Name of the KvCluster that is shown first.
        name: Option<String>,
        #[command(flatten)]
        dashboard: Dashboard,
    },
    /// Open a prompt at the cluster, or run one command, logged in. Needs the rights to read the KvCluster, its pods and its Secrets, and to
    /// forward ports of its pods.
    Cli {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        client: super::client::Client,
    },
    /// Show the logs of all nodes, proxies and kv-backup, and the operator's lines on the cluster, merged by time.
    Logs {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        logs: Logs,
        /// Show the logs of containers that have ended and were restarted.
        #[arg(short, long, conflicts_with = "follow")]
        previous: bool,
    },
    /// Write one archive for a bug report: objects, events, logs and what the nodes say, without passwords, keys or values.
    Report {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        report: Report,
    },
    /// Have another node lead a shard: writes wait until it has all of the data, and go on there. None is lost or refused.
    Switchover {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        change: Switchover,
    },
    /// Give a node an empty volume, and wait until it has copied its master. A master switches over first. Refused where data or a
    /// quorum would be lost.
    #[command(allow_missing_positional = true)]
    Rebuild {
        /// Name of the KvCluster. Default: that in the name of the node.
        name: Option<String>,
        #[command(flatten)]
        rebuild: Rebuild,
    },
    /// Let a shard that has lost its volumes start without its data. Works only while the status says VolumesLost of it.
    StartEmpty {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        consent: StartEmpty,
    },
    /// Restart all nodes and proxies, or one node, and wait for it: one node at a time in each shard, a master after a switchover. No
    /// write is lost. This does not wait for an update window.
    Restart {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        restart: Restart,
        /// Return at once. The restart goes on.
        #[arg(long)]
        no_wait: bool,
    },
    /// Make a backup in the store of spec.backup now, by a KvBackup, and wait until it is complete. Needs the rights of `backups`, and to
    /// create KvBackups.
    Backup {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        backup: Backup,
    },
    /// Show the backups, and the times that can be restored. Needs the rights to read the KvCluster, its pods and its Secrets, and to
    /// forward ports of its pods.
    Backups {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        backups: Backups,
    },
    /// Show the keys of an active-active cluster whose writes have lately lost against those of another site. Needs the rights of `cli`.
    Conflicts {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        conflicts: Conflicts,
    },
    /// Show which shard serves which slots, and what their data take.
    Slots {
        /// Name of the KvCluster.
        name: String,
    },
    /// Show what would move if there were another number of shards: slots, data, time, and the memory of each shard after it.
    /// Nothing is changed.
    Plan {
        /// Name of the KvCluster.
        name: String,
        /// Number of shards.
        #[arg(long)]
        shards: u16,
    },
    /// Inflict faults on masters, one at a time, and show what clients notice of it. Only where spec.failover.gameDays is
    /// Allowed. Needs the rights to read the KvCluster and its Secrets, and to forward ports of its pods.
    Gameday {
        /// Name of the KvCluster.
        name: String,
        #[command(flatten)]
        day: GameDay,
    },
    /// Show receipts of the last changes of master: why, when each step was, who could have led, and what was lost.
    Receipts {
        /// Name of the KvCluster.
        name: String,
        /// Form of the output.
        #[arg(short, long, value_enum, default_value = "text")]
        output: Form,
    },
}

impl Command {
    /// The KvCluster on whose status the output rests. `status` and `report` show the caveats themselves.
    fn reads_status(&self) -> Option<&str> {
        match self {
            Self::Switchover { name, .. }
            | Self::Slots { name }
            | Self::Plan { name, .. }
            | Self::Gameday { name, .. }
            | Self::StartEmpty { name, .. }
            | Self::Restart { name, .. }
            | Self::Receipts { name, .. } => Some(name),
            Self::Rebuild { name, rebuild } => name.as_deref().or_else(|| cluster_of(&rebuild.node)),
            _ => None,
        }
    }
}

/// The name of the KvCluster within that of a node.
fn cluster_of(node: &str) -> Option<&str> {
    node.rsplitn(3, '-').nth(2)
}

/// A refusal in the words of the API server, or another error with its causes.
fn failure(error: kube::Error) -> Failure {
    match error {
        kube::Error::Api(_) => explain(&error).into(),
        error => error.into(),
    }
}

/// Runs the subcommand.
///
/// # Errors
/// What failed, in words for the user.
pub async fn run(args: Kubectl) -> Result<ExitCode, Failure> {
    let client = connect(args.context.clone()).await?;
    let is_one_namespace = args.namespace.is_some();
    let namespace = args.namespace.unwrap_or_else(|| client.default_namespace().to_owned());
    let of = |name| Named { api: Api::namespaced(client.clone(), &namespace), name };
    if let Some(name) = args.command.reads_status() {
        super::caveats::warn(&client, &of(name.to_owned()).get().await?).await;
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
            let name =
                name.ok_or_else(|| format!("{} is no name of a node, such as shop-0-1", rebuild.node))?;
            rebuild.run(&of(name)).await
        }
        Command::StartEmpty { name, consent } => consent.run(&of(name)).await,
        Command::Restart { name, restart, no_wait } => {
            restart.run(&restart_pods::Pods::of(&client, &namespace, name), !no_wait).await
        }
        Command::Backup { name, backup } => backup.run(&Forwarded::of(reach(name)).await?).await,
        Command::Backups { name, backups } => backups.run(&Forwarded::of(reach(name)).await?).await,
        Command::Conflicts { name, conflicts } => conflicts.run(&reach(name)).await,
        Command::Slots { name } => slots::print_slots(&of(name).get().await?),
        Command::Plan { name, shards } => slots::print_plan(&of(name).get().await?, shards),
        Command::Gameday { name, day } => day.run(Pods::of(&client, of(name), &namespace).await?).await,
        Command::Receipts { name, output } => {
            let (_, status) = of(name).look().await?;
            receipts::print(&status.failovers, output)
        }
    }
}

async fn connect(context: Option<String>) -> Result<Client, Failure> {
    let failed = |error: &dyn std::fmt::Display| format!("no connection to Kubernetes: {error}");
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

/// A KvCluster of the API server.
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
    async fn look(&self) -> Result<(ObjectMeta, KvClusterStatus), Failure> {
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

    async fn wish(&self, shard: u16, node: Option<&str>) -> Result<(), Failure> {
        self.annotate(&wish::annotation(shard), node).await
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
    /// Reads the password of clients from the Secret that the spec names, or that the operator generated.
    async fn of(client: &Client, cluster: Named, namespace: &str) -> Result<Self, Failure> {
        let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
        let object = cluster.get().await?;
        let dialer = match Cluster::of(&object, "").filter(|_| object.spec.tls.is_some()) {
            Some(with_tls) => Dialer::of(tls::state(client, &with_tls).await?.as_ref()),
            None => Dialer::default(),
        };
        let spec = object.spec;
        let name = spec.password_secret().map_or_else(|| names::auth(&cluster.name), str::to_owned);
        let data = secrets.get(&name).await.map_err(failure)?.data.unwrap_or_default();
        let password = data.get("password").and_then(|value| kv_tls::password(&value.0).ok());
        let password = password.ok_or_else(|| format!("Secret {name} has no key password"))?;
        Ok(Self { cluster, pods: Api::namespaced(client.clone(), namespace), password, dialer })
    }
}

impl Ground for Pods {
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
