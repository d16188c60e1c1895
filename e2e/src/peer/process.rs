//! Per-process statistics from the kernel.

use std::fs;
use std::time::Duration;

use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::Pid;

use crate::cluster::{Error, Result};

/// Clock ticks per second in /proc/PID/stat. Linux keeps this constant for user space.
const TICKS: f64 = 100.0;

/// User and system CPU time of all threads, in seconds.
///
/// # Errors
/// If there is no such process.
pub fn cpu_s(pid: u32) -> Result<f64> {
    let process = Pid::from_raw(pid.cast_signed());
    let time = clock_getcpuclockid(process).and_then(ClockId::now).map_err(std::io::Error::from)?;
    Ok(Duration::from(time).as_secs_f64())
}

/// CPU time of the main thread, in seconds.
///
/// # Errors
/// If there is no such process.
pub fn main_thread_cpu_s(pid: u32) -> Result<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/task/{pid}/schedstat"))?;
    let nanoseconds = text.split(' ').next().and_then(|field| field.parse::<f64>().ok());
    nanoseconds.map(|time| time / 1e9).ok_or_else(|| unreadable(pid, "task/schedstat"))
}

/// A server's CPU clock.
#[derive(Clone, Copy, Debug)]
pub(super) enum Clock {
    /// Covers all threads and exited children. Only the children's time is limited to tick resolution.
    Process(u32),
    Thread(u32),
}

impl Clock {
    pub(super) fn of_this_thread() -> Self {
        Self::Thread(nix::unistd::gettid().as_raw().unsigned_abs())
    }

    pub(super) fn seconds(self) -> Result<f64> {
        let Self::Process(pid) = self else { return self.main_thread_seconds() };
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let ticks = children_ticks(&stat).ok_or_else(|| unreadable(pid, "stat"))?;
        Ok(cpu_s(pid)? + ticks as f64 / TICKS)
    }

    pub(super) fn main_thread_seconds(self) -> Result<f64> {
        let (Self::Process(id) | Self::Thread(id)) = self;
        main_thread_cpu_s(id)
    }
}

/// The resident set size (RSS) of a process, in bytes.
///
/// # Errors
/// If there is no such process.
pub fn rss(pid: u32) -> Result<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/status"))?;
    kilobytes(&text, "VmRSS").map(|kb| kb * 1024.0).ok_or_else(|| unreadable(pid, "status"))
}

/// Peak RSS in bytes since the last call.
///
/// # Errors
/// If there is no such process.
pub(super) fn take_peak_rss(pid: u32) -> Result<f64> {
    const RESET_PEAK: &str = "5";
    let text = fs::read_to_string(format!("/proc/{pid}/status"))?;
    fs::write(format!("/proc/{pid}/clear_refs"), RESET_PEAK)?;
    kilobytes(&text, "VmHWM").map(|kb| kb * 1024.0).ok_or_else(|| unreadable(pid, "status"))
}

/// Total memory of a process and its children in bytes, counting shared pages once. Tolerates children that
/// exit concurrently. Without children this is the RSS, which can be read without stalling the process.
///
/// # Errors
/// If there is no such process.
pub fn family_memory(pid: u32) -> Result<f64> {
    let children = children(pid)?;
    if children.is_empty() {
        return rss(pid);
    }
    let pss = |pid: u32| -> Option<f64> {
        let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
        kilobytes(&text, "Pss").map(|kb| kb * 1024.0)
    };
    let own = pss(pid).ok_or_else(|| unreadable(pid, "smaps_rollup"))?;
    Ok(own + children.into_iter().filter_map(pss).sum::<f64>())
}

fn children(pid: u32) -> Result<Vec<u32>> {
    let mut all = Vec::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have exited.
        let text = fs::read_to_string(thread?.path().join("children")).unwrap_or_default();
        all.extend(text.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
    }
    Ok(all)
}

fn unreadable(pid: u32, file: &str) -> Error {
    Error::Unexpected(format!("cannot parse /proc/{pid}/{file}"))
}

/// cutime + cstime of /proc/PID/stat. The name, the second field, may contain spaces and parentheses.
fn children_ticks(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(13);
    let user: u64 = fields.next()?.parse().ok()?;
    let kernel: u64 = fields.next()?.parse().ok()?;
    user.checked_add(kernel)
}

/// The value of a line `FIELD:  N kB`.
fn kilobytes(text: &str, field: &str) -> Option<f64> {
    let line = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_is_found_behind_any_name() {
        let rest = "S 1 2 3 4 5 6 7 8 9 10 11 12 120 34 20 0 4";
        assert_eq!(children_ticks(&format!("42 (kv-node) {rest}")), Some(154));
        assert_eq!(children_ticks(&format!("42 (a) S (b) {rest}")), Some(154));
        assert_eq!(children_ticks("42 (kv-node) S 1 2"), None);
        assert_eq!(children_ticks(""), None);
    }

    #[test]
    fn a_field_is_not_taken_for_another_that_begins_like_it() {
        let text = "Rss:  100 kB\nPss_Dirty:   7 kB\nPss:      64 kB\n";
        assert_eq!(kilobytes(text, "Pss"), Some(64.0));
        assert_eq!(kilobytes(text, "VmRSS"), None);
    }

    #[test]
    fn this_process_has_memory_and_has_used_time() {
        let me = std::process::id();
        assert!(rss(me).unwrap() > 100_000.0);
        assert!(cpu_s(me).unwrap() >= 0.0);
        assert!(family_memory(me).unwrap() > 100_000.0);
    }
}
