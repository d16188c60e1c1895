//! `kv-operator plan`, a dry run that shows what the operator would do for a KvCluster. It uses the same code
//! as `run`, but stops before writing anything.

use std::fmt::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{Parser, ValueEnum};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, Patch, PatchParams};
use kube::{Client, Resource, ResourceExt};
use kv_api::archiving::BackupWork;
use kv_api::lifecycle::Restarts;
use kv_api::{KvCluster, WantedState};
use kv_engine::dialer::Dialer;
use kv_engine::{Identity, Provided};
use kv_kubernetes::apply::{Admitted, changes_for};
use kv_kubernetes::build::DesiredCluster;
use kv_kubernetes::external::ExternalAccess;
use kv_kubernetes::hidden::Hidden;
use kv_kubernetes::lifecycle::{self, ProxyRollout};
use kv_kubernetes::orphans::Inheritance;
use kv_kubernetes::storage::Storage;
use kv_kubernetes::stores::{Stores, Wakers};
use kv_kubernetes::{explain, is_limited, names, secrets, tls, view};
use kv_plan::{GroupsPlan, Plan, Step};
use kv_types::id::ClusterUid;
use serde::Serialize;
use tokio::task::JoinSet;

use super::Failure;

/// Show what would be done.
#[derive(Debug, Parser)]
pub struct Args {
    /// KvCluster manifest in YAML or JSON, or - for standard input.
    #[arg(short, long)]
    file: PathBuf,
    /// Namespace to use if the manifest does not specify one.
    #[arg(short, long)]
    namespace: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Format,
    /// Node image to use if the KvCluster does not specify one.
    #[arg(long, default_value = concat!("kvcluster/node:", env!("CARGO_PKG_VERSION")), env = "KV_NODE_IMAGE")]
    node_image: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Format {
    /// Human-readable text.
    Text,
    /// Machine-readable JSON.
    Json,
}

/// What the operator would do.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Preview {
    namespace: String,
    name: String,
    /// Whether the KvCluster exists.
    exists: bool,
    /// Changes to Kubernetes objects, in order.
    changes: Vec<String>,
    /// The next step for each shard.
    shards: Vec<ShardPreview>,
    /// Why `spec.keyGroups` is not in effect yet, or would be rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_groups: Option<String>,
    /// Work that is deferred by a pause, hibernation, update windows or lost volumes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    waits: Vec<String>,
    /// Nodes that did not respond. The plan might differ if their reports were available.
    silent: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ShardPreview {
    index: u16,
    step: &'static str,
    reason: Option<&'static str>,
    message: Option<String>,
}

/// Runs the subcommand.
///
/// # Errors
/// Returns a user-facing description of the failure.
pub async fn run(args: Args) -> Result<ExitCode, Failure> {
    let written =
        super::read_manifest(&args.file).map_err(|error| format!("{}: {error}", args.file.display()))?;
    let mut object = kv_api::read(&written)?;
    let client =
        Client::try_default().await.map_err(|error| format!("cannot connect to Kubernetes: {error}"))?;
    let namespace = object
        .namespace()
        .or_else(|| args.namespace.clone())
        .unwrap_or_else(|| client.default_namespace().to_owned());
    object.metadata.namespace = Some(namespace.clone());
    object.validate().map_err(|fields| kv_api::describe(&fields))?;
    let (exists, object) = dry_run(&client, &namespace, &object).await?;
    let preview = preview(&client, object.sized(), exists, &args.node_image).await?;
    match args.output {
        Format::Text => super::print(text(&preview).trim_end())?,
        Format::Json => super::print(&serde_json::to_string_pretty(&preview)?)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Uses a server-side dry run to validate the object, including transition rules, and to fill in defaults.
async fn dry_run(client: &Client, namespace: &str, object: &KvCluster) -> Result<(bool, KvCluster), Failure> {
    let api: Api<KvCluster> = Api::namespaced(client.clone(), namespace);
    let name = object.name_any();
    let live = api.get_opt(&name).await.map_err(|error| explain(&error))?;
    let wanted = serde_json::json!({
        "apiVersion": KvCluster::api_version(&()),
        "kind": KvCluster::kind(&()),
        "metadata": { "name": name },
        "spec": object.spec,
    });
    let params = PatchParams::apply("kv-operator-plan").force().dry_run();
    let mut checked =
        api.patch(&name, &params, &Patch::Apply(wanted)).await.map_err(|error| explain(&error))?;
    // As with `kubectl apply`, fields that are missing from the file are removed.
    checked.spec = object.spec.clone();
    Ok((live.is_some(), checked))
}

async fn preview(
    client: &Client,
    mut object: KvCluster,
    exists: bool,
    image: &str,
) -> Result<Preview, Failure> {
    let of = |object: &KvCluster| {
        DesiredCluster::of(object, image).ok_or("the API server returned a KvCluster without a UID")
    };
    let requested = of(&object)?;
    let is_limited = is_limited(client, &requested.namespace).await.map_err(|error| explain(&error))?;
    let mut watches = JoinSet::new();
    let stores = Stores::start(client, Some(&requested.namespace), &Wakers::default(), &mut watches);
    stores.ready().await?;
    let is_paused = object.spec.state == WantedState::Paused;
    if let Some(spec) = lifecycle::applied_spec(&requested, &stores).filter(|_| is_paused) {
        object = object.paused_at(spec);
    }
    let cluster = DesiredCluster { has_tls: object.spec.tls.is_some(), ..of(&object)?.limited(is_limited) };
    let inheritance = Inheritance::of(&object, &cluster, &stores);
    let of_nodes = inheritance.of_nodes(&cluster);
    let hidden = Hidden::default().find_pods(client, &of_nodes, &stores).await;
    let kv_engine::Preview { observed, plan, groups, waits } =
        observe(client, &cluster, &of_nodes.uid, &stores, &hidden, &object).await?;
    let rollout = ProxyRollout::wanted(&cluster, &stores, &Restarts::of(&object.metadata), Timestamp::now());
    let lease = object.annotations().get(names::OPERATOR).and_then(|lease| lease.split_once('/'));
    let operator_namespace = lease.map(|(namespace, _)| namespace);
    let (changes, refused) = changes_for(
        operator_namespace,
        &cluster,
        &inheritance,
        &plan.workloads,
        &stores,
        &hidden,
        (&Admitted::default(), &rollout, BackupWork::of(&object).as_ref()),
    );
    let orphans = inheritance.orphans(&cluster, &stores);
    let adoptions = orphans.iter().map(|orphan| format!("adopt {} {}", orphan.kind.name(), orphan.name));
    let changes = match refused.into_iter().next() {
        _ if is_paused => lifecycle::pause_changes(&cluster, &stores),
        Some(error) => return Err(error.into()),
        None => adoptions
            .chain(Storage::of(&cluster, &stores).describe_operations(&plan.workloads))
            .chain(changes.iter().map(ToString::to_string))
            .collect(),
    };
    let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
    Ok(Preview {
        changes,
        waits,
        shards: shards(&plan, &groups),
        key_groups: groups.delay.as_ref().map(ToString::to_string),
        silent: nodes.filter(|node| node.report.is_none()).map(|node| node.name.clone()).collect(),
        namespace: cluster.namespace,
        name: cluster.name,
        exists,
    })
}

async fn observe(
    client: &Client,
    cluster: &DesiredCluster,
    nodes_uid: &str,
    stores: &Stores,
    hidden: &[Arc<Pod>],
    object: &KvCluster,
) -> Result<kv_engine::Preview, Failure> {
    let spec = object.validate().map_err(|fields| kv_api::describe(&fields))?;
    let mut inventory = view::inventory(stores, &cluster.namespace, &cluster.name, hidden);
    if let Some(exposure) = ExternalAccess::of(cluster, stores) {
        exposure.add_to(&mut inventory, hidden);
        let settling = exposure.settling(hidden);
        inventory.nodes.iter_mut().for_each(|node| node.renewed |= settling.contains(&node.name));
    }
    let storage = Storage::of(cluster, stores);
    storage.add_to(&mut inventory);
    inventory.lacks_volumes = storage.lacks_volumes();
    let identity = Identity {
        uid: ClusterUid(nodes_uid.to_owned()),
        name: cluster.name.clone(),
        control_password: secrets::read_control_password(client, cluster).await?.unwrap_or_default(),
    };
    let dialer = Dialer::of(tls::load_state(client, cluster).await?.as_ref());
    let restarts = Restarts::of(&object.metadata);
    let nodes = inventory.nodes.iter().map(|node| node.name.clone());
    let provided = Provided {
        object,
        restarts: nodes
            .filter(|node| lifecycle::is_restart_due(&restarts, stores, &cluster.namespace, node))
            .collect(),
        has_stopped_nodes: lifecycle::is_hibernated(cluster, stores),
        has_outdated_proxies: lifecycle::are_proxies_deferred(cluster, stores),
    };
    Ok(kv_engine::Preview::of(dialer, &identity, &inventory, spec, &provided).await)
}

fn shards(plan: &Plan, groups: &GroupsPlan) -> Vec<ShardPreview> {
    let preview = |index, step: &Step| {
        let (step, reason) = match step {
            Step::Nothing => ("Nothing", None),
            Step::Wait(reason) => ("Wait", Some(reason)),
            Step::Do(_, reason) => ("Do", Some(reason)),
        };
        let (reason, message) = reason.map(|reason| groups.word(reason)).unzip();
        ShardPreview { index, step, reason, message }
    };
    plan.shards.iter().map(|shard| preview(shard.index, &shard.step)).collect()
}

fn text(preview: &Preview) -> String {
    let mut text = String::new();
    let known = if preview.exists { "exists" } else { "is new" };
    // Writing to a String cannot fail.
    let _ = writeln!(text, "KvCluster {}/{} {known}", preview.namespace, preview.name);
    for change in &preview.changes {
        let _ = writeln!(text, "  {change}");
    }
    if preview.changes.is_empty() {
        let _ = writeln!(text, "  no object would change");
    }
    for shard in &preview.shards {
        let what = match (shard.step, &shard.message) {
            ("Do", Some(message)) => format!("next step: {message}"),
            (_, Some(message)) => message.clone(),
            _ => "matches the spec".into(),
        };
        let _ = writeln!(text, "  shard {}: {what}", shard.index);
    }
    if let Some(delay) = &preview.key_groups {
        let _ = writeln!(text, "  {delay}");
    }
    for wait in &preview.waits {
        let _ = writeln!(text, "  {wait}");
    }
    if !preview.silent.is_empty() {
        let _ = writeln!(
            text,
            "  unreachable: {} (run this command where the pods are reachable, such as in the operator's \
             pod)",
            preview.silent.join(", ")
        );
    }
    text
}
