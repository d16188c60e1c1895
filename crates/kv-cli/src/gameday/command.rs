//! Runs fault injection tests ("game days") for `kubectl kv gameday` and `kv-operator local gameday`.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;

use crate::Failure;
use crate::gameday::{ClusterAccess, Fault, Options, Outcome, inject_faults};
use crate::receipts::Form;

/// The arguments of `gameday`.
#[derive(Debug, Parser)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub struct GameDay {
    /// Shard whose master is targeted; can be repeated. Default: all shards, one at a time.
    #[arg(long)]
    shard: Vec<u16>,
    /// Faults to inject into each master, in order.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "kill,freeze,isolate")]
    fault: Vec<Fault>,
    /// Maximum write downtime of a shard, in seconds, before a test counts as failed. Default:
    /// spec.failover.downAfter plus 3 s.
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

/// Formats an outcome as one line, plus one line per problem.
fn text(outcome: &Outcome) -> String {
    let Outcome { shard, node, interrupted_ms, acknowledged, lost, .. } = outcome;
    let verdict = if outcome.passed { "pass" } else { "FAIL" };
    let fault = format!("{:?}", outcome.fault).to_lowercase();
    let successor = outcome.successor.as_deref().unwrap_or("nobody");
    let settled = outcome.settled_ms.map_or_else(
        || "not fully recovered".to_owned(),
        |ms| format!("fully recovered after {}.{} s", ms / 1000, ms % 1000 / 100),
    );
    let mut lines = vec![format!(
        "{verdict}  shard {shard}  {fault:7}  {node} -> {successor}: writes unavailable for \
         {interrupted_ms} ms, {settled}; {lost} of {acknowledged} acknowledged writes lost"
    )];
    lines.extend(outcome.problems.iter().map(|problem| format!("      {problem}")));
    lines.join("\n")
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
            passed: false,
            problems: vec!["2 writes acknowledged under Quorum were lost".into()],
        };
        let expected = "\
FAIL  shard 1  kill     a-1-0 -> a-1-1: writes unavailable for 412 ms, fully recovered after 2.1 s; 2 of 90 acknowledged writes lost
      2 writes acknowledged under Quorum were lost";
        assert_eq!(text(&outcome), expected);
    }
}
