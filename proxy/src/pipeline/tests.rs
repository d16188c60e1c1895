//! Tests pipelines against simulated masters that reject, lose and delay requests, and migrate slots.

use proptest::prelude::*;

use super::*;

const KEYS: u64 = 3;
const MASTERS: usize = 2;
/// The index of the replica's queue, after the masters' queues.
const REPLICA: usize = MASTERS;

/// A request's number, its key, and whether it is a write. A write stores its number.
type Request = (usize, u64, bool);

#[derive(Clone, Copy, Debug)]
enum Event {
    Ask {
        key: u64,
        writes: bool,
    },
    Send {
        prefers_replica: bool,
    },
    Run(usize),
    Refuse(usize),
    /// The connection breaks: `run` requests execute but lose their replies, and `left` more were already
    /// sent.
    Break {
        node: usize,
        run: usize,
        left: usize,
    },
    MoveSlots,
}

fn event(troubled: bool) -> impl Strategy<Value = Event> {
    let trouble = u32::from(troubled);
    prop_oneof![
        8 => (0..KEYS, any::<bool>()).prop_map(|(key, writes)| Event::Ask { key, writes }),
        4 => any::<bool>().prop_map(|prefers_replica| Event::Send { prefers_replica }),
        6 => (0..=REPLICA).prop_map(Event::Run),
        2 * trouble => (0..=REPLICA).prop_map(Event::Refuse),
        trouble => (0..=REPLICA, 0..3usize, 0..3usize).prop_map(|(node, run, left)| Event::Break { node, run, left }),
        1 => Just(Event::MoveSlots),
    ]
}

#[derive(Default)]
struct World {
    pipeline: Pipeline<Request>,
    requests: Vec<Request>,
    queues: [VecDeque<(Ticket, Request)>; MASTERS + 1],
    map: u64,
    /// The writes in the order in which they ran.
    log: Vec<Request>,
    outcomes: Vec<(Request, Outcome)>,
}

impl World {
    fn execute(&mut self, request @ (_, key, writes): Request) -> Vec<u8> {
        if writes {
            self.log.push(request);
        }
        let last = self.log.iter().rev().find(|write| write.1 == key);
        last.map(|write| write.0.to_string()).unwrap_or_default().into_bytes()
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Ask { key, writes } => {
                let request = (self.requests.len(), key, writes);
                self.requests.push(request);
                self.pipeline.push(request, Access { writes, keys: [key].into_iter().collect() });
            }
            Event::Send { prefers_replica } => {
                while let Some(next) = self.pipeline.next(self.map) {
                    let to_replica = prefers_replica && next.may_use_replica;
                    let node = if to_replica { REPLICA } else { (next.job.1 + self.map) as usize % MASTERS };
                    self.queues[node].push_back((next.ticket, *next.job));
                    self.pipeline.sent(to_replica);
                }
            }
            Event::Run(node) => {
                let Some((ticket, request)) = self.queues[node].pop_front() else { return };
                let reply = self.execute(request);
                let passed = self.pipeline.answered(ticket, &reply);
                self.outcomes.extend(passed.map(|job| (job, Outcome::Reply(reply))));
            }
            Event::Refuse(node) => {
                let Some((ticket, _)) = self.queues[node].pop_front() else { return };
                self.pipeline.returned(ticket);
            }
            Event::Break { node, run, left } => {
                for (index, (ticket, request)) in
                    std::mem::take(&mut self.queues[node]).into_iter().enumerate()
                {
                    if index < run {
                        self.execute(request);
                    }
                    if index < run + left {
                        self.pipeline.lost(ticket)
                    } else {
                        self.pipeline.returned(ticket)
                    }
                }
            }
            Event::MoveSlots => self.map += 1,
        }
        self.outcomes.extend(std::iter::from_fn(|| self.pipeline.pop()));
    }

    /// Applies `events`, and then lets all nodes finish answering.
    fn after(events: Vec<Event>) -> Self {
        let mut world = Self::default();
        events.into_iter().for_each(|event| world.apply(event));
        for _ in 0..=2 * world.requests.len() {
            world.apply(Event::Send { prefers_replica: false });
            (0..=REPLICA).for_each(|node| world.apply(Event::Run(node)));
        }
        world
    }

    fn is_uncertain(&self, number: usize) -> bool {
        self.outcomes[number].1 == Outcome::Uncertain
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn order_holds_and_no_write_runs_twice(events in prop::collection::vec(event(true), 0..60)) {
        let world = World::after(events);
        let answered: Vec<_> = world.outcomes.iter().map(|(request, _)| *request).collect();
        prop_assert_eq!(&answered, &world.requests, "each request has one outcome, in order");
        prop_assert_eq!((world.pipeline.memory(), world.pipeline.holds_replies()), (0, false));
        for key in 0..KEYS {
            let writes: Vec<_> = world.log.iter().filter(|write| write.1 == key).map(|write| write.0).collect();
            prop_assert!(writes.is_sorted_by(|earlier, later| earlier < later), "writes ran as {:?}", writes);
        }
        for (request @ (number, key, writes), outcome) in &world.outcomes {
            match outcome {
                Outcome::Uncertain => prop_assert!(writes, "a read is asked again"),
                Outcome::Overtaken => prop_assert!(!world.log.contains(request), "it failed, and has run"),
                Outcome::Reply(_) if *writes => prop_assert!(world.log.contains(request)),
                Outcome::Reply(reply) => {
                    let seen = String::from_utf8_lossy(reply).parse::<usize>().ok();
                    let before = world.log.iter().filter(|write| write.1 == *key && write.0 < *number);
                    let excused = seen.is_some_and(|seen| seen > *number && world.is_uncertain(seen));
                    prop_assert!(excused || seen == before.map(|write| write.0).max(), "{} saw {:?}", number, seen);
                }
            }
        }
    }

    #[test]
    fn nothing_fails_while_nodes_answer(events in prop::collection::vec(event(false), 0..60)) {
        let world = World::after(events);
        prop_assert!(world.outcomes.iter().all(|(_, outcome)| matches!(outcome, Outcome::Reply(_))));
    }
}

#[test]
fn a_master_that_refuses_everything_fails_nothing() {
    let mut events = vec![Event::Ask { key: 0, writes: true }, Event::Ask { key: 0, writes: false }];
    events.extend_from_within(..);
    events.push(Event::Send { prefers_replica: false });
    events.extend([Event::Refuse(0), Event::MoveSlots, Event::Send { prefers_replica: false }]);
    events.extend([Event::Refuse(0); 3]);
    let replies: Vec<_> = World::after(events).outcomes.into_iter().map(|(_, outcome)| outcome).collect();
    assert_eq!(replies, ["0", "0", "2", "2"].map(|text| Outcome::Reply(text.into())));
}

#[test]
fn parts_take_the_place_of_a_request() {
    let mut pipeline = Pipeline::default();
    ["a", "whole", "z"].into_iter().for_each(|job| pipeline.push(job, Access::default()));
    let first = pipeline.next(0).unwrap().ticket;
    pipeline.sent(false);
    assert_eq!(*pipeline.next(0).unwrap().job, "whole");
    assert_eq!(pipeline.replace_next(["1", "2"].map(|job| (job, Access::default()))), Some("whole"));
    assert_eq!(pipeline.answered(first, b""), Some("a"));
    for expected in ["1", "2", "z"] {
        assert_eq!(*pipeline.next(0).unwrap().job, expected);
        pipeline.sent(false);
    }
}

#[test]
fn a_refused_part_of_a_request_is_sent_again_though_its_other_parts_have_run() {
    let mut pipeline = Pipeline::default();
    for part in 0..2 {
        pipeline.push(part, Access { writes: true, ..Access::default() });
        pipeline.free_last();
        assert!(pipeline.next(0).is_some());
        pipeline.sent(false);
    }
    pipeline.returned(0);
    assert_eq!(pipeline.answered(1, b"+OK\r\n"), None);
    assert_eq!(pipeline.next(0).map(|next| next.ticket), Some(0));
}
