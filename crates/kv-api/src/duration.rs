//! Durations in the spec: the Kubernetes format, extended with days and weeks.

use std::time::Duration;

use serde_json::{Value, json};

use super::schema::MAX_DURATION;

const DAY: f64 = 86_400.0;
const WEEK: f64 = 7.0 * DAY;

/// Duration units and their length in seconds.
const UNITS: [(&str, f64); 8] = [
    ("ns", 1e-9),
    ("us", 1e-6),
    ("ms", 1e-3),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3600.0),
    ("d", DAY),
    ("w", WEEK),
];

/// The schema pattern of a duration. Only the first unit may be days or weeks, which keeps the CEL rules cheap.
pub(super) const PATTERN: &str = "^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$";

/// Explains the format in error messages.
pub(super) const FORMAT: &str = "a number followed by ms, s, m (minutes), h, d or w";

/// The CEL rules for a duration field with these inclusive bounds.
pub(super) fn rules(field: &str, min: &str, max: &str) -> Value {
    let [min_seconds, max_seconds] =
        [min, max].map(|bound| duration(bound).unwrap_or_default().as_secs_f64());
    let in_range = format!("duration(self) >= duration('{min}') && duration(self) <= duration('{max}')");
    // CEL's `duration` knows neither days nor weeks.
    let in_range = if max_seconds < DAY {
        format!("!self.matches('[dw]') && {in_range}")
    } else {
        format!(
            "(self.matches('[dw]') \
             ? [double(self.find('^[0-9.]+')) * (self.contains('w') ? {WEEK:?} : {DAY:?}) \
             + double(duration(self.find('[^dw]*$') + '0s').getSeconds())].all(s, s >= {min_seconds:?} && s <= {max_seconds:?}) \
             : {in_range})"
        )
    };
    json!([{
        "rule": format!("self.matches('{PATTERN}') && {in_range}"),
        "message": format!("{field} must be from {min} to {max}, written as {FORMAT}"),
    }])
}

/// Parses a duration such as `1m30s` or `14d`. Returns `None` if the string is invalid or longer than the API server
/// accepts.
#[must_use]
pub fn duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    if text.is_empty() || text.len() > MAX_DURATION {
        return None;
    }
    let (mut rest, mut seconds) = (text, 0.0);
    while !rest.is_empty() {
        let unit_at = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, after) = rest.split_at(unit_at);
        let end = after.find(|c: char| !c.is_ascii_lowercase()).unwrap_or(after.len());
        let (unit, next) = after.split_at(end);
        let (_, factor) =
            UNITS.iter().find(|(name, factor)| *name == unit && (*factor < DAY || rest == text))?;
        seconds += number.parse::<f64>().ok()? * factor;
        rest = next;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster;

    /// An invalid duration must not crash the operator, which also manages other clusters.
    #[test]
    fn durations_that_are_none_are_refused() {
        for text in [
            "99999999999999999999s",
            "9999999999999999h",
            "999999999999999h9h",
            "1s-5s",
            "-1s",
            "-0s",
            "+1s",
            "1e9s",
            "1 s",
            "1µs",
            "s",
            "1",
            "infs",
            "nans",
            "0.1s.s",
            "1h1d",
        ] {
            assert_eq!(super::duration(text), None, "{text:?}");
        }
        for (text, seconds) in [
            ("1m30s", 90.0),
            ("1.5s", 1.5),
            ("0", 0.0),
            ("500ms", 0.5),
            ("1d12h", 129_600.0),
            ("2w", 1_209_600.0),
        ] {
            assert_eq!(super::duration(text).map(|found| found.as_secs_f64()), Some(seconds), "{text}");
        }
        // The longest number that is accepted, in hours.
        assert!(super::duration("999999999999999h").is_some());
        let cases = [
            ("failover: {downAfter: 99999999999999999999s}", "spec.failover.downAfter"),
            ("failover: {lease: 99999999999999999999s}", "spec.failover.lease"),
            ("failover: {failbackAfter: 99999999999999999999h}", "spec.failover.failbackAfter"),
            (
                "replication: {acknowledge: {timeout: 99999999999999999999s}}",
                "spec.replication.acknowledge.timeout",
            ),
        ];
        for (spec, field) in cases {
            let found = cluster(spec).validate().unwrap_err();
            assert_eq!(found.first().map(|invalid| invalid.field.as_str()), Some(field), "{found:?}");
        }
    }
}
