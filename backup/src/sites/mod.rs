//! The link of `spec.sites`. Several times a second it asks the masters of both sites, and tells its own what [`kv_core::sites`] decides.
//! At a standby it also runs a follower for each shard of the primary.
//!
//! The link keeps nothing that matters: the shards have the positions, and refuse what does not continue them.
//!
//! | module | contents |
//! |---|---|
//! | `peer`, `own` | requests to the masters of the other site, and of this one |
//! | `follow`, `route` | a shard's stream becomes batches for the own shards |
//! | `copy` | slots that no stream continues are copied from a snapshot |
//! | `lag` | how old the standby's data is |

mod copy;
mod follow;
mod lag;
mod own;
mod peer;
mod route;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_core::backup::orders::Problem;
use kv_core::sites::{
    Discarded, PeerSettings, SiteReport, SiteRole, Stage, Status, check_peer, decide, hindrance,
    is_peer_away, is_whole, new_loss, noted_loss, stage_of, synced_ms,
};
use kv_core::users::Table;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use self::lag::Lag;
use self::own::OwnMaster;
use self::peer::{Peer, PeerMaster};
use crate::error::{Error, Result};
use crate::nodes::Nodes;
use crate::state::{State, lock};

/// The pause between two rounds.
const PERIOD: Duration = Duration::from_millis(150);

/// The same during a switchover, for which clients wait.
const SOON: Duration = Duration::from_millis(10);

/// For how long a switchover is hurried. One that takes longer waits for a site that is away.
const HURRY: Duration = Duration::from_secs(10);

/// How often the shards of a standby note how recent their data is.
const NOTE: Duration = Duration::from_secs(1);

/// For how long something must fail before that is reported. A failover or a step of the other link takes less.
const GRACE: Duration = Duration::from_secs(3);

/// For how long a problem that is reported keeps its words while it has the same reason, so that the status stays quiet.
const REWORDING: Duration = Duration::from_secs(10);

/// How many shards are copied at a time. Each needs room for its data in the scratch folder.
const COPIES: usize = 3;

/// What the round and the followers share.
struct Link {
    state: Arc<State>,
    nodes: Arc<Nodes>,
    peer: Peer,
    copies: Semaphore,
    copied_slots: AtomicU64,
    /// What fails, by the part of the work.
    problems: Mutex<BTreeMap<Part, Failing>>,
}

struct Failing {
    problem: Problem,
    since: Instant,
    /// When it got its present words.
    worded: Instant,
}

/// The parts of the work. The problem of the first one is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Sites,
    Peer,
    Own,
    Copy(u16),
    Stream(u16),
    Orders,
    Extras,
}

impl Link {
    /// Takes in how a part of the work has ended.
    fn note(&self, part: Part, failure: Option<&Error>) {
        let (mut problems, now) = (lock(&self.problems), Instant::now());
        let Some(problem) = failure.map(Error::problem) else { return drop(problems.remove(&part)) };
        let known = problems.get(&part);
        let stays = |known: &Failing| {
            let is_told = known.since.elapsed() >= GRACE && known.worded.elapsed() < REWORDING;
            known.problem == problem || (known.problem.reason == problem.reason && is_told)
        };
        if !known.is_some_and(stays) {
            tracing::info!("sites: {}", problem.message);
            let since = known.map_or(now, |known| known.since);
            problems.insert(part, Failing { problem, since, worded: now });
        }
    }

    fn problem(&self) -> Option<Problem> {
        lock(&self.problems).values().find(|one| one.since.elapsed() >= GRACE).map(|one| one.problem.clone())
    }
}

/// What the rounds remember.
struct Rounds {
    link: Arc<Link>,
    own: BTreeMap<u16, OwnMaster>,
    peer: BTreeMap<u16, PeerMaster>,
    tasks: JoinSet<()>,
    /// The follower of each shard of the primary, by site epoch and shard.
    followers: BTreeMap<(u64, u16), AbortHandle>,
    lag: Lag,
    noted: Instant,
    /// Since when a switchover is under way.
    switching: Option<Instant>,
    /// Since when [`is_peer_away`] holds.
    away: Option<Instant>,
    /// The digests of the other site's tables of users that were taken over.
    users_digests: BTreeSet<String>,
}

/// Runs the link for ever.
pub(crate) async fn keep(state: Arc<State>, nodes: Arc<Nodes>, settings: PeerSettings) {
    let (peer, copies) = (Peer::new(settings), Semaphore::new(COPIES));
    let link =
        Arc::new(Link { state, nodes, peer, copies, copied_slots: 0.into(), problems: Mutex::default() });
    let mut rounds = Rounds {
        link: Arc::clone(&link),
        own: BTreeMap::new(),
        peer: BTreeMap::new(),
        tasks: JoinSet::new(),
        followers: BTreeMap::new(),
        lag: Lag::default(),
        noted: Instant::now(),
        switching: None,
        away: None,
        users_digests: BTreeSet::new(),
    };
    let work = async {
        loop {
            rounds.round().await;
            sleep(if rounds.switching.is_some_and(|since| since.elapsed() < HURRY) { SOON } else { PERIOD })
                .await;
        }
    };
    tokio::join!(work, link.peer.follow_masters());
}

/// The answers, and the first failure if they lack slots.
fn gather(answers: Vec<Result<Status>>, none: impl FnOnce() -> Error) -> (Vec<Status>, Option<Error>) {
    let (mut all, mut failure) = (Vec::new(), None);
    for answer in answers {
        match answer {
            Ok(status) => all.push(status),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    let failure = (!is_whole(&all)).then(|| failure.unwrap_or_else(none));
    (all, failure)
}

impl Rounds {
    async fn round(&mut self) {
        let (link, asked) = (Arc::clone(&self.link), Instant::now());
        // The own masters come second, so that they are judged by all that has arrived meanwhile.
        let peer = self.ask_peer().await;
        let own = self.ask_own().await;
        let name = &link.peer.settings.name;
        link.note(Part::Sites, hindrance(&own, &peer, name).map(Error::from).as_ref());

        self.away = is_peer_away(&own, &peer, name).then(|| self.away.unwrap_or(asked));
        let away_ms = self.away.map_or(0, |since| asked.duration_since(since).as_millis() as u64);
        let mut orders: BTreeMap<_, _> = decide(&own, &peer, name, away_ms).into_iter().collect();
        let due = self.own.iter_mut().filter_map(|(shard, master)| Some((master, orders.remove(shard)?)));
        let entered = join_all(due.map(async |(master, order)| master.enter(&order).await)).await;
        let is_demoted =
            |site: &[Status]| site.iter().filter_map(Status::stage).any(|one| one.role == SiteRole::Demoted);
        let is_switching = !entered.is_empty() || is_demoted(&own) || is_demoted(&peer);
        self.switching = is_switching.then(|| self.switching.unwrap_or(asked));
        link.note(Part::Orders, entered.into_iter().find_map(Result::err).as_ref());

        // While a promotion spreads, the shards that it has not reached may still need their copies.
        let followed = own.iter().filter_map(Status::stage).filter(|stage| stage.role == SiteRole::Standby);
        let followed = followed.max_by_key(|stage| stage.epoch);
        self.keep_followers(followed);
        let is_source = |stage: &&Stage| {
            let theirs = stage_of(&peer).filter(|theirs| theirs.role != SiteRole::Standby);
            theirs.is_some_and(|theirs| (&theirs.pair, theirs.epoch) == (&stage.pair, stage.epoch))
                && check_peer(&own, &peer, name).is_ok()
        };
        let mut outcome = Ok(());
        if let Some(stage) = followed.filter(is_source) {
            self.lag.sample(&peer, asked);
            self.lag.compare(&own);
            outcome = match new_loss(&own, &peer) {
                Some(_) => self.note_loss(stage, &own).await,
                None => self.take_extras(stage.epoch, &own, &peer).await,
            };
        }
        let is_pair =
            stage_of(&own).zip(stage_of(&peer)).is_some_and(|(own, theirs)| own.pair == theirs.pair);
        if is_pair && is_whole(&own) {
            outcome = outcome.and(self.take_users(&own, &peer).await);
        }
        link.note(Part::Extras, outcome.err().as_ref());
        self.report(&own, &peer);
    }

    async fn ask_peer(&mut self) -> Vec<Status> {
        let (link, shards) = (&self.link, self.link.peer.shards());
        self.peer.retain(|shard, _| shards.contains(shard));
        for shard in shards {
            self.peer.entry(shard).or_insert_with(|| PeerMaster::new(Arc::clone(link), shard));
        }
        let answers = join_all(self.peer.values_mut().map(PeerMaster::status)).await;
        let (all, failure) = gather(answers, || link.peer.unreachable("its masters do not serve all slots"));
        // Until the first search has ended, nothing has failed.
        let failure =
            failure.and_then(|failure| link.peer.failure().or((!self.peer.is_empty()).then_some(failure)));
        link.note(Part::Peer, failure.as_ref());
        all
    }

    async fn ask_own(&mut self) -> Vec<Status> {
        let (link, shards) = (&self.link, self.link.nodes.shards());
        self.own.retain(|shard, _| shards.contains(shard));
        for shard in shards {
            self.own.entry(shard).or_insert_with(|| OwnMaster::new(Arc::clone(&link.nodes), shard));
        }
        let answers = join_all(self.own.values_mut().map(OwnMaster::status)).await;
        let none = || Error::Node {
            node: "this site".to_owned(),
            why: "its masters do not serve all slots".to_owned(),
        };
        let (all, failure) = gather(answers, none);
        link.note(Part::Own, failure.as_ref());
        all
    }

    /// Has one follower run for each shard of the primary of this stage, and no other.
    fn keep_followers(&mut self, stage: Option<&Stage>) {
        let shards = self.link.peer.shards();
        let is_wanted = |(epoch, shard): (u64, u16)| {
            stage.is_some_and(|one| one.epoch == epoch) && shards.contains(&shard)
        };
        for ((_, shard), follower) in self.followers.extract_if(.., |key, _| !is_wanted(*key)) {
            follower.abort();
            lock(&self.link.problems)
                .retain(|part, _| ![Part::Copy(shard), Part::Stream(shard)].contains(part));
        }
        while self.tasks.try_join_next().is_some() {}
        self.followers.retain(|_, follower| !follower.is_finished());
        let Some(stage) = stage else { return };
        for shard in shards {
            let start = || self.tasks.spawn(follow::keep(Arc::clone(&self.link), stage.clone(), shard));
            self.followers.entry((stage.epoch, shard)).or_insert_with(start);
        }
    }

    /// Has the masters of a standby note a loss, if the primary still shows it. Its answers so far are older than theirs.
    async fn note_loss(&mut self, stage: &Stage, own: &[Status]) -> Result<()> {
        let mut peer = self.ask_peer().await;
        peer.retain(|master| master.stage().is_none_or(|theirs| theirs.pair == stage.pair));
        let Some(loss) = new_loss(own, &peer) else { return Ok(()) };
        let noted = join_all(self.own.values_mut().map(|master| master.note_loss(stage.epoch, &loss))).await;
        noted.into_iter().collect()
    }

    /// Brings the shards of a standby what no stream brings: the libraries, and how recent their data is.
    async fn take_extras(&mut self, epoch: u64, own: &[Status], peer: &[Status]) -> Result<()> {
        let Some(first) = peer.iter().find(|master| !master.slots.is_empty()) else { return Ok(()) };
        let Some(source) = self.peer.get_mut(&first.shard) else { return Ok(()) };
        let is_standby =
            |one: &&Status| one.stage().is_some_and(|stage| stage.rank() == (epoch, SiteRole::Standby));
        let standby: BTreeMap<_, _> = own.iter().filter(is_standby).map(|one| (one.shard, one)).collect();
        let mut masters: Vec<_> =
            self.own.iter_mut().filter_map(|(shard, master)| Some((*standby.get(shard)?, master))).collect();

        let is_due = self.noted.elapsed() >= NOTE || synced_ms(own).is_none();
        if let Some(time_ms) = self.lag.take_news(is_due) {
            self.noted = Instant::now();
            // One that fails gets the next.
            join_all(masters.iter_mut().map(|(_, master)| master.note_synced(epoch, time_ms))).await;
        }
        // A shard that has lost its data has lost its libraries, too.
        let is_intact = is_whole(peer) && first.record.is_some() && noted_loss(own).is_none();
        if is_intact && masters.iter().any(|(status, _)| status.libraries_digest != first.libraries_digest) {
            let payload = source.libraries().await?;
            for (_, master) in
                masters.iter_mut().filter(|(status, _)| status.libraries_digest != first.libraries_digest)
            {
                master.replace_libraries(epoch, &payload).await?;
            }
        }
        Ok(())
    }

    /// Takes over what clients have done to users at the other site, in either role: a change just before a switchover must arrive, too.
    async fn take_users(&mut self, own: &[Status], peer: &[Status]) -> Result<()> {
        self.users_digests.retain(|digest| peer.iter().any(|master| master.users_digest == *digest));
        for status in peer {
            let is_new = !self.users_digests.contains(&status.users_digest);
            let Some(source) = self.peer.get_mut(&status.shard).filter(|_| is_new) else { continue };
            let users: Table = source.users().await?;
            for (_, master) in
                self.own.iter_mut().filter(|(shard, _)| own.iter().any(|one| one.shard == **shard))
            {
                master.merge_users(&users).await?;
            }
            self.users_digests.insert(status.users_digest.clone());
        }
        Ok(())
    }

    fn report(&mut self, own: &[Status], peer: &[Status]) {
        let mut facts = self.link.state.facts();
        let before = facts.report.sites.take().unwrap_or_default();
        let stage = if own.is_empty() { before.stage.clone() } else { stage_of(own).cloned() };
        let rank = |stage: &Option<Stage>| stage.as_ref().map(Stage::rank);
        if rank(&stage) != rank(&before.stage) {
            self.lag = Lag::default();
            stage.iter().for_each(|stage| {
                tracing::info!("sites: epoch {}, this site is {:?}", stage.epoch, stage.role)
            });
        }
        let is_standby = stage.as_ref().is_some_and(|stage| stage.role == SiteRole::Standby);
        let (standby, primary) = if is_standby { (own, peer) } else { (peer, own) };
        let follows =
            stage.as_ref().is_some_and(|stage| standby.iter().any(|one| one.is(SiteRole::Standby, stage)));
        if follows && is_whole(standby) {
            self.lag.hear(synced_ms(standby), primary.iter().map(|master| master.now_ms).max());
        }
        let lacks = |master: &Status| {
            let places =
                master.record.as_ref().map(|record| record.places.slots().without(&record.places.partial()));
            master.slots.clone().without(&places.unwrap_or_default()).len()
        };
        let primary_at_peer = peer.first().map(|master| master.wish.primary.clone());
        facts.report.sites = Some(SiteReport {
            stage,
            lag_ms: self.lag.lag_ms(),
            slots_to_copy: standby.iter().map(lacks).sum(),
            copied_slots: self.link.copied_slots.load(Ordering::Relaxed),
            primary_at_peer,
            discarded: if is_whole(own) { discarded(own) } else { before.discarded },
            problem: self.link.problem(),
        });
    }
}

/// What all shards have given up, when the site last did. Nothing while some are yet to.
fn discarded(own: &[Status]) -> Option<Discarded> {
    let records = || own.iter().filter_map(|master| master.record.as_ref());
    let last = records().filter_map(|record| record.discarded).max_by_key(|one| (one.epoch, one.time_ms))?;
    let all = records().filter_map(|record| record.discarded).filter(|one| one.epoch == last.epoch);
    let bytes = all.filter_map(|one| one.bytes).reduce(u64::saturating_add);
    records().all(|record| record.stage.epoch >= last.epoch).then_some(Discarded { bytes, ..last })
}
