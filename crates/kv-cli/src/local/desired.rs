//! Builds the desired KvCluster for a command, either from a file or by changing fields of the stored
//! KvCluster.

use std::net::IpAddr;
use std::path::Path;

use clap::Parser;
use kv_api::{KvCluster, PasswordRef};
use kv_local::admit;
use kv_local::layout::{LOGIN, Layout};
use kv_plan::spec::PlannerSpec;
use serde_json::{Value, json};

use super::Failure;
use super::follow::password_file;

/// Spec fields that can be set with flags.
#[derive(Clone, Debug, Default, Parser)]
pub struct Fields {
    /// Number of shards. Default: 3 for a new cluster.
    #[arg(long)]
    pub shards: Option<u16>,
    /// Number of replicas per shard. Default: 1 for a new cluster.
    #[arg(long)]
    pub replicas: Option<u16>,
}

/// A KvCluster manifest and the name of its source.
pub(super) struct Overrides {
    pub text: String,
    pub place: String,
    /// Generation of the stored KvCluster from which the manifest was derived.
    generation: Option<i64>,
}

impl Overrides {
    /// Builds a manifest from the stored KvCluster, with `fields` and `password` applied.
    fn changed(cluster: KvCluster, fields: &Fields, password: Option<&str>) -> Result<Self, Failure> {
        let (place, generation) = ("the cluster".to_owned(), cluster.metadata.generation);
        Ok(Self { text: with_fields(cluster, Vec::new(), fields, password)?, place, generation })
    }

    /// Replaces the manifest's KvCluster and applies `fields` and `password`. Other objects in the manifest
    /// are kept.
    fn with(self, cluster: KvCluster, fields: &Fields, password: Option<&str>) -> Result<Self, Failure> {
        let beside = kv_api::objects(&self.text)?.into_iter().filter(|object| !kv_api::is_cluster(object));
        Ok(Self { text: with_fields(cluster, beside.collect(), fields, password)?, ..self })
    }
}

/// Validates, stores and returns the KvCluster described by `file` and `fields`. A new directory defaults to a
/// persistent cluster with three shards. Fails if the KvCluster is invalid or the directory is not writable.
pub(crate) fn admit_requested(
    layout: &Layout,
    file: Option<&Path>,
    fields: &Fields,
    password: Option<&str>,
) -> Result<(KvCluster, PlannerSpec), Failure> {
    let requested = file.map(|file| keep_login(layout, read(file)?)).transpose()?;
    let known = if requested.is_some() { None } else { admit::load_cluster(layout)? };
    let as_it_is = fields.shards.or(fields.replicas).is_none() && password.is_none();
    match (requested, known) {
        (Some(requested), _) if as_it_is => take(layout, &requested),
        (None, Some(known)) if as_it_is => Ok(known),
        (Some(requested), _) => {
            let (cluster, _) = admit::parse_manifest(&requested.text, &requested.place)?;
            take(layout, &requested.with(cluster, fields, password)?)
        }
        (None, known) => {
            let cluster = known.map_or_else(|| kv_api::read(NEW), |(known, _)| Ok(known))?;
            take(layout, &Overrides::changed(cluster, fields, password)?)
        }
    }
}

/// Validates and stores the KvCluster and any Secrets in `file`. Fails if the KvCluster is invalid or the
/// directory is not writable, or if `generation` is set and the stored KvCluster has changed since then.
pub(crate) fn admit_file(
    layout: &Layout,
    file: &Path,
    generation: Option<i64>,
) -> Result<(KvCluster, PlannerSpec), Failure> {
    admit_read(layout, Overrides { generation, ..read(file)? })
}

/// Like [`admit_file`], for a manifest that has already been read.
pub(super) fn admit_read(layout: &Layout, manifest: Overrides) -> Result<(KvCluster, PlannerSpec), Failure> {
    take(layout, &keep_login(layout, manifest)?)
}

/// Returns the KvCluster that [`admit_file`] would store, and its manifest. Fails in the same cases.
pub(super) fn review_file(layout: &Layout, file: &Path) -> Result<(KvCluster, String), Failure> {
    let requested = keep_login(layout, read(file)?)?;
    let (cluster, old) = (check_login(layout, &requested)?, super::stored_cluster(layout)?);
    Ok((admit::review(layout, Some(&old), cluster, &requested.place, None)?, requested.text))
}

/// Validates and stores a modified copy of the KvCluster. Fails in the same cases as [`admit_file`].
pub(super) fn admit_changed(layout: &Layout, cluster: KvCluster) -> Result<(), Failure> {
    take(layout, &Overrides::changed(cluster, &Fields::default(), None)?).map(drop)
}

/// Keeps a password that was given on the command line, unless the file names another one. Otherwise applying a file
/// could leave the cluster without a password.
fn keep_login(layout: &Layout, requested: Overrides) -> Result<Overrides, Failure> {
    let (mut cluster, _) = admit::parse_manifest(&requested.text, &requested.place)?;
    let known = admit::load_cluster(layout)?.and_then(|(known, _)| known.spec.auth);
    let known = known.and_then(|auth| auth.secret_ref).filter(|secret| secret.name == LOGIN);
    if known.is_none() || cluster.spec.password_secret().is_some() {
        return Ok(requested);
    }
    cluster.spec.auth.get_or_insert_default().secret_ref = known;
    requested.with(cluster, &Fields::default(), None)
}

/// Fails if other hosts could access the cluster without a password.
pub(crate) fn check_open(bind: Option<IpAddr>, cluster: &KvCluster) -> Result<(), Failure> {
    match bind {
        Some(address) if !address.is_loopback() && cluster.spec.password_secret().is_none() => {
            Err("--bind would expose the cluster to anyone who can reach this host: set a password with --password"
                .into())
        }
        _ => Ok(()),
    }
}

fn take(layout: &Layout, requested: &Overrides) -> Result<(KvCluster, PlannerSpec), Failure> {
    check_login(layout, requested)?;
    Ok(admit::admit_manifest(layout, &requested.text, &requested.place, requested.generation)?)
}

/// Returns the KvCluster of a manifest. Fails if its password is missing, or if it needs one and has none.
fn check_login(layout: &Layout, Overrides { text, place, .. }: &Overrides) -> Result<KvCluster, Failure> {
    let (cluster, _) = admit::parse_manifest(text, place)?;
    if layout.lock_holder().is_some_and(|pid| pid.unsigned_abs() != std::process::id()) {
        // A running cluster keeps its bind address, so check the stored one.
        check_open(layout.load_settings()?.and_then(|settings| settings.bind), &cluster)?;
    }
    let secrets = kv_api::secrets(text).map_err(|error| format!("{place}: {error}"))?;
    let login = cluster.spec.password_secret();
    if !login.is_some_and(|name| {
        secrets.get(name).is_some_and(|keys| keys.contains_key(cluster.spec.password_key()))
    }) {
        password_file(layout, &cluster)?;
    }
    Ok(cluster)
}

pub(super) fn read(file: &Path) -> Result<Overrides, Failure> {
    let is_input = file.as_os_str() == "-";
    let place = if is_input { "standard input".into() } else { file.display().to_string() };
    let text = crate::read_manifest(file).map_err(|error| format!("cannot read {place}: {error}"))?;
    Ok(Overrides { text, place, generation: None })
}

/// Default manifest for a new cluster.
const NEW: &str = "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: kv}, \
                   spec: {shards: 3, storage: {volume: {size: 10Gi}}}}";

/// Serializes the cluster with `fields` applied, a Secret holding `password`, and the other `items`.
fn with_fields(
    mut cluster: KvCluster,
    mut items: Vec<Value>,
    fields: &Fields,
    password: Option<&str>,
) -> Result<String, Failure> {
    cluster.spec.shards = fields.shards.unwrap_or(cluster.spec.shards);
    cluster.spec.replicas_per_shard = fields.replicas.unwrap_or(cluster.spec.replicas_per_shard);
    if let Some(password) = password {
        let auth = cluster.spec.auth.get_or_insert_default();
        let secret = auth.secret_ref.get_or_insert_with(|| PasswordRef { name: LOGIN.to_owned(), key: None });
        // If two Secrets have the same name, the last one wins.
        items.push(json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": { "name": secret.name },
            "stringData": { secret.key(): password },
        }));
    }
    items.push(serde_json::to_value(&cluster)?);
    Ok(json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string())
}
