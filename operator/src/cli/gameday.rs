//! Game days, for `kubectl kv gameday` and `kv-operator local gameday`.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

use super::Failure;
use super::receipts::Form;
use crate::gameday::{Fault, Ground, Options, Outcome, hold};

/// A game day that a user wants.
#[derive(Debug, Parser)]
#[group(skip)] // clap would name the group as the subcommand that these are part of.
pub struct GameDay {
    /// Shard whose master is hit; can be given several times. Default: all, one after another.
    #[arg(long)]
    shard: Vec<u16>,
    /// What is done to each master, in this order.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "kill,freeze,isolate")]
    fault: Vec<Fault>,
    /// Seconds for which a shard may take no writes until a fault counts as failed. Default: spec.failover.downAfter and 3 s.
    #[arg(long)]
    within: Option<u64>,
    /// Form of the output.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Form,
}

impl GameDay {
    /// Holds the game day, and prints the outcome of each fault. The exit code says whether all went as it should.
    /// Fails if the game day cannot be held, or was ended early.
    pub(crate) async fn run(self, ground: impl Ground) -> Result<ExitCode, Failure> {
        let (mut terminate, mut interrupt) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let stop = async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        let within = self.within.map(|seconds| Duration::from_secs(seconds.min(24 * 3600)));
        let options = Options { shards: self.shard, faults: self.fault, within };
        let show = |outcome: &Outcome| {
            if matches!(self.output, Form::Text) {
                // If nobody reads the output any more, the exit code still tells.
                let _ = super::print(&text(outcome));
            }
        };
        let outcomes = hold(&Arc::new(ground), &options, std::pin::pin!(stop), show).await?;
        let passed = outcomes.iter().all(|outcome| outcome.passed);
        match self.output {
            Form::Json => super::print(&serde_json::to_string_pretty(&outcomes)?)?,
            Form::Text => {
                let count = outcomes.iter().filter(|outcome| outcome.passed).count();
                super::print(&format!("{count} of {} faults passed", outcomes.len()))?;
            }
        }
        Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// An outcome in one line, and another line for each problem.
fn text(outcome: &Outcome) -> String {
    let Outcome { shard, node, interrupted_ms, acknowledged, lost, .. } = outcome;
    let verdict = if outcome.passed { "pass" } else { "FAIL" };
    let fault = format!("{:?}", outcome.fault).to_lowercase();
    let successor = outcome.successor.as_deref().unwrap_or("nobody");
    let settled = outcome.settled_ms.map_or_else(
        || "not as specified again".to_owned(),
        |ms| format!("as specified again after {}.{} s", ms / 1000, ms % 1000 / 100),
    );
    let mut lines = vec![format!(
        "{verdict}  shard {shard}  {fault:7}  {node} -> {successor}: no writes for {interrupted_ms} ms, {settled}; {lost} of \
         {acknowledged} acknowledged writes lost"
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
            problems: vec!["2 writes are lost that were acknowledged under Quorum".into()],
        };
        let expected = "\
FAIL  shard 1  kill     a-1-0 -> a-1-1: no writes for 412 ms, as specified again after 2.1 s; 2 of 90 acknowledged writes lost
      2 writes are lost that were acknowledged under Quorum";
        assert_eq!(text(&outcome), expected);
    }
}
