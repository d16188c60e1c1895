//! The stored form of a document.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use super::block::{BLOCK_BYTES, Block};
use super::text::tokens;
use crate::value::LONG;
use crate::value::compaction::{Mover, Progress, Within};

/// The canonical text of a JSON value. Clones of a long document share their blocks.
#[derive(Clone)]
pub(super) enum Document {
    Short(Box<[u8]>),
    Long(Arc<Blocks>),
}

#[derive(Clone, Default)]
pub(super) struct Blocks {
    list: Vec<Block>,
    memory: usize,
}

impl Document {
    /// `text` must be canonical.
    pub(super) fn new(text: &[u8]) -> Self {
        if text.len() <= BLOCK_BYTES {
            return Self::Short(text.into());
        }
        let mut blocks = Vec::new();
        Block::divide(text, 0, &mut blocks);
        Self::from_blocks(blocks)
    }

    /// Like [`Document::new`], but the text is never in memory twice.
    pub(super) fn from_buffer(text: Vec<u8>) -> Self {
        if text.len() < LONG { Self::new(&text) } else { Self::from_blocks(Block::divide_buffer(text)) }
    }

    fn from_blocks(mut list: Vec<Block>) -> Self {
        let (mut len, mut memory) = (0, size_of::<Blocks>());
        for block in &mut list {
            block.start = len;
            (len, memory) = (block.end(), memory + block.memory());
        }
        if len <= BLOCK_BYTES {
            return Self::Short(list.iter().flat_map(|block| block.text.iter().copied()).collect());
        }
        list.shrink_to_fit();
        Self::Long(Arc::new(Blocks { list, memory }))
    }

    /// The length of the text in bytes.
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Short(text) => text.len(),
            Self::Long(blocks) => blocks.list.last().map_or(0, Block::end),
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Short(text) => text.len(),
            Self::Long(blocks) => blocks.memory,
        }
    }

    /// Empty for a short document.
    pub(super) fn blocks(&self) -> &[Block] {
        match self {
            Self::Short(_) => &[],
            Self::Long(blocks) => &blocks.list,
        }
    }

    /// The block that contains `offset`, and all later blocks.
    pub(super) fn blocks_from(&self, offset: usize) -> &[Block] {
        let blocks = self.blocks();
        blocks
            .get(blocks.partition_point(|block| block.start <= offset).saturating_sub(1)..)
            .unwrap_or_default()
    }

    /// The text from `offset` to the end of its block.
    pub(super) fn text_from(&self, offset: usize) -> &[u8] {
        let text = match self {
            Self::Short(text) => text.get(offset..),
            Self::Long(_) => {
                self.blocks_from(offset).first().and_then(|block| block.text.get(offset - block.start..))
            }
        };
        text.unwrap_or_default()
    }

    pub(super) fn byte(&self, offset: usize) -> Option<u8> {
        self.text_from(offset).first().copied()
    }

    /// The text in `range`, as one slice per block.
    pub(super) fn slices(&self, mut range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        std::iter::from_fn(move || {
            let text = (!range.is_empty()).then(|| self.text_from(range.start))?;
            let text = text.get(..range.len()).unwrap_or(text);
            range.start += text.len();
            (!text.is_empty()).then_some(text)
        })
    }

    pub(super) fn copy(&self, range: Range<usize>) -> Vec<u8> {
        let mut text = Vec::with_capacity(range.len());
        self.slices(range).for_each(|slice| text.extend_from_slice(slice));
        text
    }

    pub(super) fn tokens(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        self.slices(range).flat_map(tokens)
    }

    /// Replaces ranges of the text, and rebuilds only the blocks that they touch. The ranges must be in order and must
    /// not overlap. The result must be canonical.
    pub(super) fn splice<'a>(&mut self, edits: impl Iterator<Item = (Range<usize>, &'a [u8])>) {
        let mut edits = edits.peekable();
        // The offset up to which the old text has been copied or replaced.
        let mut done = 0;
        let mut text = Vec::new();
        let old = match std::mem::take(self) {
            Self::Long(blocks) => Arc::unwrap_or_clone(blocks).list,
            Self::Short(old) => {
                for (range, new) in edits.chain([(old.len()..old.len(), &[][..])]) {
                    text.extend_from_slice(old.get(done..range.start).unwrap_or_default());
                    text.extend_from_slice(new);
                    done = range.end;
                }
                *self = Self::new(&text);
                return;
            }
        };
        let (mut blocks, mut depth) = (Vec::with_capacity(old.len()), 0);
        for block in old {
            let (start, end) = (block.start, block.end());
            let absorbs_remainder =
                (1..BLOCK_BYTES / 2).contains(&text.len()) && end - start < 2 * BLOCK_BYTES;
            if done <= start && !absorbs_remainder {
                Block::divide(&text, depth, &mut blocks);
                text.clear();
                if edits.peek().is_none_or(|(range, _)| range.start >= end) {
                    blocks.push(block);
                    continue;
                }
                depth = block.depth;
            }
            done = done.max(start);
            while let Some((range, new)) = edits.next_if(|(range, _)| range.start < end) {
                text.extend_from_slice(block.text.get(done - start..range.start - start).unwrap_or_default());
                text.extend_from_slice(new);
                done = range.end;
            }
            text.extend_from_slice(block.text.get(done - start..).unwrap_or_default());
        }
        Block::divide(&text, depth, &mut blocks);
        *self = Self::from_blocks(blocks);
    }

    pub(super) fn defragment(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        match self {
            Self::Short(text) => mover.slice(text),
            Self::Long(blocks) => {
                if let Some(blocks) = mover.shared(blocks, Blocks::default) {
                    if at.index == 0 {
                        mover.vec(&mut blocks.list);
                    }
                    mover.each(&mut at.index, &mut blocks.list, |mover, block| block.defragment(mover))?;
                }
            }
        }
        Progress::Continue(())
    }
}

/// A placeholder for a document that has been moved. It is never stored.
impl Default for Document {
    fn default() -> Self {
        Self::Short(Box::default())
    }
}

impl fmt::Debug for Document {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.slices(0..self.len()).try_for_each(|text| out.write_str(&String::from_utf8_lossy(text)))
    }
}
