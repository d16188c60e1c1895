//! Reports a provider's findings that are not failures: why nodes are slow to start, and warnings about a
//! valid spec.

use kv_core::plan::{ClusterStatus, ConditionKind, Problem};

/// Adds the causes of delays to the Progressing and Ready conditions. Delays do not make a cluster Degraded.
pub(super) fn explain(status: &mut ClusterStatus, waits: &[Problem]) {
    let Some(first) = waits.first() else { return };
    let waits = waits.iter().map(|wait| wait.message.as_str()).collect::<Vec<_>>().join("; ");
    for condition in &mut status.conditions {
        match (condition.kind, condition.status) {
            (ConditionKind::Progressing, true) => condition.reason.clone_from(&first.reason),
            (ConditionKind::Ready, false) => {}
            _ => continue,
        }
        condition.message = format!("{waits}; {}", condition.message);
    }
}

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
    use kv_core::plan::Condition;

    use super::*;

    fn problem(reason: &str, message: &str) -> Problem {
        Problem { reason: reason.into(), message: message.into() }
    }

    #[test]
    fn what_nodes_wait_for_is_told_as_progress_and_not_as_a_fault() {
        let condition = |kind, status| Condition { kind, status, reason: "r".into(), message: "m".into() };
        let mut status = ClusterStatus {
            conditions: vec![
                condition(ConditionKind::Ready, false),
                condition(ConditionKind::Progressing, true),
                condition(ConditionKind::Degraded, false),
            ],
            total_nodes: 1,
            masters: "0/1".into(),
            ..ClusterStatus::default()
        };
        let before = status.clone();
        explain(&mut status, &[]);
        assert_eq!(status, before);
        explain(&mut status, &[problem("Unschedulable", "pod a finds no machine")]);
        let told: Vec<_> =
            status.conditions.iter().map(|one| (one.reason.as_str(), one.message.as_str())).collect();
        let text = "pod a finds no machine; m";
        assert_eq!(told, [("r", text), ("Unschedulable", text), ("r", "m")]);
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
