//! `kv-operator plan`, a dry run that shows what the operator would do for a KvCluster. It uses the same code
//! as `run`, but stops before writing anything. `kubectl kv plan --file` shares the preview.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, Patch, PatchParams};
use kube::{Client, Resource, ResourceExt};
use kv_api::archiving::BackupWork;
use kv_api::lifecycle::Restarts;
use kv_api::{KvCluster, WantedState};
use kv_engine::Identity;
use kv_engine::dialer::Dialer;
use kv_engine::preview::{self, Edit, NodeConnection, Provided, Survey};
use kv_engine::provider::Inventory;
use kv_kubernetes::apply::{Admitted, changes_for};
use kv_kubernetes::build::DesiredCluster;
use kv_kubernetes::hidden::Hidden;
use kv_kubernetes::lifecycle::{self, ProxyRollout};
use kv_kubernetes::orphans::Inheritance;
use kv_kubernetes::pod_ids::PodIds;
use kv_kubernetes::preview::{Prospect, Updates, default_image};
use kv_kubernetes::storage::Storage;
use kv_kubernetes::stores::{Stores, Wakers};
use kv_kubernetes::{explain, is_limited, names, secrets, tls};
use kv_plan::{GroupsPlan, Plan, Step};
use kv_types::id::ClusterUid;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::effects::{Effects, merge_patch, missing_secrets};
use super::{Failure, impact};

/// The node image of an operator of this release.
const NODE_IMAGE: &str = concat!("kvcluster/node:", env!("CARGO_PKG_VERSION"));

/// The annotation in which `kubectl apply` records the previous manifest.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Timeout for listing the objects in the namespace. A watch that is not permitted retries forever.
const LISTING: Duration = Duration::from_secs(60);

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
    #[arg(long, default_value = NODE_IMAGE, env = "KV_NODE_IMAGE")]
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
pub(crate) struct Preview {
    namespace: String,
    name: String,
    /// Whether the KvCluster exists.
    exists: bool,
    /// Changes to Kubernetes objects, in order.
    pub changes: Vec<String>,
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
    /// The effects of all steps.
    pub effects: Effects,
    /// The stored KvCluster.
    #[serde(skip)]
    pub live: Option<KvCluster>,
}

/// The reasons why a KvCluster would not be stored.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub(crate) struct Rejected(pub Vec<String>);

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
    let (mut object, manifest) = read(&args.file)?;
    let client =
        Client::try_default().await.map_err(|error| format!("cannot connect to Kubernetes: {error}"))?;
    let namespace = args.namespace.unwrap_or_else(|| client.default_namespace().to_owned());
    object.metadata.namespace.get_or_insert(namespace);
    let survey =
        async |dialer, identity, inventory: &Inventory| Survey::direct(&dialer, identity, inventory).await;
    let preview = preview(&client, object, &manifest, Some(&args.node_image), survey).await?;
    match args.output {
        Format::Text => super::print(&format!("{}\n{}", text(&preview), preview.effects.text()))?,
        Format::Json => super::print(&serde_json::to_string_pretty(&preview)?)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the KvCluster of a manifest, and its text.
pub(crate) fn read(file: &Path) -> Result<(KvCluster, String), Failure> {
    let written = super::read_manifest(file).map_err(|error| format!("{}: {error}", file.display()))?;
    Ok((kv_api::read(&written)?, written))
}

/// Uses a server-side dry run to validate the object, including transition rules. Returns the stored KvCluster, if
/// any, and the one that would replace it.
async fn dry_run(
    client: &Client,
    object: &KvCluster,
    manifest: &str,
) -> Result<(Option<KvCluster>, KvCluster), Failure> {
    object.validate().map_err(|fields| Rejected(fields.iter().map(ToString::to_string).collect()))?;
    let api: Api<KvCluster> = Api::namespaced(client.clone(), &object.namespace().unwrap_or_default());
    let name = object.name_any();
    let live = api.get_opt(&name).await.map_err(|error| explain(&error))?;
    let metadata = json!({ "name": name, "labels": object.labels(), "annotations": object.annotations() });
    let checked = match &live {
        Some(live) => {
            let patch = json!({ "metadata": metadata, "spec": spec_patch(live, object, manifest) });
            api.patch(&name, &PatchParams::default().dry_run(), &Patch::Merge(patch)).await
        }
        None => {
            let (version, kind) = (KvCluster::api_version(&()), KvCluster::kind(&()));
            let wanted =
                json!({ "apiVersion": version, "kind": kind, "metadata": metadata, "spec": object.spec });
            api.patch(&name, &PatchParams::apply("kv-operator-plan").dry_run(), &Patch::Apply(wanted)).await
        }
    };
    match checked {
        Ok(checked) => Ok((live, checked)),
        // Admission webhooks and policies choose their own status code.
        Err(kube::Error::Api(status)) if status.code == 422 || status.message.contains("denied") => {
            Err(Rejected(vec![status.message]).into())
        }
        Err(error) => Err(explain(&error).into()),
    }
}

/// The spec that client-side `kubectl apply` last sent, if it manages this KvCluster.
fn last_applied(live: &KvCluster) -> Option<Value> {
    Some(serde_json::from_str::<Value>(live.annotations().get(LAST_APPLIED)?).ok()?.get_mut("spec")?.take())
}

/// The merge patch for the spec. Without a previous manifest, all fields that are missing from `manifest` are removed.
fn spec_patch(live: &KvCluster, object: &KvCluster, manifest: &str) -> Value {
    let written = || {
        Some(kv_api::objects(manifest).ok()?.into_iter().find(kv_api::is_cluster)?.get_mut("spec")?.take())
    };
    match last_applied(live).zip(written()) {
        Some((last, written)) => apply_patch(&last, written),
        None => merge_patch(&json!(live.spec), &json!(object.spec)),
    }
}

/// The patch of `kubectl apply`: it sets all fields of `new`, and removes only those that `last` had set.
fn apply_patch(last: &Value, mut new: Value) -> Value {
    if let (Value::Object(last), Value::Object(new)) = (last, &mut new) {
        for (name, last) in last {
            let field = new.entry(name).or_insert(Value::Null);
            *field = apply_patch(last, field.take());
        }
    }
    new
}

/// Whether a merge patch removes any field.
fn removes_fields(patch: &Value) -> bool {
    patch.is_null() || patch.as_object().is_some_and(|fields| fields.values().any(removes_fields))
}

/// Warnings about information that the preview lacks.
fn uncertainties(live: &KvCluster, new: &KvCluster, stores: &Stores) -> Vec<String> {
    let patch = merge_patch(&json!(live.spec), &json!(new.spec));
    let removal = (last_applied(live).is_none() && removes_fields(&patch)).then(|| {
        "this preview removes the fields that are missing from the manifest, but Helm and server-side apply keep those \
         that were set in another way, such as with kubectl patch"
            .to_owned()
    });
    let needs_hosts = ["/resources", "/failover/preferred"].iter().any(|path| patch.pointer(path).is_some());
    let hosts = stores.machines.error().filter(|_| needs_hosts).map(|error| {
        format!(
            "the Kubernetes nodes cannot be listed, so their capacity and zones are not considered: {error}"
        )
    });
    removal.into_iter().chain(hosts).collect()
}

/// Previews a KvCluster that has a namespace. `image` is the operator's default node image, if it is known, and `survey`
/// queries the nodes. Fails with [`Rejected`] if the KvCluster is invalid.
pub(crate) async fn preview<C: NodeConnection>(
    client: &Client,
    object: KvCluster,
    manifest: &str,
    image: Option<&str>,
    survey: impl AsyncFnOnce(Dialer, Identity, &Inventory) -> Survey<C>,
) -> Result<Preview, Failure> {
    let (live, requested) = dry_run(client, &object, manifest).await?;
    let of = |object: &KvCluster, image: &str| {
        DesiredCluster::of(object, image).ok_or("the API server returned a KvCluster without a UID")
    };
    let (mut object, named) = (requested.sized(), of(&requested, "")?);
    let is_limited = is_limited(client, &named.namespace).await.map_err(|error| explain(&error))?;
    let (stores, _watches) = watch(client, &named.namespace).await?;
    if let Some(spec) =
        lifecycle::applied_spec(&named, &stores).filter(|_| object.spec.state == WantedState::Paused)
    {
        object = object.paused_at(spec);
    }
    let known_image = image.map(str::to_owned).or_else(|| default_image(&named, &stores));
    let default_image = known_image.as_deref().unwrap_or(NODE_IMAGE);
    let cluster = DesiredCluster {
        has_tls: object.spec.tls.is_some(),
        pod_ids: PodIds::in_use(&object, &stores).unwrap_or_default(),
        ..of(&object, default_image)?.limited(is_limited)
    };
    let cluster = cluster.with_expected_route(&stores);
    let inheritance = Inheritance::of(&object, &cluster, &stores);
    let of_nodes = inheritance.of_nodes(&cluster);
    let hidden = Hidden::default().find_pods(client, &of_nodes, &stores).await;
    let prospect = Prospect {
        object: &object,
        cluster: &cluster,
        default_image,
        inheritance: &inheritance,
        stores: &stores,
        hidden: &hidden,
    };
    let identity = Identity {
        uid: ClusterUid(of_nodes.uid.clone()),
        name: cluster.name.clone(),
        control_password: secrets::read_control_password(client, &cluster).await?.unwrap_or_default(),
    };
    let (dialer, present) =
        (Dialer::of(tls::load_state(client, &cluster).await?.as_ref()), prospect.inventory());
    let survey = survey(dialer, identity, &present).await;
    let spec = object.validate().map_err(|fields| kv_api::describe(&fields))?;
    let edit = Edit {
        object: &object,
        spec,
        before: prospect.applied().and_then(|applied| applied.validate().ok()),
    };
    let (applicable, _) = prospect.applicable(edit.demand(&survey, &present));
    let (applicable, refusals, unchecked) = prospect.admitted(client, applicable).await;
    let Updates { inventory, resizes, mut proxy, backup, mut warnings } =
        prospect.updates(client, &applicable).await.map_err(|error| explain(&error))?;
    if known_image.is_none() && live.is_some() && object.spec.image.is_none() {
        warnings
            .push(format!("the operator's default image is unknown, so this preview assumes {NODE_IMAGE}"));
    }
    let restarts = Restarts::of(&object.metadata);
    let nodes = inventory.nodes.iter().map(|node| node.name.clone());
    let provided = Provided {
        restarts: nodes
            .filter(|node| lifecycle::is_restart_due(&restarts, &stores, &cluster.namespace, node))
            .collect(),
        inventory,
        resizes,
        has_stopped_nodes: lifecycle::is_hibernated(&cluster, &stores),
        has_outdated_proxies: proxy.restarts && proxy.is_deferred,
        refusals: &|demand| prospect.applicable(demand).1,
    };
    let preview::Preview { observed, plan, groups, waits, mut forecast } =
        preview::Preview::of(&edit, survey, &provided).await;
    forecast.refusals.extend(refusals.into_iter().map(Into::into));
    forecast.warnings.extend(warnings.into_iter().chain(unchecked));
    forecast.warnings.extend(live.iter().flat_map(|live| uncertainties(live, &requested, &stores)));
    let cannot_move_clients = forecast.keeps_old_nodes() && !forecast.addresses.routes_to_proxies;
    if object.spec.proxy.is_none() && (forecast.returns_to_one_shard() || cannot_move_clients) {
        proxy.after = 0;
    }
    let exists = async |name: &str| Ok(secrets::read_values(client, &cluster, name).await?.is_some());
    forecast.stops.extend(missing_secrets(&object, manifest, exists).await?);
    let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
    let of_network = live.as_ref().map(|live| impact::on_kubernetes_clients(live, &requested, &proxy));
    let mut effects = Effects::of(live.as_ref(), &requested, forecast, [proxy, backup]);
    effects.clients.extend(of_network.into_iter().flatten());
    Ok(Preview {
        changes: changes(&prospect, &applicable, &plan)?,
        waits,
        shards: shards(&plan, &groups),
        key_groups: groups.delay.as_ref().map(ToString::to_string),
        silent: nodes.filter(|node| node.report.is_none()).map(|node| node.name.clone()).collect(),
        namespace: named.namespace,
        name: named.name,
        exists: live.is_some(),
        effects,
        live,
    })
}

/// Lists the objects in a namespace. The watches run until the tasks are dropped.
async fn watch(client: &Client, namespace: &str) -> Result<(Stores, JoinSet<()>), Failure> {
    let mut tasks = JoinSet::new();
    let stores = Stores::start(client, Some(namespace), &Wakers::default(), &mut tasks);
    let late = |_| format!("cannot list the pods and other objects in {namespace}; check your permissions");
    timeout(LISTING, stores.ready()).await.map_err(late)??;
    Ok((stores, tasks))
}

/// Describes the changes to Kubernetes objects in the first pass.
fn changes(prospect: &Prospect<'_>, cluster: &DesiredCluster, plan: &Plan) -> Result<Vec<String>, Failure> {
    let Prospect { object, inheritance, stores, hidden, .. } = *prospect;
    if cluster.spec.state == WantedState::Paused {
        return Ok(lifecycle::pause_changes(cluster, stores));
    }
    let rollout = ProxyRollout::wanted(cluster, stores, &Restarts::of(&object.metadata), Timestamp::now());
    let lease = object.annotations().get(names::OPERATOR).and_then(|lease| lease.split_once('/'));
    let operator_namespace = lease.map(|(namespace, _)| namespace);
    let (changes, refused) = changes_for(
        operator_namespace,
        cluster,
        inheritance,
        &plan.workloads,
        stores,
        hidden,
        (&Admitted::default(), &rollout, BackupWork::of(object).as_ref()),
    );
    if let Some(error) = refused.into_iter().next() {
        return Err(error.into());
    }
    let orphans = inheritance.orphans(cluster, stores);
    let adoptions = orphans.iter().map(|orphan| format!("adopt {} {}", orphan.kind.name(), orphan.name));
    let operations = Storage::of(cluster, stores).describe_operations(&plan.workloads);
    Ok(adoptions.chain(operations).chain(changes.iter().map(ToString::to_string)).collect())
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use kv_engine::provider::SightedNode;
    use kv_plan::Workload;
    use kv_protocol::control::{DataState, NodeReport, NodeState};
    use kv_protocol::shard::{Member, ShardConfig};
    use kv_types::id::{Epoch, NodeId};
    use kv_types::slot::SlotSet;

    use super::*;
    use crate::testing::{client, refusal};

    /// The only node of a cluster.
    struct Master;

    impl NodeConnection for Master {
        async fn query(&mut self, command: &'static str, _: &[&str]) -> Result<Vec<u8>, String> {
            let (id, name, uid) =
                (NodeId::from_bytes([1; 20]), "shop-0-0".to_owned(), ClusterUid("u".into()));
            let members = vec![Member { id, name: name.clone(), parent: None }];
            let report = NodeReport {
                config: Some(ShardConfig::new(uid.clone(), 0, Epoch(1), id, members, SlotSet::all())),
                promised: Epoch(1),
                state: NodeState::Master,
                data: DataState::Live,
                ..NodeReport::blank(id, name, uid, 0)
            };
            if command == "KV REPORT" {
                Ok(json!(report).to_string().into())
            } else {
                Err("ERR unknown".into())
            }
        }
    }

    fn shop(fields: &str) -> KvCluster {
        let mut object = kv_api::testing::cluster(&format!(
            "replicasPerShard: 0, storage: {{volume: {{size: 1Gi}}}}, {fields}"
        ));
        (object.metadata.namespace, object.metadata.uid) = (Some("market".into()), Some("u".into()));
        object
    }

    /// Previews an edit of a running cluster. The API server rejects the dry run if `is_valid` is false.
    async fn effects(fields: &str, is_valid: bool) -> Result<Value, Failure> {
        effects_with(fields, is_valid, "{}", None).await
    }

    /// Like [`effects`], with the text of the manifest and the operator's default image.
    async fn effects_with(
        fields: &str,
        is_valid: bool,
        manifest: &str,
        image: Option<&str>,
    ) -> Result<Value, Failure> {
        let objects = DesiredCluster::of(&shop(""), "other/node:1")
            .unwrap()
            .objects(&[Workload { shard: 0, nodes: 1 }], |_| None);
        let pod = json!({
            "metadata": { "name": "shop-0-0", "namespace": "market", "labels": { names::CLUSTER: "shop" } },
            "status": {
                "conditions": [{ "type": "Ready", "status": "True" }],
                "containerStatuses": [{ "name": "node", "state": { "running": {} } }],
            },
        });
        let (requests, edited) = (AtomicUsize::new(0), json!(shop(fields)));
        let client = client(move |path| {
            let built =
                objects.iter().filter(|built| path == format!("{}s", built.kind.name().to_lowercase()));
            let items: Vec<_> =
                built.map(|built| &built.object).chain((path == "pods").then_some(&pod)).collect();
            match path {
                "kvclusters/shop" if requests.fetch_add(1, Ordering::Relaxed) > 0 => {
                    Some(if is_valid { (200, edited.clone()) } else { refusal(422, "it is immutable") })
                }
                "kvclusters/shop" => Some((200, json!(shop("")))),
                _ if path.starts_with("secrets/") => None,
                _ => Some((200, json!({ "metadata": { "resourceVersion": "1" }, "items": items }))),
            }
        });
        let survey = async |_, identity, inventory: &Inventory| {
            Survey::take(identity, inventory, async |_: &SightedNode| Ok(Master)).await
        };
        Ok(json!(preview(&client, shop(fields), manifest, image, survey).await?.effects))
    }

    #[tokio::test]
    async fn an_edit_is_previewed_from_the_objects_and_the_reports() {
        let restart = json!([{ "shard": 0, "node": "shop-0-0", "action": "Restart", "newStorage": false, "outage": true }]);
        for (fields, outcome, steps) in [
            ("config: {maxclients: 500}", "Complete", json!([])),
            ("image: 'other/node:1'", "Complete", json!([])),
            ("image: 'other/node:2'", "Complete", restart.clone()),
            ("tls: {secretRef: {name: absent}}", "Incomplete", restart),
        ] {
            let effects = effects(fields, true).await.unwrap();
            assert_eq!((&effects["outcome"], &effects["steps"]), (&json!(outcome), &steps), "{effects:#}");
        }
        assert_eq!(
            effects("", false).await.unwrap_err().downcast::<Rejected>().unwrap().0,
            ["it is immutable"]
        );
    }

    #[tokio::test]
    async fn another_default_image_restarts_the_nodes() {
        for (image, restarts) in [("other/node:1", 0), ("other/node:2", 1)] {
            let effects = effects_with("", true, "{}", Some(image)).await.unwrap();
            assert_eq!(effects["steps"].as_array().unwrap().len(), restarts, "{effects:#}");
        }
    }

    #[tokio::test]
    async fn the_secret_of_a_user_must_exist_or_be_in_the_manifest() {
        let users = "users: [{name: app, rules: '+@all', passwordsFrom: [{secretRef: {name: app}}]}]";
        let encrypted =
            "{apiVersion: v1, kind: Secret, metadata: {name: app}, data: {password: 'ENC[AES256]'}}";
        for (manifest, outcome) in [("{}", "Incomplete"), (encrypted, "Complete")] {
            assert_eq!(effects_with(users, true, manifest, None).await.unwrap()["outcome"], outcome);
        }
    }

    #[test]
    fn only_fields_of_the_previous_manifest_are_removed() {
        let manifest =
            |spec: Value| json!({"apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster", "spec": spec});
        let (mut live, new) = (shop("state: Paused, image: a"), shop(""));
        let written = manifest(json!({"shards": 1, "config": {"hz": 5}})).to_string();
        assert!(spec_patch(&live, &new, &written).get("state").is_some());
        let last = manifest(json!({"shards": 1, "image": "a", "config": {"hz": 5, "timeout": 9}}));
        live.annotations_mut().insert(LAST_APPLIED.into(), last.to_string());
        let expected = json!({"shards": 1, "image": null, "config": {"hz": 5, "timeout": null}});
        assert_eq!(spec_patch(&live, &new, &written), expected);
    }
}
