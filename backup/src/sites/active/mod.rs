//! The link of an active-active site. It brings the writes of all other sites here; their links bring ours there. The requests are
//! those of [`kv_crdt::protocol`].
//!
//! One task asks the own masters, and tells them how far the site has heard the others. For each other site a task checks that it fits, takes
//! over its users and libraries, and runs a follower for each of its shards. So a site that is away delays no other.
//!
//! | module | contents |
//! |---|---|
//! | `follow`, `sort` | a shard's stream becomes batches of updates for the own shards |
//! | `merge`, `order`, `aside` | slots that are behind are merged with copies, last with those of sites that evict; those that fail wait |
//! | `judge` | whether two sites fit, and up to when one has the writes of the other |

mod aside;
mod follow;
mod judge;
mod merge;
mod order;
mod sort;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_core::sites::{PeerReport, SiteReport};
use kv_crdt::protocol::{Heard, State};
use kv_data::rdb::dump::dump_libraries;
use kv_wire::Command;
use tokio::sync::watch;
use tokio::time::sleep;

use self::judge::{Libraries, Progress};
use self::order::Preferred;
use super::Link;
use super::masters::{Followers, OwnMasters, PeerMasters, is_whole};
use super::own::{OwnMaster, json};
use super::problems::{Part, Problems};
use crate::error::{Error, Result};
use crate::nodes::Nodes;
use crate::state::{self, lock};

/// The pause between two questions to the own masters, and to those of another site.
const PERIODS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_millis(500));

/// How often the own masters are told what was heard.
const TELLING: Duration = Duration::from_secs(1);

/// Another site, and what its tasks share with that of this site.
struct Source {
    link: Arc<Link>,
    /// What the own masters have last said. Those that fail are missing.
    own: watch::Receiver<Arc<[State]>>,
    /// By the shard of that site.
    progress: Mutex<BTreeMap<u16, Progress>>,
    /// The terms under which the own masters have last got the libraries that they need of that site.
    offered: Mutex<BTreeMap<u16, String>>,
    /// Whether any of its masters has last said that it may evict.
    may_evict: AtomicBool,
    /// The other sites whose copies come first in that case.
    preferred: Mutex<Vec<Preferred>>,
    /// Held while a long copy of any site is unpacked and merged.
    unpacking: Arc<tokio::sync::Mutex<()>>,
}

impl Source {
    fn own(&self) -> Arc<[State]> {
        Arc::clone(&self.own.borrow())
    }

    fn name(&self) -> &String {
        &self.link.peer.settings.name
    }
}

/// A command that a master refuses unless it still has the term of this state.
fn command(master: &OwnMaster, word: &str, state: &State) -> Command {
    let mut command = master.command(word);
    command.arg(&state.term);
    command
}

/// Runs the link for ever.
pub(super) async fn keep(state: Arc<state::State>, nodes: Arc<Nodes>, links: Vec<Arc<Link>>) {
    let (publish, unpacking) = (watch::Sender::default(), Arc::default());
    let source = |link| {
        let (progress, offered, may_evict, preferred) = Default::default();
        Arc::new(Source {
            link,
            own: publish.subscribe(),
            progress,
            offered,
            may_evict,
            preferred,
            unpacking: Arc::clone(&unpacking),
        })
    };
    let sources: Vec<_> = links.into_iter().map(source).collect();
    let reading =
        sources.iter().map(async |source| tokio::join!(read(source), source.link.peer.follow_masters()));
    tokio::join!(tend(&state, OwnMasters::new(nodes), &publish, &sources), join_all(reading));
}

/// Looks after this site.
async fn tend(
    state: &state::State,
    mut masters: OwnMasters,
    publish: &watch::Sender<Arc<[State]>>,
    sources: &[Arc<Source>],
) {
    let (problems, mut told) = (Problems::default(), Instant::now());
    // The lag of a site grows from here while nothing newer is known.
    let mut newest = BTreeMap::new();
    loop {
        let own: Arc<[State]> = masters.ask(&problems).await.into();
        publish.send_replace(Arc::clone(&own));
        problems.note(Part::Sites, judge::check_active(&own).err().map(Error::from).as_ref());
        let (mut peers, mut heard) = (BTreeMap::new(), Heard::default());
        for source in sources {
            let (name, progress) = (source.name(), lock(&source.progress));
            let now = judge::reached(&own, progress.values())
                .filter(|_| judge::were_offered(&own, &lock(&source.offered)));
            newest.extend(now.map(|now| (name, now.asked)));
            heard.sites.extend(now.map(|now| (name.clone(), now.now_ms)));
            let report = PeerReport {
                lag_ms: newest.get(name).map(|asked: &Instant| asked.elapsed().as_millis() as u64),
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
        // So a site that is reported as in sync takes all writes.
        let is_awaited = heard.sites.len() == sources.len() && own.iter().any(|master| master.awaits_peers);
        if is_awaited || told.elapsed() >= TELLING {
            told = Instant::now();
            let failure = tell(&mut masters, &own, &heard).await.err();
            problems.note(Part::Orders, failure.as_ref());
        }
        let conflicts = Some(own.iter().map(|master| master.conflicts).sum());
        state.facts().report.sites =
            Some(SiteReport { problem: problems.first(), peers, conflicts, ..SiteReport::default() });
        sleep(PERIODS.0).await;
    }
}

async fn tell(masters: &mut OwnMasters, own: &[State], heard: &Heard) -> Result<()> {
    let telling = masters.all.iter_mut().filter_map(|(shard, master)| {
        let mut command =
            command(master, "HEARD", own.iter().find(|one| one.status.shard == *shard && one.is_active)?);
        command.bytes(&json(heard));
        Some(async move { master.offer(&command, 0, |_, _| Ok(())).await })
    });
    join_all(telling).await.into_iter().collect()
}

/// Looks after another site.
async fn read(source: &Arc<Source>) {
    let (link, mut followers, mut libraries) = (&source.link, Followers::default(), Libraries::default());
    let (mut masters, mut theirs) =
        (OwnMasters::new(Arc::clone(&link.nodes)), PeerMasters::new(Arc::clone(link)));
    loop {
        let peer: Vec<State> = theirs.ask().await;
        if !peer.is_empty() {
            source.may_evict.store(peer.iter().any(|master| master.may_evict), Relaxed);
        }
        let own = source.own();
        let fits = judge::check(&own, &peer, source.name());
        let hindrance = fits.clone().and_then(|()| judge::check_specs(&own, &peer)).err();
        link.problems.note(Part::Sites, hindrance.map(Error::from).as_ref());
        followers.keep(link, Some((0, |shard| follow::keep(Arc::clone(source), shard))));
        let shards = link.peer.shards();
        lock(&source.progress).retain(|shard, _| shards.contains(shard));
        let mut outcome = Ok(());
        if fits.is_ok() && is_whole(&own) && judge::is_named(&own, &peer) {
            outcome = theirs.take_users(&mut masters, &own, &peer).await;
            let taken = take_libraries(&mut masters, &mut theirs, &own, &peer, &mut libraries).await;
            if taken.is_ok() && is_whole(&peer) {
                *lock(&source.offered) = judge::terms(&own);
            }
            outcome = outcome.and(taken);
        }
        link.problems.note(Part::Extras, outcome.err().as_ref());
        sleep(if shards.is_empty() { PERIODS.0 } else { PERIODS.1 }).await;
    }
}

/// Gives all own shards the libraries of the first shard of this site, if it is the primary. If it is not, it may have those that the own
/// primary has lost.
async fn take_libraries(
    masters: &mut OwnMasters,
    theirs: &mut PeerMasters,
    own: &[State],
    peer: &[State],
    seen: &mut Libraries,
) -> Result<()> {
    if let Some((source, targets)) = judge::lost_libraries(own, peer) {
        let Some(source) = theirs.all.get_mut(&source.status.shard) else { return Ok(()) };
        return give_libraries(masters, &targets, &source.libraries().await?).await;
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
    // A primary that has started empty must not take the last copies away.
    if payload == dump_libraries(&[]) && !have_changed {
        return Ok(());
    }
    give_libraries(masters, &targets, &payload).await
}

async fn give_libraries(masters: &mut OwnMasters, targets: &[&State], payload: &[u8]) -> Result<()> {
    for state in targets {
        let master = masters.of(state.status.shard);
        master
            .offer(command(master, "FUNCTIONS", state).bytes(payload), payload.len(), |_, _| Ok(()))
            .await?;
    }
    Ok(())
}
