//! Counters for INFO commandstats, latencystats and errorstats: how often each command ran and how long it took, and
//! how often each error was sent.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::command::CommandSpec;
use crate::health::{CommandCounts, Durations};

/// Sampling interval, in calls, for timing constant-time commands. Reading the clock twice per call would slow these
/// commands by 5%.
const TIMED: u64 = 64;

/// Size of the cache of recently used commands. Most workloads use only a few distinct commands, and a lookup
/// by name would add 5% to each request.
const RECENT: usize = 32;

/// Maximum number of distinct error codes to track, since scripts can define their own.
const MAX_ERRORS: usize = 128;
/// The node's built-in error codes, which are tracked even after the limit is reached.
#[rustfmt::skip] // One entry per line would make this list too long.
const OWN_ERRORS: &[&str] = &[
    "ASK", "BUSY", "BUSYGROUP", "BUSYKEY", "CLUSTERDOWN", "CROSSSLOT", "ERR", "EXECABORT", "LOADING", "MASTERDOWN", "MISCONF",
    "MOVED", "NOAUTH", "NOGROUP", "NOPERM", "NOPROTO", "NOREPLICAS", "NOSCRIPT", "OOM", "READONLY", "REDIRECT", "TRYAGAIN",
    "UNCERTAIN", "WRONGPASS", "WRONGTYPE",
];
/// Maximum length of an error code, as in Redis. Messages without a valid code count as `ERR`.
const LONGEST_CODE: usize = 30;
/// Catch-all name for error codes beyond the limit, as in Valkey.
const OTHER_ERRORS: &str = "ERRORSTATS_OVERFLOW";

/// Counters for one command.
#[derive(Clone, Debug, Default)]
pub struct Calls {
    /// Number of calls executed.
    pub ran: u64,
    /// Number of calls rejected before execution.
    pub rejected: u64,
    /// Number of executed calls that returned an error.
    pub failed: u64,
    timed: u64,
    /// Number of calls to skip before the next timed sample.
    untimed: u64,
    took: Duration,
    /// The distribution of durations in nanoseconds.
    times: Option<Box<Histogram<u64>>>,
    /// Calls that started but were rejected after blocking.
    refused_late: u64,
    durations: Durations,
}

impl Calls {
    /// The average duration in microseconds.
    #[must_use]
    pub fn mean_us(&self) -> f64 {
        self.took.as_secs_f64() * 1e6 / self.timed.max(1) as f64
    }

    /// Latency at the given percentile, in microseconds. `None` if no call has been timed.
    #[must_use]
    pub fn percentile_us(&self, percent: f64) -> Option<f64> {
        let times = self.times.as_ref()?;
        Some(times.value_at_quantile(percent / 100.0) as f64 / 1000.0)
    }

    /// Returns a cumulative histogram as pairs of an upper bound in microseconds and a call count. The bounds
    /// double at each step, and buckets that add no calls are omitted. Counts are extrapolated from the timed
    /// calls.
    #[must_use]
    pub fn histogram(&self) -> Vec<(u64, u64)> {
        let Some(times) = &self.times else { return Vec::new() };
        let (timed, mut before) = (u128::from(times.len().max(1)), 0);
        let steps = (10..63).map(|bits| 1_u64 << bits);
        let steps = steps.map_while(|nanos| {
            let within = times.count_between(0, nanos);
            let is_new = within > before;
            let goes_on = before < times.len();
            before = within;
            let all = u128::from(within) * u128::from(self.ran) / timed;
            let bound = times.highest_equivalent(nanos) / 1000;
            goes_on.then_some((is_new, (bound, u64::try_from(all).unwrap_or(u64::MAX))))
        });
        steps.filter(|(is_new, _)| *is_new).map(|(_, step)| step).collect()
    }
}

/// Command and error counters since the last `CONFIG RESETSTAT`.
#[derive(Debug, Default)]
pub struct Tally {
    /// The commands in the order in which they first ran.
    commands: Vec<(&'static str, Calls)>,
    places: HashMap<&'static str, usize, hashbrown::DefaultHashBuilder>,
    /// Cached indices into `commands`, keyed by the address of the command name.
    recent: [usize; RECENT],
    errors: BTreeMap<String, u64>,
    /// Script errors with non-ASCII codes.
    binary_errors: BTreeMap<Vec<u8>, u64>,
    /// How many errors were sent.
    total_errors: u64,
    /// The error count when the current command started, or when its last nested command finished.
    errors_before: u64,
    /// The next error has already been counted, because a script is re-raising an error from a command that
    /// it called.
    raised: bool,
}

impl Tally {
    #[inline]
    fn of(&mut self, spec: &CommandSpec) -> Option<&mut Calls> {
        let address = spec.full_name.as_ptr().addr();
        let at = (address ^ address >> 5) % RECENT;
        let mut place = self.recent.get(at).copied().unwrap_or(0);
        if !self.commands.get(place).is_some_and(|(name, _)| std::ptr::eq(*name, spec.full_name)) {
            place = self.place(spec.full_name);
            self.recent.get_mut(at).into_iter().for_each(|recent| *recent = place);
        }
        self.commands.get_mut(place).map(|(_, calls)| calls)
    }

    fn place(&mut self, name: &'static str) -> usize {
        let next = self.commands.len();
        let place = *self.places.entry(name).or_insert(next);
        if place == next {
            self.commands.push((name, Calls::default()));
        }
        place
    }

    /// Called before a command runs. Returns whether this call should be timed as a sample.
    #[inline]
    pub fn begin(&mut self, spec: &CommandSpec) -> bool {
        self.errors_before = self.total_errors;
        let Some(calls) = self.of(spec) else { return false };
        calls.ran += 1;
        let is_sample = calls.untimed == 0;
        calls.untimed = if is_sample { TIMED - 1 } else { calls.untimed - 1 };
        is_sample
    }

    /// Forces the next call of every command to be timed.
    pub(in crate::server) fn sample_next(&mut self) {
        self.commands.iter_mut().for_each(|(_, calls)| calls.untimed = 0);
    }

    /// Adds the duration of a call.
    pub fn took(&mut self, spec: &CommandSpec, took: Duration) {
        if let Some(calls) = self.of(spec) {
            calls.ran = calls.ran.max(1); // the counters may have been reset since the call began
            calls.timed += 1;
            calls.took += took;
            calls.durations.record(took, calls.ran + calls.refused_late);
        }
    }

    /// Adds the duration of a call to the distribution (`latency-tracking`).
    pub fn track(&mut self, spec: &CommandSpec, took: Duration) {
        let Some(calls) = self.of(spec) else { return };
        // Two significant digits, as in Redis. Memory usage grows with the largest recorded duration.
        let times = calls.times.take().or_else(|| Histogram::new(2).ok().map(Box::new));
        calls.times = times.and_then(|mut times| {
            let grown = times.record(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
            grown.is_ok().then_some(times)
        });
    }

    /// Called after a command has replied. The call counts as failed if `failed` is set, or if an error was sent.
    #[inline]
    pub fn end(&mut self, spec: &CommandSpec, failed: bool) {
        if failed || self.total_errors != self.errors_before {
            self.errors_before = self.total_errors;
            self.of(spec).into_iter().for_each(|calls| calls.failed += 1);
        }
    }

    /// Counts a rejected command.
    pub fn rejected(&mut self, spec: &CommandSpec) {
        self.of(spec).into_iter().for_each(|calls| calls.rejected += 1);
    }

    /// Reclassifies a call from executed to rejected, for a command that was rejected after blocking.
    pub(in crate::server) fn rejected_late(&mut self, spec: &CommandSpec) {
        if let Some(calls) = self.of(spec).filter(|calls| calls.ran > 0) {
            calls.ran -= 1;
            calls.refused_late += 1;
        }
        self.rejected(spec);
    }

    /// Counts an error. The first word of the text is its code.
    pub fn error(&mut self, text: &str) {
        if std::mem::take(&mut self.raised) {
            return;
        }
        let is_code = |word: &&str| {
            word.len() <= LONGEST_CODE && word.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':')
        };
        let code = text.split_once(' ').map(|(word, _)| word).filter(is_code).unwrap_or("ERR");
        let fits = self.errors.contains_key(code) || self.errors.len() < MAX_ERRORS;
        self.count_error(if fits || OWN_ERRORS.contains(&code) { code } else { OTHER_ERRORS });
    }

    /// Counts the error sent to another client when the current command unblocks it.
    pub(crate) fn interrupted(&mut self, command: &'static str, code: &str) {
        let place = self.place(command);
        self.commands.get_mut(place).into_iter().for_each(|(_, calls)| calls.rejected += 1);
        self.errors_before += 1;
        self.count_error(code);
    }

    fn count_error(&mut self, code: &str) {
        self.total_errors += 1;
        *self.errors.entry(code.to_owned()).or_default() += 1;
    }

    /// Number of times the named command has run.
    #[must_use]
    pub fn calls(&self, name: &str) -> u64 {
        self.commands.iter().find(|(other, _)| *other == name).map_or(0, |(_, calls)| calls.ran)
    }

    /// Estimated total duration of all calls, in microseconds.
    #[must_use]
    pub fn total_us(&self) -> f64 {
        self.commands.iter().map(|(_, calls)| calls.mean_us() * calls.ran as f64).sum()
    }

    /// The commands that have run, sorted by name.
    pub fn commands(&self) -> impl Iterator<Item = (&'static str, &Calls)> {
        let by_name: BTreeMap<_, _> = self.commands.iter().map(|(name, calls)| (*name, calls)).collect();
        by_name.into_iter()
    }

    /// Counters for Prometheus. They never decrease, except on `CONFIG RESETSTAT`.
    pub(in crate::server) fn exported(&self) -> Vec<CommandCounts> {
        let counts = |(name, calls): &(&'static str, Calls)| CommandCounts {
            name,
            calls: calls.ran + calls.refused_late,
            rejected: calls.rejected,
            failed: calls.failed,
            durations: calls.durations,
        };
        self.commands.iter().map(counts).collect()
    }

    /// Called after a script. `total_before` is the number of errors before it. `reply` is the script's reply, or
    /// `None` if it raised an error.
    pub fn script(&mut self, total_before: u64, reply: Option<&[u8]>) {
        let none_yet = self.total_errors == total_before;
        match reply {
            None => self.raised = !none_yet,
            Some([b'-', text @ ..]) if none_yet => self.script_error(text),
            Some(_) => {}
        }
        // The script has failed only if its own reply is an error.
        self.errors_before = self.total_errors.wrapping_sub(matches!(reply, Some([b'-', ..])).into());
    }

    /// Counts the error that a script has returned. Its code may consist of any bytes.
    fn script_error(&mut self, text: &[u8]) {
        let is_printed = |byte: &u8| !byte.is_ascii_control() && *byte != b':';
        let code = text.iter().position(|byte| *byte == b' ').and_then(|end| text.get(..end));
        let code =
            code.filter(|code| !code.is_ascii() && code.len() <= LONGEST_CODE && code.iter().all(is_printed));
        match code {
            None => self.error(&String::from_utf8_lossy(text)),
            Some(code) if self.binary_errors.contains_key(code) || self.binary_errors.len() < MAX_ERRORS => {
                self.total_errors += 1;
                *self.binary_errors.entry(code.to_vec()).or_default() += 1;
            }
            Some(_) => self.count_error(OTHER_ERRORS),
        }
    }

    /// Counts of all errors sent, by code, including binary codes.
    pub(crate) fn all_errors(&self) -> impl Iterator<Item = (&[u8], u64)> {
        let texts = self.errors.iter().map(|(code, count)| (code.as_bytes(), *count));
        texts.chain(self.binary_errors.iter().map(|(code, count)| (code.as_slice(), *count)))
    }

    /// How many errors were sent.
    #[must_use]
    pub fn total_errors(&self) -> u64 {
        self.total_errors
    }

    /// Counts of the errors sent, by code.
    #[must_use]
    pub fn errors(&self) -> &BTreeMap<String, u64> {
        &self.errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::lookup;

    #[test]
    fn some_calls_stand_for_all() {
        let (mut tally, get, set) = (Tally::default(), lookup(b"get").unwrap(), lookup(b"set").unwrap());
        for _ in 0..TIMED {
            if tally.begin(get) {
                tally.took(get, Duration::from_micros(3));
                tally.track(get, Duration::from_micros(3));
            }
            tally.rejected(set);
        }
        let calls: BTreeMap<_, _> = tally.commands().collect();
        assert_eq!((calls["get"].ran, calls["get"].mean_us().round()), (TIMED, 3.0));
        assert_eq!((calls["set"].ran, calls["set"].rejected), (0, TIMED));
        assert_eq!(calls["get"].histogram(), [(4, TIMED)], "one was timed, and stands for all");
    }

    #[test]
    fn times_are_told_as_redis_does() {
        let (mut tally, keys) = (Tally::default(), lookup(b"keys").unwrap());
        for micros in [1, 3, 3, 30, 200, 2000, 8000] {
            tally.begin(keys);
            tally.track(keys, Duration::from_micros(micros));
        }
        let (_, calls) = tally.commands().next().unwrap();
        assert_eq!(calls.histogram(), [(1, 1), (4, 3), (33, 4), (264, 5), (2113, 6), (8454, 7)]);
        assert_eq!(calls.percentile_us(50.0).map(f64::round), Some(30.0));
        let (mut tally, get) = (Tally::default(), lookup(b"get").unwrap());
        tally.took(get, Duration::from_micros(3));
        assert_eq!(tally.commands().next().unwrap().1.percentile_us(50.0), None);
    }

    #[test]
    fn errors_do_not_grow_without_end() {
        let mut tally = Tally::default();
        for number in 0..1000 {
            tally.error(&format!("MINE{number} went wrong"));
        }
        assert_eq!(tally.errors().len(), MAX_ERRORS + 1);
        assert_eq!(tally.errors()[OTHER_ERRORS], 1000 - MAX_ERRORS as u64);
        tally.error("OOM no memory");
        assert_eq!(tally.errors()["OOM"], 1);
        let mut tally = Tally::default();
        for text in [&*format!("{} long", "X".repeat(31)), "A\r\nrole:slave\r\nB said", "nothing"] {
            tally.error(text);
        }
        assert_eq!(tally.errors().iter().collect::<Vec<_>>(), [(&"ERR".to_owned(), &3)]);
    }
}
