//! Filter expressions, such as `?(@.price < 10 && @.name =~ "^a")`.

use std::borrow::Cow;
use std::cmp::Ordering;

use regex_lite::{Regex, RegexBuilder};

use super::Segment;
use super::select::Evaluator;
use crate::types::json::error::{JsonError, Result};
use crate::types::json::limits::{Budget, MAX_PATH_BYTES, VISIT_WORK};
use crate::types::json::number::Number;
use crate::types::json::reader::{Kind, Node};
use crate::types::json::text::unquote;

/// Maximum size of a compiled regular expression.
const MAX_REGEX_BYTES: usize = 64 << 10;
const CACHED_PATTERNS: usize = 16;

pub(super) enum Filter {
    /// True if all filters in any of the lists are true.
    AnyOfAll(Vec<Vec<Filter>>),
    Not(Box<Filter>),
    Exists(Query),
    /// True if the operator is true for any pair of the operands' values.
    Compare(Operator, Box<[Operand; 2]>),
}

#[derive(Clone, Copy)]
pub(super) enum Operator {
    Order(fn(Ordering) -> bool),
    Matches,
}

pub(super) enum Operand {
    Literal(Term<'static>),
    Query(Query),
}

pub(super) struct Query {
    /// Whether the query starts at the root (`$`) rather than at the tested value (`@`).
    pub is_absolute: bool,
    pub segments: Vec<Segment>,
}

/// A value in a comparison.
pub(super) enum Term<'a> {
    Number(Number),
    String(Cow<'a, [u8]>),
    /// The fingerprint of a value that has no order.
    Other(u128),
}

/// Results that are the same for every tested value.
#[derive(Default)]
pub(super) struct Cache {
    patterns: Vec<Pattern>,
    /// The matches of absolute queries, by the query's address.
    queries: foldhash::HashMap<*const Query, Vec<Node>>,
}

struct Pattern {
    regex: Regex,
    work_per_byte: usize,
}

impl Pattern {
    /// Matching time grows with the compiled size, which the library reveals only by enforcing a limit.
    fn compile(pattern: &str, budget: &Budget) -> Result<Self> {
        if pattern.len() > MAX_PATH_BYTES {
            return Err(JsonError::PathTooLong);
        }
        let mut size = 512;
        loop {
            budget.spend(size + pattern.len() * VISIT_WORK)?;
            match RegexBuilder::new(pattern).size_limit(size).build() {
                Err(_) if size < MAX_REGEX_BYTES => size *= 2,
                Err(error) => return Err(error.into()),
                Ok(regex) => {
                    // Matching allocates a table of all capture groups for each state.
                    let table = size * (regex.captures_len() - 1);
                    budget.spend(table)?;
                    budget.allocate(table)?;
                    return Ok(Self { regex, work_per_byte: size / 16 });
                }
            }
        }
    }
}

impl Evaluator<'_> {
    pub(super) fn test(&mut self, filter: &Filter, node: Node) -> Result<bool> {
        self.reader.budget.spend(VISIT_WORK)?;
        match filter {
            Filter::AnyOfAll(lists) => {
                any(lists, |all| Ok(!any(all, |filter| Ok(!self.test(filter, node)?))?))
            }
            Filter::Not(filter) => Ok(!self.test(filter, node)?),
            Filter::Exists(query) => Ok(!self.query(query, node)?.is_empty()),
            Filter::Compare(operator, operands) => {
                let [left, right] = &**operands;
                self.any_term(left, node, |this, left| {
                    this.any_term(right, node, |this, right| this.compare(*operator, left, right))
                })
            }
        }
    }

    fn query(&mut self, query: &Query, node: Node) -> Result<Vec<Node>> {
        if !query.is_absolute {
            return self.select(&query.segments, node);
        }
        if let Some(nodes) = self.cache.queries.get(&std::ptr::from_ref(query)) {
            self.reader.budget.spend(nodes.len())?;
            return Ok(nodes.clone());
        }
        let nodes = self.select(&query.segments, Node::ROOT)?;
        self.reader.budget.allocate(size_of_val(nodes.as_slice()))?;
        self.cache.queries.insert(query, nodes.clone());
        Ok(nodes)
    }

    fn any_term(
        &mut self,
        operand: &Operand,
        node: Node,
        mut test: impl FnMut(&mut Self, &Term<'_>) -> Result<bool>,
    ) -> Result<bool> {
        let (reader, nodes) = match operand {
            Operand::Literal(term) => return test(self, term),
            Operand::Query(query) => (self.reader, self.query(query, node)?),
        };
        any(&nodes, |&node| {
            reader.budget.spend(VISIT_WORK)?;
            let term = match reader.kind(node) {
                Kind::String => {
                    let token = reader.token(node);
                    reader.budget.ensure(2 * token.len())?;
                    Term::String(unquote(token))
                }
                Kind::Number if let Some(number) = reader.number(node) => Term::Number(number),
                _ => Term::Other(reader.fingerprint(node)),
            };
            test(self, &term)
        })
    }

    fn compare(&mut self, operator: Operator, left: &Term<'_>, right: &Term<'_>) -> Result<bool> {
        Ok(match (operator, left, right) {
            (Operator::Matches, Term::String(text), Term::String(pattern)) => {
                self.is_match(str::from_utf8(text)?, str::from_utf8(pattern)?)?
            }
            (Operator::Order(accepts), Term::Number(left), Term::Number(right)) => {
                left.compare(*right).is_some_and(accepts)
            }
            (Operator::Order(accepts), Term::String(left), Term::String(right)) => {
                self.reader.budget.record(left.len().min(right.len()));
                accepts(left.cmp(right))
            }
            (Operator::Order(accepts), Term::Other(left), Term::Other(right)) => {
                left == right && accepts(Ordering::Equal)
            }
            _ => false,
        })
    }

    fn is_match(&mut self, text: &str, pattern: &str) -> Result<bool> {
        // In a string literal, the word boundary `\b` has been read as a backspace.
        let pattern = &*pattern.replace('\u{8}', r"\b");
        let (budget, patterns) = (self.reader.budget, &mut self.cache.patterns);
        let compiled = match patterns.iter().position(|known| known.regex.as_str() == pattern) {
            Some(index) => patterns.swap_remove(index),
            None => Pattern::compile(pattern, budget)?,
        };
        budget.spend_on_match(pattern.len() + (text.len() + 1) * compiled.work_per_byte)?;
        let is_match = compiled.regex.is_match(text);
        patterns.truncate(CACHED_PATTERNS - 1);
        patterns.push(compiled);
        Ok(is_match)
    }
}

/// Like [`Iterator::any`], for a test that can fail.
fn any<T>(items: &[T], test: impl FnMut(&T) -> Result<bool>) -> Result<bool> {
    items.iter().map(test).find(|result| !matches!(result, Ok(false))).unwrap_or(Ok(false))
}
