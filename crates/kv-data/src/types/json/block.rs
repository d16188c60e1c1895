//! A part of a long document's text, with a summary that lets searches skip it.
//!
//! A block boundary never divides a token, and never separates a member name from the comma before it or the colon
//! after it. A long string value has a block of its own, so that changing its neighbors does not copy it.

use std::sync::Arc;

use memchr::memmem::Finder;
use xxhash_rust::xxh3::xxh3_64;

use super::text::string_len;
use crate::value::compaction::Mover;
use crate::value::move_tail;

/// The typical size of a block.
pub(super) const BLOCK_BYTES: usize = 4096;

/// Limits a block's name filter to one 8-byte word for this many bytes of text.
const BYTES_PER_FILTER_WORD: usize = 128;

#[derive(Clone)]
pub(super) struct Block {
    pub text: Arc<Vec<u8>>,
    /// The block's offset in the document.
    pub start: usize,
    /// The number of containers that are open at the start of the block.
    pub depth: u8,
    /// The lowest depth anywhere in the block.
    pub min_depth: u8,
    /// The number of commas at `min_depth`.
    pub commas: u32,
    /// A Bloom filter of the member names at `min_depth`.
    names: Box<[u64]>,
}

/// A member name, prepared for testing many blocks.
pub(super) struct NameProbe<'a> {
    hash: u64,
    finder: Finder<'a>,
}

impl<'a> NameProbe<'a> {
    pub(super) fn new(token: &'a [u8]) -> Self {
        Self { hash: xxh3_64(token), finder: Finder::new(token) }
    }
}

/// The word index and the bits that represent a name in a filter of `words` words.
fn filter_bits(hash: u64, words: usize) -> (usize, u64) {
    let bit = |shift: u32| 1 << ((hash >> shift) & 63);
    ((((hash >> 32) * words as u64) >> 32) as usize, bit(0) | bit(6) | bit(12) | bit(18))
}

impl Block {
    /// Divides text that starts at `depth` into blocks of similar size. The caller sets their offsets.
    pub(super) fn divide(text: &[u8], depth: u8, blocks: &mut Vec<Self>) {
        Self::summarize(text, depth, |mut block, part| {
            *Arc::make_mut(&mut block.text) = part.to_vec();
            blocks.push(block);
        });
    }

    /// Like [`Block::divide`] for a whole document, but frees the buffer as it is copied.
    pub(super) fn divide_buffer(mut text: Vec<u8>) -> Vec<Self> {
        let (mut blocks, mut start) = (Vec::new(), 0);
        Self::summarize(&text, 0, |block, part| {
            blocks.push(Self { start, ..block });
            start += part.len();
        });
        for block in blocks.iter_mut().rev() {
            block.text = Arc::new(move_tail(&mut text, block.start));
        }
        blocks
    }

    /// Calls `visit` with each block, which has no text yet, and with the text that belongs in the block.
    fn summarize(mut text: &[u8], mut depth: u8, mut visit: impl FnMut(Self, &[u8])) {
        let mut hashes = Vec::new();
        while !text.is_empty() {
            let size = if text.len() < BLOCK_BYTES * 3 / 2 { text.len() } else { BLOCK_BYTES };
            let (block, len) = Self::first(text, size, &mut depth, &mut hashes);
            let (part, rest) = text.split_at(len.min(text.len()));
            visit(block, part);
            text = rest;
        }
    }

    /// Summarizes about `size` bytes at the start of `text`, and advances `depth` to their end. Also returns their length.
    fn first(text: &[u8], size: usize, depth: &mut u8, hashes: &mut Vec<u64>) -> (Self, usize) {
        let (start_depth, mut min_depth, mut commas, mut at) = (*depth, *depth, 0, 0);
        hashes.clear();
        while let Some(byte) = text.get(at) {
            match byte {
                b',' if at >= size => break,
                b',' => commas += u32::from(*depth == min_depth),
                b'[' | b'{' => *depth += 1,
                b']' | b'}' => {
                    *depth -= 1;
                    if *depth < min_depth {
                        (min_depth, commas) = (*depth, 0);
                        hashes.clear();
                    }
                }
                b'"' => {
                    let rest = text.get(at..).unwrap_or_default();
                    let (token, after) = rest.split_at(string_len(rest));
                    let is_name = after.first() == Some(&b':');
                    if is_name && *depth == min_depth {
                        hashes.push(xxh3_64(token));
                    } else if !is_name && token.len() > BLOCK_BYTES {
                        at = if at == 0 { token.len() } else { at };
                        break;
                    }
                    at += token.len() - 1;
                }
                _ => {}
            }
            at += 1;
        }
        let words = hashes.len().div_ceil(4).min(at.div_ceil(BYTES_PER_FILTER_WORD));
        let mut names = vec![0; words].into_boxed_slice();
        for (index, bits) in hashes.iter().map(|hash| filter_bits(*hash, words)) {
            names.get_mut(index).into_iter().for_each(|word| *word |= bits);
        }
        (Self { text: Arc::default(), start: 0, depth: start_depth, min_depth, commas, names }, at)
    }

    pub(super) fn end(&self) -> usize {
        self.start + self.text.len()
    }

    /// Returns false only if the block has no member of that name at `min_depth`.
    pub(super) fn may_contain(&self, name: &NameProbe<'_>) -> bool {
        let (index, bits) = filter_bits(name.hash, self.names.len());
        self.names.get(index).is_some_and(|word| word & bits == bits)
            && name.finder.find(&self.text).is_some()
    }

    pub(super) fn memory(&self) -> usize {
        const ARC: usize = 2 * size_of::<usize>() + size_of::<Vec<u8>>();
        size_of::<Self>() + ARC + self.text.len() + size_of_val(&*self.names)
    }

    pub(super) fn defragment(&mut self, mover: &mut Mover<'_>) {
        mover.shared_bytes(&mut self.text);
        mover.slice(&mut self.names);
    }
}
