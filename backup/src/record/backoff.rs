//! Limits how often an expensive action is repeated.

use std::time::Duration;

use tokio::time::Instant;

/// Allows an action immediately, and then after pauses that double. A long enough rest starts the series again.
pub(super) struct Backoff {
    shortest: Duration,
    longest: Duration,
    /// When the action was last allowed, and the pause after it.
    last: Option<(Instant, Duration)>,
}

impl Backoff {
    pub(super) fn new(shortest: Duration, longest: Duration) -> Self {
        Self { shortest, longest, last: None }
    }

    /// Whether the action may run now. If so, the next pause begins.
    pub(super) fn allows(&mut self) -> bool {
        let pause = match self.last {
            Some((at, pause)) if at.elapsed() < pause => return false,
            Some((at, pause)) if at.elapsed() < pause + self.longest => self.longest.min(2 * pause),
            _ => self.shortest,
        };
        self.last = Some((Instant::now(), pause));
        true
    }

    pub(super) fn reset(&mut self) {
        self.last = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest_and_start_again_after_a_rest() {
        let seconds = Duration::from_secs;
        let mut backoff = Backoff::new(seconds(10), seconds(30));
        assert!(backoff.allows());
        for (elapsed, allows, pause) in
            [(5, false, 10), (11, true, 20), (21, true, 30), (31, true, 30), (61, true, 10)]
        {
            backoff.last = backoff.last.map(|(_, pause)| (Instant::now() - seconds(elapsed), pause));
            assert_eq!((backoff.allows(), backoff.last.unwrap().1), (allows, seconds(pause)), "{elapsed}");
        }
    }
}
