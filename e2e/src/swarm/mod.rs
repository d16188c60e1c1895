//! Swarm testing: each seed combines a random subset of features, workloads and faults on local clusters whose
//! processes have memory limits. A seed determines the plan, but not the timing of the processes.

mod checks;
mod client;
mod data;
mod delegation;
mod dump;
mod failure;
mod faults;
mod feature;
mod generator;
mod model;
mod notifications;
mod plan;
mod site;
mod trial;
mod workload;

use std::mem::discriminant;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use failure::Failure;
pub use feature::Feature;
use feature::Features;
use k8s_openapi::jiff::Timestamp;
use plan::Plan;

use crate::cluster::containers::Containers;
use crate::cluster::{Error, Result};

/// A run with this many seeds must cover every allowed pair of features.
const FULL_RUN: u64 = 100;

/// Which seeds to run, and how.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of seeds. Several seeds must exercise every pair of features that they draw, and 100 or more must
    /// exercise every allowed pair.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub seeds: u64,
    /// Number of seeds that run concurrently. The default saturates two cores.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub jobs: u8,
    /// Features to switch off, separated by commas.
    #[arg(long, value_delimiter = ',')]
    pub without: Vec<Feature>,
    /// Switch off all features except these.
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<Feature>,
    /// Create each cluster with the release at this commit, and upgrade it gradually during the faults.
    #[arg(long, value_name = "COMMIT")]
    pub upgrade_from: Option<String>,
    /// Do not search for the features that cause the first failure.
    #[arg(long)]
    pub no_shrink: bool,
    /// Print the plans without running them.
    #[arg(long)]
    pub dry_run: bool,
    /// Directory for the logs of failed seeds.
    #[arg(long, default_value = "target/swarm")]
    pub logs: PathBuf,
}

/// The current time in Unix microseconds, comparable with expiration times and recovery points.
fn now() -> u64 {
    Timestamp::now().as_microsecond().unsigned_abs()
}

/// Runs the seeds and prints a report. Must not be called from an async task.
///
/// # Errors
/// If a seed fails, or a required pair of features was not exercised.
pub fn run(options: &Options) -> Result<()> {
    let mut off = feature::all();
    off.retain(|one| {
        options.without.contains(one) || !(options.only.is_empty() || options.only.contains(one))
    });
    let draw = |index| {
        let plan = Plan::draw(options.seed.wrapping_add(index));
        options.upgrade_from.as_ref().map(|commit| plan.upgraded_from(commit)).unwrap_or(plan).without(&off)
    };
    let plans: Vec<_> = (0..options.seeds).map(draw).collect();
    if options.dry_run {
        plans.iter().for_each(|plan| println!("{plan:?}"));
        return Ok(());
    }
    if !Containers::new(plan::LIMITS)?.are_enforced() {
        println!(
            "Memory limits are NOT ENFORCED, because creating cgroups requires root. Checking sampled RSS instead."
        );
    }
    let runner = Runner { logs: &options.logs, is_interrupted: AtomicBool::new(false) };
    let outcomes = runner.run_all(&plans, options.jobs);
    let exercised: Vec<_> = outcomes.iter().filter_map(|(_, outcome)| outcome.as_ref().ok()).collect();
    let (covered, allowed) = (feature::pairs(exercised.iter().copied()), feature::pairs([&feature::all()]));
    println!(
        "{} of {} seeds passed, and exercised {} of {} allowed pairs of features",
        exercised.len(),
        plans.len(),
        covered.len(),
        allowed.len()
    );

    let has_failed = |outcome: &failure::Result<_>| !matches!(outcome, Ok(_) | Err(Failure::Interrupted));
    if let Some((plan, Err(failure))) = outcomes.iter().find(|(_, outcome)| has_failed(outcome)) {
        let smallest = if options.no_shrink { (*plan).clone() } else { runner.shrink(plan, failure) };
        let (features, replay) = (feature::list(&smallest.features), smallest.replay());
        return Err(Error::Unexpected(format!(
            "seed {} fails with [{features}]; replay it with: {replay}",
            plan.seed
        )));
    }
    if exercised.len() < plans.len() {
        return Err(Error::Unexpected(Failure::Interrupted.to_string()));
    }
    let is_full = options.seeds >= FULL_RUN && off.is_empty() && options.upgrade_from.is_none();
    let required = if is_full { allowed } else { feature::pairs(plans.iter().map(|plan| &plan.features)) };
    let missing: Vec<_> = required.difference(&covered).map(|(a, b)| format!("{a}+{b}")).collect();
    if options.seeds > 1 && !missing.is_empty() {
        return Err(Error::Unexpected(format!("no seed exercised these pairs: {}", missing.join(" "))));
    }
    Ok(())
}

struct Runner<'a> {
    logs: &'a Path,
    is_interrupted: AtomicBool,
}

impl Runner<'_> {
    /// Returns each plan's exercised features or failure, ordered by seed.
    fn run_all<'p>(&self, plans: &'p [Plan], jobs: u8) -> Vec<(&'p Plan, failure::Result<Features>)> {
        let (next, (send, receive)) = (AtomicUsize::new(0), std::sync::mpsc::channel());
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(|| {
                    while let Some(plan) = plans.get(next.fetch_add(1, Ordering::Relaxed)) {
                        let _ = send.send((plan, self.run_one(plan, &plan.seed.to_string())));
                    }
                });
            }
        });
        let mut outcomes: Vec<_> = receive.try_iter().collect();
        outcomes.sort_by_key(|(plan, _)| plan.seed);
        outcomes
    }

    fn shrink(&self, plan: &Plan, failure: &Failure) -> Plan {
        let fails = |smaller: &Plan| match self.run_one(smaller, &format!("{}-shrunk", plan.seed)) {
            Ok(_) | Err(Failure::Interrupted) => false,
            Err(other) => discriminant(&other) == discriminant(failure),
        };
        // Many failures depend on timing, so one passing run is weak evidence.
        plan.shrink(|smaller| (0..2).any(|_| fails(smaller)))
    }

    fn run_one(&self, plan: &Plan, name: &str) -> failure::Result<Features> {
        if self.is_interrupted.load(Ordering::Relaxed) {
            return Err(Failure::Interrupted);
        }
        let (began, mut record) = (Instant::now(), trial::Record::default());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let outcome = runtime.block_on(trial::run(plan, &mut record));
        let seconds = began.elapsed().as_secs();
        match &outcome {
            Ok(()) => {
                let unused = feature::list(&(&plan.features - &record.exercised));
                let note = if unused.is_empty() { "" } else { "; no evidence of " };
                println!(
                    "seed {name} passed in {seconds} s: {}{note}{unused}",
                    feature::list(&record.exercised)
                );
            }
            Err(failure) => {
                self.is_interrupted.fetch_or(matches!(failure, Failure::Interrupted), Ordering::Relaxed);
                let dir = self.logs.join(format!("seed-{name}"));
                let report = format!(
                    "{failure}\n  features: {}\n  replay: {}",
                    feature::list(&plan.features),
                    plan.replay()
                );
                println!("seed {name} FAILED in {seconds} s: {report}\n  logs: {}", dir.display());
                record.files.push(("failure.txt".into(), report + "\n"));
                let _absent = std::fs::remove_dir_all(&dir);
                std::fs::create_dir_all(&dir)?;
                record.files.iter().try_for_each(|(name, text)| std::fs::write(dir.join(name), text))?;
            }
        }
        outcome.map(|()| record.exercised)
    }
}
