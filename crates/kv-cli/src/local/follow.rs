//! Watches the stored KvCluster and forwards changes to the engine and provider of a running `up`.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use kv_api::annotations::force::Force;
use kv_api::annotations::switchover_request::pending;
use kv_api::archiving::Archiving;
use kv_api::lifecycle::Lifecycle;
use kv_api::{Access, KvCluster, KvClusterSpec, Retention};
use kv_engine::certificates::DesiredTls;
use kv_engine::provider::proxy::ProxySettings;
use kv_engine::{DesiredState, Event, PASSWORD, StatusSink};
use kv_local::launch::{LaunchConfig, RESTARTED};
use kv_local::layout::Layout;
use kv_local::{LocalProvider, admit, lifecycle, proxy};
use kv_plan::Problem;
use kv_plan::spec::PlannerSpec;
use tokio::sync::watch;
use tokio::time::interval;

use super::Failure;
use super::output::LocalPublisher;

/// How often to check the KvCluster for changes.
const PERIOD: Duration = Duration::from_millis(25);

/// How long to wait before a rejected KvCluster is read again.
const RETRY: Duration = Duration::from_millis(200);

/// The components of a running `up` that must be notified of changes.
pub struct Follower<'a> {
    /// The cluster directory.
    pub layout: &'a Layout,
    /// Receives the KvCluster.
    pub applied: &'a watch::Sender<KvCluster>,
    /// Receives the spec for the engine.
    pub wanted: &'a watch::Sender<DesiredState>,
    /// The provider, which starts nodes.
    pub provider: &'a LocalProvider,
    /// Reports problems to the user.
    pub events: &'a LocalPublisher,
}

/// Identifies a version of a file by its modification time and inode.
type Stamp = Option<(SystemTime, u64)>;

fn stamp(file: &Path) -> Stamp {
    let meta = std::fs::metadata(file).ok()?;
    Some((meta.modified().ok()?, meta.ino()))
}

impl Follower<'_> {
    /// Forwards changes indefinitely. An invalid KvCluster is reported once, and the last valid one stays in
    /// effect.
    pub async fn run(&self) {
        // Do not start from the file's current version: it may have been applied after `up` read the file.
        let mut last = None;
        let mut ticks = interval(PERIOD);
        loop {
            ticks.tick().await;
            let now = Some(self.stamps());
            if now == last {
                continue;
            }
            match self.take().await {
                // Never remember the file as missing: it was just restored, and may be removed again before
                // the next poll.
                Ok(()) => last = now.filter(|(file, _)| file.is_some()),
                Err(error) => {
                    self.refuse(error.to_string()).await;
                    ticks.reset_after(RETRY);
                }
            }
        }
    }

    /// Returns the versions of the KvCluster file and the password files.
    fn stamps(&self) -> (Stamp, String) {
        (stamp(&self.layout.cluster()), secrets(self.layout, &self.wanted.borrow().access))
    }

    /// Reports why the KvCluster was rejected, unless that has already been reported.
    async fn refuse(&self, message: String) {
        let problem = Problem { reason: "InvalidSpec".to_owned(), message: message.clone() };
        let news = self.wanted.send_if_modified(|wanted| {
            let news = wanted.problems != [problem.clone()];
            wanted.problems = vec![problem];
            news
        });
        if news {
            self.notify(true, "InvalidSpec", message).await;
        }
    }

    async fn take(&self) -> Result<(), Failure> {
        let Some((cluster, _)) = admit::load_cluster(self.layout)? else {
            let applied = self.applied.borrow().clone();
            if admit::restore_manifest(self.layout, &applied)? {
                let path = self.layout.cluster().display().to_string();
                let message = format!(
                    "{path} was removed and has been restored; use `kv-operator local down` to stop \
                         the cluster"
                );
                self.notify(true, "Restored", message).await;
            }
            return Ok(());
        };
        let before = self.provider.launch_config();
        let (kept, spec) = in_force(self.layout, &cluster, &self.applied.borrow().spec)?;
        let launch = launch(self.layout, &kept, &spec, before.program.clone())?;
        let launch = LaunchConfig { tls_file: before.tls_file.clone(), ..launch };
        let wanted = wanted(self.layout, &kept, &spec, &launch)?;
        self.provider.see(&kept);
        if cluster == *self.applied.borrow() && wanted == *self.wanted.borrow() {
            return Ok(());
        }
        let generation = cluster.metadata.generation.unwrap_or_default();
        if self.applied.borrow().metadata.generation != Some(generation) {
            self.notify(false, "SpecChanged", format!("applying generation {generation}")).await;
        }
        if launch.template() != before.template() {
            let (new, old) = (launch.fixed(), before.fixed());
            let differ = new
                .iter()
                .filter(|one| !old.contains(one))
                .chain(old.iter().filter(|one| !new.contains(one)));
            let names: BTreeSet<_> = differ.map(|(name, _)| name.as_str()).collect();
            let names: Vec<_> = names.into_iter().collect();
            let why = if launch.durable != before.durable {
                "to change their storage".to_owned()
            } else if names.is_empty() {
                "as requested".to_owned()
            } else {
                format!("to apply {}", names.join(", "))
            };
            let message = format!("nodes will be restarted {why}, one at a time in each shard");
            self.notify(false, "Restarting", message).await;
        }
        self.provider.reconfigure(launch, retains(&kept));
        self.applied.send_replace(cluster.clone());
        self.wanted.send_replace(wanted);
        Ok(())
    }

    async fn notify(&self, warning: bool, reason: &str, message: String) {
        self.events
            .event(Event { shard: None, warning, reason: reason.to_owned(), message, receipt: None })
            .await;
    }
}

/// Returns the effective KvCluster and its spec for the planner. A cluster that is being paused now keeps the
/// spec `before`. Fails if the directory is unusable or holds no valid spec for the paused cluster.
pub(super) fn in_force(
    layout: &Layout,
    cluster: &KvCluster,
    before: &KvClusterSpec,
) -> Result<super::Admitted, Failure> {
    let kept = lifecycle::in_force(layout, cluster, before)?;
    let spec = kept.validate().map_err(|fields| kv_api::describe(&fields))?;
    Ok((kept, spec))
}

/// Returns the settings for starting nodes, except for TLS, which the provider manages.
///
/// # Errors
/// Fails if the password referenced by the spec does not exist.
pub fn launch(
    layout: &Layout,
    cluster: &KvCluster,
    spec: &PlannerSpec,
    program: PathBuf,
) -> Result<LaunchConfig, Failure> {
    launch_with(layout, cluster, spec, program, password_file(layout, cluster)?)
}

/// Like [`launch`], with a password file that may not exist yet.
pub(super) fn launch_with(
    layout: &Layout,
    cluster: &KvCluster,
    spec: &PlannerSpec,
    program: PathBuf,
    password_file: Option<PathBuf>,
) -> Result<LaunchConfig, Failure> {
    Ok(LaunchConfig {
        program,
        uid: cluster.metadata.uid.clone().unwrap_or_default(),
        durable: spec.durable,
        config: spec.config.clone(),
        lifecycle: Lifecycle::of(cluster),
        archiving: Archiving::of(cluster),
        password_file,
        awaits_users: cluster.spec.restricts_default(),
        tls_file: None,
        bind: layout.load_settings()?.and_then(|settings| settings.bind),
        restarted: cluster.metadata.annotations.as_ref().and_then(|all| all.get(RESTARTED)).cloned(),
        proxy: cluster.spec.local_proxy().map(|proxy| ProxySettings::from_spec(&cluster.spec, &proxy)),
    })
}

/// Returns the default user's password file, if the cluster uses a password. Fails if the file does not
/// exist.
pub(crate) fn password_file(layout: &Layout, cluster: &KvCluster) -> Result<Option<PathBuf>, Failure> {
    let Some(name) = cluster.spec.password_secret() else { return Ok(None) };
    let path = layout.secret(name, cluster.spec.password_key());
    if path.is_file() {
        return Ok(Some(path));
    }
    let text = format!(
        "spec.auth.secretRef.name: in local mode, the default user's password is read from {}; create \
         that file",
        path.display()
    );
    Err(text.into())
}

/// The password of the default user; empty if there is none.
fn password(launch: &LaunchConfig) -> Result<String, Failure> {
    let Some(path) = &launch.password_file else { return Ok(String::new()) };
    let shown = path.display();
    let password = std::fs::read(path).and_then(|file| kv_tls::password(&file));
    match password.map_err(|error| format!("cannot read {shown}: {error}"))? {
        password if password.is_empty() => {
            Err(format!("{shown} is empty: put the password of the default user there").into())
        }
        password => Ok(password),
    }
}

/// Whether the directory of a removed node is retained.
pub fn retains(cluster: &KvCluster) -> bool {
    cluster.volume().is_some_and(|volume| volume.retention == Retention::Retain)
}

/// Returns a fingerprint of the versions of these users' password files.
fn secrets(layout: &Layout, access: &Access) -> String {
    let places = access.users.iter().flat_map(|user| &user.passwords);
    let stamps: Vec<_> = places.map(|place| stamp(&layout.secret(&place.secret, &place.key))).collect();
    format!("{stamps:?}")
}

/// Builds the desired state for the engine. It includes the password as a directive, because nodes from older
/// releases have no user table and only read the password file at startup. Fails if the password cannot be
/// read.
pub(crate) fn wanted(
    layout: &Layout,
    cluster: &KvCluster,
    spec: &PlannerSpec,
    launch: &LaunchConfig,
) -> Result<DesiredState, Failure> {
    let mut spec = spec.clone();
    spec.config.insert(PASSWORD.to_owned(), password(launch)?);
    let mut access = cluster.access(None);
    if launch.proxy.is_some() {
        access.admit_proxies(proxy::SECRET.to_owned());
    }
    access.secrets = secrets(layout, &access);
    Ok(DesiredState {
        spec,
        lifecycle: Lifecycle::of(cluster),
        archiving: Archiving::of(cluster),
        access,
        tls: DesiredTls::of(cluster),
        generation: cluster.metadata.generation.unwrap_or_default(),
        problems: Vec::new(),
        switchover_requests: pending(&cluster.metadata),
        force: Force::requested_by(cluster),
        sizing: cluster.spec.sizing.clone(),
        risks: cluster.risks(),
    })
}
