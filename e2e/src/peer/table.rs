//! Defines report rows, and inserts the report into a document.

use super::figures::{Figures, Side};
use super::page::Columns;

/// Start marker of the generated section.
const BEGIN: &str = "<!-- `make bench` writes from here -->";
/// End marker of the generated section.
const END: &str = "<!-- to here -->";

/// The unit of a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Requests per second.
    PerSecond,
    /// Microseconds.
    Micros,
    /// Milliseconds.
    Millis,
    /// Seconds.
    Seconds,
    /// Bytes.
    Bytes,
    /// Millions of bytes.
    Megabytes,
    /// Millions of bytes per second.
    MegabytesPerSecond,
    /// A percentage.
    Percent,
}

impl Unit {
    pub(super) fn more_is_better(self) -> bool {
        matches!(self, Self::PerSecond | Self::MegabytesPerSecond | Self::Percent)
    }

    pub(super) fn show(self, value: f64) -> String {
        match self {
            Self::PerSecond => format!("{:.0}k/s", value / 1000.0),
            Self::Micros => format!("{value:.2} µs"),
            Self::Millis if value > 0.0 && value < 0.9995 => format!("{:.0} µs", value * 1000.0),
            Self::Millis => format!("{value:.1} ms"),
            Self::Seconds => format!("{value:.2} s"),
            Self::Bytes => format!("{value:.1} B"),
            Self::Megabytes => format!("{value:.0} MB"),
            Self::MegabytesPerSecond => format!("{value:.0} MB/s"),
            Self::Percent => format!("{value:.0} %"),
        }
    }
}

/// A row's target, which is a minimum or a maximum depending on the unit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Goal {
    /// A multiple of the peer's value.
    Ratio(f64),
    /// An absolute value.
    Value(f64),
    /// No target; the row only provides context.
    None,
}

/// A table of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Group {
    Bare,
    Commands,
    Deployed,
    Waiting,
    Steady,
    Loading,
    Others,
}

impl Group {
    pub(super) const ALL: [Self; 7] = [
        Self::Bare,
        Self::Commands,
        Self::Deployed,
        Self::Waiting,
        Self::Steady,
        Self::Loading,
        Self::Others,
    ];

    /// The filter pattern that selects all rows of this table.
    fn pattern(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// A row of the table.
#[derive(Clone, Debug)]
pub struct Row {
    /// What is measured.
    pub name: String,
    pub(super) unit: Unit,
    goal: Goal,
    pub(super) group: Group,
    has_floor: bool,
}

impl Row {
    /// A row.
    #[must_use]
    pub fn new(name: impl Into<String>, unit: Unit, goal: Goal) -> Self {
        Self { name: name.into(), unit, goal, group: Group::Others, has_floor: false }
    }

    /// Places this row in the commands table.
    #[must_use]
    pub fn among_commands(self) -> Self {
        self.among(Group::Commands)
    }

    pub(super) fn among(self, group: Group) -> Self {
        Self { group, ..self }
    }

    /// Adds a column for the baseline ("floor") server to this row, which must measure CPU time.
    pub(super) fn with_floor(self) -> Self {
        Self { has_floor: true, ..self }
    }

    /// Whether this row has a cell for the given server.
    pub(super) fn has(&self, side: Side) -> bool {
        side != Side::Floor || self.has_floor
    }

    /// Whether a lowercase pattern selects this row.
    #[must_use]
    pub fn is_called(&self, pattern: &str) -> bool {
        self.name.to_lowercase().contains(pattern) || self.group.pattern() == pattern
    }

    pub(super) fn goal(&self) -> String {
        let sign = if self.unit.more_is_better() { '≥' } else { '≤' };
        match self.goal {
            Goal::Ratio(goal) => format!("{sign} {}", times(goal)),
            Goal::Value(goal) => format!("{sign} {}", self.unit.show(goal)),
            Goal::None => String::new(),
        }
    }

    pub(super) fn reached(&self, ours: f64, ratio: Option<f64>) -> &'static str {
        let (got, goal) = match self.goal {
            Goal::Ratio(goal) => (ratio, goal),
            Goal::Value(goal) => (Some(ours), goal),
            Goal::None => (None, 0.0),
        };
        match got {
            Some(got) if got == goal || (got > goal) == self.unit.more_is_better() => "yes",
            Some(_) => "no",
            None => "",
        }
    }
}

pub(super) fn times(ratio: f64) -> String {
    format!("{ratio:.2} ×")
}

/// A row and its measurements, one per run.
#[derive(Clone, Debug)]
pub struct Measured {
    /// The row.
    pub row: Row,
    /// Our node's values.
    pub ours: Vec<f64>,
    /// The peer's values.
    pub peer: Vec<f64>,
}

impl Measured {
    /// Creates a row without measurements.
    #[must_use]
    pub fn new(row: Row) -> Self {
        Self { row, ours: Vec::new(), peer: Vec::new() }
    }

    /// A progress line with the results, the goal, and whether it was met.
    #[must_use]
    pub fn line(&self) -> String {
        Columns::pair("", "").progress(&Figures::of_pair(self))
    }
}

/// Renders the document section, with the host description and the results.
#[must_use]
pub fn section(machine: &str, ours: &str, peer: &str, measured: &[Measured]) -> String {
    Columns::pair(ours, peer).section(machine, &Vec::from_iter(measured.iter().map(Figures::of_pair)))
}

/// Replaces the marked section of `document` with `section`.
///
/// # Errors
/// If the markers are missing.
pub fn replace(document: &str, section: &str) -> Result<String, String> {
    let parts = document.split_once(BEGIN).and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    let (before, after) = parts.ok_or_else(|| format!("there is no section between {BEGIN} and {END}"))?;
    Ok(format!("{before}{BEGIN}\n{section}{END}{after}"))
}

/// A short description of this host.
#[must_use]
pub fn machine() -> String {
    let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    describe(&cpu, &memory)
}

fn describe(cpu: &str, memory: &str) -> String {
    let value = |text: &str, name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.split_once(':'))
            .map(|(_, value)| value.trim().to_owned())
    };
    let model = value(cpu, "model name").unwrap_or_else(|| std::env::consts::ARCH.into());
    let cores = cpu.lines().filter(|line| line.starts_with("processor")).count();
    let kb = value(memory, "MemTotal").and_then(|text| text.strip_suffix("kB")?.trim().parse::<f64>().ok());
    let virtual_machine = if cpu.contains("hypervisor") { ", virtual" } else { "" };
    format!("{model} ({cores} cores{virtual_machine}, {:.0} GiB)", kb.unwrap_or(0.0) / 1_048_576.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::stats::ratio;

    fn measured(unit: Unit, goal: Goal, ours: &[f64], peer: &[f64]) -> String {
        Measured { row: Row::new("x", unit, goal), ours: ours.to_vec(), peer: peer.to_vec() }.line()
    }

    #[test]
    fn lines_show_medians_spread_ratio_and_goal() {
        assert_eq!(
            measured(Unit::PerSecond, Goal::Ratio(1.3), &[3e6, 2e6, 1e6], &[1e6, 1e6, 2e6]),
            "| x | 2000k/s (1000k/s to 3000k/s) | 1000k/s (1000k/s to 2000k/s) | 2.00 × | ≥ 1.30 × | yes |"
        );
        assert_eq!(
            measured(Unit::Bytes, Goal::Value(51.0), &[51.5], &[65.0]),
            "| x | 51.5 B | 65.0 B | 0.79 × | ≤ 51.0 B | no |"
        );
        assert_eq!(measured(Unit::Millis, Goal::None, &[1.0], &[0.0]), "| x | 1.0 ms | 0.0 ms |  |  |  |");
    }

    #[test]
    fn the_document_has_figures_and_no_goals() {
        let row = Row::new("x", Unit::Bytes, Goal::Value(51.0));
        let text = section("m", "ours", "peer", &[Measured { row, ours: vec![51.5], peer: vec![65.0] }]);
        assert!(text.ends_with("| ratio |\n|---|---|---|---|\n| x | 51.5 B | 65.0 B | 0.79 × |\n"), "{text}");
    }

    #[test]
    fn a_goal_is_reached_on_its_better_side() {
        let reached = |unit, goal, ours: f64| Row::new("x", unit, goal).reached(ours, ratio(ours, 2.0));
        assert_eq!(reached(Unit::PerSecond, Goal::Ratio(1.5), 3.0), "yes");
        assert_eq!(reached(Unit::PerSecond, Goal::Ratio(1.5), 2.9), "no");
        assert_eq!(reached(Unit::Micros, Goal::Ratio(1.5), 3.0), "yes");
        assert_eq!(reached(Unit::Micros, Goal::Ratio(1.5), 3.1), "no");
        assert_eq!(reached(Unit::Megabytes, Goal::Value(150.0), 149.0), "yes");
        assert_eq!(reached(Unit::Percent, Goal::Value(90.0), 89.0), "no");
        assert_eq!(reached(Unit::Percent, Goal::None, 89.0), "");
    }

    #[test]
    fn a_section_replaces_the_marked_one_and_nothing_else() {
        let document = format!("before\n\n{BEGIN}\nold\n{END}\n\nafter\n");
        let replaced = replace(&document, "new\n").unwrap();
        assert_eq!(replaced, format!("before\n\n{BEGIN}\nnew\n{END}\n\nafter\n"));
        assert_eq!(replace(&replaced, "new\n").unwrap(), replaced);
        assert!(replace("before", "new").unwrap_err().contains(BEGIN));
        assert!(replace(&format!("{END}\n{BEGIN}\n"), "new").is_err());
    }

    #[test]
    fn a_machine_is_its_processor_cores_and_memory() {
        let cpu =
            "processor\t: 0\nmodel name\t: EPYC\nflags: hypervisor\nprocessor\t: 1\nmodel name\t: EPYC\n";
        let memory = "MemTotal:       25165824 kB\n";
        assert_eq!(describe(cpu, memory), "EPYC (2 cores, virtual, 24 GiB)");
    }
}
