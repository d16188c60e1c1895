//! Watches a source from which the masters replicate directly. Reports the progress, what the masters would leave
//! out, and whether the copy must be routed instead.

use std::time::{Duration, Instant};

use kv_archive::{CopySettings, Goal, Location, Method, MigrationPhase, MigrationReport, WriteCounters};
use kv_protocol::continuity::CopyOrigin;
use kv_source::{Connection, Extras, Master, Survey, Topology};

use crate::error::{Error, Result};
use crate::origins::{Origins, discarded_warning};
use crate::{Context, inexact, libraries, progress, target, writers};

const INTERVAL: Duration = Duration::from_secs(2);

/// How long a source that this process has never reached can delay the cutover.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
struct Watcher {
    topology: Topology,
    /// Taken only once, because servers log the probes.
    surveys: Vec<Survey>,
    loading_since: Option<Instant>,
    /// A command that the masters may apply differently from the source.
    inexact: Option<String>,
}

pub(crate) fn run(context: &Context, settings: &CopySettings, origins: &mut Origins) {
    let (mut watcher, began) = (Watcher::default(), Instant::now());
    while context.wants(settings) {
        let order = context.order();
        let phase =
            if order.goal == Goal::Copy { MigrationPhase::Following } else { MigrationPhase::Verified };
        let mut next = MigrationReport { phase, ..MigrationReport::default() };
        if let Err(error) = watcher.observe(context, settings, &mut next) {
            next.problem = Some(error.to_string());
            // A source that only the masters can reach is not checked. They still verify their own data.
            if !watcher.surveys.is_empty() || began.elapsed() < UNREACHABLE_AFTER {
                next.phase = MigrationPhase::Connecting;
            }
        }
        if let Some(name) = &watcher.inexact {
            next.needs_routing = true;
            next.obstacles.push(format!(
                "the results of {} must be read from the source, so the copy will be routed through kv-backup",
                name.to_uppercase()
            ));
        }
        if !next.origins.is_empty() {
            *origins = Some(next.origins.clone());
        }
        context.report(|report| *report = next);
        context.wait(&order, INTERVAL);
    }
}

impl Watcher {
    fn observe(
        &mut self,
        context: &Context,
        settings: &CopySettings,
        report: &mut MigrationReport,
    ) -> Result<()> {
        let access = context.access()?;
        let topology = Topology::locate(&settings.location, &self.topology.nodes, &access)?;
        if topology.masters != self.topology.masters {
            let surveys = topology.masters.iter().map(|master| Survey::of(&master.address, &access));
            self.surveys = surveys.collect::<kv_source::Result<_>>()?;
        }
        self.topology = topology;
        let needs_scan = |survey: &Survey| {
            !survey.can_replicate || (settings.method.is_none() && survey.method() == Method::Scan)
        };
        report.needs_routing = self.surveys.iter().any(needs_scan);
        if let Location::Host(seed) = &settings.location {
            let is_master = || {
                Connection::open(seed, &access)
                    .and_then(|mut seed| seed.info(""))
                    .is_ok_and(|info| info.master().is_none())
            };
            report.needs_routing |= self.surveys.len() > 1 || (self.topology.nodes.len() > 1 && !is_master());
        }

        let (mut extras, mut bytes, mut origins) = (Extras::default(), 0, Vec::new());
        for (Master { address, .. }, survey) in self.topology.masters.iter().zip(&self.surveys) {
            let mut connection = Connection::open(address, &access)?;
            extras.add(&mut connection, Method::Replicate, &settings.exclude)?;
            let info = connection.statistics()?;
            if report.phase == MigrationPhase::Verified {
                report
                    .counters
                    .push(WriteCounters { is_final: false, ..writers::counters(address.clone(), &info) });
            }
            if context.order().pauses_writers && !survey.can_pause {
                report.warnings = vec![Error::CannotPause(address.clone()).to_string()];
            }
            // `GEORADIUS` is usually a read. Only the masters' statistics show whether it has been replicated.
            let used = inexact::in_statistics(&info).find(|name| !name.starts_with("georadius"));
            self.inexact = self.inexact.take().or(used.filter(|_| !info.is_kvcluster()));
            bytes += info.bytes();
            origins.push(info.source_state().origin());
        }
        report.warnings.extend(extras.unsupported_commands().map(|commands| commands.to_string()));
        report.warnings.extend(extras.sentinel_warning(context.order().pauses_writers));
        report.obstacles = extras.obstacles.iter().map(ToString::to_string).collect();
        self.observe_masters(context, &extras, bytes, origins, report)
    }

    fn observe_masters(
        &mut self,
        context: &Context,
        extras: &Extras,
        bytes: u64,
        mut origins: Vec<CopyOrigin>,
        report: &mut MigrationReport,
    ) -> Result<()> {
        let phase = std::mem::replace(&mut report.phase, MigrationPhase::Copying);
        let Some(map) = context.nodes.map() else { return Ok(()) };
        let (mut masters, mut loaded, mut is_synced) = (Vec::new(), 0, true);
        let (mut replids, mut discarded) = (Vec::new(), 0);
        for config in map.shards.iter().filter(|config| config.source.is_some()) {
            let mut master = target::connect(context, config.shard)?;
            let Ok(reply) = master.attempt("INFO")? else {
                // Nodes of earlier releases allow no reads.
                report.phase = phase;
                return Ok(());
            };
            let info = kv_source::Info::new(reply.value().bytes());
            if self.inexact.is_none() && self.surveys.iter().any(|survey| !survey.info.is_kvcluster()) {
                self.inexact = inexact::in_statistics(&master.info("commandstats")?).next();
            }
            is_synced &= info.text("master_link_status") == Some("up");
            loaded += info.bytes().max(info.number("master_sync_read_bytes").unwrap_or(0));
            replids.push(info.source_state().replid);
            discarded += info.number("kv_source_discarded_bytes").unwrap_or(0);
            masters.push(Ok(master));
        }
        report.warnings.extend(discarded_warning(context, discarded));
        if !is_synced {
            // A diskless snapshot does not announce its size, so memory usage serves as the measure.
            report.detail = progress::describe(
                loaded,
                bytes,
                self.loading_since.get_or_insert_with(Instant::now).elapsed(),
            );
            return Ok(());
        }
        // The copy may have to be routed later. A master can take a while to notice that its source has been replaced.
        origins.retain(|origin| replids.contains(&origin.replid));
        if origins.len() == replids.len() {
            report.origins = origins;
        }
        report
            .obstacles
            .extend(libraries::missing(extras, masters.into_iter())?.iter().map(ToString::to_string));
        (report.phase, self.loading_since) = (phase, None);
        Ok(())
    }
}
