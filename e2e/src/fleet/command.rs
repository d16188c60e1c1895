//! Has nodes of a fleet fail as a user says, and tells how long their shards are without a master, and how often nodes are asked.

use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Fleet;

/// How long a change of master may take.
const WITHIN: Duration = Duration::from_secs(60);

/// Obeys lines of standard input until that ends: `end NODE`, `freeze NODE` and `thaw NODE`. Where a master goes it says after how long
/// another one leads. `count`: says how many requests were answered.
///
/// # Errors
/// If it cannot be read.
pub fn obey_all(fleet: &Fleet) -> io::Result<()> {
    for line in io::stdin().lines() {
        obey(fleet, &line?);
    }
    Ok(())
}

/// Does what a line says.
fn obey(fleet: &Fleet, line: &str) {
    if line == "count" {
        return println!("{} requests", fleet.answers.load(Ordering::Relaxed));
    }
    let Some((command, name)) = line.split_once(' ') else { return eprintln!("which node?") };
    let (before, began) = (fleet.leader(name), Instant::now());
    match command {
        "end" => fleet.end(name),
        "freeze" => fleet.freeze(name),
        "thaw" => return fleet.thaw(name),
        _ => return eprintln!("end, freeze or thaw?"),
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
