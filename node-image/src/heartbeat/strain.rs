//! Measures how long the data thread keeps requests waiting, and whether it computes, waits for a CPU or sleeps
//! in that time, and whether the node's traffic fills its link. Observers use this to tell load from a fault.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use kv_protocol::health::Strain;

/// Shorter event loop iterations cannot make a probe slow, and are not recorded.
const LONG_TICK: Duration = Duration::from_millis(20);

/// A measurement covers the current period and the previous one.
const PERIOD: Duration = Duration::from_secs(1);

/// Less traffic than this, in bytes per second, is assumed not to fill a link.
const HEAVY_TRAFFIC: u64 = 512 * 1024;

/// The node's recent throughput, in bytes per second.
#[derive(Clone, Copy, Debug, Default)]
struct Throughput {
    /// The last few periods. A shorter burst may only have filled socket buffers.
    recent: [u64; 3],
    /// The highest sustained throughput. It halves every 20 periods or so.
    peak: u64,
}

impl Throughput {
    fn record(&mut self, rate: u64) {
        let [_, older, newer] = self.recent;
        self.recent = [older, newer, rate];
        self.peak = (self.peak - self.peak / 32).max(older.min(newer).min(rate));
    }

    /// A full link keeps carrying as much as it can, whereas packet loss makes the throughput collapse.
    fn may_fill_link(&self, rate: u64) -> bool {
        rate >= HEAVY_TRAFFIC.max(self.peak / 4)
    }
}

/// The data thread's total time on a CPU, and waiting for one.
#[derive(Clone, Copy, Debug, Default)]
struct CpuTime {
    running: Duration,
    waiting: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Period {
    started: Instant,
    /// The thread's CPU time at the start.
    cpu: CpuTime,
    /// The longest of the long iterations that ended in this period, and their sum.
    longest: Duration,
    total: Duration,
    /// The bytes that the node has received and sent.
    traffic: u64,
}

impl Period {
    fn new(started: Instant, cpu: CpuTime) -> Self {
        Self { started, cpu, longest: Duration::ZERO, total: Duration::ZERO, traffic: 0 }
    }
}

#[derive(Debug)]
pub(crate) struct StrainMeter {
    /// The previous period and the current one.
    periods: Mutex<[Period; 2]>,
    throughput: Mutex<Throughput>,
    /// The thread's `schedstat` file in procfs. If it is unavailable, all delays count as load.
    schedstat: OnceLock<File>,
    /// The last argument of [`StrainMeter::on_traffic`].
    total_bytes: AtomicU64,
}

impl Default for StrainMeter {
    fn default() -> Self {
        Self {
            periods: Mutex::new([Period::new(Instant::now(), CpuTime::default()); 2]),
            throughput: Mutex::default(),
            schedstat: OnceLock::new(),
            total_bytes: AtomicU64::new(0),
        }
    }
}

impl StrainMeter {
    /// Registers the calling thread as the thread to measure, unless a thread is already registered.
    pub fn watch_this_thread(&self) {
        if self.schedstat.get().is_none()
            && let Ok(file) = File::open("/proc/thread-self/schedstat")
        {
            drop(self.schedstat.set(file));
        }
    }

    fn periods(&self) -> MutexGuard<'_, [Period; 2]> {
        self.periods.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the duration of an event loop iteration.
    #[inline]
    pub fn on_tick(&self, length: Duration) {
        if length >= LONG_TICK {
            let [_, current] = &mut *self.periods();
            (current.longest, current.total) = (current.longest.max(length), current.total + length);
        }
    }

    /// Records the time since the listen backlog was last empty. That time overlaps with the iterations, so it
    /// is not added to their sum.
    pub fn on_backlog(&self, length: Duration) {
        if length >= LONG_TICK {
            let [_, current] = &mut *self.periods();
            current.longest = current.longest.max(length);
        }
    }

    /// Records the total number of bytes that the node has received and sent.
    pub fn on_traffic(&self, total_bytes: u64) {
        let [_, current] = &mut *self.periods();
        current.traffic += total_bytes.saturating_sub(self.total_bytes.swap(total_bytes, Relaxed));
    }

    /// The recent strain. `tick` is the duration of the current iteration so far.
    pub fn measure(&self, tick: Duration) -> Strain {
        let (now, cpu) = (Instant::now(), self.cpu_time());
        let mut periods = self.periods();
        let [previous, current] = *periods;
        let mut throughput = self.throughput.lock().unwrap_or_else(PoisonError::into_inner);
        let rate_since =
            |start: Instant, bytes: u64| bytes / now.saturating_duration_since(start).as_secs().max(1);
        if now.saturating_duration_since(current.started) >= PERIOD {
            throughput.record(rate_since(current.started, current.traffic));
            *periods = [current, Period::new(now, cpu.unwrap_or_default())];
        }
        let longest = previous.longest.max(current.longest).max(tick);
        let delayed =
            (previous.total + current.total + tick).min(now.saturating_duration_since(previous.started));
        let since = |cpu: CpuTime| CpuTime {
            running: cpu.running.saturating_sub(previous.cpu.running),
            waiting: cpu.waiting.saturating_sub(previous.cpu.waiting),
        };
        Strain {
            is_link_full: throughput
                .may_fill_link(rate_since(previous.started, previous.traffic + current.traffic)),
            longest_ms: u64::try_from(longest.as_millis()).unwrap_or(u64::MAX),
            cpu_percent: cpu.map_or(Some(100), |cpu| cpu_percent(since(cpu), delayed)),
        }
    }

    /// `None` if the kernel keeps no scheduling statistics.
    fn cpu_time(&self) -> Option<CpuTime> {
        let mut line = [0; 80];
        let length = self.schedstat.get()?.read_at(&mut line, 0).ok()?;
        let mut numbers = std::str::from_utf8(line.get(..length)?).ok()?.split(' ');
        let mut next = || numbers.next()?.parse().ok().map(Duration::from_nanos);
        Some(CpuTime { running: next()?, waiting: next()? }).filter(|cpu| !cpu.running.is_zero())
    }
}

/// The thread's share of a CPU, or `None` if it slept for most of the time that it `delayed` requests.
fn cpu_percent(cpu: CpuTime, delayed: Duration) -> Option<u8> {
    let runnable = cpu.running + cpu.waiting;
    let percent = (cpu.running.as_nanos() * 100).checked_div(runnable.as_nanos()).unwrap_or(100);
    (2 * runnable >= delayed).then(|| u8::try_from(percent).unwrap_or(100))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computing_waiting_for_a_cpu_and_sleeping_are_told_apart() {
        let ms = Duration::from_millis;
        for (running, waiting, delayed, expected) in [
            (1900, 0, 1900, Some(100)),
            (40, 1960, 2000, Some(2)),
            (30, 10, 1800, None),
            (0, 0, 0, Some(100)),
        ] {
            assert_eq!(
                cpu_percent(CpuTime { running: ms(running), waiting: ms(waiting) }, ms(delayed)),
                expected
            );
        }
    }

    #[test]
    fn heavy_traffic_may_fill_the_link_unless_it_has_just_collapsed() {
        const MB: u64 = 1 << 20;
        for (history, expected) in [
            (vec![MB; 5], true),
            (vec![0, 50 * MB, 50 * MB, MB], true),
            (vec![50 * MB, 50 * MB, 50 * MB, MB], false),
            ([vec![50 * MB; 3], vec![MB; 100]].concat(), true),
        ] {
            let mut throughput = Throughput::default();
            history.iter().for_each(|rate| throughput.record(*rate));
            assert_eq!(throughput.may_fill_link(MB), expected, "{history:?}");
            assert!(!throughput.may_fill_link(MB / 4));
        }
    }

    #[test]
    fn a_backlog_counts_although_each_iteration_is_short() {
        let meter = StrainMeter::default();
        meter.on_tick(Duration::from_millis(100));
        meter.on_backlog(Duration::from_millis(1500));
        assert_eq!(meter.measure(Duration::ZERO).longest_ms, 1500);
    }

    #[test]
    fn a_long_iteration_is_reported_during_and_after_it() {
        let meter = StrainMeter::default();
        assert_eq!(meter.measure(Duration::from_millis(300)).longest_ms, 300);
        meter.on_tick(Duration::from_millis(700));
        assert_eq!(meter.measure(Duration::ZERO).longest_ms, 700);
    }
}
