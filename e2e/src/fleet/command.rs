//! Interactive commands that inject faults into a fleet, and report failover times and request counts.

use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Fleet;

/// Timeout for a failover.
const WITHIN: Duration = Duration::from_secs(60);

/// Executes commands from standard input until EOF: `end NODE`, `freeze NODE`, `thaw NODE` and `count`.
/// Stopping a master prints the failover time. `count` prints the number of requests served.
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
    if line == "count" {
        return println!("{} requests", fleet.answers.load(Ordering::Relaxed));
    }
    let Some((command, name)) = line.split_once(' ') else { return eprintln!("missing node name") };
    let (before, began) = (fleet.leader(name), Instant::now());
    match command {
        "end" => fleet.end(name),
        "freeze" => fleet.freeze(name),
        "thaw" => return fleet.thaw(name),
        _ => return eprintln!("unknown command; expected end, freeze, thaw or count"),
    }
    if before.as_ref().is_none_or(|(leader, _)| leader != name) {
        return;
    }
    while began.elapsed() < WITHIN {
        if let Some((leader, epoch)) = fleet.leader(name) {
            return println!("{leader} leads under epoch {epoch} after {} ms", began.elapsed().as_millis());
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    println!("nobody leads after {WITHIN:?}");
}
