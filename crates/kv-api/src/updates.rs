//! `spec.updates`: maintenance windows for rolling updates.

use std::time::Duration;

use jiff::{Timestamp, Zoned};
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::duration;
use super::schedule::{self, Schedule, ScheduleError};
use super::validate::Findings;

const MAX_WINDOWS: usize = 16;
const SHORTEST: Duration = Duration::from_secs(60);
const LONGEST: Duration = Duration::from_secs(7 * 24 * 3600);

/// The value of `spec.updates`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Updates {
    #[serde(default)]
    windows: Vec<Window>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Window {
    start: String,
    duration: String,
    #[serde(default = "schedule::utc")]
    time_zone: String,
}

/// Whether updates are allowed at a given time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Windows {
    /// The spec has no windows.
    #[default]
    Always,
    /// A window is open until at least this time.
    Open(Timestamp),
    /// The next window opens at this time, or never if `None`.
    Closed(Option<Zoned>),
}

impl Windows {
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Closed(_))
    }

    /// The next time at which this state may change.
    pub fn until(&self) -> Option<Timestamp> {
        match self {
            Self::Always => None,
            Self::Open(until) => Some(*until),
            Self::Closed(next) => next.as_ref().map(Zoned::timestamp),
        }
    }
}

impl Updates {
    /// Whether a window is open at `now`. The spec must be valid.
    pub fn at(&self, now: Timestamp) -> Windows {
        if self.windows.is_empty() {
            return Windows::Always;
        }
        let (open, later): (Vec<_>, Vec<_>) = self
            .windows
            .iter()
            .filter_map(|window| window.first_that_ends_after(now))
            .partition(|(start, _)| start.timestamp() <= now);
        match open.into_iter().map(|(_, end)| end).max() {
            Some(end) => Windows::Open(end),
            None => Windows::Closed(later.into_iter().map(|(start, _)| start).min()),
        }
    }
}

impl Window {
    /// Returns the start and end of the first occurrence that ends after `now`.
    fn first_that_ends_after(&self, now: Timestamp) -> Option<(Zoned, Timestamp)> {
        let length = duration(&self.duration)?;
        let start = Schedule::new(&self.start, &self.time_zone).ok()?.after(now.checked_sub(length).ok()?)?;
        let end = start.timestamp().checked_add(length).ok()?;
        Some((start, end))
    }
}

impl Updates {
    pub(super) fn is_default(&self) -> bool {
        self.windows.is_empty()
    }

    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        let start = schedule::cron_schema(
            "When the window opens, as a five-field cron expression. For example, `0 3 * * 6` is Saturday \
             at 03:00.",
        );
        let duration = json!({
            "description": "How long the window stays open, from 1m to 168h.",
            "type": "string",
            "maxLength": super::schema::MAX_DURATION,
            "pattern": super::duration::PATTERN,
            "x-kubernetes-validations": super::duration::rules("spec.updates.windows[].duration", "1m", "168h"),
        });
        let zone = schedule::zone_schema("start");
        json_schema!({
            "description": "Controls when rolling updates of nodes and proxies may run.",
            "type": "object",
            "properties": { "windows": {
                "description": "Maintenance windows during which pods may be replaced after a spec change or an \
                     operator upgrade. Failovers, drains, repairs and requested restarts never wait for a \
                     window. The UpToDate condition shows the next window. If unset, updates may run at \
                     any time.",
                "type": "array",
                "maxItems": MAX_WINDOWS,
                "items": {
                    "type": "object",
                    "required": ["duration", "start"],
                    "properties": { "start": start, "duration": duration, "timeZone": zone },
                },
            } },
        })
    }
}

impl Findings {
    pub(super) fn updates(&mut self, updates: &Updates) {
        self.require(updates.windows.len() <= MAX_WINDOWS, "spec.updates.windows", || {
            format!("must have at most {MAX_WINDOWS} windows, not {}", updates.windows.len())
        });
        for (index, window) in updates.windows.iter().enumerate().take(MAX_WINDOWS) {
            let field = |name: &str| format!("spec.updates.windows[{index}].{name}");
            match Schedule::new(&window.start, &window.time_zone).and_then(Schedule::occurring) {
                Ok(_) => {}
                Err(error @ ScheduleError::Zone(_)) => self.add(&field("timeZone"), error.to_string()),
                Err(error) => self.add(&field("start"), error.to_string()),
            }
            self.duration(&field("duration"), &window.duration, SHORTEST..=LONGEST, "from 1m to 168h");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::cluster;

    /// Formats the update window state as `open until TIME` or `closed until TIME`.
    fn at(windows: &str, now: &str) -> String {
        let cluster = cluster(&format!("updates: {{windows: [{windows}]}}"));
        cluster.validate().unwrap();
        match cluster.spec.updates.at(now.parse().unwrap()) {
            Windows::Always => "always".to_owned(),
            Windows::Open(until) => format!("open until {until}"),
            Windows::Closed(next) => format!("closed until {}", next.unwrap().timestamp()),
        }
    }

    #[test]
    fn a_window_is_open_from_its_start_to_its_end_in_its_zone() {
        let saturday = "{start: '0 3 * * 6', duration: 2h, timeZone: Europe/Berlin}";
        let night = "{start: '30 2 * * *', duration: 1h, timeZone: Europe/Berlin}";
        let both = format!("{saturday}, {{start: '0 23 * * fri', duration: 210m}}");
        for (windows, now, expected) in [
            ("", "2027-01-02T01:59:59Z", "always"),
            (saturday, "2027-01-02T01:59:59.5Z", "closed until 2027-01-02T02:00:00Z"),
            (saturday, "2027-01-02T02:00:00Z", "open until 2027-01-02T04:00:00Z"),
            (saturday, "2027-01-02T03:59:59.5Z", "open until 2027-01-02T04:00:00Z"),
            (saturday, "2027-01-02T04:00:00Z", "closed until 2027-01-09T02:00:00Z"),
            (saturday, "2027-07-01T00:00:00Z", "closed until 2027-07-03T01:00:00Z"),
            (&both, "2027-01-01T12:00:00Z", "closed until 2027-01-01T23:00:00Z"),
            (&both, "2027-01-02T00:30:00Z", "open until 2027-01-02T02:30:00Z"),
            (&both, "2027-01-02T02:15:00Z", "open until 2027-01-02T04:00:00Z"),
            // Daylight saving time skips 02:30 in March and repeats it in October.
            (night, "2027-03-28T00:00:00Z", "closed until 2027-03-28T01:00:00Z"),
            (night, "2027-10-31T00:45:00Z", "open until 2027-10-31T01:30:00Z"),
            (night, "2027-10-31T01:45:00Z", "closed until 2027-11-01T01:30:00Z"),
        ] {
            assert_eq!(at(windows, now), expected, "{windows} at {now}");
        }
    }

    #[test]
    fn a_wrong_window_is_refused_by_its_field() {
        for (window, field) in [
            ("start: '0 3 * *', duration: 1h", "start"),
            ("start: '0 0 3 * * 6', duration: 1h", "start"),
            ("start: '0 24 * * *', duration: 1h", "start"),
            ("start: '*/0 * * * *', duration: 1h", "start"),
            ("start: 'ü ß * * *', duration: 1h", "start"),
            ("start: '0 3 30 2 *', duration: 1h", "start"),
            ("start: '@reboot', duration: 1h", "start"),
            ("start: '@daily', duration: 59s", "duration"),
            ("start: '@daily', duration: 169h", "duration"),
            ("start: '@daily', duration: 1h, timeZone: Europe/Atlantis", "timeZone"),
            ("start: '@daily', duration: 1h, timeZone: ''", "timeZone"),
        ] {
            let errors = cluster(&format!("updates: {{windows: [{{{window}}}]}}")).validate().unwrap_err();
            let fields: Vec<_> = errors.into_iter().map(|error| error.field).collect();
            assert_eq!(fields, [format!("spec.updates.windows[0].{field}")], "{window}");
        }
    }
}
