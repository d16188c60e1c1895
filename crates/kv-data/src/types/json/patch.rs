//! Collects the changes of one command, so that all of them are checked before the first is applied.

use std::ops::Range;

use super::document::Document;
use super::error::Result;
use super::limits::check_depth;
use super::reader::{Node, Reader};
use super::text::Canonical;

struct Edit {
    /// The replaced range of the document.
    old: Range<usize>,
    /// The range of the replacement in [`Patch::text`].
    new: Range<usize>,
}

/// Changes that have passed all checks.
#[derive(Default)]
pub(super) struct Patch {
    edits: Vec<Edit>,
    text: Vec<u8>,
}

impl Patch {
    pub(super) fn is_empty(&self) -> bool {
        self.edits.is_empty()
    }

    /// `document` must be the one for which the patch was built.
    pub(super) fn apply(self, document: &mut Document) {
        document.splice(
            self.edits.into_iter().map(|edit| (edit.old, self.text.get(edit.new).unwrap_or_default())),
        );
    }
}

/// Builds a [`Patch`]. All positions refer to the unchanged document.
pub(super) struct Editor<'a> {
    pub reader: Reader<'a>,
    patch: Patch,
}

impl<'a> Editor<'a> {
    pub(super) fn new(reader: Reader<'a>) -> Self {
        Self { reader, patch: Patch::default() }
    }

    /// Replaces a range of the text with the concatenation of `parts`.
    pub(super) fn replace(&mut self, old: Range<usize>, parts: &[&[u8]]) -> Result<()> {
        let (budget, start) = (self.reader.budget, self.patch.text.len());
        let new = start..start + parts.iter().map(|part| part.len()).sum::<usize>();
        budget.check_size(new.end)?;
        budget.allocate(new.len())?;
        parts.iter().for_each(|part| self.patch.text.extend_from_slice(part));
        budget.push(&mut self.patch.edits, Edit { old, new })
    }

    pub(super) fn set(&mut self, node: Node, value: &Canonical<'_>) -> Result<()> {
        check_depth(node.depth + value.depth)?;
        self.replace(self.reader.range(node), &[&value.text])
    }

    /// Inserts text before the closing bracket or quote of a value.
    pub(super) fn append(&mut self, node: Node, needs_comma: bool, parts: &[&[u8]]) -> Result<()> {
        let at = self.reader.range(node).end - 1;
        let comma: &[u8] = if needs_comma { b"," } else { b"" };
        self.replace(at..at, &[&[comma], parts].concat())
    }

    /// Removes all children of a container.
    pub(super) fn clear(&mut self, node: Node) -> Result<()> {
        self.replace(node.start + 1..self.reader.range(node).end - 1, &[])
    }

    /// Removes elements and members. They must be in document order, and must not contain each other.
    pub(super) fn remove(&mut self, nodes: &[Node]) -> Result<()> {
        let reader = self.reader;
        let is_comma = |offset| reader.document.byte(offset) == Some(b',');
        let mut nodes = nodes.iter().peekable();
        while let Some(first) = nodes.next() {
            let mut range = first.name_start..reader.range(*first).end;
            while let Some(sibling) = nodes.next_if(|next| next.name_start == range.end + 1) {
                range.end = reader.range(*sibling).end;
            }
            if is_comma(range.start - 1) {
                range.start -= 1;
            } else if is_comma(range.end) {
                range.end += 1;
            }
            self.replace(range, &[])?;
        }
        Ok(())
    }

    /// Checks the size of the result and the memory for building it. Edits inside a replaced range are dropped.
    pub(super) fn finish(mut self) -> Result<Patch> {
        let (Reader { document, budget }, edits) = (self.reader, &mut self.patch.edits);
        edits.sort_unstable_by_key(|edit| edit.old.start);
        edits.dedup_by(|edit, previous| edit.old.start < previous.old.end);
        let (mut added, mut removed, mut copied) = (0, 0, 0);
        for Edit { old, new } in edits.iter() {
            (added, removed) = (added + new.len(), removed + old.len());
            let block_start = document.blocks_from(old.start).first().map_or(0, |block| block.start);
            copied += old.start - block_start + document.text_from(old.end - 1).len();
        }
        if added > removed {
            budget.check_size(document.len() + added - removed)?;
        }
        // The changed text is assembled in a buffer, and then copied into blocks.
        let rebuilt = added + copied.min(document.len() - removed);
        budget.record(copied.min(document.len()) + size_of_val(document.blocks()));
        budget.allocate(2 * rebuilt)?;
        Ok(self.patch)
    }
}

/// Sorts nodes into document order, and drops those that repeat or lie inside another.
pub(super) fn outermost(reader: Reader<'_>, mut nodes: Vec<Node>) -> Vec<Node> {
    if nodes.len() > 1 {
        nodes.sort_unstable_by_key(|node| node.start);
        let mut end = 0;
        nodes.retain(|node| {
            let is_outside = node.start >= end;
            if is_outside {
                end = reader.range(*node).end;
            }
            is_outside
        });
    }
    nodes
}
