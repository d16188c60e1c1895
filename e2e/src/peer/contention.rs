//! Finds the intervals in which another process delayed a latency measurement. On a small host, daemons and kernel
//! threads take about 1% of a core, so they would decide the 99th percentile.
//!
//! An interval counts only if the client stalled, or if the server was runnable while another process had its core.
//! Time in which any thread of the server runs, or in which the server blocks, is never excluded.
//!
//! Source: "Scheduler Statistics" in the kernel's documentation.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

/// Shorter delays are ignored. A system call of the client takes a fraction of this.
const SHORTEST: Duration = Duration::from_micros(50);

/// How often the server's run queue time is read.
const EVERY: Duration = Duration::from_millis(1);

/// The `schedstat` file of a thread.
struct Thread(File);

impl Thread {
    /// The total times for which the thread has run, and has waited for a core.
    fn times(&self) -> io::Result<(Duration, Duration)> {
        let mut bytes = [0; 64];
        let len = self.0.read_at(&mut bytes, 0)?;
        let text = str::from_utf8(bytes.get(..len).unwrap_or_default()).unwrap_or_default();
        let mut times = text.split(' ').map_while(|field| field.parse().ok()).map(Duration::from_nanos);
        times.next().zip(times.next()).ok_or_else(|| ErrorKind::InvalidData.into())
    }
}

/// Watches a client that never sleeps, and a server without child processes.
pub(super) struct Contention {
    main: Thread,
    others: Vec<Thread>,
    /// The total time for which the main thread had waited at the last sample.
    waited: Duration,
    /// The total time for which the other threads had run when the main thread last waited.
    others_ran: Duration,
    sampled: Instant,
    progressed: Instant,
    intervals: Vec<Range<Instant>>,
}

impl Contention {
    pub(super) fn around(pid: u32) -> io::Result<Self> {
        let main = Thread(File::open(format!("/proc/{pid}/task/{pid}/schedstat"))?);
        let tasks = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
        let others: Vec<_> = tasks
            .filter(|task| task.file_name() != *pid.to_string())
            .filter_map(|task| File::open(task.path().join("schedstat")).ok().map(Thread))
            .collect();
        let (waited, others_ran, now) = (main.times()?.1, run_time(&others), Instant::now());
        Ok(Self { main, others, waited, others_ran, sampled: now, progressed: now, intervals: Vec::new() })
    }

    /// Must be called after each of the client's system calls, so that a burst of replies does not look like a stall.
    pub(super) fn note_progress(&mut self) -> io::Result<()> {
        let now = Instant::now();
        let stalled = now - std::mem::replace(&mut self.progressed, now);
        self.intervals.extend(affected(stalled, now..now));
        if now >= self.sampled + EVERY {
            let total = self.main.times()?.1;
            let mut waited = total.saturating_sub(std::mem::replace(&mut self.waited, total));
            if waited >= SHORTEST {
                let total = run_time(&self.others);
                waited = waited.saturating_sub(total.saturating_sub(self.others_ran));
                self.others_ran = total;
            }
            self.intervals.extend(affected(waited, std::mem::replace(&mut self.sampled, now)..now));
        }
        Ok(())
    }

    pub(super) fn into_intervals(self) -> Vec<Range<Instant>> {
        self.intervals
    }
}

/// The total CPU time of those threads that still exist.
fn run_time(threads: &[Thread]) -> Duration {
    threads.iter().filter_map(|thread| thread.times().ok()).map(|(ran, _)| ran).sum()
}

/// The interval that a delay has affected, if it `ended` in that range. The backlog can take as long again to clear.
fn affected(delay: Duration, ended: Range<Instant>) -> Option<Range<Instant>> {
    (delay >= SHORTEST).then(|| ended.start.checked_sub(delay).unwrap_or(ended.start)..ended.end + delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_of_the_client_is_found() {
        let mut contention = Contention::around(std::process::id()).unwrap();
        let now = Instant::now();
        contention.progressed = now.checked_sub(Duration::from_secs(1)).unwrap();
        contention.note_progress().unwrap();
        let during = [now.checked_sub(Duration::from_millis(900)).unwrap(), now + Duration::from_millis(900)];
        let intervals = contention.into_intervals();
        assert!(during.iter().all(|time| intervals[0].contains(time)), "{intervals:?}");
    }

    #[test]
    fn an_ordinary_system_call_is_no_stall() {
        let now = Instant::now();
        assert_eq!(affected(Duration::from_micros(20), now..now), None);
    }
}
