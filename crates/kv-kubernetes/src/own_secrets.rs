//! Maintains a cluster's operator-generated Secrets: restores deleted ones, adopts orphans, and writes
//! `NAME-recovery` and `NAME-connection`.
//!
//! A metadata watch determines when the Secrets need to be read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::ResourceExt;
use kube::api::{Api, PostParams};
use kv_api::PROXY_PASSWORD_KEY;
use kv_engine::certificates::{State, ca_secret, state_secret};
use kv_engine::lock;
use kv_engine::provider::SecretValues;
use kv_plan::{Presence, Problem};
use kv_types::digest::digest;

use super::apply::{ApplyError, failed, foreign};
use super::build::DesiredCluster;
use super::connection::Connection;
use super::orphans::{is_former, is_owned};
use super::retries::Object;
use super::secrets::{self, CONTROL_KEY, PASSWORD_KEY, SecretError, values_of};
use super::stores::{Key, SecretWatch};
use super::{Error, KubernetesProvider, names, recovery, view};

/// Interval for re-reading the Secrets even if no change was observed. The role in older charts does not
/// allow watching them.
const PERIOD: Duration = Duration::from_secs(60);

/// The same interval while the watch shows all the Secrets. It matters only if the watch stops working.
const WATCHED_PERIOD: Duration = Duration::from_secs(600);

/// The provider's cached Secret state, apart from the passwords.
pub(super) struct OwnSecrets {
    pub watch: Option<SecretWatch>,
    /// Hash of the `default` user's password that the nodes currently accept.
    pub accepted: Option<String>,
    /// Last known contents of the Secrets, keyed by name.
    copies: BTreeMap<String, SecretValues>,
    /// Time of the last successful check, or `None` if a check is due.
    checked: Option<Instant>,
    /// The inputs at the last successful check.
    facts: Option<Facts>,
    /// Number of Secret writes by the engine.
    writes: u64,
    /// Restored Secrets that have not been reported yet.
    restored: Vec<Problem>,
    /// Secrets that cannot be written because their names are taken.
    taken: BTreeMap<String, Problem>,
    /// The latest values for `NAME-connection`, even if that name is taken.
    connection: Option<SecretValues>,
}

/// Inputs that trigger a new check of the Secrets when they change.
#[derive(Debug, PartialEq)]
struct Facts {
    cluster: Arc<DesiredCluster>,
    versions: Vec<(String, Option<String>)>,
    writes: u64,
    accepted: Option<String>,
    has_ready_proxy: bool,
    claims: Vec<OwnerReference>,
}

/// The result of looking up a Secret by name.
enum Found {
    Nothing,
    Own(Secret),
    /// The Secret belongs to someone else, or is left over from a deleted cluster.
    Other(Secret),
}

/// The result of checking the Secrets that pods mount.
struct Checked {
    recovery: Found,
    /// The TLS state in effect.
    tls: Option<SecretValues>,
    /// Why the client or proxy password is missing. The operator can still manage the nodes without it.
    missing: Option<SecretError>,
}

impl OwnSecrets {
    pub fn new() -> Self {
        Self {
            watch: None,
            accepted: None,
            copies: BTreeMap::new(),
            checked: Some(Instant::now()),
            facts: None,
            writes: 0,
            restored: Vec::new(),
            taken: BTreeMap::new(),
            connection: None,
        }
    }

    /// Records a Secret that the engine has written.
    pub fn wrote(&mut self, name: &str, values: &SecretValues) {
        self.copies.insert(name.to_owned(), values.clone());
        self.writes += 1;
    }

    fn period(&self, facts: &Facts) -> Duration {
        let is_watched = |name: &String| facts.versions.iter().any(|(watched, _)| watched == name);
        let are_watched = !facts.versions.is_empty()
            && self.copies.keys().all(is_watched)
            && self.taken.is_empty()
            && facts.cluster.spec.password_secret().is_none();
        if are_watched { WATCHED_PERIOD } else { PERIOD }
    }

    /// Returns the warnings to report to users.
    pub fn advice(&mut self) -> Vec<Problem> {
        self.restored.drain(..).chain(self.taken.values().cloned()).collect()
    }
}

impl Found {
    fn values(&self) -> Option<SecretValues> {
        match self {
            Self::Own(secret) => Some(values_of(secret.clone())),
            Self::Nothing | Self::Other(_) => None,
        }
    }
}

impl KubernetesProvider {
    /// Ensures that the Secrets required by the engine exist. Returns false if the KvCluster is being
    /// deleted.
    pub(super) async fn prepare_secrets(&self, cluster: &DesiredCluster) -> Result<bool, Error> {
        lock(&self.secrets).checked = None;
        Ok(self.check_mounted(cluster).await?.is_some())
    }

    /// Reconciles all Secrets if a check is due.
    pub(super) async fn keep_secrets(&self, cluster: &Arc<DesiredCluster>, object: Object) {
        let facts = self.facts(cluster);
        let known = lock(&self.memory).passwords.clone();
        // A Secret that was not needed before must exist before pods mount it.
        let is_new = (cluster.spec.password_secret().is_none() && known.auth.is_none())
            || (cluster.proxy().is_some() && known.proxy.is_none());
        let is_due = {
            let secrets = lock(&self.secrets);
            secrets.checked.is_none_or(|at| at.elapsed() >= secrets.period(&facts))
                || secrets.facts.as_ref().is_some_and(|before| *before != facts)
        };
        if !is_new && !is_due {
            return;
        }
        lock(&self.secrets).checked = None;
        let what = digest(format!("{facts:?}").as_bytes());
        if self.attempt(object, what, async || self.check_all(&facts).await).await.is_some() {
            let mut secrets = lock(&self.secrets);
            (secrets.checked, secrets.facts) = (Some(Instant::now()), Some(facts));
        }
    }

    fn facts(&self, cluster: &Arc<DesiredCluster>) -> Facts {
        let key = key(cluster);
        let deployment = self.stores.deployments.get(&cluster.namespace, &names::proxy(&cluster.name));
        let ready = deployment.and_then(|deployment| deployment.status.as_ref()?.ready_replicas);
        let claims = recovery::claims(cluster, &self.stores.claims_of(&key));
        let secrets = lock(&self.secrets);
        let watched = secrets.watch.iter().flat_map(|watch| watch.of(&key));
        Facts {
            cluster: Arc::clone(cluster),
            versions: watched.map(|secret| (secret.name_any(), secret.resource_version())).collect(),
            writes: secrets.writes,
            accepted: secrets.accepted.clone(),
            has_ready_proxy: ready > Some(0),
            claims,
        }
    }

    async fn check_all(&self, facts: &Facts) -> Result<(), Error> {
        let cluster = &*facts.cluster;
        let Some(Checked { recovery, tls, missing }) = self.check_mounted(cluster).await? else {
            return Ok(());
        };
        let state = State::of_secret(tls.as_ref()).ok().flatten();
        let tls = tls.filter(|_| state.is_some());
        let name = names::recovery(&cluster.name);
        let before = recovery.values().or_else(|| self.copy(&name)).unwrap_or_default();
        let values = recovery::values(before, &lock(&self.memory).passwords, tls);
        let copied = self.write_own(cluster, &name, recovery, values, &facts.claims).await;
        self.write_connection(facts, state.as_ref()).await?;
        copied?;
        let name = ca_secret(&cluster.name);
        if state.is_some()
            && let Found::Nothing = self.find(cluster, &name).await?
            && let Some(values) = self.copy(&name)
        {
            self.write_own(cluster, &name, Found::Nothing, values, &[]).await?;
        }
        // Also adopt orphans that the current spec does not use, so that they are deleted with the cluster.
        let unused = [names::auth, names::proxy, state_secret, ca_secret].map(|name| name(&cluster.name));
        let watched = lock(&self.secrets).watch.as_ref().map(|watch| watch.of(&key(cluster)));
        for secret in watched.unwrap_or_default() {
            if unused.contains(&secret.name_any()) && self.may_adopt(cluster, &secret.metadata) {
                self.find(cluster, &secret.name_any()).await?;
            }
        }
        missing.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Restores or generates the Secrets that pods mount. Returns `None` if the KvCluster is being deleted.
    async fn check_mounted(&self, cluster: &DesiredCluster) -> Result<Option<Checked>, Error> {
        let (own, spec) = (&cluster.name, &cluster.spec);
        let recovery = self.find_generated(cluster, &names::recovery(own)).await?;
        let sets = self.stores.sets_of(&key(cluster));
        let mut copy = recovery.values().unwrap_or_default();
        if copy.is_empty() && sets.iter().any(|set| secrets::uses(set, &cluster.uid, &names::auth(own))) {
            let connection = self.find_generated(cluster, &names::connection(own)).await?.values();
            let password = connection.and_then(|mut values| values.remove(PASSWORD_KEY));
            copy.extend(password.map(|password| (recovery::AUTH.to_owned(), password)));
        }
        let copied = |key: &str| String::from_utf8(copy.get(key)?.clone()).ok();
        let mut passwords = lock(&self.memory).passwords.clone();
        let mut missing = None;
        for (is_used, name, key, copy_key, password) in [
            (
                spec.password_secret().is_none(),
                names::auth(own),
                PASSWORD_KEY,
                recovery::AUTH,
                &mut passwords.auth,
            ),
            (
                cluster.proxy().is_some(),
                names::proxy(own),
                PROXY_PASSWORD_KEY,
                recovery::PROXY,
                &mut passwords.proxy,
            ),
        ] {
            if !is_used {
                *password = None;
                continue;
            }
            match self
                .password(cluster, name, key, &sets, password.clone().or_else(|| copied(copy_key)))
                .await
            {
                Ok(Some(found)) => *password = Some(found),
                Ok(None) => return Ok(None),
                Err(Error::Secret(error @ (SecretError::Lost { .. } | SecretError::NoKey { .. }))) => {
                    missing = missing.or(Some(error));
                }
                Err(error) => return Err(error),
            }
        }
        let tls = self.tls_state(cluster, &sets, &copy).await?;
        let known = Some(passwords.control).filter(|known| !known.is_empty());
        let known = known.or_else(|| copied(recovery::CONTROL));
        // Only nodes that have started know this password, so generating a new one is safe if there are none.
        let nodes = view::inventory(&self.stores, &cluster.namespace, own, &[]).nodes;
        let has_started = nodes.iter().any(|node| node.presence != Presence::Starting);
        let users = if has_started { sets.as_slice() } else { &[] };
        let Some(control) = self.password(cluster, names::control(own), CONTROL_KEY, users, known).await?
        else {
            return Ok(None);
        };
        passwords.control = control;
        lock(&self.memory).passwords = passwords;
        Ok(Some(Checked { recovery, tls, missing }))
    }

    /// Returns the password in a Secret. A missing Secret is recreated with the `known` password, or with a
    /// new one if none of `sets` mounts it. Returns `None` if the KvCluster is being deleted.
    async fn password(
        &self,
        cluster: &DesiredCluster,
        name: String,
        key: &'static str,
        sets: &[Arc<StatefulSet>],
        known: Option<String>,
    ) -> Result<Option<String>, Error> {
        match self.find(cluster, &name).await? {
            Found::Own(secret) => Ok(Some(secrets::password_in(&secret, &name, key)?)),
            Found::Other(secret) => Err(foreign(cluster, "Secret", &name, secret.owner_references()).into()),
            Found::Nothing if !self.stands(cluster).await? => Ok(None),
            Found::Nothing => {
                let password =
                    secrets::ensure_one(&self.client, cluster, name.clone(), key, sets, known.as_deref())
                        .await?;
                self.metrics.wrote("Secret");
                if known.is_some() {
                    self.note_restored(cluster, &name).await;
                }
                Ok(Some(password))
            }
        }
    }

    /// Returns the contents of the TLS state Secret, restoring it if it is missing. If pods mount it, it is
    /// restored in full. Otherwise only the CA is restored, and the certificate and mode come from the spec.
    async fn tls_state(
        &self,
        cluster: &DesiredCluster,
        sets: &[Arc<StatefulSet>],
        recovery: &SecretValues,
    ) -> Result<Option<SecretValues>, Error> {
        let name = state_secret(&cluster.name);
        let is_mounted = cluster.has_tls || sets.iter().any(|set| secrets::uses(set, &cluster.uid, &name));
        // A previous cluster's CA must be in place before the engine needs one, even if TLS is only enabled
        // later.
        let inherits = sets.is_empty() && matches!(State::of_secret(Some(recovery)), Ok(Some(_)));
        if !is_mounted && !inherits && cluster.spec.tls.is_none() {
            return Ok(None);
        }
        let copy = self.copy(&name);
        match self.find(cluster, &name).await? {
            Found::Own(secret) => return Ok(Some(values_of(secret))),
            Found::Other(secret) => match foreign(cluster, "Secret", &name, secret.owner_references()) {
                left @ ApplyError::Leftover { .. } => return Err(left.into()),
                // The engine reports this conflict.
                _ => return Ok(None),
            },
            Found::Nothing => {}
        }
        let state =
            [copy.as_ref(), Some(recovery)].into_iter().find_map(|copy| State::of_secret(copy).ok()?);
        let values =
            state.and_then(|state| if is_mounted { Some(state.to_secret()) } else { state.only_ca() });
        if let Some(values) = &values
            && self.put(cluster, &name, None, values, &[]).await?
        {
            self.note_restored(cluster, &name).await;
        }
        Ok(values)
    }

    async fn write_connection(&self, facts: &Facts, tls: Option<&State>) -> Result<(), Error> {
        let cluster = &*facts.cluster;
        let is_first = cluster.spec.tls.is_some() && self.stores.sets_of(&key(cluster)).is_empty();
        if tls.is_none() && (cluster.has_tls || is_first) {
            // The certificates are about to be issued.
            return Ok(());
        }
        let password = match cluster.spec.password_secret() {
            Some(name) => {
                let values = secrets::read_values(&self.client, cluster, name).await?;
                values.and_then(|values| {
                    Some(kv_tls::binary_password(values.get(cluster.spec.password_key())?))
                })
            }
            None => lock(&self.memory).passwords.auth.clone().map(String::into_bytes),
        };
        let name = names::connection(&cluster.name);
        let found = self.find_generated(cluster, &name).await?;
        let before = self.copy(&name).or_else(|| found.values());
        let (accepted, has_ready_proxy) = (facts.accepted.as_deref(), facts.has_ready_proxy);
        let values =
            Connection { cluster, before: before.as_ref(), password, accepted, tls, has_ready_proxy }
                .values();
        let Some(values) = values else { return Ok(()) };
        lock(&self.secrets).connection = Some(values.clone());
        self.write_own(cluster, &name, found, values, &[]).await
    }

    /// The values for `NAME-connection`, once they are known.
    pub(crate) fn connection_values(&self) -> Option<SecretValues> {
        lock(&self.secrets).connection.clone()
    }

    /// Whether `NAME-connection` is this cluster's Secret. `None` until the operator has tried to write it.
    pub(crate) fn has_connection_secret(&self) -> Option<bool> {
        let name = names::connection(&self.desired().name);
        let secrets = lock(&self.secrets);
        if secrets.taken.contains_key(&name) { Some(false) } else { secrets.copies.get(&name).map(|_| true) }
    }

    /// Reads a Secret that pods mount, or `NAME-ca`. Keeps a copy of it, and adopts it if it is an orphan.
    async fn find(&self, cluster: &DesiredCluster, name: &str) -> Result<Found, Error> {
        let Some(secret) = self.get(cluster, name).await? else { return Ok(Found::Nothing) };
        let values = values_of(secret.clone());
        if self.may_adopt(cluster, &secret.metadata) {
            self.put(cluster, name, Some(secret.clone()), &values, &[]).await?;
        } else if !secrets::is_ours(&secret, cluster) {
            return Ok(Found::Other(secret));
        }
        lock(&self.secrets).copies.insert(name.to_owned(), values);
        Ok(Found::Own(secret))
    }

    /// Reads a Secret that the operator derives entirely from other Secrets.
    async fn find_generated(&self, cluster: &DesiredCluster, name: &str) -> Result<Found, Error> {
        let Some(secret) = self.get(cluster, name).await? else { return Ok(Found::Nothing) };
        let is_own = is_owned(cluster, &secret.metadata)
            || self.may_adopt(cluster, &secret.metadata)
            || (is_generated(&secret.metadata)
                && recovery::is_retained(&secret, &self.stores.claims_of(&key(cluster))));
        Ok(if is_own { Found::Own(secret) } else { Found::Other(secret) })
    }

    async fn get(&self, cluster: &DesiredCluster, name: &str) -> Result<Option<Secret>, ApplyError> {
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &cluster.namespace);
        api.get_opt(name).await.map_err(|source| failed("get", "Secret", name, source))
    }

    /// Whether a Secret can be adopted. Secrets that a user created or references in the spec never are.
    fn may_adopt(&self, cluster: &DesiredCluster, meta: &ObjectMeta) -> bool {
        is_generated(meta)
            && self.inheritance.is_orphan(cluster, meta)
            && meta.name.as_deref() != cluster.spec.password_secret()
    }

    fn copy(&self, name: &str) -> Option<SecretValues> {
        lock(&self.secrets).copies.get(name).cloned()
    }

    /// Writes `values` to a Secret owned by the KvCluster and `claims`. A Secret that belongs to someone else
    /// is left unchanged.
    async fn write_own(
        &self,
        cluster: &DesiredCluster,
        name: &str,
        found: Found,
        values: SecretValues,
        claims: &[OwnerReference],
    ) -> Result<(), Error> {
        let is_left = |secret: &Secret| {
            let former =
                |owner: &OwnerReference| is_former(cluster, owner) || owner.kind == "PersistentVolumeClaim";
            is_generated(&secret.metadata) && secret.owner_references().iter().any(former)
        };
        let live = match found {
            Found::Nothing => None,
            Found::Other(secret) if !is_left(&secret) => {
                let message = format!(
                    "Secret {name} does not belong to this cluster, so the operator cannot create its own \
                     Secret with this name; rename the existing one"
                );
                let mut secrets = lock(&self.secrets);
                secrets.taken.insert(name.to_owned(), Problem { reason: "SecretNameTaken".into(), message });
                secrets.copies.remove(name);
                return Ok(());
            }
            Found::Own(secret) | Found::Other(secret) => Some(secret),
        };
        lock(&self.secrets).taken.remove(name);
        let was_deleted = live.is_none() && self.copy(name).is_some();
        let is_right = live.as_ref().is_some_and(|live| {
            let others = live.owner_references().iter().filter(|owner| owner.uid != cluster.uid);
            is_owned(cluster, &live.metadata)
                && others.map(|owner| &owner.uid).eq(claims.iter().map(|claim| &claim.uid))
                && values_of(live.clone()) == values
        });
        if is_right || self.put(cluster, name, live, &values, claims).await? {
            lock(&self.secrets).copies.insert(name.to_owned(), values);
            if was_deleted {
                self.note_restored(cluster, name).await;
            }
        }
        Ok(())
    }

    /// Creates a Secret, or replaces `live`. Returns false if the KvCluster is being deleted or the write
    /// conflicts.
    async fn put(
        &self,
        cluster: &DesiredCluster,
        name: &str,
        live: Option<Secret>,
        values: &SecretValues,
        claims: &[OwnerReference],
    ) -> Result<bool, Error> {
        if !self.stands(cluster).await? {
            return Ok(false);
        }
        let own: ObjectMeta = serde_json::from_value(secrets::metadata(cluster, name))
            .map_err(|error| failed("build", "Secret", name, kube::Error::SerdeError(error)))?;
        let owners = own.owner_references.iter().flatten().chain(claims).cloned().collect();
        let exists = live.is_some();
        let mut secret = live.unwrap_or_else(|| Secret { metadata: own, ..Secret::default() });
        secret.metadata.owner_references = Some(owners);
        secret.data =
            Some(values.iter().map(|(key, value)| (key.clone(), ByteString(value.clone()))).collect());
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &cluster.namespace);
        let params = PostParams { field_manager: Some(names::MANAGER.into()), ..PostParams::default() };
        let written = if exists {
            api.replace(name, &params, &secret).await
        } else {
            api.create(&params, &secret).await
        };
        match written {
            Ok(_) => {
                self.metrics.wrote("Secret");
                Ok(true)
            }
            // The watch will report the concurrent change, which triggers another check.
            Err(kube::Error::Api(status)) if status.code == 409 || (exists && status.code == 404) => {
                Ok(false)
            }
            Err(source) => Err(failed("write", "Secret", name, source).into()),
        }
    }

    async fn note_restored(&self, cluster: &DesiredCluster, name: &str) {
        if self.stores.sets_of(&key(cluster)).is_empty() {
            let text = format!("Secret {name} was inherited from the previous cluster with this name");
            self.notify(cluster, "SecretInherited", text).await;
        } else {
            let message = format!("Secret {name} was deleted; the operator has restored it");
            lock(&self.secrets).restored.push(Problem { reason: "SecretRestored".into(), message });
        }
    }
}

fn key(cluster: &DesiredCluster) -> Key {
    (cluster.namespace.clone(), cluster.name.clone())
}

/// Whether an operator generated the Secret.
fn is_generated(meta: &ObjectMeta) -> bool {
    meta.labels
        .as_ref()
        .and_then(|labels| labels.get(names::MANAGED_BY))
        .is_some_and(|by| by == names::MANAGER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_reread_seldom_only_if_the_watch_shows_them_all() {
        let cases: [(&str, &[&str], Duration); 4] = [
            ("replicasPerShard: 1", &["shop-auth", "shop-control"], WATCHED_PERIOD),
            ("replicasPerShard: 1", &["shop-auth"], PERIOD),
            ("replicasPerShard: 1", &[], PERIOD),
            ("auth: {secretRef: {name: own}}", &["shop-auth", "shop-control"], PERIOD),
        ];
        let mut secrets = OwnSecrets::new();
        secrets.wrote("shop-auth", &SecretValues::new());
        secrets.wrote("shop-control", &SecretValues::new());
        for (spec, watched, period) in cases {
            let facts = Facts {
                cluster: Arc::new(crate::tests::shop(kv_api::testing::cluster(spec))),
                versions: watched.iter().map(|name| ((*name).to_owned(), None)).collect(),
                writes: 0,
                accepted: None,
                has_ready_proxy: false,
                claims: Vec::new(),
            };
            assert_eq!(secrets.period(&facts), period, "{spec}, {watched:?}");
        }
    }
}
