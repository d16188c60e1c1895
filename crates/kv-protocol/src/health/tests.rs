use super::*;

const DOWN_AFTER_MS: u64 = 2000;

/// Probes a node as often as the score asks for.
#[derive(Default)]
struct Observer {
    score: Score,
    now: u64,
    strain: Strain,
    own_cpu_percent: u8,
}

impl Observer {
    fn healthy() -> Self {
        let mut observer = Self { own_cpu_percent: 100, ..Self::default() };
        assert_eq!(observer.repeat(3, Outcome::Served, 1), Verdict::Healthy);
        observer
    }

    fn probe(&mut self, outcome: Outcome, took_ms: u64) -> Verdict {
        let (sent, ended) = (self.now, self.now + took_ms);
        let probe = Probe { sent, ended, outcome, own_cpu_percent: self.own_cpu_percent };
        self.score.record(&probe, Some((ended, self.strain)), DOWN_AFTER_MS);
        self.now = ended.max(sent + self.score.interval().as_millis() as u64);
        self.score.verdict()
    }

    fn repeat(&mut self, count: usize, outcome: Outcome, took_ms: u64) -> Verdict {
        (0..count).map(|_| self.probe(outcome, took_ms)).last().unwrap()
    }

    /// Probes over a link that loses this share of all packets. A lost handshake packet is resent after a
    /// second, which is the timeout, and any other after 200 ms.
    fn probe_with_loss(&mut self, rng: &mut fastrand::Rng, loss: f64) -> Verdict {
        let mut lost = |packets: usize| (0..packets).filter(|_| rng.f64() < loss).count() as u64;
        match lost(2) {
            0 => self.probe(Outcome::Served, 1 + 200 * lost(8)),
            _ => self.probe(Outcome::ConnectTimeout, 1000),
        }
    }
}

#[test]
fn the_symptom_follows_from_the_outcome_and_the_strain() {
    let strain = |longest_ms, cpu_percent| Strain { longest_ms, cpu_percent, is_link_full: false };
    let idle = strain(1, Some(100));
    for (outcome, took_ms, strain, own_cpu_percent, expected) in [
        (Outcome::ConnectTimeout, 1000, idle, 100, Symptom::Unreachable),
        (Outcome::Disconnected, 0, strain(900, Some(100)), 100, Symptom::Unreachable),
        (Outcome::ReplyTimeout, 1000, idle, 100, Symptom::Unresponsive),
        (Outcome::ReplyTimeout, 1000, Strain { is_link_full: true, ..idle }, 100, Symptom::Overloaded),
        (Outcome::Rejected, 1, idle, 100, Symptom::RejectsWrites),
        (Outcome::Full, 1, idle, 100, Symptom::Overloaded),
        (Outcome::Served, 400, idle, 100, Symptom::Slow),
        // An occasional 50 ms command does not explain a timeout.
        (Outcome::ReplyTimeout, 1000, strain(50, Some(100)), 100, Symptom::Unresponsive),
        (Outcome::Served, 1400, strain(400, Some(100)), 100, Symptom::Overloaded),
        (Outcome::ReplyTimeout, 1000, strain(900, Some(2)), 100, Symptom::Starved),
        // The observer has the same CPU limit, or an equally crowded host.
        (Outcome::ReplyTimeout, 1000, strain(900, Some(5)), 10, Symptom::Overloaded),
        (Outcome::Served, 900, strain(300, None), 100, Symptom::Blocked),
        (Outcome::ReplyTimeout, 1000, Strain::UNKNOWN, 100, Symptom::Overloaded),
    ] {
        let mut observer = Observer { strain, own_cpu_percent, ..Observer::healthy() };
        let verdict = observer.repeat(20, outcome, took_ms);
        assert_eq!(verdict, Verdict::Unhealthy(expected), "{outcome:?} {took_ms} {strain:?}");
        assert_eq!(verdict.is_failing(), expected != Symptom::Overloaded);
    }
}

#[test]
fn heavy_traffic_excuses_nothing_while_heartbeats_are_fast() {
    for (round_trip_ms, expected) in [(82, Symptom::Unreachable), (300, Symptom::Overloaded)] {
        let mut observer = Observer::healthy();
        observer.strain.is_link_full = true;
        observer.strain.check_link(round_trip_ms, &mut 80);
        assert_eq!(observer.repeat(9, Outcome::ConnectTimeout, 1000), Verdict::Unhealthy(expected));
    }
}

#[test]
fn moderate_load_is_not_reported() {
    let mut observer =
        Observer { strain: Strain { longest_ms: 200, ..Strain::UNKNOWN }, ..Observer::healthy() };
    assert_eq!(observer.repeat(50, Outcome::Served, 600), Verdict::Uncertain);
}

#[test]
fn a_slower_node_is_not_found_later() {
    for took_ms in [250, 500, 900, 1300, 1900] {
        let mut observer = Observer::healthy();
        let start = observer.now;
        observer.score = observer.score.reset();
        while !observer.probe(Outcome::Served, took_ms).is_failing() {}
        assert!(observer.now - start < 4000, "{took_ms} ms: found after {} ms", observer.now - start);
    }
}

#[test]
fn a_node_is_unusable_only_while_it_has_long_answered_nothing() {
    let mut observer = Observer::healthy();
    observer.repeat(7, Outcome::ConnectTimeout, 1000);
    assert!(!observer.score.is_unusable());
    observer.probe(Outcome::ReplyTimeout, 1000);
    assert!(observer.score.is_unusable());
    observer.probe(Outcome::Served, 1900);
    assert!(!observer.score.is_unusable());
}

#[test]
fn a_distant_node_is_healthy() {
    let mut observer = Observer::default();
    assert_eq!(observer.repeat(10, Outcome::Served, 450), Verdict::Healthy);
}

#[test]
fn a_verdict_needs_down_after_even_if_probes_fail_immediately() {
    let mut observer = Observer::healthy();
    let start = observer.now;
    while observer.now < start + DOWN_AFTER_MS {
        assert_eq!(observer.probe(Outcome::Disconnected, 0), Verdict::Suspect);
    }
    assert!(observer.probe(Outcome::Disconnected, 0).is_failing());
}

#[test]
fn the_end_of_a_long_command_is_not_a_failure() {
    let mut observer =
        Observer { strain: Strain { longest_ms: 9000, ..Strain::UNKNOWN }, ..Observer::healthy() };
    observer.repeat(9, Outcome::ReplyTimeout, 1000);
    observer.strain = Strain::default();
    assert!(!observer.probe(Outcome::Served, 500).is_failing());
}

#[test]
fn one_good_probe_stops_a_failover_and_health_takes_longer() {
    let mut observer = Observer::healthy();
    observer.repeat(5, Outcome::ConnectTimeout, 1000);
    let healed = observer.now;
    assert_eq!(observer.probe(Outcome::Served, 1), Verdict::Recovering(Symptom::Unreachable));
    while observer.now < healed + DOWN_AFTER_MS {
        assert_ne!(observer.probe(Outcome::Served, 1), Verdict::Healthy);
    }
    assert_eq!(observer.probe(Outcome::Served, 1), Verdict::Healthy);
}

#[test]
fn heavy_packet_loss_is_found_in_seconds_and_light_loss_almost_never() {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut times: Vec<_> = (0..1000)
        .map(|_| {
            let mut observer = Observer::healthy();
            let start = observer.now;
            while !observer.probe_with_loss(&mut rng, 0.25).is_failing() {}
            observer.now - start
        })
        .collect();
    times.sort_unstable();
    assert!(times[500] < 4000 && times[950] < 7000, "{} and {} ms", times[500], times[950]);

    let mut observer = Observer::healthy();
    let failing = (0..200_000).filter(|_| observer.probe_with_loss(&mut rng, 0.01).is_failing()).count();
    assert!(failing < 20, "{failing}");
}

#[test]
fn an_error_reply_proves_that_the_node_serves_connections_unless_it_says_otherwise() {
    for (reply, expected) in [
        ("-ERR unknown subcommand or wrong number of arguments", Outcome::Served),
        ("WRONGPASS invalid username-password pair", Outcome::Served),
        ("-ERR max number of clients reached", Outcome::Full),
        ("-BUSY Redis is busy running a script", Outcome::Full),
        ("-UNUSABLE this node cannot write to its disk", Outcome::Rejected),
        ("WRONGCLUSTER this is shard 2", Outcome::Disconnected),
    ] {
        assert_eq!(Outcome::of_error(reply), expected, "{reply}");
    }
}

#[test]
fn only_a_recent_timeout_for_lack_of_cpu_time_means_starvation() {
    for (cpu_percent, outcome, expected) in
        [(2, Outcome::ReplyTimeout, true), (2, Outcome::Served, false), (100, Outcome::ReplyTimeout, false)]
    {
        let mut observer = Observer::healthy();
        observer.strain = Strain { longest_ms: 900, cpu_percent: Some(cpu_percent), is_link_full: false };
        let sent = observer.now;
        observer.probe(outcome, 1000);
        assert_eq!(observer.score.is_starved(sent), expected, "{cpu_percent}%, {outcome:?}");
        assert!(!observer.score.is_starved(observer.now));
    }
}
