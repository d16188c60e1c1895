//! Sorted lists of a stream's pending entries, stored in a temporary file with a sparse index in memory.

use std::io::{self, Read, Seek, SeekFrom, Write};

use tempfile::SpooledTempFile;

use crate::rdb::RdbErrorKind;
use crate::value::stream::StreamId;

/// Number of entries per block of the file.
const BLOCK: usize = 128;

/// An entry's ID, with its delivery time and delivery count.
pub(super) type PendingEntry = (StreamId, (u64, u64));

/// A list in ID order. Several lists can share a file.
#[derive(Default)]
pub(super) struct PendingList {
    /// The last ID and the file offset of each full block.
    index: Vec<(StreamId, u64)>,
    /// The entries after the last full block.
    tail: Vec<PendingEntry>,
    /// The block that was read last.
    cache: Vec<PendingEntry>,
}

impl PendingList {
    pub(super) fn push(
        &mut self,
        file: &mut SpooledTempFile,
        entry: PendingEntry,
    ) -> Result<(), RdbErrorKind> {
        let last = self.tail.last().map(|(id, _)| *id).or(self.index.last().map(|(id, _)| *id));
        if last >= Some(entry.0) {
            return Err(RdbErrorKind::Corrupt("the pending entries of a stream are out of order"));
        }
        self.tail.push(entry);
        if self.tail.len() == BLOCK {
            let numbers = self.tail.drain(..).flat_map(|(id, (time, count))| [id.ms, id.seq, time, count]);
            let bytes: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
            self.index.push((entry.0, file.seek(SeekFrom::End(0)).map_err(RdbErrorKind::Io)?));
            file.write_all(&bytes).map_err(RdbErrorKind::Io)?;
        }
        Ok(())
    }

    /// Returns the first entry whose ID is at least `from`. Returns `None` if `from` is `None`.
    pub(super) fn first_from(
        &mut self,
        file: &mut SpooledTempFile,
        from: Option<StreamId>,
    ) -> Result<Option<PendingEntry>, RdbErrorKind> {
        let Some(from) = from else { return Ok(None) };
        let block = match self.index.get(self.index.partition_point(|(last, _)| *last < from)) {
            Some((last, offset)) => {
                if self.cache.last().is_none_or(|(id, _)| id != last) {
                    self.cache = read_block(file, *offset).map_err(RdbErrorKind::Io)?;
                }
                &self.cache
            }
            None => &self.tail,
        };
        Ok(block.get(block.partition_point(|(id, _)| *id < from)).copied())
    }
}

fn read_block(file: &mut SpooledTempFile, offset: u64) -> io::Result<Vec<PendingEntry>> {
    let mut block = [[[0; 8]; 4]; BLOCK];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(block.as_flattened_mut().as_flattened_mut())?;
    let numbers = block.iter().map(|entry| entry.map(u64::from_le_bytes));
    Ok(numbers.map(|[ms, seq, time, count]| (StreamId { ms, seq }, (time, count))).collect())
}
