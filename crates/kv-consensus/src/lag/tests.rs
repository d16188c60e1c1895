use super::Admission::{Refuse, Run, Wait, WaitLong};
use super::*;

const LIMIT_MS: u64 = 200;
const TIMEOUT_MS: u64 = 500;

fn max(limit_ms: u64) -> Option<MaxLag> {
    Some(MaxLag { limit: Duration::from_millis(limit_ms), timeout: Duration::from_millis(TIMEOUT_MS) })
}

/// A master whose writes are one byte each. Times are in milliseconds.
struct Master {
    bound: LagBound,
    offsets: Offsets,
    start: Instant,
}

impl Master {
    fn new() -> Self {
        let mut bound = LagBound::default();
        bound.configure(max(LIMIT_MS));
        Self {
            bound,
            offsets: Offsets { written: 0, replicated: 0, may_request: true },
            start: Instant::now(),
        }
    }

    fn at(&self, now: u64) -> Instant {
        self.start + Duration::from_millis(now)
    }

    fn admission(&self, now: u64) -> Admission {
        self.bound.admission(self.at(now))
    }

    fn tick(&mut self, now: u64) -> LagUpdate {
        self.bound.update(self.offsets, self.at(now))
    }

    fn write(&mut self, now: u64) -> LagUpdate {
        self.offsets.written += 1;
        self.tick(now)
    }

    fn acknowledge(&mut self, offset: u64, now: u64) -> LagUpdate {
        self.offsets.replicated = offset;
        self.tick(now)
    }
}

#[test]
fn writes_wait_at_the_limit_and_are_refused_after_the_timeout() {
    let mut master = Master::new();
    master.write(0);
    assert_eq!([199, 200].map(|now| master.admission(now)), [Run, Wait]);
    assert!(!master.tick(200).retries_writes);
    for (now, expected) in [(300, WaitLong), (700, Refuse)] {
        assert_eq!(master.bound.next_update(), Some(master.at(now)));
        assert!(!master.tick(now - 1).retries_writes);
        assert!(master.tick(now).retries_writes);
        assert_eq!(master.admission(now), expected);
    }
    assert_eq!(master.bound.next_update(), None);
    assert!(master.acknowledge(1, 900).retries_writes);
    assert_eq!(master.admission(9000), Run);
}

#[test]
fn an_idle_master_has_no_lag_even_without_replicas() {
    let mut master = Master::new();
    master.write(0);
    master.acknowledge(1, 1);
    assert_eq!(master.acknowledge(0, 60_000), LagUpdate::default());
    assert_eq!((master.admission(60_000), master.bound.next_update()), (Run, None));
    master.write(60_000);
    assert_eq!([60_199, 60_200].map(|now| master.admission(now)), [Run, Wait]);
}

#[test]
fn acknowledgments_without_progress_do_not_help() {
    let mut master = Master::new();
    master.write(0);
    master.write(100);
    (101..1000).for_each(|now| _ = master.acknowledge(1, now));
    assert_eq!(master.admission(1000), Refuse);
    assert_eq!(master.bound.lag(master.at(1000)), Duration::from_millis(900));
}

/// The replica acknowledges only on request, and receives the stream after `delay`.
#[test]
fn unreplicated_writes_span_less_than_the_limit_and_a_faster_replica_stalls_none() {
    for delay in [1, 50, 175, 250, 2000] {
        let (mut master, mut written_at, mut acks) = (Master::new(), Vec::new(), VecDeque::new());
        let mut stalls = 0;
        for now in 0..10_000 {
            if let Some((_, offset)) = acks.pop_front_if(|(arrival, _)| *arrival <= now) {
                master.offsets.replicated = offset;
            }
            // Bursts of writes alternate with idle periods.
            if now % 1700 < 1100 && master.admission(now) == Run {
                written_at.push(now);
                master.offsets.written += 1;
                let oldest = written_at[master.offsets.replicated as usize];
                assert!(now - oldest < LIMIT_MS, "delay {delay}: writes from {oldest} to {now} can be lost");
            }
            stalls += u32::from(master.admission(now) != Run);
            if master.tick(now).requests_ack {
                acks.push_back((now + delay, master.offsets.written));
            }
        }
        assert_eq!(stalls > 0, delay > LIMIT_MS, "delay {delay}");
        assert!(written_at.last() > Some(&7000), "delay {delay}: writes have not resumed");
    }
}

#[test]
fn a_long_command_causes_no_refusal() {
    let mut master = Master::new();
    master.write(0);
    // The first write's acknowledgment arrives while the second write runs, and is read afterwards.
    master.write(5000);
    assert_eq!(master.admission(5000), Wait);
    assert!(master.acknowledge(1, 5001).retries_writes);
    assert_eq!(master.admission(5199), Run);
}

#[test]
fn a_request_is_repeated_only_if_it_could_not_be_sent() {
    let mut master = Master::new();
    master.write(0);
    master.offsets.may_request = false;
    assert!(!master.tick(20).requests_ack);
    assert_eq!(master.bound.next_update(), Some(master.at(40)));
    master.offsets.may_request = true;
    assert_eq!((21..1000).filter(|now| master.tick(*now).requests_ack).collect::<Vec<_>>(), [40]);
}

#[test]
fn memory_is_bounded_while_keys_keep_expiring() {
    let mut master = Master::new();
    (0..1000).for_each(|n| _ = master.write(n * 100));
    assert_eq!(master.bound.batches.len(), MAX_BATCHES);
    master.acknowledge(999, 100_000);
    assert_ne!(master.admission(100_100), Run);
    master.acknowledge(1000, 100_100);
    assert_eq!(master.admission(100_100), Run);
}

#[test]
fn a_promoted_replica_accepts_writes_but_a_restarted_master_waits_for_a_replica() {
    for (is_restored, expected) in [(false, Run), (true, Wait)] {
        let mut master = Master::new();
        master.offsets.written = 50;
        master.tick(0);
        master.bound.reset(is_restored);
        master.offsets.written = 7;
        master.tick(1000);
        assert_eq!([1000, 1200].map(|now| master.admission(now)), [expected, Wait]);
        master.acknowledge(7, 1001);
        master.write(1002);
        assert_eq!(master.admission(1003), Run);
    }
}

#[test]
fn new_settings_apply_to_earlier_writes() {
    let mut master = Master::new();
    master.write(0);
    assert!(!master.bound.configure(max(LIMIT_MS)));
    assert!(master.bound.configure(max(1000)));
    assert_eq!([999, 1000].map(|now| master.admission(now)), [Run, Wait]);
    assert!(master.bound.configure(None));
    assert_eq!(master.write(2000), LagUpdate::default());
    assert_eq!((master.admission(9000), master.bound.next_update()), (Run, None));
}
