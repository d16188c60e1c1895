//! Interactive commands that inject faults into a fleet, and report failover times and request counts.

use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Fleet;

/// Timeout for a failover.
const WITHIN: Duration = Duration::from_secs(60);

/// Executes commands from standard input until EOF: `end NODE...`, `freeze NODE...`, `thaw NODE...` and `count`.
/// Stopping nodes prints the slowest and the median failover time. `count` prints the number of requests served.
///
/// # Errors
/// If standard input cannot be read.
pub fn obey_all(fleet: &Fleet) -> io::Result<()> {
    for line in io::stdin().lines() {
        obey(fleet, &line?);
    }
    Ok(())
}

/// Executes one command line.
fn obey(fleet: &Fleet, line: &str) {
    let (command, names) = line.split_once(' ').unwrap_or((line, ""));
    let stop = match command {
        "count" => return println!("{} requests", fleet.answers.load(Ordering::Relaxed)),
        "thaw" => return names.split(' ').for_each(|name| fleet.thaw(name)),
        "end" => Fleet::end,
        "freeze" => Fleet::freeze,
        _ => return eprintln!("unknown command; expected end, freeze, thaw or count"),
    };
    let is_master = |name: &&str| fleet.leader(name).is_some_and(|(leader, _)| leader == *name);
    let (mut waiting, began): (Vec<_>, _) = (names.split(' ').filter(is_master).collect(), Instant::now());
    let masters = waiting.len();
    names.split(' ').for_each(|name| stop(fleet, name));
    let mut median = Duration::ZERO;
    while !waiting.is_empty() && began.elapsed() < WITHIN {
        std::thread::sleep(Duration::from_millis(10));
        if waiting.len() > masters / 2 {
            median = began.elapsed();
        }
        waiting.retain(|name| fleet.leader(name).is_none());
    }
    println!(
        "{} of {masters} masters were replaced after {} ms, half of them after {} ms",
        masters - waiting.len(),
        began.elapsed().as_millis(),
        median.as_millis()
    );
}
