//! Navigates the text of a document.

use std::ops::Range;

use super::block::{Block, NameProbe};
use super::document::Document;
use super::limits::{Budget, VISIT_WORK};
use super::number::Number;
use super::text::{fingerprint, first_token, string_len};

/// The position of a value in a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Node {
    /// The offset of the member's name. Equal to `start` outside of objects.
    pub name_start: usize,
    pub start: usize,
    /// The number of containers around the value.
    pub depth: usize,
}

impl Node {
    pub(super) const ROOT: Self = Self { name_start: 0, start: 0, depth: 0 };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Null,
    Boolean,
    Number,
    String,
    Array,
    Object,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Number => "number",
            Self::String => "string",
            Self::Array => "array",
            Self::Object => "object",
        }
    }
}

/// Decides at which of a container's commas a search stops.
trait Search {
    /// Whether to skip a block whose outermost commas belong to the container.
    fn skips(&mut self, block: &Block) -> bool;

    /// Whether to stop at the comma that precedes `rest`.
    fn stops(&mut self, rest: &[u8]) -> bool;
}

/// Stops after this many more commas.
struct Commas(usize);

impl Search for Commas {
    fn skips(&mut self, block: &Block) -> bool {
        let skips = (block.commas as usize) < self.0;
        self.0 -= if skips { block.commas as usize } else { 0 };
        skips
    }

    fn stops(&mut self, _: &[u8]) -> bool {
        self.0 -= 1;
        self.0 == 0
    }
}

/// Stops before the member with this name.
struct Member<'a> {
    name: &'a [u8],
    probe: Option<NameProbe<'a>>,
}

impl Search for Member<'_> {
    fn skips(&mut self, block: &Block) -> bool {
        !block.may_contain(self.probe.get_or_insert_with(|| NameProbe::new(self.name)))
    }

    fn stops(&mut self, rest: &[u8]) -> bool {
        rest.starts_with(self.name)
    }
}

/// Returns the offset at which the search stops or the container ends. `text` starts `nested` levels below the
/// container's children.
fn scan(text: &[u8], mut nested: usize, search: &mut impl Search) -> Option<usize> {
    let mut at = 0;
    loop {
        match text.get(at)? {
            b'"' => at += string_len(text.get(at..)?) - 1,
            b'[' | b'{' => nested += 1,
            b']' | b'}' if nested == 0 => return Some(at),
            b']' | b'}' => nested -= 1,
            b',' if nested == 0 && search.stops(text.get(at + 1..)?) => return Some(at),
            _ => {}
        }
        at += 1;
    }
}

/// Reads a document, and records the work in a command's budget.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a> {
    pub document: &'a Document,
    pub budget: &'a Budget,
}

impl<'a> Reader<'a> {
    pub(super) fn new(document: &'a Document, budget: &'a Budget) -> Self {
        budget.allow_document(document.len());
        Self { document, budget }
    }

    /// Searches from a child at `depth` through its later siblings. Returns the offset of the comma at which the search
    /// stops, or else of the closing bracket.
    fn seek(self, from: usize, depth: usize, search: &mut impl Search) -> usize {
        let scan_from = |start: usize, text: &[u8], nested, search: &mut _| {
            let found = scan(text, nested, search);
            self.budget.record(found.unwrap_or(text.len()));
            found.map(|at| start + at)
        };
        let found = match self.document.blocks_from(from) {
            [] => scan_from(from, self.document.text_from(from), 0, search),
            blocks => blocks.iter().find_map(|block| {
                self.budget.record(VISIT_WORK);
                let min_depth = usize::from(block.min_depth);
                if block.start < from {
                    scan_from(from, block.text.get(from - block.start..)?, 0, search)
                } else if min_depth > depth || (min_depth == depth && search.skips(block)) {
                    None
                } else {
                    scan_from(block.start, &block.text, usize::from(block.depth) - depth, search)
                }
            }),
        };
        found.unwrap_or_else(|| self.document.len())
    }

    pub(super) fn kind(self, node: Node) -> Kind {
        match self.document.byte(node.start) {
            Some(b'{') => Kind::Object,
            Some(b'[') => Kind::Array,
            Some(b'"') => Kind::String,
            Some(b't' | b'f') => Kind::Boolean,
            Some(b'n') | None => Kind::Null,
            Some(_) => Kind::Number,
        }
    }

    /// The range of a value's text.
    pub(super) fn range(self, node: Node) -> Range<usize> {
        match node.depth {
            0 => 0..self.document.len(),
            depth => node.start..self.seek(node.start, depth, &mut Commas(1)),
        }
    }

    fn token_at(self, offset: usize) -> &'a [u8] {
        let token = first_token(self.document.text_from(offset));
        self.budget.record(token.len());
        token
    }

    /// The text of a scalar, or the opening bracket of a container.
    pub(super) fn token(self, node: Node) -> &'a [u8] {
        self.token_at(node.start)
    }

    /// The quoted name of an object member.
    pub(super) fn name(self, node: Node) -> &'a [u8] {
        self.token_at(node.name_start)
    }

    pub(super) fn number(self, node: Node) -> Option<Number> {
        Number::parse(self.token(node))
    }

    pub(super) fn fingerprint(self, node: Node) -> u128 {
        let tokens = self.document.tokens(self.range(node));
        fingerprint(tokens.inspect(|token| self.budget.record(VISIT_WORK + token.len())))
    }

    fn child_at(self, offset: usize, depth: usize, is_member: bool) -> Node {
        let start = if is_member { offset + self.token_at(offset).len() + 1 } else { offset };
        Node { name_start: offset, start, depth }
    }

    fn later_sibling(self, node: Node, search: &mut impl Search) -> Option<Node> {
        let found = self.seek(node.start, node.depth, search);
        let is_comma = self.document.byte(found) == Some(b',');
        is_comma.then(|| self.child_at(found + 1, node.depth, node.name_start != node.start))
    }

    /// Returns `None` for scalars and empty containers.
    pub(super) fn first_child(self, node: Node) -> Option<Node> {
        let kind = self.kind(node);
        let has_children = matches!(kind, Kind::Array | Kind::Object)
            && !matches!(self.document.byte(node.start + 1), Some(b']' | b'}'));
        has_children.then(|| self.child_at(node.start + 1, node.depth + 1, kind == Kind::Object))
    }

    /// The elements or members of a container, starting at `index`.
    pub(super) fn children(self, node: Node, index: usize) -> impl Iterator<Item = Node> + use<'a> {
        std::iter::successors(self.child(node, index), move |child| {
            self.later_sibling(*child, &mut Commas(1))
        })
    }

    pub(super) fn child(self, node: Node, index: usize) -> Option<Node> {
        let first = self.first_child(node)?;
        if index == 0 { Some(first) } else { self.later_sibling(first, &mut Commas(index)) }
    }

    /// Looks up a member by its quoted name.
    pub(super) fn member(self, node: Node, name: &[u8]) -> Option<Node> {
        let first = self.first_child(node).filter(|first| first.name_start != first.start)?;
        self.budget.record(name.len());
        if self.name(first) == name {
            Some(first)
        } else {
            self.later_sibling(first, &mut Member { name, probe: None })
        }
    }

    /// The number of elements or members.
    pub(super) fn len(self, node: Node) -> usize {
        let Some(first) = self.first_child(node) else { return 0 };
        let mut commas = Commas(usize::MAX);
        self.seek(first.start, first.depth, &mut commas);
        usize::MAX - commas.0 + 1
    }
}
