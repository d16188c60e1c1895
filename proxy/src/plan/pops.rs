//! Emulates a cross-slot blocking pop by polling with short single-slot pops.
//!
//! Only one pop is in flight at a time, so every popped element reaches the client.

use kv_data::command::Args;
use kv_types::key_groups::advice::SplitScope;
use kv_types::slot::Slot;

use crate::freshness::Micros;
use crate::wire;

/// Total blocking time in milliseconds for each round after the first, divided among the parts.
const ROUND_MS: u64 = 50;

/// Minimum timeout per part. Redis before 7.2 may round 1 ms down to 0, which blocks forever.
const SHORTEST_MS: u64 = 2;

/// The request for a run of adjacent keys in the same slot, without its timeout.
#[derive(Debug)]
struct SlotPop {
    slot: Slot,
    words: Vec<Vec<u8>>,
}

/// The parts of a blocking pop, and the polling progress.
#[derive(Debug)]
pub struct Pops {
    parts: Vec<SlotPop>,
    /// Whether the timeout is the first argument rather than the last.
    timeout_is_first: bool,
    /// How many parts were sent.
    sent: usize,
    until: Option<Micros>,
}

impl Pops {
    /// Whether `command` pops from the first non-empty key, and so can be emulated this way.
    pub fn suit(command: &str) -> bool {
        SplitScope::POPS.contains(&command)
    }

    /// Splits a request, given each key's index and slot. Errors match those of a node.
    pub fn new(args: Args<'_>, keys: &[(usize, Slot)], now: Micros) -> Result<Self, &'static str> {
        let timeout_is_first = args.is(0, "blmpop") || args.is(0, "bzmpop");
        let seconds = args.float(if timeout_is_first { 1 } else { args.len() - 1 });
        let seconds = seconds.map_err(|_| "ERR timeout is not a float or out of range")?;
        let millis = (seconds * 1000.0).ceil();
        if millis < 0.0 {
            return Err("ERR timeout is negative");
        }
        if millis >= i64::MAX as f64 {
            return Err("ERR timeout is out of range");
        }
        let options =
            keys.last().filter(|_| timeout_is_first).map_or(&[][..], |(last, _)| args.from(last + 1));
        let part = |run: &[(usize, Slot)]| {
            let mut words = vec![args.at(0).to_vec()];
            words.extend(timeout_is_first.then(|| run.len().to_string().into_bytes()));
            words.extend(run.iter().map(|(place, _)| args.at(*place).to_vec()));
            words.extend(options.iter().map(|word| word.to_vec()));
            Some(SlotPop { slot: run.first()?.1, words })
        };
        // Each part repeats the options, so bound them. A valid request has at most three.
        if options.len() > 3 || options.iter().any(|word| word.len() > 32) {
            return Err("ERR syntax error");
        }
        let parts = keys.chunk_by(|one, other| one.1 == other.1).filter_map(part).collect();
        let until = (millis > 0.0).then(|| now.saturating_add((millis as u64).saturating_mul(1000)));
        Ok(Self { parts, timeout_is_first, sent: 0, until })
    }

    /// Memory used by the parts, in bytes.
    pub fn memory(&self) -> usize {
        let words = self.parts.iter().flat_map(|part| &part.words);
        self.parts.len() * size_of::<SlotPop>()
            + words.map(|word| size_of::<Vec<u8>>() + word.len()).sum::<usize>()
    }

    /// The next request and its slot. Returns `None` once the timeout has expired and every key has been
    /// tried.
    pub fn next(&mut self, now: Micros) -> Option<(Slot, Vec<u8>)> {
        let is_first_round = self.sent < self.parts.len();
        if !is_first_round && self.until.is_some_and(|until| now >= until) {
            return None;
        }
        let part = self.parts.get(self.sent.checked_rem(self.parts.len())?)?;
        self.sent += 1;
        let millis = if is_first_round { 0 } else { ROUND_MS / self.parts.len() as u64 };
        let timeout = format!("0.{:03}", millis.max(SHORTEST_MS));
        let mut words: Vec<&[u8]> = part.words.iter().map(Vec::as_slice).collect();
        words.insert(if self.timeout_is_first { 1 } else { words.len() }, timeout.as_bytes());
        Some((part.slot, wire::request(&words)))
    }
}
