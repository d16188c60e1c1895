//! The control loop of a copy that passes through this process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_archive::{Address, CopySettings, Goal, Method, MigrationOrder, MigrationPhase};
use kv_source::{ChangeSource, Extras, Obstacle, Survey, Topology, quoted};

use crate::cutover::{Cutover, Sample};
use crate::error::{Error, Result};
use crate::origins::{self, Origins};
use crate::session::{Placement, Session, Status};
use crate::worker::Workers;
use crate::{Context, libraries, lock, monitor, progress, target};

const PERIOD: Duration = Duration::from_millis(100);

/// How often the source is checked for new obstacles and failovers.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(3);

/// The first and the longest delay before a failed copy or cutover is repeated. Each attempt burdens the source.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The writers are not paused while the lag is higher than this, for at most [`LAG_TIMEOUT`]. A scan of a busy source
/// may never get closer.
const MAX_LAG: u64 = 1 << 20;
const LAG_TIMEOUT: Duration = Duration::from_secs(30);

/// What is remembered from one attempt to the next.
#[derive(Default)]
struct History {
    nodes: Vec<Address>,
    needs_scan: bool,
    /// Why the copy was last restarted.
    failure: Option<String>,
}

/// Copies the source until the settings change or all shards have cut over.
pub(crate) fn run(context: &Arc<Context>, settings: &CopySettings, origins: &mut Origins) {
    let (mut history, mut backoff) = (History::default(), BACKOFF.0);
    while context.wants(settings) {
        let (order, began) = (context.order(), Instant::now());
        let session = match open(context, settings, &mut history, origins) {
            Ok(Some(session)) => session,
            outcome => {
                let delay = if outcome.is_ok() { PERIOD } else { BACKOFF.0 };
                context.report(|report| {
                    report.is_disconnected = outcome.is_err();
                    report.problem = outcome.err().map(|error| error.to_string());
                });
                context.wait(&order, delay);
                continue;
            }
        };
        session.fail(Supervisor::run(&session, history.failure.take()).err().unwrap_or(Error::Stopped));
        lock(&context.migrator.feeds).clear();
        let error = session.take_failure();
        // A session ends with this error only if the copy may be discarded.
        *origins =
            Some(if matches!(error, Error::SourceReplaced(_)) { Vec::new() } else { session.origins() });
        if matches!(error, Error::Stopped) {
            continue;
        }
        let calls_for_scan = session.method == Method::Replicate && error.calls_for_scan();
        let advice =
            if calls_for_scan && settings.method.is_some() { "; set spec.source.method to Scan" } else { "" };
        history.needs_scan |= calls_for_scan;
        history.failure = Some(format!("{error}{advice}"));
        drop(session);
        context.report(|report| {
            (report.phase, report.detail, report.lag_bytes) = (MigrationPhase::Connecting, None, None);
            report.problem.clone_from(&history.failure);
            report.is_disconnected = false;
        });
        context.wait(&context.order(), backoff);
        backoff = if began.elapsed() > 10 * BACKOFF.1 { BACKOFF.0 } else { BACKOFF.1.min(2 * backoff) };
    }
}

/// Starts a session. Returns `None` if the shards are not ready for it.
fn open(
    context: &Arc<Context>,
    settings: &CopySettings,
    history: &mut History,
    known: &Origins,
) -> Result<Option<Arc<Session>>> {
    let shards = target::routed_shards(context);
    if shards.is_empty() {
        return Ok(None);
    }
    let access = context.access()?;
    let topology = Topology::discover(&settings.location, &history.nodes, &access)?;
    history.nodes.clone_from(&topology.nodes);
    let mut surveys = Vec::new();
    for master in &topology.masters {
        let survey = Survey::of(&master.address, &access)?;
        if settings.method == Some(Method::Replicate) && !survey.can_replicate {
            return Err(Error::NoPsync(master.address.clone()));
        }
        surveys.push(survey);
    }
    // The nodes discard their data as soon as they connect to a new feed.
    origins::check(context, known, &topology, &surveys)?;
    // The stream of a KvCluster also carries slot migrations and cross-site updates.
    let replicates = |survey: &Survey| survey.method() == Method::Replicate && !survey.info.is_kvcluster();
    let best =
        if !history.needs_scan && surveys.iter().all(replicates) { Method::Replicate } else { Method::Scan };
    let session = Arc::new(Session::new(
        context,
        settings,
        settings.method.unwrap_or(best),
        (topology, surveys),
        &shards,
    ));
    context.report(|report| (report.origins, report.is_disconnected) = (session.origins(), false));
    for feed in &session.feeds {
        context.runtime.spawn(monitor::run(Arc::clone(&session), Arc::clone(feed)));
    }
    lock(&context.migrator.feeds).clone_from(&session.feeds);
    Ok(Some(session))
}

/// Watches one session.
struct Supervisor<'a> {
    session: &'a Arc<Session>,
    restart_reason: Option<String>,
    /// The phase of the slowest worker, and when it began.
    phase: (MigrationPhase, Instant),
    /// The libraries that the shards have been sent.
    libraries: BTreeMap<String, Vec<u8>>,
    /// The results of the last inspection.
    extras: Extras,
    inspection_failure: Option<String>,
    request: Option<CutoverRequest>,
}

/// The state of the user's request to cut over.
struct CutoverRequest {
    since: Instant,
    retry_at: Instant,
    backoff: Duration,
    failure: Option<String>,
}

impl CutoverRequest {
    /// The delay after a failed attempt. Attempts that pause the source must leave it available for most of the time.
    /// Once a shard has cut over, however, the source stays paused, and waiting would only extend the outage.
    fn next_delay(&mut self, attempt: Duration, pauses_writers: bool, placement: &Placement) -> Duration {
        if pauses_writers && placement.has_all_slots() {
            self.backoff = BACKOFF.1.min(4 * self.backoff);
            self.backoff.max(5 * attempt)
        } else {
            attempt.clamp(BACKOFF.0, BACKOFF.1)
        }
    }
}

impl<'a> Supervisor<'a> {
    fn run(session: &'a Arc<Session>, restart_reason: Option<String>) -> Result<()> {
        let (phase, (libraries, extras)) = ((MigrationPhase::Connecting, Instant::now()), Default::default());
        let mut this = Self {
            session,
            restart_reason,
            phase,
            libraries,
            extras,
            inspection_failure: None,
            request: None,
        };
        while !this.next_order()?.has_groups || session.feeds.iter().any(|feed| feed.position().applied == 0)
        {
            this.check_shards()?;
        }
        let sample = this.follow(&Workers::start(session))?;
        // The masters may take a while to cut over, for example because one of them has failed.
        loop {
            session.context.wait(&*this.next_order()?, BACKOFF.0);
            this.next_order()?;
            // After a failover, the sample is from a different process, which ends the session.
            let _ = session.rediscover();
            match Sample::take(session) {
                // The user may already have shut down the source.
                Err(error) if error.is_transient() => {}
                outcome => _ = outcome?.is_unchanged_since(&sample, session)?,
            }
        }
    }

    /// Waits briefly, and returns the current order. Fails if the session should end.
    fn next_order(&self) -> Result<Arc<MigrationOrder>> {
        let context = &self.session.context;
        context.wait(&context.order(), PERIOD);
        self.session.check()?;
        if context.wants(&self.session.placement.settings) {
            Ok(context.order())
        } else {
            Err(Error::Stopped)
        }
    }

    fn check_shards(&self) -> Result<()> {
        let fed = self.session.feeds.iter().map(|feed| (feed.shard, feed.slots.clone()));
        if fed.eq(target::routed_shards(&self.session.context)) { Ok(()) } else { Err(Error::ShardsChanged) }
    }

    /// Returns once the feeds are sealed.
    fn follow(&mut self, workers: &Workers) -> Result<Sample> {
        let (session, mut inspect_at) = (self.session, Instant::now());
        loop {
            let order = self.next_order()?;
            self.check_shards()?;
            let statuses: Vec<_> =
                session.servers.iter().map(|server| lock(&server.status).clone()).collect();
            let phase = statuses.iter().map(|status| status.phase).min().unwrap_or_default();
            if phase != self.phase.0 {
                (self.phase, inspect_at) = ((phase, Instant::now()), Instant::now());
                session
                    .feeds
                    .iter()
                    .filter(|_| phase > MigrationPhase::Copying)
                    .for_each(|feed| feed.complete());
            }
            if Instant::now() >= inspect_at {
                let outcome = session.rediscover().and_then(|()| session.findings.recheck(session));
                self.inspection_failure =
                    outcome.and_then(|()| self.inspect()).err().map(|error| error.to_string());
                inspect_at = Instant::now() + INSPECTION_INTERVAL;
            }
            self.request.take_if(|_| order.goal < Goal::Verify);
            if let Some(lag) = self.publish(&statuses, &order).filter(|_| order.goal >= Goal::Verify)
                && let Some(sample) = self.try_cutover(workers, &order, lag)
            {
                return Ok(sample);
            }
        }
    }

    fn try_cutover(&mut self, workers: &Workers, order: &MigrationOrder, lag: u64) -> Option<Sample> {
        let (session, now) = (self.session, Instant::now());
        let request = self.request.get_or_insert(CutoverRequest {
            since: now,
            retry_at: now,
            backoff: BACKOFF.0,
            failure: None,
        });
        let is_near = lag < MAX_LAG || request.since.elapsed() > LAG_TIMEOUT;
        if !is_near || now < request.retry_at || !session.context.has_operator() {
            return None;
        }
        session.context.report(|report| report.phase = MigrationPhase::Verifying);
        let outcome = Cutover { session, workers }.run(|| {
            self.inspect()?;
            self.obstacles().first().map_or(Ok(()), |obstacle| Err(Error::NotReady(obstacle.to_string())))
        });
        if let (Err(error), Some(request)) = (&outcome, &mut self.request) {
            let delay = request.next_delay(now.elapsed(), order.pauses_writers, &session.placement);
            (request.retry_at, request.failure) = (Instant::now() + delay, Some(error.to_string()));
        }
        outcome.ok()
    }

    /// Looks for obstacles other than keys, and copies the function libraries if they have changed.
    fn inspect(&mut self) -> Result<()> {
        let (session, mut extras) = (self.session, Extras::default());
        for server in &session.servers {
            session.check_origin(server, &session.query(server, |connection| connection.info(""))?)?;
            session.query(server, |connection| {
                extras.add(connection, session.method, &session.placement.settings.exclude)
            })?;
        }
        if extras.libraries != self.libraries {
            libraries::send(session, &extras.libraries)?;
            self.libraries.clone_from(&extras.libraries);
        }
        let masters = session.feeds.iter().take(1).map(|feed| target::connect(&session.context, feed.shard));
        extras.obstacles.extend(libraries::missing(&extras, masters)?);
        self.extras = extras;
        Ok(())
    }

    fn obstacles(&self) -> Vec<Obstacle> {
        self.session
            .findings
            .obstacles(self.session)
            .into_iter()
            .chain(self.extras.obstacles.iter().cloned())
            .collect()
    }

    /// Updates the report. Returns the lag if nothing else prevents a cutover.
    fn publish(&self, statuses: &[Status], order: &MigrationOrder) -> Option<u64> {
        let Session { servers, feeds, context, .. } = &**self.session;
        let is_comparing = statuses.iter().any(|status| status.is_comparing);
        let phase = if is_comparing { self.phase.0.min(MigrationPhase::Comparing) } else { self.phase.0 };
        let unsent: u64 = feeds.iter().map(|feed| feed.end().saturating_sub(feed.position().applied)).sum();
        let unread: u64 = servers.iter().map(|server| lock(&server.changed).bytes as u64).sum();
        let lag = unsent + unread + statuses.iter().map(|status| status.lag_bytes).sum::<u64>();
        let problem = self.session.problem().or(self.inspection_failure.clone());
        let obstacles: Vec<_> = self.obstacles().iter().map(ToString::to_string).collect();
        let is_ready = phase == MigrationPhase::Following && problem.is_none() && obstacles.is_empty();

        let changes = statuses.iter().filter_map(|status| status.changes).min();
        let unpausable = servers.iter().find(|server| order.pauses_writers && !server.survey.can_pause);
        let restart = self.restart_reason.as_ref().filter(|_| phase < MigrationPhase::Following);
        let busy_key = statuses.iter().find_map(|status| status.busy_key.as_deref()).map(quoted);
        let warnings = [
            self.extras.sentinel_warning(order.pauses_writers),
            busy_key.map(|key| {
                format!("large keys such as {key} keep changing, so the cutover must copy them again")
            }),
            unpausable.map(|server| Error::CannotPause(server.address()).to_string()),
            self.extras.unsupported_commands().map(|commands| commands.to_string()),
            restart.map(|reason| format!("the copy was restarted: {reason}")),
            origins::discarded_warning(context, 0),
        ];
        context.report(|report| {
            (report.phase, report.obstacles) = (phase, obstacles);
            report.origins = self.session.origins();
            report.is_disconnected = statuses.iter().any(|status| status.problem.is_some());
            report.detail = Some(self.detail(statuses, changes));
            report.lag_bytes =
                (phase > MigrationPhase::Copying && changes != Some(ChangeSource::None)).then_some(lag);
            report.problem = problem.or_else(|| self.request.as_ref()?.failure.clone());
            report.warnings = warnings.into_iter().flatten().collect();
        });
        is_ready.then_some(lag)
    }

    fn detail(&self, statuses: &[Status], changes: Option<ChangeSource>) -> String {
        let (phase, since) = self.phase;
        let method = match (self.session.method, changes) {
            (Method::Replicate, _) => "replication",
            _ if phase == MigrationPhase::Comparing || statuses.iter().any(|status| status.is_comparing) => {
                "comparing the scan"
            }
            _ if phase < MigrationPhase::Following => "scan",
            (_, Some(ChangeSource::Tracking)) => "scan with client tracking",
            (_, Some(ChangeSource::Events)) => {
                "scan with keyspace notifications; the cutover will compare all keys"
            }
            _ => "scan; later changes are copied at the cutover, which will compare all keys",
        };
        let totals = self.session.servers.iter().map(|server| server.survey.info.keys());
        let done = statuses
            .iter()
            .zip(totals.clone())
            .map(|(status, all)| if status.phase > phase { all } else { status.keys });
        match progress::describe(done.sum(), totals.sum(), since.elapsed())
            .filter(|_| phase < MigrationPhase::Following)
        {
            Some(progress) => format!("{method}, {progress}"),
            None => method.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_archive::Location;
    use kv_types::slot::even_share;

    use super::*;

    #[test]
    fn a_cutover_is_retried_sooner_if_the_source_stays_paused() {
        for (shards, seconds) in [(1, 500), (2, 60)] {
            let (location, (exclude, groups)) = (Location::Host(Address::default()), Default::default());
            let settings = CopySettings { location, method: None, exclude, groups, is_routed: true };
            let (placement, now) = (Placement::new(settings, &[(0, even_share(0, shards))]), Instant::now());
            let mut request = CutoverRequest { since: now, retry_at: now, backoff: BACKOFF.0, failure: None };
            assert_eq!(request.next_delay(Duration::from_secs(100), true, &placement).as_secs(), seconds);
        }
    }
}
