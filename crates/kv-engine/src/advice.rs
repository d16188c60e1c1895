//! Deduplicates warnings about a valid spec, so that each is emitted once while it applies.

use kv_plan::Problem;

/// The most recently reported advice.
#[derive(Debug, Default)]
pub(super) struct Advice(Vec<Problem>);

impl Advice {
    /// Records the current advice and returns the new entries.
    pub fn news(&mut self, advice: Vec<Problem>) -> Vec<Problem> {
        let before = std::mem::replace(&mut self.0, advice);
        self.0.iter().filter(|one| !before.contains(one)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn problem(reason: &str, message: &str) -> Problem {
        Problem { reason: reason.into(), message: message.into() }
    }

    #[test]
    fn advice_is_told_once_as_long_as_it_stands() {
        let mut advice = Advice::default();
        let one = || vec![problem("A", "a")];
        assert_eq!(advice.news(one()), one());
        assert_eq!(advice.news(one()), []);
        assert_eq!(advice.news(vec![problem("A", "a"), problem("A", "b")]), [problem("A", "b")]);
        assert_eq!(advice.news(Vec::new()), []);
        assert_eq!(advice.news(one()), one(), "it came back");
    }
}
