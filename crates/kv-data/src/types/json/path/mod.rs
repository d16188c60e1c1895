//! Paths in JSONPath syntax (`$.a[0]`) and in the legacy syntax (`.a[0]` or `a[0]`).

mod filter;
mod parse;
mod select;

use filter::Filter;

use super::error::{JsonError, Result};
use super::reader::{Kind, Node, Reader};

pub(super) struct Path<'a> {
    pub text: &'a str,
    /// Commands return one result for a legacy path, and an array of results otherwise.
    pub is_legacy: bool,
    segments: Vec<Segment>,
}

struct Segment {
    /// Whether the selectors also apply to all descendants (`..`).
    is_recursive: bool,
    selectors: Vec<Selector>,
}

enum Selector {
    /// A member name as a canonical token.
    Name(Vec<u8>),
    Index(i64),
    Wildcard,
    Slice {
        start: Option<i64>,
        end: Option<i64>,
        step: i64,
    },
    Filter(Box<Filter>),
}

impl Segment {
    fn is_static(&self) -> bool {
        !self.is_recursive && matches!(*self.selectors, [Selector::Name(_) | Selector::Index(_)])
    }
}

impl Path<'_> {
    pub(super) fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// Returns the matching values. A value can match more than once.
    pub(super) fn select(&self, reader: Reader<'_>) -> Result<Vec<Node>> {
        select::Evaluator::new(reader).select(&self.segments, Node::ROOT)
    }

    /// For a path without matches, returns the object to which a value can be added, and the new member's quoted name.
    /// Returns `None` if that object does not exist.
    pub(super) fn new_member(&self, reader: Reader<'_>) -> Result<Option<(Node, &[u8])>> {
        let is_static = self.segments.iter().all(Segment::is_static);
        let (last, parents) = self.segments.split_last().filter(|_| is_static).ok_or(JsonError::NotStatic)?;
        let [Selector::Name(name)] = &*last.selectors else { return Err(JsonError::Index) };
        let parent = select::Evaluator::new(reader).select(parents, Node::ROOT)?.pop();
        Ok(parent.filter(|parent| reader.kind(*parent) == Kind::Object).map(|parent| (parent, &**name)))
    }

    /// The error for a path that must match but does not.
    pub(super) fn missing(&self) -> JsonError {
        const SHOWN: usize = 256;
        JsonError::NoPath(self.text.chars().take(SHOWN).collect())
    }
}

/// Converts an index that counts from the end if it is negative. The result may be out of range.
pub(super) fn from_start(index: i64, len: usize) -> i64 {
    if index < 0 { index + len as i64 } else { index }
}

/// Like [`from_start`], but limits the result to `0..=len`.
pub(super) fn clamp_index(index: i64, len: usize) -> usize {
    from_start(index, len).clamp(0, len as i64) as usize
}
