//! Finds the values that a path matches, in the order of RFC 9535.

use super::filter::Cache;
use super::{Segment, Selector, clamp_index, from_start};
use crate::types::json::error::Result;
use crate::types::json::limits::VISIT_WORK;
use crate::types::json::reader::{Kind, Node, Reader};

pub(super) struct Evaluator<'a> {
    pub reader: Reader<'a>,
    pub cache: Cache,
}

impl<'a> Evaluator<'a> {
    pub(super) fn new(reader: Reader<'a>) -> Self {
        Self { reader, cache: Cache::default() }
    }

    pub(super) fn select(&mut self, segments: &[Segment], from: Node) -> Result<Vec<Node>> {
        let mut nodes = vec![from];
        for segment in segments {
            if nodes.is_empty() {
                break;
            }
            for node in std::mem::take(&mut nodes) {
                self.apply(&segment.selectors, node, &mut nodes)?;
                if segment.is_recursive {
                    self.apply_to_descendants(&segment.selectors, node, &mut nodes)?;
                }
            }
        }
        Ok(nodes)
    }

    fn apply_to_descendants(
        &mut self,
        selectors: &[Selector],
        node: Node,
        out: &mut Vec<Node>,
    ) -> Result<()> {
        let reader = self.reader;
        let mut stack = vec![reader.children(node, 0)];
        while let Some(children) = stack.last_mut() {
            reader.budget.spend(VISIT_WORK)?;
            match children.next() {
                Some(child) if matches!(reader.kind(child), Kind::Array | Kind::Object) => {
                    self.apply(selectors, child, out)?;
                    stack.push(reader.children(child, 0));
                }
                Some(_) => {}
                None => _ = stack.pop(),
            }
        }
        Ok(())
    }

    fn apply(&mut self, selectors: &[Selector], node: Node, out: &mut Vec<Node>) -> Result<()> {
        let reader = self.reader;
        for selector in selectors {
            reader.budget.spend(VISIT_WORK)?;
            let mut push = |child| reader.budget.push(out, child);
            match *selector {
                Selector::Name(ref name) => reader.member(node, name).into_iter().try_for_each(push)?,
                Selector::Wildcard => reader.children(node, 0).try_for_each(push)?,
                Selector::Filter(ref filter) => {
                    for child in reader.children(node, 0) {
                        if self.test(filter, child)? {
                            push(child)?;
                        }
                    }
                }
                _ if reader.kind(node) != Kind::Array => {}
                Selector::Index(index) => {
                    let index = if index < 0 { from_start(index, reader.len(node)) } else { index };
                    let child = usize::try_from(index).ok().and_then(|index| reader.child(node, index));
                    child.into_iter().try_for_each(push)?;
                }
                Selector::Slice { start, end, step } => slice(reader, node, (start, end, step), out)?,
            }
        }
        Ok(())
    }
}

fn slice(
    reader: Reader<'_>,
    array: Node,
    (start, end, step): (Option<i64>, Option<i64>, i64),
    out: &mut Vec<Node>,
) -> Result<()> {
    let (len, stride, first) = (reader.len(array), step.unsigned_abs() as usize, out.len());
    let at = |index| clamp_index(index, len);
    let after = |index| from_start(index, len).saturating_add(1).clamp(0, len as i64) as usize;
    let mut range = match step {
        0 => return Ok(()),
        1.. => start.map_or(0, at)..end.map_or(len, at),
        _ => end.map_or(0, after)..start.map_or(len, after),
    };
    if step < 0 {
        range.start += range.len().saturating_sub(1) % stride;
    }
    for child in reader.children(array, range.start).take(range.len()).step_by(stride) {
        reader.budget.push(out, child)?;
    }
    if step < 0 {
        out.get_mut(first..).unwrap_or_default().reverse();
    }
    Ok(())
}
