//! Runs fault injection tests ("game days") for `kubectl kv gameday` and `kv-operator local gameday`.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;

use crate::Failure;
use crate::gameday::{ClusterAccess, Fault, Options, Outcome, PartialOutcome, inject_faults};
use crate::receipts::Form;

/// The arguments of `gameday`.
#[derive(Debug, Parser)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub struct GameDay {
    /// Shard to target; can be repeated. Default: all shards, one at a time.
    #[arg(long)]
    shard: Vec<u16>,
    /// Faults to inject into each shard, in order.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "kill,freeze,isolate")]
    fault: Vec<Fault>,
    /// Maximum write downtime of a shard, in seconds, before a test counts as failed. It also limits the time until a
    /// partial failure is handled. Default: spec.failover.downAfter plus 3 s, or plus 8 s for a partial failure.
    #[arg(long)]
    within: Option<u64>,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Form,
}

impl GameDay {
    /// Runs the game day and prints the outcome of each fault. The exit code indicates whether all tests
    /// passed. Fails if the game day cannot start or is interrupted.
    pub(crate) async fn run(self, access: impl ClusterAccess) -> Result<ExitCode, Failure> {
        let stop = crate::os::shutdown_signal()?;
        let within = self.within.map(|seconds| Duration::from_secs(seconds.min(24 * 3600)));
        let options = Options { shards: self.shard, faults: self.fault, within };
        let cluster = access.cluster().await?;
        for fault in &options.faults {
            if let Some(why) = fault.why_skipped(&cluster, within) {
                crate::note(&format!("skipping {}: {why}", fault.name()));
            }
        }
        let show = |outcome: &Outcome| {
            if matches!(self.output, Form::Text) {
                // If the output is closed, the exit code still reports the result.
                let _ = crate::print(&text(outcome));
            }
        };
        let outcomes = inject_faults(&Arc::new(access), &options, std::pin::pin!(stop), show).await?;
        let passed = outcomes.iter().all(|outcome| outcome.passed);
        match self.output {
            Form::Json => crate::print(&serde_json::to_string_pretty(&outcomes)?)?,
            Form::Text => {
                let count = outcomes.iter().filter(|outcome| outcome.passed).count();
                crate::print(&format!("{count} of {} faults passed", outcomes.len()))?;
            }
        }
        Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Formats an outcome as one line, followed by the details of a partial failure and one line per problem.
fn text(outcome: &Outcome) -> String {
    let Outcome { shard, node, interrupted_ms, acknowledged, lost, .. } = outcome;
    let verdict = if outcome.passed { "pass" } else { "FAIL" };
    let fault = outcome.fault.name();
    let nodes = match outcome.fault.hits_master() {
        true => format!("{node} -> {}", outcome.successor.as_deref().unwrap_or("nobody")),
        false => format!("replica {node}"),
    };
    let settled = outcome.settled_ms.map_or_else(
        || "not fully recovered".to_owned(),
        |ms| format!("fully recovered after {}.{} s", ms / 1000, ms % 1000 / 100),
    );
    let mut lines = vec![format!(
        "{verdict}  shard {shard}  {fault:7}  {nodes}: writes unavailable for \
         {interrupted_ms} ms, {settled}; {lost} of {acknowledged} acknowledged writes lost"
    )];
    let details = outcome.partial.iter().flat_map(details).chain(outcome.problems.iter().cloned());
    lines.extend(details.map(|line| format!("      {line}")));
    lines.join("\n")
}

/// Describes what clients and the status showed during a partial failure.
fn details(seen: &PartialOutcome) -> impl Iterator<Item = String> {
    let clients: Vec<_> = (seen.failover_ms.iter().map(|ms| format!("new master after {ms} ms")))
        .chain(seen.new_client_ms.map(|ms| format!("a new client could write after {ms} ms")))
        .chain([format!("the slowest write took {} ms", seen.slowest_write_ms)])
        .chain(seen.errors.iter().map(|(code, count)| format!("{count} got {code}")))
        .collect();
    let report =
        seen.reported_ms.zip(seen.report.as_ref()).map(|(ms, text)| format!("status after {ms} ms: {text}"));
    std::iter::once(format!("clients: {}", clients.join(", "))).chain(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outcome_tells_what_clients_noticed_and_what_was_wrong() {
        let outcome = Outcome {
            shard: 1,
            fault: Fault::Kill,
            node: "a-1-0".into(),
            successor: Some("a-1-1".into()),
            interrupted_ms: 412,
            others_interrupted_ms: 30,
            settled_ms: Some(2150),
            acknowledged: 90,
            lost: 2,
            partial: None,
            passed: false,
            problems: vec!["2 writes acknowledged under Quorum were lost".into()],
        };
        let expected = "\
FAIL  shard 1  kill     a-1-0 -> a-1-1: writes unavailable for 412 ms, fully recovered after 2.1 s; 2 of 90 acknowledged writes lost
      2 writes acknowledged under Quorum were lost";
        assert_eq!(text(&outcome), expected);

        let partial = Some(PartialOutcome {
            failover_ms: Some(5100),
            new_client_ms: Some(420),
            slowest_write_ms: 810,
            errors: [("CLUSTERDOWN".into(), 3)].into(),
            reported_ms: Some(2900),
            report: Some("is slow".into()),
        });
        let expected = "
      clients: new master after 5100 ms, a new client could write after 420 ms, the slowest write took 810 ms, 3 got CLUSTERDOWN
      status after 2900 ms: is slow";
        let shown = text(&Outcome { fault: Fault::Slow, partial, problems: Vec::new(), ..outcome });
        assert!(shown.ends_with(expected), "{shown}");
    }
}
