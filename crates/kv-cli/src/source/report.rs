//! Formats the output of `source check`.

use std::collections::BTreeSet;

use kv_archive::{Address, Credentials, Location, Method, module_of};
use kv_source::{ChangeSource, Check, Info, Obstacle};
use serde_json::json;

use crate::show::size;

const MIB: u64 = 1 << 20;

/// The most data that is suggested for one shard, unless a single server's clients depend on having one shard.
const SHARD_BYTES: u64 = 8 << 30;

fn infos(check: &Check) -> impl Iterator<Item = &Info> {
    check.surveys.iter().map(|survey| &survey.info)
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .reduce(|all, next| format!("{all}, {next}"))
        .unwrap_or_else(|| "none".to_owned())
}

fn can_pause(check: &Check) -> bool {
    !check.has_sentinels && check.surveys.iter().all(|survey| survey.can_pause)
}

fn databases(check: &Check) -> BTreeSet<u64> {
    infos(check).flat_map(Info::databases).collect()
}

pub(super) fn findings(check: &Check) -> String {
    let masters = &check.topology.masters;
    let is_cluster = masters.iter().any(|master| master.slots.is_some());
    let mut lines = vec![match masters.len() {
        count if is_cluster => format!("Topology:  Redis Cluster with {count} masters"),
        1 => "Topology:  standalone server".to_owned(),
        count => format!("Topology:  {count} independent servers"),
    }];
    lines.extend(masters.iter().zip(infos(check)).map(|(master, info)| {
        let about = if info.is_redis() { "" } else { "about " };
        format!(
            "           {}: {}, {about}{} keys, {}",
            master.address,
            info.product(),
            info.keys(),
            size(info.bytes())
        )
    }));
    let method = match (check.method, check.changes) {
        (Method::Replicate, _) => "Replicate (PSYNC)",
        (_, ChangeSource::Tracking) => "Scan, following changes through client tracking",
        (_, ChangeSource::Events) => {
            "Scan, following keyspace notifications if they are enabled; the cutover compares all keys"
        }
        (_, ChangeSource::None) => "Scan, without following changes; the cutover compares all keys",
    };
    let writers = if can_pause(check) {
        "paused automatically at the cutover"
    } else {
        "you must stop them before the cutover"
    };
    let sample = if check.is_complete { "" } else { " (not all keys were examined; see --max-keys)" };
    lines.extend([
        format!("Databases: {}", list(databases(check))),
        format!(
            "Types:     {}{sample}",
            list(check.types.iter().map(|(name, count)| format!("{count} {name}")))
        ),
        format!(
            "Modules:   {}",
            list(infos(check).flat_map(Info::modules).map(|(name, _)| name).collect::<BTreeSet<_>>())
        ),
        format!("Functions: {}", list(&check.libraries)),
        format!("Method:    {method}"),
        format!("Writers:   {writers}"),
    ]);
    let notes = [
        (check.has_sentinels, "the source has Sentinels, which would replace a paused master"),
        (
            !is_cluster
                && !check.has_sentinels
                && infos(check).any(|info| info.number("connected_slaves") > Some(0)),
            "the source has replicas; stop any Sentinels before the cutover",
        ),
        (
            infos(check).any(|info| info.calls().next().is_none()),
            "the source does not report which commands its clients use",
        ),
        (
            infos(check).any(|info| !info.is_redis()),
            "the source may compress its data, so verify the memory limit below, or use tiering",
        ),
    ];
    lines.extend(notes.iter().filter(|(applies, _)| *applies).map(|(_, note)| format!("Note:      {note}")));
    lines.push(format!("Obstacles: {}", list(Some(check.obstacles.len()).filter(|count| *count > 0))));
    lines.extend(check.obstacles.iter().map(|obstacle| format!("  - {obstacle}")));
    // Names come from the server, and must not be able to end a comment.
    let is_line_break = |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}');
    lines.iter().map(|line| format!("# {}", line.replace(is_line_break, " "))).collect::<Vec<_>>().join("\n")
}

pub(super) fn manifest(check: &Check, name: &str, location: &Location, credentials: &Credentials) -> String {
    let bytes = infos(check).map(Info::bytes).fold(0, u64::saturating_add);
    let masters = check.surveys.len() as u64;
    let shards = if masters == 1 { 1 } else { masters.max(bytes.div_ceil(SHARD_BYTES)).min(1024) };
    // By default, maxmemory is three quarters of the limit, which leaves the data room to grow by half.
    let memory = (2 * (bytes / shards).div_ceil(MIB)).next_multiple_of(256).max(512);
    let mut lines = vec![
        format!(
            "apiVersion: kvcluster.io/v1alpha1\nkind: KvCluster\nmetadata:\n  name: {}\nspec:",
            json!(name)
        ),
        format!("  shards: {shards}\n  replicasPerShard: 2"),
        format!("  resources:\n    limits: {{memory: {memory}Mi}}"),
        format!("  storage:\n    volume: {{size: {}Gi}}", (4 * memory).div_ceil(1024)),
    ];
    if check.topology.may_overlap() {
        lines.push("  proxy: {replicas: 2}".to_owned());
    }
    let policy =
        infos(check).find_map(|info| info.text("maxmemory_policy")).filter(|policy| *policy != "noeviction");
    let config = [
        policy.map(|policy| format!("maxmemory-policy: {}", json!(policy.replace("lrm", "lru")))),
        databases(check)
            .last()
            .filter(|last| **last >= 16)
            .map(|last| format!("databases: {}", last.saturating_add(1))),
    ];
    if config.iter().any(Option::is_some) {
        lines.push(format!("  config: {{{}}}", list(config.into_iter().flatten())));
    }
    lines.push("  source:".to_owned());
    lines.extend(source(check, name, location, credentials).iter().map(|line| format!("    {line}")));
    lines.join("\n")
}

fn source(check: &Check, name: &str, location: &Location, credentials: &Credentials) -> Vec<String> {
    let fields =
        |Address { host, port }: &Address| [format!("host: {}", json!(host)), format!("port: {port}")];
    let mut lines = match location {
        Location::Host(address) => fields(address).to_vec(),
        Location::Servers(all) => ["servers:".to_owned()]
            .into_iter()
            .chain(all.iter().map(|one| format!("- {{{}}}", list(fields(one)))))
            .collect(),
    };
    let secret = |suffix: &str| format!("secretRef: {{name: {}}}", json!(format!("{name}-{suffix}")));
    if credentials.password.is_some() {
        let keys = if credentials.username.is_some() { "keys username and password" } else { "key password" };
        lines.push(format!("{} # create this Secret with the {keys}", secret("source")));
    }
    if credentials.ca.is_some() || credentials.certificate.is_some() {
        let keys = [
            credentials.ca.as_ref().map(|_| "ca.crt"),
            credentials.certificate.as_ref().map(|_| "tls.crt, tls.key"),
        ];
        lines.push(format!(
            "tls: {{{}}} # create this Secret with {}",
            secret("source-tls"),
            list(keys.into_iter().flatten())
        ));
    } else if credentials.has_tls {
        lines.push("tls: {}".to_owned());
    }
    lines.extend((check.method == Method::Scan).then(|| "method: Scan".to_owned()));
    lines.extend((!can_pause(check)).then(|| "writers: Stopped".to_owned()));
    let modules = check.obstacles.iter().filter_map(|obstacle| match obstacle {
        Obstacle::Type { name, .. } => Some(module_of(name)),
        Obstacle::Indexes(_) | Obstacle::UnlistedIndexes => Some("search"),
        _ => None,
    });
    let modules: BTreeSet<_> = modules.collect();
    if !modules.is_empty() {
        lines.push(format!(
            "# exclude: {{modules: {}}} # uncomment to accept the loss of this data",
            json!(modules)
        ));
    }
    lines
}
