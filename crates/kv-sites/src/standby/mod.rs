//! The cross-site replicator of a primary or standby site. Several times per second, it polls the masters of
//! both sites and passes the decisions of [`kv_protocol::sites`] to the local masters. At a standby site, it also
//! runs one follower per shard of the primary.
//!
//! | module | contents |
//! |---|---|
//! | `source` | reading a shard's stream, and spooling it during a copy |
//! | `follow`, `route`, `large_unit` | turning a shard's stream into batches for the local shards |
//! | `deliver`, `upload` | sending batches to the local shards |
//! | `copy`, `slot_spool` | copying slots from a snapshot when they cannot resume from a stream |
//! | `lag` | measuring the standby's lag |

mod copy;
mod deliver;
mod follow;
mod lag;
mod large_unit;
mod route;
mod slot_spool;
mod source;
mod upload;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_protocol::sites::{
    Discarded, PeerData, PeerObservations, SiteReport, SiteRole, Stage, Status, check_peer, decide,
    groups_to_adopt, hindrance, is_peer_away, is_whole, new_loss, noted_loss, stage_of, synced_ms,
};
use tokio::time::sleep;

use self::lag::Lag;
use crate::error::{Error, Result};
use crate::masters::{Followers, LocalMasters, PeerMasters};
use crate::problems::Component;
use crate::{Link, Reports};

/// Interval between polling rounds.
const PERIOD: Duration = Duration::from_millis(150);

/// Shorter interval used during a switchover, when clients are waiting.
const SWITCHOVER_PERIOD: Duration = Duration::from_millis(10);

/// How long to use the shorter interval. A switchover that takes longer is waiting for an unreachable site.
const SWITCHOVER_WINDOW: Duration = Duration::from_secs(10);

/// How often the standby's shards record their sync time.
const SYNC_TIME_INTERVAL: Duration = Duration::from_secs(1);

/// State kept across polling rounds.
struct Rounds {
    link: Arc<Link>,
    reports: Reports,
    own: LocalMasters,
    peer: PeerMasters,
    followers: Followers,
    lag: Lag,
    noted: Instant,
    /// When the current switchover started.
    switching: Option<Instant>,
    /// When [`is_peer_away`] became true.
    away: Option<Instant>,
}

/// Runs the replicator forever.
pub(super) async fn run(link: Arc<Link>, reports: Reports) {
    let mut rounds = Rounds {
        link: Arc::clone(&link),
        reports,
        own: LocalMasters::new(Arc::clone(&link.nodes)),
        peer: PeerMasters::new(Arc::clone(&link)),
        followers: Followers::default(),
        lag: Lag::default(),
        noted: Instant::now(),
        switching: None,
        away: None,
    };
    let work = async {
        loop {
            rounds.round().await;
            sleep(if rounds.switching.is_some_and(|since| since.elapsed() < SWITCHOVER_WINDOW) {
                SWITCHOVER_PERIOD
            } else {
                PERIOD
            })
            .await;
        }
    };
    tokio::join!(work, link.peer.follow_masters());
}

impl Rounds {
    async fn round(&mut self) {
        let (link, requested_at) = (Arc::clone(&self.link), Instant::now());
        // Query the local masters last, so that their state includes everything replicated in the meantime.
        let peer: Vec<Status> = self.peer.query().await;
        let own: Vec<Status> = self.own.query(&link.problems).await;
        let name = &link.peer.settings.name;
        link.problems.note(Component::Sites, hindrance(&own, &peer, name).map(Error::from).as_ref());

        self.away = is_peer_away(&own, &peer, name).then(|| self.away.unwrap_or(requested_at));
        let away_ms = self.away.map_or(0, |since| requested_at.duration_since(since).as_millis() as u64);
        // A downloaded copy can finish without the primary, so a forced promotion waits for it.
        let away_ms = if link.writing_copies.try_write().is_ok() { away_ms } else { 0 };
        let mut orders: BTreeMap<_, _> = decide(&own, &peer, name, away_ms).into_iter().collect();
        let due = self.own.all.iter_mut().filter_map(|(shard, master)| Some((master, orders.remove(shard)?)));
        let entered = join_all(due.map(async |(master, order)| master.enter(&order).await)).await;
        let is_demoted =
            |site: &[Status]| site.iter().filter_map(Status::stage).any(|one| one.role == SiteRole::Demoted);
        let is_switching = !entered.is_empty() || is_demoted(&own) || is_demoted(&peer);
        self.switching = is_switching.then(|| self.switching.unwrap_or(requested_at));
        link.problems.note(Component::Orders, entered.into_iter().find_map(Result::err).as_ref());

        // During a promotion, shards that have not been promoted yet may still need to copy slots.
        let followed = own.iter().filter_map(Status::stage).filter(|stage| stage.role == SiteRole::Standby);
        let followed = followed.max_by_key(|stage| stage.epoch);
        let follow = |stage: &Stage| {
            let (link, stage) = (Arc::clone(&link), stage.clone());
            (stage.epoch, move |shard| follow::run(Arc::clone(&link), stage.clone(), shard))
        };
        self.followers.reconcile(&link, followed.map(follow));
        let is_source = |stage: &&Stage| {
            let theirs = stage_of(&peer).filter(|theirs| theirs.role != SiteRole::Standby);
            theirs.is_some_and(|theirs| (&theirs.pair, theirs.epoch) == (&stage.pair, stage.epoch))
                && check_peer(&own, &peer, name).is_ok()
        };
        let mut outcome = Ok(());
        if let Some(stage) = followed.filter(is_source) {
            self.lag.sample(&peer, requested_at);
            self.lag.compare(&own);
            outcome = match new_loss(&own, &peer) {
                Some(_) => self.note_loss(stage, &own).await,
                None => self.take_extras(stage.epoch, &own, &peer).await,
            };
        }
        let is_pair =
            stage_of(&own).zip(stage_of(&peer)).is_some_and(|(own, theirs)| own.pair == theirs.pair);
        if is_pair && is_whole(&own) {
            // Import users in either role, so that a change made just before a switchover is not lost.
            outcome = outcome.and(self.peer.import_users(&mut self.own, &own, &peer).await);
        }
        link.problems.note(Component::Extras, outcome.err().as_ref());
        self.report(&own, &peer);
    }

    /// Records the primary's data loss on the standby's masters. Confirms the loss first, because the
    /// primary's earlier replies predate the standby's.
    async fn note_loss(&mut self, stage: &Stage, own: &[Status]) -> Result<()> {
        let mut peer: Vec<Status> = self.peer.query().await;
        peer.retain(|master| master.stage().is_none_or(|theirs| theirs.pair == stage.pair));
        let Some(loss) = new_loss(own, &peer) else { return Ok(()) };
        let noted =
            join_all(self.own.all.values_mut().map(|master| master.note_loss(stage.epoch, &loss))).await;
        noted.into_iter().collect()
    }

    /// Sends the standby's shards what the streams do not deliver: function libraries and the sync time.
    async fn take_extras(&mut self, epoch: u64, own: &[Status], peer: &[Status]) -> Result<()> {
        let Some(first) = peer.iter().find(|master| !master.slots.is_empty()) else { return Ok(()) };
        let Some(source) = self.peer.all.get_mut(&first.shard) else { return Ok(()) };
        let is_standby =
            |one: &&Status| one.stage().is_some_and(|stage| stage.rank() == (epoch, SiteRole::Standby));
        let standby: BTreeMap<_, _> = own.iter().filter(is_standby).map(|one| (one.shard, one)).collect();
        let mut masters: Vec<_> = self
            .own
            .all
            .iter_mut()
            .filter_map(|(shard, master)| Some((*standby.get(shard)?, master)))
            .collect();

        let is_due = self.noted.elapsed() >= SYNC_TIME_INTERVAL || synced_ms(own).is_none();
        if let Some(time_ms) = self.lag.take_news(is_due) {
            self.noted = Instant::now();
            // Ignore failures; the master will get the next update.
            join_all(masters.iter_mut().map(|(_, master)| master.note_synced(epoch, time_ms))).await;
        }
        // A shard that has lost its data has lost its libraries, too.
        let is_intact =
            is_whole(own) && is_whole(peer) && first.record.is_some() && noted_loss(own).is_none();
        if is_intact && masters.iter().any(|(status, _)| status.libraries_digest != first.libraries_digest) {
            let payload = source.libraries().await?;
            let restarts = source.restarts().await?;
            if own.iter().any(|master| restarts.loss(first, master).is_some()) {
                return Ok(()); // the follower of that shard records the loss
            }
            for (_, master) in
                masters.iter_mut().filter(|(status, _)| status.libraries_digest != first.libraries_digest)
            {
                master.replace_libraries(epoch, &payload).await?;
            }
        }
        Ok(())
    }

    fn report(&mut self, own: &[Status], peer: &[Status]) {
        let before = self.reports.borrow().clone().unwrap_or_default().0;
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
            let places = master.record.as_ref().map(|record| record.places.resumable());
            master.slots.clone().without(&places.unwrap_or_default()).len()
        };
        let primary_at_peer = peer.first().map(|master| master.wish.primary.clone());
        let report = SiteReport {
            stage,
            lag_ms: self.lag.lag_ms(),
            slots_to_copy: standby.iter().map(lacks).sum(),
            copied_slots: self.link.copied_slots.load(Ordering::Relaxed),
            primary_at_peer,
            discarded: if is_whole(own) { discarded(own) } else { before.discarded },
            problem: self.link.problems.first(),
            ..SiteReport::default()
        };
        // Missing or wrong credentials do not suggest that the peer does not exist.
        let failure = self.link.problems.of(Component::Peer).map(|problem| problem.reason);
        let is_failing = failure.is_some_and(|reason| !crate::peer::is_credential_error(&reason));
        let data = PeerData::of(peer, is_failing);
        let observations = PeerObservations {
            data,
            clock_skew_ms: [self.link.clock_skew()].into(),
            key_groups: groups_to_adopt(own, peer),
            ..PeerObservations::default()
        };
        self.reports.send_replace(Some((report, observations)));
    }
}

/// Totals the writes that the shards discarded the last time the site did so. Returns `None` until all shards
/// have reached that epoch.
fn discarded(own: &[Status]) -> Option<Discarded> {
    let records = || own.iter().filter_map(|master| master.record.as_ref());
    let last = records().filter_map(|record| record.discarded).max_by_key(|one| (one.epoch, one.time_ms))?;
    let all = records().filter_map(|record| record.discarded).filter(|one| one.epoch == last.epoch);
    let bytes = all.filter_map(|one| one.bytes).reduce(u64::saturating_add);
    records().all(|record| record.stage.epoch >= last.epoch).then_some(Discarded { bytes, ..last })
}
