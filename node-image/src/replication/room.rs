//! Frees memory for a full resync. If the upstream's data does not fit alongside the old data, the old data
//! is freed first.

use std::io;
use std::sync::mpsc::{Sender, channel};

use super::Outcome;
use crate::keyspace::Keyspace;
use crate::persist::rdb::AuxFields;
use crate::{memory, warning};

/// Memory overhead of loading, in bytes.
const BESIDE: u64 = 16 << 20;

/// Whether data that occupies `needed` bytes on the upstream fits in `free` bytes, allowing for the extra
/// memory that the process needs from the OS.
fn fits(needed: u64, free: u64) -> bool {
    needed.saturating_add(needed / 4).saturating_add(BESIDE) <= free
}

/// Frees the old data before the upstream's data is loaded, if there is not enough memory for both. `held` is
/// the size of the old data. With tiering, both must fit within `budget`. Fails if the attempt is cancelled
/// in the meantime.
pub(super) fn make(
    aux: &AuxFields,
    held: u64,
    budget: Option<u64>,
    report: &dyn Fn(Outcome),
) -> io::Result<()> {
    let needed = aux.used_mem.unwrap_or(held);
    let lacks =
        || memory::free().filter(|free| !fits(budget.map_or(needed, |budget| budget.min(needed)), *free));
    let left = budget.map(|budget| budget.saturating_sub(held)).filter(|left| *left < needed);
    let Some(free) = left.or_else(lacks).filter(|_| held > 0) else { return Ok(()) };
    let (taker, old) = channel();
    report(Outcome::Crowded { needed, free, taker });
    let old = old.recv().map_err(|_| io::Error::other("cancelled"))?;
    drop(old);
    memory::give_back();
    if let Some(free) = lacks() {
        warning!(
            "The upstream's data needs {needed} bytes plus overhead, and {free} are free: the memory limit may be \
             too low"
        );
    }
    Ok(())
}

/// Fails if a node without a memory limit must stop loading a snapshot, because it would be OOM-killed.
pub(super) fn check_host() -> io::Result<()> {
    if memory::budget::is_host_exhausted() {
        let text =
            "this host has too little memory for the data; move the node to a larger host, or add shards";
        return Err(io::Error::other(text));
    }
    Ok(())
}

/// Channel for handing over the old data to be freed.
pub type Taker = Sender<Keyspace>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_need_more_than_they_take() {
        const MB: u64 = 1 << 20;
        assert!(fits(100 * MB, 141 * MB) && !fits(100 * MB, 140 * MB));
        assert!(fits(0, 16 * MB) && !fits(u64::MAX, u64::MAX - 1));
    }
}
