//! Restores a backup into a new cluster, in steps requested by the operator.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_archive::{Origin, Owner, RestoreOrder, RestoreReport, RestoreSettings, StoreSettings};
use kv_client::{Master, Nodes};
use kv_protocol::users::{DEFAULT, Table};
use kv_types::slot::{SLOT_COUNT, SlotSet};
use kv_wire::Command;
use ring::digest::{SHA256, digest};
use tokio::time::sleep;

use super::choose::{Optional, Outcome, find};
use super::files::Layout;
use super::find::{Found, Target};
use super::import::Import;
use super::preload::Preload;
use super::scratch::Scratch;
use super::source::{Content, Source};
use super::staging::Staging;
use super::{Input, Written, room};
use crate::archive::Archive;
use crate::budget::Budget;
use crate::error::{Error, Result};
use crate::state::{GRACE, State};
use crate::store::Store;
use crate::time::{now_ms, shown};

/// Initial and maximum retry delay.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// Poll interval while waiting for all shards to be bootstrapped.
const POLL: Duration = Duration::from_millis(50);

/// The restore step that the operator has requested.
#[derive(Clone, PartialEq, Eq)]
enum Step {
    Nothing,
    Find(Owner),
    Write(Origin, Box<RestoreOrder>),
}

impl Step {
    /// Returns the step for `order`. A restore request that does not cover all slots is ignored, since the operator may
    /// have just started and not know all shards yet.
    fn after(&self, order: Option<&RestoreOrder>) -> Self {
        let Some(order) = order else { return Self::Nothing };
        let Some(origin) = &order.origin else { return Self::Find(order.owner.clone()) };
        let all = order.shards.iter().fold(SlotSet::default(), SlotSet::union);
        let count: usize = order.shards.iter().map(SlotSet::len).sum();
        match all.len() == count && count == usize::from(SLOT_COUNT) {
            true => Self::Write(origin.clone(), Box::new(order.clone())),
            false => self.clone(),
        }
    }
}

/// Executes the operator's restore requests. Never returns.
pub(crate) async fn keep(state: Arc<State>, nodes: Arc<Nodes>, settings: RestoreSettings) {
    let (mut orders, mut step) = (state.orders.subscribe(), Step::Nothing);
    loop {
        let work = async {
            insist(&state, &nodes, &settings, &step).await;
            std::future::pending().await
        };
        let next = tokio::select! {
            () = work => return,
            changed = orders.wait_for(|orders| step.after(orders.restore.as_ref()) != step) => {
                let Ok(changed) = changed else { return };
                step.after(changed.restore.as_ref())
            }
        };
        step = next;
        state.source.send_replace(None);
    }
}

/// Runs `archiver` once a restore can no longer change the cluster's data. Archiving must not start earlier: it could record
/// the wrong data, or create a missing bucket and so make it look empty.
pub(crate) async fn when_decided(state: Arc<State>, nodes: Arc<Nodes>, archiver: impl Future<Output = ()>) {
    // A local cluster also resumes archiving while no operator is running.
    let serves = || nodes.map().is_some_and(|map| map.shards.iter().any(|config| config.source.is_none()));
    while state.settings.restore.is_some() && state.orders.borrow().identity.is_none() && !serves() {
        if state.is_stopping() {
            return;
        }
        sleep(POLL).await;
    }
    archiver.await;
}

pub(super) fn notify(state: &State, change: impl FnOnce(&mut RestoreReport)) {
    let is_optional = state.settings.restore.as_ref().is_some_and(|restore| restore.is_optional);
    let has_rdb_files = state.settings.restore.as_ref().is_some_and(|restore| !restore.rdb_files.is_empty());
    change(state.facts().report.restore.get_or_insert_with(|| RestoreReport {
        is_optional,
        has_rdb_files,
        ..Default::default()
    }));
}

async fn insist(state: &State, nodes: &Arc<Nodes>, settings: &RestoreSettings, step: &Step) {
    state.facts().report.restore = None;
    if *step == Step::Nothing {
        return;
    }
    // Only the first attempt preloads, because a node waits longer after each snapshot that is aborted.
    let (mut pause, mut start) = (PAUSES.0, Start::WhileReading);
    loop {
        let attempt = async {
            let stores = Stores::open(state, settings)?;
            let work = async {
                match step {
                    Step::Nothing => Ok(()),
                    Step::Find(owner) => look_up(state, &stores, settings, owner).await,
                    Step::Write(origin, order) if !settings.rdb_files.is_empty() => {
                        import(state, nodes, settings, &stores.named, origin, order).await
                    }
                    Step::Write(origin, order) => {
                        notify(state, |report| report.origin = Some(origin.clone()));
                        let archive = stores.archive(&origin.cluster).await?;
                        let found = Found::at(archive, origin.segment, origin.time_ms).await?;
                        write(state, nodes, settings, Input::Archive(found), start, origin, order).await
                    }
                }
            };
            tokio::select! {
                outcome = work => outcome,
                () = stores.report_trouble(state) => Ok(()),
            }
        };
        let outcome = attempt.await;
        let Err(error) = outcome else { return notify(state, |report| report.problem = None) };
        start = Start::WhenVerified;
        tracing::warn!("the restore failed and will be retried: {error}");
        let problem = error.problem();
        let has_stable_message = matches!(error, Error::NotRestorable(_) | Error::RdbFilesMissing(_));
        notify(state, |report| {
            // Keep the existing message while the reason is unchanged, to avoid needless status updates.
            report.problem.take_if(|known| known.reason != problem.reason || has_stable_message);
            report.problem.get_or_insert(problem);
        });
        sleep(pause).await;
        // Do not back off for lookups: they are cheap, and their failures are the kind that users fix.
        pause = if matches!(step, Step::Find(_)) { 2 * PAUSES.0 } else { (pause * 2).min(PAUSES.1) };
    }
}

/// The stores that a restore reads.
struct Stores {
    /// The store in `spec.restore`.
    named: Arc<Store>,
    /// The store with the cluster's own archives. It differs from `named` only for an optional restore.
    own: Arc<Store>,
}

impl Stores {
    fn open(state: &State, settings: &RestoreSettings) -> Result<Self> {
        let (named, own) = match state.settings.backup.as_ref().filter(|_| settings.is_optional) {
            Some(backup) if !is_same_place(&backup.store, &settings.store) => {
                (Store::open(&settings.store)?, Store::open(&backup.store)?)
            }
            backup => {
                let store = Store::open_with_keys_of(&settings.store, backup.map(|backup| &backup.store))?;
                (Arc::clone(&store), store)
            }
        };
        Ok(Self { named, own })
    }

    /// Returns the archive `NAME/UID` in the store that has it.
    async fn archive(&self, cluster: &str) -> Result<Archive> {
        let is_own = !Arc::ptr_eq(&self.own, &self.named) && !self.own.list(cluster).await?.0.is_empty();
        let store = Arc::clone(if is_own { &self.own } else { &self.named });
        Ok(Archive { store, cluster: cluster.to_owned() })
    }

    /// Reports requests that keep failing while the stores are still retrying them. Never returns.
    async fn report_trouble(&self, state: &State) {
        let mut is_reported = false;
        loop {
            sleep(PAUSES.0).await;
            let trouble = self.named.trouble().or_else(|| self.own.trouble());
            if trouble.is_some() != is_reported {
                is_reported = !is_reported;
                notify(state, |report| report.problem = trouble.map(|error| error.problem()));
            }
        }
    }
}

fn is_same_place(one: &StoreSettings, other: &StoreSettings) -> bool {
    (&one.url, &one.endpoint) == (&other.url, &other.endpoint)
}

async fn look_up(state: &State, stores: &Stores, settings: &RestoreSettings, owner: &Owner) -> Result<()> {
    if !settings.rdb_files.is_empty() {
        let origin = Import::find(&stores.named, settings).await?;
        notify(state, |report| report.origin = Some(origin));
        return Ok(());
    }
    let outcome = if settings.is_optional {
        let (own, named) = ((&stores.own, &*state.settings.cluster), (&stores.named, &*settings.cluster));
        Optional { own, owner, named }.find().await?
    } else {
        let target = Target::new(settings.backup.clone(), settings.time_ms);
        Outcome::Found(Box::new(find(&stores.named, &settings.cluster, &target).await?))
    };
    notify(state, |report| match outcome {
        Outcome::Found(found) => (report.origin, report.warnings) = (Some(found.origin()), found.warnings),
        Outcome::NoArchive(warnings) => (report.has_no_archive, report.warnings) = (true, warnings),
    });
    Ok(())
}

/// Restores RDB files. Files that cannot be imported are not downloaded again until one of them changes.
async fn import(
    state: &State,
    nodes: &Arc<Nodes>,
    settings: &RestoreSettings,
    store: &Arc<Store>,
    origin: &Origin,
    order: &RestoreOrder,
) -> Result<()> {
    notify(state, |report| report.origin = Some(origin.clone()));
    let import = Import::at(store, settings, origin).await;
    if matches!(import, Err(Error::RdbFileChanged(_))) {
        serve(state, settings, origin, order, Content::Unavailable);
    }
    let import = import?;
    let input = Input::RdbFiles(import.clone());
    let error = match write(state, nodes, settings, input, Start::WhenVerified, origin, order).await {
        Err(error @ (Error::RdbFileInvalid { .. } | Error::RdbFilesRejected(_))) => error,
        outcome => return outcome,
    };
    tracing::warn!("the restore is waiting for a change to the RDB files or to spec.restore: {error}");
    let mut pause = PAUSES.0;
    loop {
        notify(state, |report| report.problem = Some(error.problem()));
        sleep(pause).await;
        import.check_unchanged().await?;
        pause = (pause * 2).min(PAUSES.1);
    }
}

/// When the masters start to load their files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    WhileReading,
    WhenVerified,
}

async fn write(
    state: &State,
    nodes: &Arc<Nodes>,
    settings: &RestoreSettings,
    input: Input,
    start: Start,
    origin: &Origin,
    order: &RestoreOrder,
) -> Result<()> {
    tracing::info!(
        "restoring {} as of {} into {} shards",
        origin.cluster,
        shown(origin.time_ms),
        order.shards.len()
    );
    let folder =
        tempfile::tempdir_in(&state.settings.scratch).map_err(Error::file(&state.settings.scratch))?;
    let path = |index: usize| folder.path().join(format!("shard-{index}.rdb"));
    let shares: Vec<_> =
        order.shards.iter().enumerate().map(|(index, slots)| (path(index), slots.clone())).collect();
    let scratch = Scratch::new(folder.path(), Budget::of_container());
    let layout = Layout {
        shares,
        groups: order.groups.clone(),
        patterns: settings.keys.clone(),
        max_bytes: Some(scratch.staging_bytes),
        ..Layout::default()
    };
    let mut first_pass = layout.clone();
    let preload = Arc::new(Preload::new(Arc::clone(nodes), &mut first_pass));
    let offer = || serve(state, settings, origin, order, Content::Staged(Arc::clone(&preload)));
    match start {
        Start::WhileReading => offer(),
        Start::WhenVerified => withdraw(state),
    }
    let written =
        input.write(first_pass, &scratch, |now| notify(state, |report| report.progress = now)).await;
    let written = written.inspect_err(|_| withdraw(state))?;
    prepare_masters(state, nodes, &written).await;
    let (keys, counts, warnings) = (written.keys(), written.counts(), written.warnings.clone());
    tracing::info!("{keys} keys are ready to be loaded by the masters");
    preload.release(Staging::new(input, layout, written, scratch, folder));
    if state.source.borrow().is_none() {
        offer();
    }
    notify(state, |report| {
        (report.keys, report.counts, report.warnings) = (Some(keys), Some(counts), warnings)
    });
    Ok(())
}

/// Lets the masters replicate `content`.
fn serve(state: &State, settings: &RestoreSettings, origin: &Origin, order: &RestoreOrder, content: Content) {
    let replid = |slots: &SlotSet| {
        let mut data = serde_json::json!([state.settings.uid, origin, settings.keys, order.groups, slots]);
        if let Some(exclude) = &settings.exclude {
            data = serde_json::json!([data, exclude]);
        }
        let hash = digest(&SHA256, data.to_string().as_bytes());
        hash.as_ref().iter().take(20).map(|byte| format!("{byte:02x}")).collect()
    };
    let replids = order.shards.iter().map(replid).collect();
    state.source.send_replace(Some(Arc::new(Source { password: order.password.clone(), replids, content })));
}

/// Disconnects the masters, which discard what they have preloaded.
fn withdraw(state: &State) {
    state.source.send_if_modified(|source| source.take().is_some());
}

/// Waits until every shard has a master with enough memory for its file, then restores the ACL users. The
/// files are kept while waiting for memory to be added.
async fn prepare_masters(state: &State, nodes: &Nodes, written: &Written) {
    let mut since = None;
    loop {
        // The cluster status already explains why nodes are missing.
        if (0..).zip(&written.shares).any(|(shard, _)| nodes.config(shard).is_err()) {
            sleep(POLL).await;
            continue;
        }
        let prepared = async {
            room::check(nodes, &written.shares).await?;
            give_users(nodes, &written.users).await
        };
        let Err(error) = prepared.await else { return };
        let may_pass = matches!(error, Error::Node { .. });
        since = may_pass.then(|| since.unwrap_or_else(Instant::now));
        if since.is_none_or(|since| since.elapsed() >= GRACE) {
            withdraw(state);
            notify(state, |report| report.problem = Some(error.problem()));
        }
        sleep(PAUSES.0).await;
    }
}

/// Restores the ACL users that clients had created on each master, skipping names that already exist. The
/// operator then distributes them to all nodes.
async fn give_users(nodes: &Nodes, old: &Table) -> Result<()> {
    let of_spec = old.given_since(&Table::default());
    let users: Vec<_> =
        old.rules().filter(|(name, _)| *name != DEFAULT && of_spec.rules_of(name).is_none()).collect();
    if users.is_empty() {
        return Ok(());
    }
    let map = nodes.map().ok_or_else(|| Error::Node {
        node: "the cluster".to_owned(),
        why: "no master is reachable".to_owned(),
    })?;
    let now = now_ms();
    for config in &map.shards {
        let mut master = Master::new(config.shard);
        let mut table: Table = master.query(nodes, &Command::new("KV USERS")).await?;
        for (name, rules) in &users {
            if table.rules_of(name).is_none() {
                let made = table.change(name, Some((*rules).to_owned()), now);
                made.map_err(|error| {
                    Error::Settings(format!("the user {name} cannot be restored: {error}"))
                })?;
            }
        }
        let json = serde_json::to_vec(&table).unwrap_or_default();
        master.call(nodes, Command::new("KV USERS").bytes(&json), |_, _| Ok(())).await?;
    }
    Ok(())
}
