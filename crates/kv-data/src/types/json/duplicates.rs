//! Removes repeated member names from JSON text. A repeated name keeps its first position and its last value.
//!
//! The edits are collected for the whole text and then applied in one pass. Rewriting each object as it ends would copy
//! a nested value once per level.

use std::collections::hash_map::Entry;
use std::ops::Range;

use super::error::Result;
use super::text::first_token;

/// Replaces one range of the text with another, which may itself contain edits.
struct Edit {
    old: Range<usize>,
    new: Range<usize>,
}

#[derive(Default)]
pub(super) struct Duplicates(Vec<Edit>);

impl Duplicates {
    /// Finds the duplicates in the object at the end of `text`, whose members begin at the offsets in `starts`.
    pub(super) fn find(
        &mut self,
        text: &[u8],
        starts: &[usize],
        allocate: &dyn Fn(usize) -> Result<()>,
    ) -> Result<()> {
        const BYTES_PER_NAME: usize = 96;
        let (mut names, edits) = (foldhash::HashMap::<_, Edit>::default(), &mut self.0);
        let ends = starts.iter().skip(1).copied().chain([text.len()]).map(|next| next - 1);
        for (&start, end) in starts.iter().zip(ends) {
            match names.entry(first_token(text.get(start..).unwrap_or_default())) {
                Entry::Vacant(name) => {
                    allocate(BYTES_PER_NAME)?;
                    name.insert(Edit { old: start..end, new: start..end });
                }
                Entry::Occupied(mut name) => {
                    name.get_mut().new = start..end;
                    // The member is removed with the comma before it.
                    match edits.last_mut().filter(|last| last.old.end == start - 1) {
                        Some(last) => last.old.end = end,
                        None => {
                            allocate(size_of::<Edit>())?;
                            edits.push(Edit { old: start - 1..end, new: 0..0 });
                        }
                    }
                }
            }
        }
        edits.extend(names.into_values().filter(|edit| edit.old != edit.new));
        Ok(())
    }

    /// Returns `text` without the duplicates that were found.
    pub(super) fn remove(mut self, text: Vec<u8>, allocate: &dyn Fn(usize) -> Result<()>) -> Result<Vec<u8>> {
        if self.0.is_empty() {
            return Ok(text);
        }
        allocate(text.len())?;
        self.0.sort_unstable_by_key(|edit| edit.old.start);
        let mut out = Vec::with_capacity(text.len());
        self.copy(&text, 0..text.len(), &mut out);
        Ok(out)
    }

    /// Each recursive call copies a member of a more deeply nested object, so the nesting limit bounds the recursion.
    fn copy(&self, text: &[u8], mut range: Range<usize>, out: &mut Vec<u8>) {
        while !range.is_empty()
            && let Some(edit) = self.0.get(self.0.partition_point(|edit| edit.old.start < range.start))
            && edit.old.start < range.end
        {
            out.extend_from_slice(text.get(range.start..edit.old.start).unwrap_or_default());
            self.copy(text, edit.new.clone(), out);
            range.start = edit.old.end;
        }
        out.extend_from_slice(text.get(range).unwrap_or_default());
    }
}
