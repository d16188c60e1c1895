//! What a run came to.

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
    /// The server said OK.
    pub acked: u64,
    /// The server said no, or refused the connection.
    pub refused: u64,
    /// No connection was made in time.
    #[serde(default)]
    pub not_sent: u64,
    /// Sent, and never answered.
    pub unknown: u64,
    /// How often each error came, by its code.
    pub errors: BTreeMap<String, u64>,
}

impl Tally {
    /// The sum over some books.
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

/// What one writer came to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LaneReport {
    /// The writer's name.
    pub lane: String,
    /// Its shard; `None` for a writer over all slots.
    pub shard: Option<usize>,
    /// Its writes.
    pub tally: Tally,
}

/// What a run came to.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// By writer.
    pub lanes: Vec<LaneReport>,
    /// The longest time without an acknowledgement, by shard; of the writers over all slots last.
    pub longest: Vec<Outage>,
    /// What is wrong with the data.
    pub verdict: Verdict,
}

impl Report {
    /// The writes that failed for the writers that follow redirections, as cluster clients do.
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
