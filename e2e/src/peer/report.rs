//! Alternates benchmark runs between the servers, and collects results and failures.

use std::collections::BTreeMap;
use std::time::Instant;

use super::figures::{Figures, Side};
use super::page::Columns;
use super::table::{self, Row};
use crate::cluster::{Error, Result};

/// The measured rows and any failures.
pub struct Report {
    columns: Columns,
    /// The lowercase row filter.
    pattern: String,
    pub(super) figures: Vec<Figures>,
    failures: Vec<String>,
    began: Instant,
    last_row: Instant,
}

impl Report {
    pub(super) fn new(columns: Columns, pattern: &str) -> Self {
        let (pattern, began) = (pattern.to_lowercase(), Instant::now());
        Self { columns, pattern, figures: Vec::new(), failures: Vec::new(), began, last_row: began }
    }

    /// Renders the generated section of docs/reference/benchmarks.md.
    #[must_use]
    pub fn section(&self) -> String {
        self.columns.section(&table::machine(), &self.figures)
    }

    /// Checks that all selected rows were measured.
    ///
    /// # Errors
    /// Lists all failures.
    pub fn complete(&self) -> Result<()> {
        if self.failures.is_empty() { Ok(()) } else { Err(Error::Unexpected(self.failures.join("\n"))) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.figures.is_empty() && self.failures.is_empty()
    }

    /// Runs `work`, which starts servers and measures `rows`, if any of those rows is selected.
    pub(super) fn attempt(&mut self, rows: &[Row], work: impl FnOnce(&mut Self) -> Result<()>) {
        if let Some(row) = self.first_chosen(rows)
            && let Err(error) = work(self)
        {
            self.fail(format!("{}: {error}", row.name));
        }
    }

    /// Runs each side `rounds` times if any of the rows is selected. Each run returns one value per row. A
    /// side that fails is skipped from then on.
    pub(super) fn turns<S>(
        &mut self,
        rows: &[Row],
        rounds: usize,
        sides: &mut [(Side, S)],
        mut turn: impl FnMut(&mut S) -> Result<Vec<f64>>,
    ) {
        let Some(first) = self.first_chosen(rows) else { return };
        let mut outcomes: Vec<Result<Vec<Vec<f64>>>> = sides.iter().map(|_| Ok(Vec::new())).collect();
        for _ in 0..rounds {
            for ((side, server), outcome) in sides.iter_mut().zip(&mut outcomes) {
                if rows.iter().any(|row| row.has(*side))
                    && let Ok(turns) = outcome
                    && let Err(error) = turn(server).map(|values| turns.push(values))
                {
                    self.fail(format!("{}, at {}: {error}", first.name, self.columns.name(*side)));
                    *outcome = Err(error);
                }
            }
        }
        for (at, row) in rows.iter().enumerate() {
            let mut values = BTreeMap::new();
            for ((side, _), outcome) in sides.iter().zip(&outcomes).filter(|((side, _), _)| row.has(*side)) {
                values.insert(
                    *side,
                    outcome.iter().flatten().filter_map(|turn| turn.get(at).copied()).collect(),
                );
            }
            self.add(Figures { row: row.clone(), values });
        }
    }

    fn first_chosen<'a>(&self, rows: &'a [Row]) -> Option<&'a Row> {
        rows.iter().find(|row| row.is_called(&self.pattern))
    }

    fn add(&mut self, figures: Figures) {
        let [all, own] = [self.began, self.last_row].map(|since| since.elapsed().as_secs_f64());
        eprintln!("{all:4.0} s {own:+6.1} s {}", self.columns.progress(&figures));
        self.last_row = Instant::now();
        if figures.row.is_called(&self.pattern) {
            self.figures.push(figures);
        }
    }

    fn fail(&mut self, failure: String) {
        eprintln!("FAILED: {failure}");
        self.failures.push(failure);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::table::{Goal, Unit};

    fn rows(name: &str) -> [Row; 1] {
        [Row::new(name, Unit::Seconds, Goal::None)]
    }

    #[test]
    fn sides_alternate_in_the_chosen_rows() {
        let (mut report, mut order) = (Report::new(Columns::pair("we", "they"), "GET"), String::new());
        let mut sides = [(Side::Ours, 'o'), (Side::Peer(0), 'p'), (Side::Floor, 'f')];
        for rows in [rows("SET"), rows("MGET"), rows("GET").map(Row::with_floor)] {
            report.turns(&rows, 2, &mut sides, |name| {
                order.push(*name);
                Ok(vec![1.0])
            });
        }
        assert_eq!((order.as_str(), report.figures.len()), ("opopopfopf", 2));
        report.complete().unwrap();
    }

    #[test]
    fn a_failure_loses_no_other_figure() {
        let mut report = Report::new(Columns::pair("we", "they"), "");
        let gone = || Error::Unexpected("gone".into());
        report.attempt(&rows("a"), |_| Err(gone()));
        let mut sides = [(Side::Ours, Some(vec![1.0])), (Side::Peer(0), None)];
        report.turns(&rows("b"), 1, &mut sides, |values| values.take().ok_or_else(gone));
        assert_eq!(report.complete().unwrap_err().to_string(), "a: gone\nb, at they: gone");
        assert!(report.section().ends_with("| b | 1.00 s | failed |  |\n"));
    }
}
