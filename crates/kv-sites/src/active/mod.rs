//! The cross-site replicator in active-active mode. It pulls writes from all peer sites, whose own
//! replicators pull from this site. The requests are defined in [`kv_crdt::protocol`].
//!
//! One task polls the local masters and tells them how far this site has caught up with its peers. Each peer
//! has its own task, so an unreachable site does not delay the others. That task checks compatibility,
//! imports users and function libraries, and runs one follower per peer shard.
//!
//! | module | contents |
//! |---|---|
//! | `follow`, `route` | turning a shard's stream into batches of updates for the local shards |
//! | `relay` | which writes a peer omits from its stream |
//! | `merge`, `chunked`, `order`, `backoff` | repairing lagging slots from copies, preferring sites that do not evict; retrying failed slots |
//! | `checks` | compatibility checks and replication progress |

mod backoff;
mod checks;
mod chunked;
mod follow;
mod merge;
mod order;
mod relay;
mod route;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_client::Nodes;
use kv_crdt::protocol::{self, Heard, State};
use kv_data::rdb::payload::dump_libraries;
use kv_protocol::sites::{PeerObservations, PeerReport, SiteReport};
use kv_wire::Command;
use tokio::sync::watch;
use tokio::time::sleep;

use self::checks::{Libraries, Progress};
use self::order::Preferred;
use crate::error::{Error, Result};
use crate::local::{LocalMaster, json};
use crate::masters::{Followers, LocalMasters, PeerMasters, is_whole};
use crate::problems::{Component, Problems};
use crate::{Link, Reports, lock, unix_ms};

/// Poll intervals for the local masters and for a peer's masters.
const PERIODS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_millis(500));

/// How often to send replication progress to the local masters.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// How long to report a resync that needed purged tombstones, in milliseconds.
const UNCERTAIN_MERGE_REPORT_MS: u64 = 24 * 3600 * 1000;

/// The progress of each shard of a peer site.
type SiteProgress = Arc<Mutex<BTreeMap<u16, Progress>>>;

/// A peer site, and the state that its tasks share with the local site's task.
struct Source {
    link: Arc<Link>,
    /// The latest state of each local master that replied.
    own: watch::Receiver<Arc<[State]>>,
    progress: SiteProgress,
    /// The progress of the other peers.
    third_sites: Vec<SiteProgress>,
    /// Whether the peer's masters last reported that they have no keys.
    is_empty: AtomicBool,
    /// Whether some of the peer's masters have keys to convert. The others are not replicated meanwhile, because a
    /// conversion starts only while this site is empty.
    awaits_conversion: AtomicBool,
    /// The local masters' terms when they last received the libraries that they need from this peer.
    offered: Mutex<BTreeMap<u16, String>>,
    /// Each peer shard's last answer to `SITESYNC UPGRADED`.
    upgraded: Mutex<BTreeMap<u16, bool>>,
    /// Whether any of the peer's masters last reported that it may evict keys.
    may_evict: AtomicBool,
    /// The sites whose copies are preferred if this peer may evict.
    preferred: Mutex<Vec<Preferred>>,
    /// Held while a large copy from any site is decompressed and merged.
    unpacking: Arc<tokio::sync::Mutex<()>>,
    chunked: Arc<Mutex<chunked::Registry>>,
}

impl Source {
    fn own(&self) -> Arc<[State]> {
        Arc::clone(&self.own.borrow())
    }

    /// Whether all of the peer's masters are upgraded, if that is known.
    fn is_upgraded(&self) -> Option<bool> {
        let shards = Some(self.link.peer.shards()).filter(|shards| !shards.is_empty())?;
        let answers = lock(&self.upgraded);
        checks::are_upgraded(shards.iter().map(|shard| answers.get(shard).copied()))
    }

    fn name(&self) -> &String {
        &self.link.peer.settings.name
    }
}

/// Builds a command that the master rejects if its term differs from the one in `state`.
fn command(master: &LocalMaster, word: &str, state: &State) -> Command {
    let mut command = master.command(word);
    command.arg(&state.term);
    command
}

/// Runs the replicator forever.
pub(super) async fn run(nodes: Arc<Nodes>, links: Vec<Arc<Link>>, reports: Reports) {
    let (publish, unpacking, chunked) = (watch::Sender::default(), Arc::default(), Arc::default());
    let all: Vec<SiteProgress> = links.iter().map(|_| Arc::default()).collect();
    let source = |(link, progress): (_, &SiteProgress)| {
        let (is_empty, awaits_conversion, offered, upgraded, may_evict, preferred) = Default::default();
        Arc::new(Source {
            link,
            own: publish.subscribe(),
            progress: Arc::clone(progress),
            third_sites: all.iter().filter(|other| !Arc::ptr_eq(other, progress)).cloned().collect(),
            is_empty,
            awaits_conversion,
            offered,
            upgraded,
            may_evict,
            preferred,
            unpacking: Arc::clone(&unpacking),
            chunked: Arc::clone(&chunked),
        })
    };
    let sources: Vec<_> = links.into_iter().zip(&all).map(source).collect();
    let reading =
        sources.iter().map(async |source| tokio::join!(read(source), source.link.peer.follow_masters()));
    tokio::join!(poll_local(&reports, LocalMasters::new(nodes), &publish, &sources), join_all(reading));
}

/// Polls the local masters, sends them the replication progress, and updates the report.
async fn poll_local(
    reports: &Reports,
    mut masters: LocalMasters,
    publish: &watch::Sender<Arc<[State]>>,
    sources: &[Arc<Source>],
) {
    let (problems, mut sent_at) = (Problems::default(), Instant::now());
    // The newest point reached for each peer. Lag is measured from there.
    let mut newest = BTreeMap::new();
    let (mut is_lossless, mut uncertain_merge_ms) = (false, None);
    loop {
        let own: Arc<[State]> = masters.query(&problems).await.into();
        publish.send_replace(Arc::clone(&own));
        if is_whole(&own) {
            let are_peers_empty = sources.iter().all(|source| source.is_empty.load(Relaxed));
            problems
                .note(Component::Sites, convert(&mut masters, &own, are_peers_empty).await.err().as_ref());
        }
        let (mut peers, mut heard) = (BTreeMap::new(), Heard::default());
        for source in sources {
            let (name, progress) = (source.name(), lock(&source.progress));
            let now = checks::reached(&own, progress.values())
                .filter(|_| checks::were_offered(&own, &lock(&source.offered)));
            newest.extend(now.map(|now| (name, now.requested_at)));
            heard.sites.extend(now.map(|now| (name.clone(), now.now_ms)));
            let report = PeerReport {
                lag_ms: newest
                    .get(name)
                    .map(|requested_at: &Instant| requested_at.elapsed().as_millis() as u64),
                slots_to_copy: progress.values().map(|one| one.behind).sum(),
                problem: source.link.problems.first(),
            };
            peers.insert(name.clone(), report);
        }
        for source in sources {
            let others = sources
                .iter()
                .filter(|other| other.name() != source.name() && !other.may_evict.load(Relaxed));
            let describe = |other: &Arc<Source>| Preferred {
                reached: newest.get(other.name()).copied(),
                fails: other.link.problems.first().is_some(),
            };
            *lock(&source.preferred) = others.map(describe).collect();
        }
        // Notify waiting masters immediately, so that a site reported as in sync accepts all writes.
        let is_awaited = heard.sites.len() == sources.len() && own.iter().any(|master| master.awaits_peers);
        if is_awaited || sent_at.elapsed() >= PROGRESS_INTERVAL {
            sent_at = Instant::now();
            let are_upgraded = checks::are_upgraded(sources.iter().map(|source| source.is_upgraded()));
            let all_evict = sources.iter().all(|source| source.may_evict.load(Relaxed));
            let clocks =
                sources.iter().map(|source| unix_ms().saturating_add_signed(source.link.clock_skew().1));
            let progress =
                protocol::Progress { heard, are_upgraded, all_evict, earliest_clock_ms: clocks.min() };
            let replies = send_progress(&mut masters, &own, &progress).await;
            uncertain_merge_ms = replies.iter().flatten().copied().fold(uncertain_merge_ms, Option::max);
            problems.note(Component::Orders, replies.iter().find_map(|reply| reply.as_ref().err()));
        }
        let conflicts = Some(own.iter().map(|master| master.conflicts).sum());
        let report = SiteReport { problem: problems.first(), peers, conflicts, ..SiteReport::default() };
        let clock_skew_ms = sources.iter().map(|source| source.link.clock_skew()).collect();
        if is_whole(&own) {
            is_lossless = own.iter().all(|master| !master.may_evict);
        }
        let evicting = sources.iter().filter(|source| is_lossless && source.may_evict.load(Relaxed));
        let evicting = evicting.map(|source| source.name().clone()).collect();
        uncertain_merge_ms = uncertain_merge_ms
            .filter(|&time_ms| unix_ms().saturating_sub(time_ms) < UNCERTAIN_MERGE_REPORT_MS);
        let observations =
            PeerObservations { clock_skew_ms, evicting, uncertain_merge_ms, ..PeerObservations::default() };
        reports.send_replace(Some((report, observations)));
        sleep(PERIODS.0).await;
    }
}

/// Asks the masters that have keys from an ordinary cluster to convert them. Fails until all have done so.
async fn convert(masters: &mut LocalMasters, own: &[State], are_peers_empty: bool) -> Result<()> {
    let mut outcome = Ok(());
    for state in own.iter().filter(|state| !state.is_active && !state.status.slots.is_empty()) {
        let master = masters.of(state.status.shard);
        let mut command = master.command("CONVERT");
        command.arg(are_peers_empty);
        let answer = match master.offer(&command, 0, |link, reply| link.parse(reply.value().bytes())).await {
            Ok(problem) => Option::map_or(problem, Ok(()), |problem| Err(Error::Sites(problem))),
            Err(error) if merge::is_unsupported(&error) => checks::check_active(own).map_err(Error::from),
            Err(error) => Err(error),
        };
        outcome = outcome.and(answer);
    }
    outcome
}

/// Sends the replication progress. Each master replies with the time of its last merge that needed purged tombstones.
async fn send_progress(
    masters: &mut LocalMasters,
    own: &[State],
    heard: &protocol::Progress,
) -> Vec<Result<Option<u64>>> {
    let sending = masters.all.iter_mut().filter_map(|(shard, master)| {
        let mut command =
            command(master, "HEARD", own.iter().find(|one| one.status.shard == *shard && one.is_active)?);
        command.bytes(&json(heard));
        // Release 0.2.0 replies with `OK`, which is not JSON.
        Some(async move {
            master.offer(&command, 0, |_, reply| Ok(serde_json::from_slice(reply.value().bytes()).ok())).await
        })
    });
    join_all(sending).await
}

/// Polls a peer site, manages its followers, and imports its users and libraries.
async fn read(source: &Arc<Source>) {
    let (link, mut followers, mut libraries) = (&source.link, Followers::default(), Libraries::default());
    let (mut masters, mut theirs) =
        (LocalMasters::new(Arc::clone(&link.nodes)), PeerMasters::new(Arc::clone(link)));
    loop {
        let peer: Vec<State> = theirs.query().await;
        if !peer.is_empty() {
            source.may_evict.store(peer.iter().any(|master| master.may_evict), Relaxed);
        }
        let has_unconverted = checks::check_active(&peer).is_err();
        if has_unconverted || is_whole(&peer) {
            source.awaits_conversion.store(has_unconverted, Relaxed);
        }
        source.is_empty.store(is_whole(&peer) && peer.iter().all(|master| master.status.keys == 0), Relaxed);
        let own = source.own();
        let fits = checks::check(&own, &peer, source.name());
        let hindrance = fits.clone().and_then(|()| checks::check_specs(&own, &peer)).err();
        link.problems.note(Component::Sites, hindrance.map(Error::from).as_ref());
        followers.reconcile(link, Some((0, |shard| follow::run(Arc::clone(source), shard))));
        let shards = link.peer.shards();
        lock(&source.progress).retain(|shard, _| shards.contains(shard));
        let mut outcome = Ok(());
        if fits.is_ok() && is_whole(&own) && checks::is_named(&own, &peer) {
            outcome = theirs.import_users(&mut masters, &own, &peer).await;
            let taken = import_libraries(&mut masters, &mut theirs, &own, &peer, &mut libraries).await;
            if taken.is_ok() && is_whole(&peer) {
                *lock(&source.offered) = checks::terms(&own);
            }
            outcome = outcome.and(taken);
        }
        link.problems.note(Component::Extras, outcome.err().as_ref());
        sleep(if shards.is_empty() { PERIODS.0 } else { PERIODS.1 }).await;
    }
}

/// If the peer is the primary, copies its first shard's libraries to all local shards. If the local site is
/// the primary and has lost its libraries, recovers them from the peer.
async fn import_libraries(
    masters: &mut LocalMasters,
    theirs: &mut PeerMasters,
    own: &[State],
    peer: &[State],
    seen: &mut Libraries,
) -> Result<()> {
    if let Some((source, targets)) = checks::lost_libraries(own, peer) {
        let Some(source) = theirs.all.get_mut(&source.status.shard) else { return Ok(()) };
        return send_libraries(masters, &targets, &source.libraries().await?).await;
    }
    let first = peer.iter().find(|master| !master.status.slots.is_empty()).filter(|_| is_whole(peer));
    let Some(first) = first.filter(|first| first.status.wish.primary == first.status.wish.site) else {
        return Ok(());
    };
    let have_changed = seen.have_changed(&first.status);
    let differs = |one: &&State| {
        one.status.wish.primary == first.status.wish.site
            && one.status.libraries_digest != first.status.libraries_digest
    };
    let targets: Vec<_> = own.iter().filter(differs).collect();
    let Some(source) = theirs.all.get_mut(&first.status.shard).filter(|_| !targets.is_empty()) else {
        return Ok(());
    };
    let payload = source.libraries().await?;
    // A primary that started empty must not wipe out the last remaining copies.
    if payload == dump_libraries(&[]) && !have_changed {
        return Ok(());
    }
    send_libraries(masters, &targets, &payload).await
}

async fn send_libraries(masters: &mut LocalMasters, targets: &[&State], payload: &[u8]) -> Result<()> {
    for state in targets {
        let master = masters.of(state.status.shard);
        master
            .offer(command(master, "FUNCTIONS", state).bytes(payload), payload.len(), |_, _| Ok(()))
            .await?;
    }
    Ok(())
}
