//! Finds the keys that must be replayed together, because commands such as `RENAME` or `LMOVE` link them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::commands::Commands;
use super::scratch::Scratch;
use super::survey::{Filter, Survey};
use crate::error::{Error, Result};

/// Keys that hash to the same cell count as linked. With this many cells per key, such accidental groups stay small.
const CELLS_PER_KEY: u64 = 4;
const MIN_CELLS: u64 = 1 << 16;

/// A disjoint-set forest over [key identities](Survey::identity). It is stored in a sparse file, since a stream can
/// link any number of keys. Cells are numbered from 1, and contain the number of their parent, or 0 for a root.
pub(super) struct Links {
    linked: Filter,
    parents: File,
    cells: u64,
}

impl Links {
    pub(super) fn of(commands: &Commands, survey: &Survey, scratch: &Scratch) -> Result<Self> {
        let cells = MIN_CELLS.max(CELLS_PER_KEY * survey.linked_keys);
        let parents = tempfile::tempfile_in(&scratch.dir).map_err(Error::file(&scratch.dir))?;
        parents.set_len(8 * (cells + 1)).map_err(Error::file(&scratch.dir))?;
        let mut links = Self { linked: Filter::new(), parents, cells };
        if survey.linked_keys > 0 {
            commands.each_write(|write| {
                if !write.links_keys() {
                    return Ok(());
                }
                let unnamed = write.reads_by_pattern().then_some(Survey::BY_PATTERN);
                let identities = write.keys().map(|key| survey.identity(key)).chain(unnamed);
                links.join(identities).map_err(Error::file(&scratch.dir))
            })?;
        }
        Ok(links)
    }

    fn join(&mut self, identities: impl Iterator<Item = u64>) -> io::Result<()> {
        let mut common = None;
        for identity in identities {
            self.linked.insert(identity);
            let root = self.group(identity)?;
            let other = *common.get_or_insert(root);
            if root != other {
                // Cell numbers are random, so linking by number keeps the trees shallow.
                self.parents.write_all_at(&root.min(other).to_le_bytes(), 8 * root.max(other))?;
                common = Some(root.min(other));
            }
        }
        Ok(())
    }

    /// Returns a pseudorandom number that is equal for linked keys.
    pub(super) fn group(&self, identity: u64) -> io::Result<u64> {
        if !self.linked.contains(identity) {
            return Ok(identity);
        }
        let (mut cell, mut parent) = (identity % self.cells + 1, [0; 8]);
        loop {
            self.parents.read_exact_at(&mut parent, 8 * cell)?;
            match u64::from_le_bytes(parent) {
                0 => return Ok(cell),
                parent => cell = parent,
            }
        }
    }
}
