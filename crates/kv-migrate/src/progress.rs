//! Describes progress coarsely, so that the cluster's status does not change with every report.

use std::time::Duration;

/// Returns the percentage and the estimated time remaining, or `None` if `total` was no useful estimate.
pub(crate) fn describe(done: u64, total: u64, elapsed: Duration) -> Option<String> {
    let percent = done.saturating_mul(20).checked_div(total).filter(|steps| *steps < 40)?.min(19) * 5;
    if done == 0 || elapsed < Duration::from_secs(1) {
        return Some(format!("{percent}%"));
    }
    let seconds = (elapsed.as_secs_f64() * total.saturating_sub(done) as f64 / done as f64) as u64;
    Some(match seconds {
        0..=90 => format!("{percent}%, about {} s left", seconds.max(1).next_multiple_of(10)),
        _ => format!("{percent}%, about {} min left", seconds.div_ceil(60)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_remaining_follows_from_the_rate_so_far() {
        let after_a_minute = |done, total| describe(done, total, Duration::from_secs(60));
        assert_eq!(after_a_minute(0, 100).unwrap(), "0%");
        assert_eq!(after_a_minute(27, 100).unwrap(), "25%, about 3 min left");
        assert_eq!(after_a_minute(110, 100).unwrap(), "95%, about 10 s left");
        assert_eq!((after_a_minute(5, 0), after_a_minute(500, 100)), (None, None));
    }
}
