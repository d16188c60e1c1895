//! The results of a ledger session.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::book::{Book, Outcome};
use super::check::Verdict;
use super::outage::Outage;

/// Counts of writes by their outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Tally {
    /// Acknowledged by the server.
    pub acked: u64,
    /// Rejected by the server, or the connection was refused.
    pub refused: u64,
    /// Not sent because connecting timed out.
    #[serde(default)]
    pub not_sent: u64,
    /// Sent, and never answered.
    pub unknown: u64,
    /// Error counts by error code.
    pub errors: BTreeMap<String, u64>,
}

impl Tally {
    /// Sums the counts of several writers' logs.
    pub fn of<'a>(books: impl IntoIterator<Item = &'a Book>) -> Self {
        Self::sum(books.into_iter().map(|book| Self {
            acked: book.count(Outcome::Acked),
            refused: book.count(Outcome::Refused),
            not_sent: book.count(Outcome::NotSent),
            unknown: book.count(Outcome::Unknown),
            errors: book.errors.clone(),
        }))
    }

    pub(super) fn sum(tallies: impl Iterator<Item = Self>) -> Self {
        tallies.fold(Self::default(), |mut sum, one| {
            sum.acked += one.acked;
            sum.refused += one.refused;
            sum.not_sent += one.not_sent;
            sum.unknown += one.unknown;
            for (code, count) in one.errors {
                *sum.errors.entry(code).or_default() += count;
            }
            sum
        })
    }

    /// Whether each write that was sent was acknowledged or redirected.
    #[must_use]
    pub fn only_redirected(&self) -> bool {
        self.errors.keys().all(|code| code == "MOVED")
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acked, refused, not_sent, unknown, .. } = self;
        write!(f, "{acked} acknowledged, {refused} refused, {not_sent} not sent, {unknown} unknown")?;
        for (code, count) in &self.errors {
            write!(f, ", {code} {count}×")?;
        }
        Ok(())
    }
}

/// The results of one writer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LaneReport {
    /// The writer's name.
    pub lane: String,
    /// The writer's shard, or `None` if the writer covers all slots.
    pub shard: Option<usize>,
    /// The writer's write counts, by outcome.
    pub tally: Tally,
}

/// The results of a ledger session.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Per-writer results.
    pub lanes: Vec<LaneReport>,
    /// The longest outage of each shard, followed by that of the cluster client writers.
    pub longest: Vec<Outage>,
    /// The anomalies found in the data.
    pub verdict: Verdict,
}

impl Report {
    /// Number of failed writes among the cluster client writers, which follow redirects.
    #[must_use]
    pub fn cluster_client_failures(&self) -> u64 {
        self.lanes
            .iter()
            .filter(|lane| lane.shard.is_none())
            .map(|lane| lane.tally.refused + lane.tally.unknown)
            .sum()
    }

    /// The sum over all writers.
    #[must_use]
    pub fn tally(&self) -> Tally {
        Tally::sum(self.lanes.iter().map(|lane| lane.tally.clone()))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.tally())?;
        for outage in &self.longest {
            match outage.shard {
                Some(shard) => write!(f, "; shard {shard}")?,
                None => write!(f, "; cluster client")?,
            }
            write!(f, " longest outage {:.0} ms", outage.ms())?;
        }
        let verdict = &self.verdict;
        write!(
            f,
            "; {} missing, {} double, {} stale, {} phantom",
            verdict.missing.count, verdict.double.count, verdict.stale.count, verdict.phantom.count
        )?;
        for suspects in [&verdict.missing, &verdict.double, &verdict.stale, &verdict.phantom] {
            for suspect in suspects.examples.iter().take(3) {
                write!(f, "\n  {} {} at {}", suspect.key, suspect.value, suspect.ended_us)?;
            }
        }
        Ok(())
    }
}
