//! Pure functions that measure a fault's impact from the canary writes. All times are relative to the start
//! of the game day.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_engine::millis;

use super::{Fault, PartialOutcome};

/// A canary write that a node acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// Index of the node in the list of names.
    pub node: usize,
    /// Per-node sequence number of the write.
    pub number: u64,
    /// When the write was sent.
    pub sent: Duration,
    /// When the acknowledgement arrived.
    pub answered: Duration,
}

/// Returns a shard's write downtime: the longest gap between acknowledgements that ended after `struck`,
/// including a gap that is still open at `now`.
pub(crate) fn interruption(acks: &[Ack], struck: Duration, now: Duration) -> Duration {
    let mut answered: Vec<_> = acks.iter().map(|ack| ack.answered).collect();
    answered.sort_unstable();
    let before = answered.iter().rposition(|at| *at <= struck).and_then(|last| answered.get(last)).copied();
    let after = answered.iter().copied().filter(|at| *at > struck);
    let times: Vec<_> = std::iter::once(before.unwrap_or(struck)).chain(after).chain([now]).collect();
    times
        .iter()
        .zip(times.iter().skip(1))
        .map(|(from, to)| to.saturating_sub(*from))
        .max()
        .unwrap_or_default()
}

/// Counts split-brain writes: those that one node acknowledged while another node acknowledged both earlier
/// and later writes.
pub(crate) fn rivals(acks: &[Ack]) -> usize {
    let mut spans: BTreeMap<usize, (Duration, Duration)> = BTreeMap::new();
    for ack in acks {
        let (first, last) = spans.entry(ack.node).or_insert((ack.answered, ack.sent));
        (*first, *last) = ((*first).min(ack.answered), (*last).max(ack.sent));
    }
    let within = |ack: &&Ack| {
        let others = spans.iter().filter(|(node, _)| **node != ack.node);
        others.into_iter().any(|(_, (first, last))| *first < ack.sent && ack.answered < *last)
    };
    acks.iter().filter(within).count()
}

/// Checks the reaction to a partial failure: a failover for a master, and a report without a failover for a replica.
pub(crate) fn partial_problems(fault: Fault, seen: &PartialOutcome, limit: Duration) -> Vec<String> {
    let limit = millis(limit);
    let late = |time: Option<u64>, what: &str| {
        time.is_none_or(|time| time > limit).then(|| format!("{what} within {limit} ms"))
    };
    let reaction = match fault.hits_master() {
        true => late(seen.failover_ms, "no other master took over"),
        false => late(seen.reported_ms, "the status did not report the replica"),
    };
    let needless = seen
        .failover_ms
        .filter(|_| !fault.hits_master())
        .map(|_| "a replica's fault caused a failover".to_owned());
    [reaction, needless, late(seen.new_client_ms, "a new client could not write")]
        .into_iter()
        .flatten()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(node: usize, sent: u64, answered: u64) -> Ack {
        let ms = Duration::from_millis;
        Ack { node, number: sent, sent: ms(sent), answered: ms(answered) }
    }

    #[test]
    fn an_interruption_is_the_longest_time_without_an_answer_after_the_fault() {
        let ms = Duration::from_millis;
        let acks = [ack(0, 0, 1), ack(0, 500, 501), ack(1, 900, 902), ack(1, 920, 921)];
        assert_eq!(interruption(&acks, ms(510), ms(930)), ms(401), "what was before does not count");
        assert_eq!(interruption(&acks, ms(510), ms(5000)), ms(4079), "nor is it over until a write is taken");
        assert_eq!(interruption(&[], ms(510), ms(600)), ms(90));
    }

    #[test]
    fn a_master_must_be_replaced_in_time_and_a_replica_must_be_reported() {
        let (early, late) = (Some(10_000), Some(10_001));
        let cases: [(_, _, &[&str]); 7] = [
            (Fault::Slow, [early, None, early], &[]),
            (Fault::Slow, [late, early, early], &["no other master took over within 10000 ms"]),
            (Fault::Disk, [None, early, early], &["no other master took over within 10000 ms"]),
            (Fault::NoAccept, [early, early, late], &["a new client could not write within 10000 ms"]),
            (Fault::Stall, [None, early, early], &[]),
            (Fault::Stall, [None, None, early], &["the status did not report the replica within 10000 ms"]),
            (Fault::Stall, [early, early, early], &["a replica's fault caused a failover"]),
        ];
        for (fault, [failover_ms, reported_ms, new_client_ms], expected) in cases {
            let seen =
                PartialOutcome { failover_ms, reported_ms, new_client_ms, ..PartialOutcome::default() };
            assert_eq!(
                partial_problems(fault, &seen, Duration::from_secs(10)),
                expected,
                "{fault:?} {seen:?}"
            );
        }
    }

    #[test]
    fn who_acknowledges_between_two_writes_of_another_master_is_a_rival() {
        let succession = [ack(0, 0, 1), ack(0, 10, 30), ack(1, 20, 21), ack(1, 40, 41)];
        assert_eq!(rivals(&succession), 0, "the answer to an old write may come late");
        let rival = [ack(0, 0, 1), ack(1, 20, 21), ack(0, 30, 31), ack(1, 40, 41)];
        assert_eq!(rivals(&rival), 2, "each is one to the other");
        assert_eq!(rivals(&[]), 0);
    }
}
