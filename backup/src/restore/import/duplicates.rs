//! Finds keys that occur more than once, in bounded memory. The names are divided among scratch files by their hash, and
//! a file is divided again if its names do not fit in memory.

use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead};

use crate::error::Result;
use crate::restore::scratch::{Scratch, ScratchFile, ScratchWriter};

const FAN_OUT: usize = 32;

/// The memory that a name takes in a growing hash table, in addition to its bytes.
const NAME_OVERHEAD: usize = 160;

/// The number of duplicates that are reported by name.
const EXAMPLES: usize = 5;

/// A key, and the indices of two RDB files that contain it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Duplicate {
    pub db: u64,
    pub key: Vec<u8>,
    pub files: (u32, u32),
}

#[derive(Default)]
pub(super) struct Duplicates {
    /// The number of occurrences after a key's first.
    pub count: u64,
    /// The first duplicates in sort order, so that every attempt reports the same ones.
    pub examples: Vec<Duplicate>,
}

impl Duplicates {
    fn add(&mut self, count: u64, examples: impl IntoIterator<Item = Duplicate>) {
        self.count += count;
        self.examples.extend(examples);
        self.examples.sort();
        self.examples.truncate(EXAMPLES);
    }
}

/// The names of the keys that have been read.
pub(super) struct KeyNames {
    hasher: RandomState,
    partitions: Vec<ScratchWriter>,
}

impl KeyNames {
    pub(super) fn new(scratch: &Scratch) -> Result<Self> {
        let partitions = (0..FAN_OUT).map(|_| scratch.create()).collect::<Result<_>>()?;
        Ok(Self { hasher: RandomState::new(), partitions })
    }

    pub(super) fn add(&mut self, file: u32, db: u64, key: &[u8]) -> Result<()> {
        let header = [file.into(), db, key.len() as u64].map(u64::to_le_bytes);
        let partition = self.partitions.get_mut(self.hasher.hash_one((db, key)) as usize % FAN_OUT);
        partition
            .map_or(Ok(()), |output| output.write(header.as_flattened()).and_then(|()| output.write(key)))
    }

    /// Compares the names, using about `memory` bytes.
    pub(super) fn duplicates(self, memory: usize) -> Result<Duplicates> {
        let partitions =
            self.partitions.into_iter().map(ScratchWriter::finish).collect::<Result<Vec<_>>>()?;
        let mut all = Duplicates::default();
        for partition in partitions {
            partition.scratch.check_cancelled()?;
            let found = match compare(&partition, memory)? {
                Some(found) => found,
                None => Self::divide(partition)?.duplicates(memory)?,
            };
            all.add(found.count, found.examples);
        }
        Ok(all)
    }

    fn divide(partition: ScratchFile) -> Result<Self> {
        let (mut names, mut input) = (Self::new(&partition.scratch)?, partition.reader()?);
        while let Some((file, db, key)) =
            read_name(&mut input).map_err(|error| partition.scratch.failed(error))?
        {
            names.add(file, db, &key)?;
        }
        Ok(names)
    }
}

/// Returns `None` if the partition has to be divided first.
fn compare(partition: &ScratchFile, memory: usize) -> Result<Option<Duplicates>> {
    let (mut input, mut found) = (partition.reader()?, Duplicates::default());
    let (mut seen, mut used) =
        (std::collections::HashMap::with_hasher(foldhash::fast::RandomState::default()), 0);
    while let Some((file, db, key)) =
        read_name(&mut input).map_err(|error| partition.scratch.failed(error))?
    {
        match seen.entry((db, key)) {
            Entry::Occupied(first) => {
                found.add(1, [Duplicate { db, key: first.key().1.clone(), files: (*first.get(), file) }]);
            }
            Entry::Vacant(_) if used > memory => return Ok(None),
            Entry::Vacant(entry) => {
                used += entry.key().1.len() + NAME_OVERHEAD;
                entry.insert(file);
            }
        }
    }
    Ok(Some(found))
}

/// Reads the arguments of the next [`KeyNames::add`].
fn read_name(input: &mut impl BufRead) -> io::Result<Option<(u32, u64, Vec<u8>)>> {
    if input.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut header = [[0; 8]; 3];
    input.read_exact(header.as_flattened_mut())?;
    let [file, db, length] = header.map(u64::from_le_bytes);
    let mut key = vec![0; length as usize];
    input.read_exact(&mut key)?;
    Ok(Some((file as u32, db, key)))
}
