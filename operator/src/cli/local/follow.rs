//! Passes on changes of the folder's KvCluster to the engine and the provider of a running `up`.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use kv_core::plan::Problem;
use kv_core::spec::ClusterSpec;
use tokio::sync::watch;
use tokio::time::interval;

use super::Failure;
use super::output::LocalPublisher;
use crate::crd::{self, Access, KvCluster, KvClusterSpec, Retention};
use crate::engine::{Event, PASSWORD, Publisher, Wanted};
use crate::force::Force;
use crate::provider::local::launch::{Launch, RESTARTED};
use crate::provider::local::layout::Layout;
use crate::provider::local::{LocalProvider, admit, lifecycle, proxy};
use crate::provider::proxy::ProxySettings;
use crate::tls::WantedTls;
use crate::wish::wishes;

/// How often to check the KvCluster for changes.
const PERIOD: Duration = Duration::from_millis(200);

/// The parts of a running `up` that need to know of changes.
pub struct Follower<'a> {
    /// The cluster's folder.
    pub layout: &'a Layout,
    /// Receives the KvCluster.
    pub applied: &'a watch::Sender<KvCluster>,
    /// Receives the spec for the engine.
    pub wanted: &'a watch::Sender<Wanted>,
    /// The provider, which starts nodes.
    pub provider: &'a LocalProvider,
    /// Reports problems to the user.
    pub teller: &'a LocalPublisher,
}

/// Differs between versions of a file.
type Stamp = Option<(SystemTime, u64)>;

fn stamp(file: &Path) -> Stamp {
    let meta = std::fs::metadata(file).ok()?;
    Some((meta.modified().ok()?, meta.ino()))
}

impl Follower<'_> {
    /// Passes on each change, forever. A KvCluster that is not valid is reported once, and the last valid one stays in
    /// force.
    pub async fn run(&self) {
        // Not the present version: it may have been applied after `up` read the file.
        let mut last = None;
        let mut ticks = interval(PERIOD);
        loop {
            ticks.tick().await;
            let now = Some(self.stamps());
            if now == last {
                continue;
            }
            match self.take().await {
                // A file that was just written again can be removed again before the next look.
                Ok(()) => last = now.filter(|(file, _)| file.is_some()),
                Err(error) => self.refuse(error.to_string()).await,
            }
        }
    }

    /// The versions of the KvCluster and of its passwords.
    fn stamps(&self) -> (Stamp, String) {
        (stamp(&self.layout.cluster()), secrets(self.layout, &self.wanted.borrow().access))
    }

    /// Reports why the KvCluster is refused, unless the user knows.
    async fn refuse(&self, message: String) {
        let problem = Problem { reason: "InvalidSpec".to_owned(), message: message.clone() };
        let news = self.wanted.send_if_modified(|wanted| {
            let news = wanted.problems != [problem.clone()];
            wanted.problems = vec![problem];
            news
        });
        if news {
            self.tell(true, "InvalidSpec", message).await;
        }
    }

    async fn take(&self) -> Result<(), Failure> {
        let Some((cluster, _)) = admit::load(self.layout)? else {
            let applied = self.applied.borrow().clone();
            if admit::restore(self.layout, &applied)? {
                let path = self.layout.cluster().display().to_string();
                let message =
                    format!("{path} was removed, and is written again; `kv-operator local down` stops");
                self.tell(true, "Restored", message).await;
            }
            return Ok(());
        };
        let before = self.provider.launch();
        let (kept, spec) = in_force(self.layout, &cluster, &self.applied.borrow().spec)?;
        let launch = launch(self.layout, &kept, &spec, before.program.clone())?;
        let launch = Launch { tls_file: before.tls_file.clone(), ..launch };
        let wanted = wanted(self.layout, &kept, &spec, &launch)?;
        self.provider.see(&kept);
        if cluster == *self.applied.borrow() && wanted == *self.wanted.borrow() {
            return Ok(());
        }
        let generation = cluster.metadata.generation.unwrap_or_default();
        if self.applied.borrow().metadata.generation != Some(generation) {
            self.tell(false, "SpecChanged", format!("carries out generation {generation}")).await;
        }
        if launch.template() != before.template() {
            let (new, old) = (launch.fixed(), before.fixed());
            let differ = new
                .iter()
                .filter(|one| !old.contains(one))
                .chain(old.iter().filter(|one| !new.contains(one)));
            let names: BTreeSet<_> = differ.map(|(name, _)| name.as_str()).collect();
            let names: Vec<_> = names.into_iter().collect();
            let why = if names.is_empty() {
                "as asked for".to_owned()
            } else {
                format!("for {}", names.join(", "))
            };
            let message = format!("nodes are to be started anew {why}, one at a time in each shard");
            self.tell(false, "Restarting", message).await;
        }
        self.provider.change(launch, retains(&kept));
        self.applied.send_replace(cluster.clone());
        self.wanted.send_replace(wanted);
        Ok(())
    }

    async fn tell(&self, warning: bool, reason: &str, message: String) {
        self.teller
            .event(Event { shard: None, warning, reason: reason.to_owned(), message, receipt: None })
            .await;
    }
}

/// The cluster as it is kept, and its spec for the planner. If a pause begins now, it goes on with the spec `before`.
/// Fails if the folder cannot be used, or holds no valid spec for the pause.
pub(super) fn in_force(
    layout: &Layout,
    cluster: &KvCluster,
    before: &KvClusterSpec,
) -> Result<super::Admitted, Failure> {
    let kept = lifecycle::in_force(layout, cluster, before)?;
    let spec = kept.to_core().map_err(|fields| crd::describe(&fields))?;
    Ok((kept, spec))
}

/// The settings that nodes are started with, apart from TLS, which the provider keeps.
///
/// # Errors
/// If the password that the spec names does not exist.
pub fn launch(
    layout: &Layout,
    cluster: &KvCluster,
    spec: &ClusterSpec,
    program: PathBuf,
) -> Result<Launch, Failure> {
    Ok(Launch {
        program,
        uid: cluster.metadata.uid.clone().unwrap_or_default(),
        durable: spec.durable,
        config: spec.config.clone(),
        password_file: password_file(layout, cluster)?,
        awaits_users: cluster.spec.restricts_default(),
        tls_file: None,
        bind: layout.load_settings()?.and_then(|settings| settings.bind),
        restarted: cluster.metadata.annotations.as_ref().and_then(|all| all.get(RESTARTED)).cloned(),
        proxy: cluster.spec.local_proxy().map(|proxy| ProxySettings::of(&cluster.spec, &proxy)),
    })
}

/// The file with the password of the default user, if the cluster has one.
/// Fails if the file does not exist.
pub(crate) fn password_file(layout: &Layout, cluster: &KvCluster) -> Result<Option<PathBuf>, Failure> {
    let Some(name) = cluster.spec.password_secret() else { return Ok(None) };
    let path = layout.secret(name, "password");
    if path.is_file() {
        return Ok(Some(path));
    }
    let text = format!(
        "spec.auth.secretRef.name: without Kubernetes the password of the default user is read from {}; put it there",
        path.display()
    );
    Err(text.into())
}

/// The password of the default user; empty if there is none.
fn password(launch: &Launch) -> Result<String, Failure> {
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

/// Whether the folder of a removed node stays.
pub fn retains(cluster: &KvCluster) -> bool {
    cluster.volume().is_some_and(|volume| volume.retention == Retention::Retain)
}

/// The versions of the files with the passwords of these users, as a text.
fn secrets(layout: &Layout, access: &Access) -> String {
    let places = access.users.iter().flat_map(|user| &user.passwords);
    let stamps: Vec<_> = places.map(|place| stamp(&layout.secret(&place.secret, &place.key))).collect();
    format!("{stamps:?}")
}

/// What the engine is to bring about. It includes the password as a directive for running nodes of older releases, which have no
/// table of users, and read the password file only when they start.
/// Fails if the password cannot be read.
pub(crate) fn wanted(
    layout: &Layout,
    cluster: &KvCluster,
    spec: &ClusterSpec,
    launch: &Launch,
) -> Result<Wanted, Failure> {
    let mut spec = spec.clone();
    spec.config.insert(PASSWORD.to_owned(), password(launch)?);
    let mut access = cluster.access(None);
    if launch.proxy.is_some() {
        access.admit_proxies(proxy::SECRET.to_owned());
    }
    access.secrets = secrets(layout, &access);
    Ok(Wanted {
        spec,
        access,
        tls: WantedTls::of(cluster),
        generation: cluster.metadata.generation.unwrap_or_default(),
        problems: Vec::new(),
        wishes: wishes(&cluster.metadata),
        force: Force::of(cluster),
    })
}
