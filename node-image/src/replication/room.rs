//! Makes room for a parent's data. If it does not fit into memory together with the old data, the old data is freed
//! first.

use std::io;
use std::sync::mpsc::{Sender, channel};

use super::Outcome;
use crate::keyspace::Keyspace;
use crate::persist::rdb::Aux;
use crate::{memory, warning};

/// Bytes that loading needs in addition to the data.
const BESIDE: u64 = 16 << 20;

/// Whether data that takes `needed` bytes at the parent fits into `free` bytes. The process needs a bit more memory
/// from the system than that.
fn fits(needed: u64, free: u64) -> bool {
    needed.saturating_add(needed / 4).saturating_add(BESIDE) <= free
}

/// Has the old data freed before the parent's data is loaded, if the memory is too small for both. `held` is the size
/// of the old data. A node that spills values keeps both within `budget`.
/// Fails if the attempt was cancelled in the meantime.
pub(super) fn make(aux: &Aux, held: u64, budget: Option<u64>, report: &dyn Fn(Outcome)) -> io::Result<()> {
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
            "The parent's data take {needed} bytes, and {free} are free: the memory limit may be too low"
        );
    }
    Ok(())
}

/// Receives the old data, to free it.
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
