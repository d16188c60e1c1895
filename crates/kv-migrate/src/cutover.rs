//! Stops the source's writers, verifies the copy, and lets the masters cut over once the operator has confirmed that.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kv_archive::{Goal, Method, MigrationPhase, WriteCounters};
use kv_source::Connection;

use crate::error::{Error, Result};
use crate::session::Session;
use crate::worker::Workers;
use crate::writers::{self, INDEFINITELY, Pause};
use crate::{lock, target};

/// With `writers: Stopped`, how long the source must go without writes.
const QUIET: Duration = Duration::from_secs(1);

/// How long the writers wait for the operator to record the cutover.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// The statistics of all servers at one time.
pub(crate) struct Sample {
    counters: Vec<WriteCounters>,
    persistent_keys: Option<u64>,
    expiring_hashes: u64,
}

impl Sample {
    pub fn take(session: &Session) -> Result<Self> {
        let mut sample = Self { counters: Vec::new(), persistent_keys: Some(0), expiring_hashes: 0 };
        for server in &session.servers {
            let info = session.query(server, Connection::statistics)?;
            if info.master().is_some() || info.run_id() != server.master().run_id {
                server.disconnect();
                return Err(Error::TopologyChanged);
            }
            sample.expiring_hashes += info.expiring_hashes();
            sample.counters.push(writers::counters(server.address(), &info));
            sample.persistent_keys =
                sample.persistent_keys.zip(info.persistent_keys()).map(|(sum, keys)| sum + keys);
        }
        Ok(sample)
    }

    /// Fails if clients have written to copied keys since `before`. Returns false if the statistics cannot tell.
    pub fn is_unchanged_since(&self, before: &Self, session: &Session) -> Result<bool> {
        let pairs = || self.counters.iter().zip(&before.counters);
        if pairs().any(|(now, before)| now.run_id != before.run_id) {
            return Err(Error::TopologyChanged);
        }
        let (exclude, is_paused) =
            (&session.placement.settings.exclude, session.context.order().pauses_writers);
        match pairs().any(|(now, before)| now.has_writes_since(before)) {
            true if is_paused || (exclude.keys.is_empty() && exclude.modules.is_empty()) => {
                Err(Error::StillWritten)
            }
            true => Ok(false),
            false => Ok(is_paused || self.counters.iter().all(|counters| counters.writes.is_some())),
        }
    }
}

pub(crate) struct Cutover<'a> {
    pub session: &'a Arc<Session>,
    pub workers: &'a Workers,
}

impl Cutover<'_> {
    /// Seals the feeds on success. `check_obstacles` is called while the writers are stopped.
    pub fn run(&self, check_obstacles: impl FnOnce() -> Result<()>) -> Result<Sample> {
        self.attempt(check_obstacles)
            .inspect_err(|_| self.session.is_cutting_over.store(false, Ordering::SeqCst))
    }

    fn attempt(&self, check_obstacles: impl FnOnce() -> Result<()>) -> Result<Sample> {
        let (session, context) = (self.session, &self.session.context);
        self.await_nodes()?;
        session.rediscover()?;
        let mut pause = context.order().pauses_writers.then(|| Pause::begin(session)).transpose()?;
        let before = Sample::take(session)?;
        if pause.is_none() {
            session.sleep(QUIET)?;
            Sample::take(session)?.is_unchanged_since(&before, session)?;
        }
        session.is_cutting_over.store(true, Ordering::SeqCst);
        let mut sample = self.drain(&before)?;
        check_obstacles()?;
        self.await_nodes()?;
        match self.compare_counts(&sample) {
            Err(Error::KeyCount { .. }) if session.method == Method::Scan => {
                session.servers.iter().for_each(|server| lock(&server.changed).is_incomplete = true);
                sample = self.drain(&before)?;
                self.compare_counts(&sample)?;
            }
            Err(error @ Error::KeyCount { .. }) => session.fail(error),
            outcome => outcome?,
        }
        let drained = self.changes();
        self.check_findings()?;
        self.await_confirmation(&sample)?;
        if pause.is_some() {
            writers::pause_all(session, INDEFINITELY)?;
        }
        session.rediscover()?;
        if !Sample::take(session)?.is_unchanged_since(&before, session)? {
            self.check_copied_keys(drained)?;
        }
        pause.iter_mut().for_each(|pause| pause.is_final = true);
        session.feeds.iter().for_each(|feed| feed.seal());
        Ok(sample)
    }

    /// Fails if the cutover has been cancelled, or would keep the writers waiting for an unknown time.
    fn check(&self) -> Result<()> {
        let Session { context, placement, .. } = &**self.session;
        if context.order().pauses_writers && !context.has_operator() {
            return Err(Error::Unconfirmed);
        }
        self.session.problem().map_or(Ok(()), |problem| Err(Error::NotReady(problem)))?;
        let is_wanted = context.wants(&placement.settings) && context.order().goal >= Goal::Verify;
        if is_wanted { self.session.check() } else { Err(Error::Stopped) }
    }

    fn check_findings(&self) -> Result<()> {
        let obstacles = self.session.findings.obstacles(self.session);
        obstacles.first().map_or(Ok(()), |obstacle| Err(Error::NotReady(obstacle.to_string())))
    }

    /// The numbers of writes and repairs that the workers have seen.
    fn changes(&self) -> (u64, u64) {
        (self.session.writes.load(Ordering::Relaxed), self.session.findings.repairs())
    }

    /// Fails if a copied key has been written since [`Self::drain`]. Unlike the source's statistics, the workers can
    /// tell copied keys from excluded ones.
    fn check_copied_keys(&self, drained: (u64, u64)) -> Result<()> {
        self.workers.finish(|| self.check())?;
        self.check_findings()?;
        if self.changes() == drained { self.await_nodes() } else { Err(Error::StillWritten) }
    }

    fn await_nodes(&self) -> Result<()> {
        self.session.feeds.iter().try_for_each(|feed| feed.catch_up(|position| position.replicated))
    }

    /// Copies the remaining changes to all nodes, and verifies that no more have followed. A worker can find keys that
    /// another one must read again, which takes a further round.
    fn drain(&self, before: &Sample) -> Result<Sample> {
        const MAX_ROUNDS: usize = 3;
        let session = self.session;
        for round in 0..MAX_ROUNDS {
            let (writes, repairs) = (session.writes.load(Ordering::Relaxed), session.findings.repairs());
            if round > 0 {
                session.sleep(QUIET)?;
            }
            self.workers.finish(|| self.check())?;
            let sample = Sample::take(session)?;
            let is_quiet = round > 0 && session.writes.load(Ordering::Relaxed) == writes;
            if (sample.is_unchanged_since(before, session)? || is_quiet)
                && session.findings.repairs() == repairs
            {
                return self.await_nodes().map(|()| sample);
            }
        }
        Err(Error::StillWritten)
    }

    /// Keys with a TTL are not counted, because the two sides delete them at different times. The same can happen to
    /// hashes with field TTLs.
    fn compare_counts(&self, sample: &Sample) -> Result<()> {
        let Session { placement, findings, feeds, context, .. } = &**self.session;
        let copies_all = placement.has_all_slots()
            && placement.settings.exclude.keys.is_empty()
            && !findings.has_skipped.load(Ordering::Relaxed);
        let Some(expected) = sample.persistent_keys.filter(|_| copies_all) else { return Ok(()) };
        let (mut found, mut tolerance) = (0, sample.expiring_hashes);
        for feed in feeds {
            let info = target::connect(context, feed.shard)?.info("keyspace")?;
            (found, tolerance) =
                (found + info.persistent_keys().unwrap_or(0), tolerance + info.expiring_hashes());
        }
        if expected.abs_diff(found) <= tolerance { Ok(()) } else { Err(Error::KeyCount { expected, found }) }
    }

    fn await_confirmation(&self, sample: &Sample) -> Result<()> {
        let (context, began) = (&self.session.context, Instant::now());
        self.check()?;
        // Writes since the first shard's cutover must still be reported.
        let counters = if self.session.placement.has_all_slots() {
            sample.counters.clone()
        } else {
            context.order().counters.clone()
        };
        context.report(|report| {
            (report.phase, report.counters, report.problem) = (MigrationPhase::Verified, counters, None);
        });
        loop {
            let order = context.order();
            self.check()?;
            if order.goal == Goal::CutOver {
                return Ok(());
            }
            context.wait(&order, CONFIRM_TIMEOUT.checked_sub(began.elapsed()).ok_or(Error::Unconfirmed)?);
        }
    }
}
