//! The path parser.

use std::cmp::Ordering;

use super::filter::{Filter, Operand, Operator, Query, Term};
use super::{Path, Segment, Selector};
use crate::types::json::error::{JsonError, Result};
use crate::types::json::limits::{Budget, MAX_FILTER_DEPTH, MAX_PATH_BYTES};
use crate::types::json::number::Number;
use crate::types::json::text::{fingerprint, quote, tokens};

/// An upper bound on the size of a parsed path, per byte of text.
const MEMORY_PER_BYTE: usize = 64;

impl<'a> Path<'a> {
    pub(in crate::types::json) fn parse(text: &'a [u8], budget: &Budget) -> Result<Self> {
        if text.len() > MAX_PATH_BYTES {
            return Err(JsonError::PathTooLong);
        }
        budget.allocate(text.len() * MEMORY_PER_BYTE)?;
        let text = str::from_utf8(text)?;
        let mut parser = Parser { len: text.len(), rest: text, depth: 0 };
        let is_legacy = !matches!(text.as_bytes(), [b'$'] | [b'$', b'.' | b'[', ..]);
        let mut segments = Vec::new();
        if !is_legacy || text == "." {
            parser.advance(1);
        } else if !text.starts_with(['.', '[']) {
            segments.push(Segment { is_recursive: false, selectors: vec![parser.shorthand()?] });
        }
        let segments = parser.segments(segments)?;
        if !parser.rest.is_empty() {
            return Err(parser.expected("'.' or '['"));
        }
        Ok(Self { text, is_legacy, segments })
    }
}

struct Parser<'a> {
    len: usize,
    rest: &'a str,
    /// The number of enclosing filter expressions.
    depth: usize,
}

impl<'a> Parser<'a> {
    fn expected(&self, expected: &'static str) -> JsonError {
        JsonError::PathSyntax { expected, offset: self.len - self.rest.len() }
    }

    fn advance(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at_checked(bytes).unwrap_or((self.rest, ""));
        self.rest = rest;
        taken
    }

    fn take_while(&mut self, accepts: impl Fn(char) -> bool) -> &'a str {
        self.rest = self.rest.trim_ascii_start();
        self.advance(self.rest.find(|next| !accepts(next)).unwrap_or(self.rest.len()))
    }

    /// Skips whitespace, and then `token` if it follows.
    fn accept(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn separated<T>(&mut self, separator: &str, item: fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.accept(separator) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn segments(&mut self, mut segments: Vec<Segment>) -> Result<Vec<Segment>> {
        loop {
            let is_recursive = self.accept("..");
            let has_dot = is_recursive || self.accept(".");
            let selectors = if self.accept("[") {
                let selectors = self.separated(",", Self::selector)?;
                self.accept("]").then_some(selectors).ok_or_else(|| self.expected("',' or ']'"))?
            } else if has_dot {
                vec![self.shorthand()?]
            } else {
                return Ok(segments);
            };
            segments.push(Segment { is_recursive, selectors });
        }
    }

    /// Parses a wildcard or an unquoted name.
    fn shorthand(&mut self) -> Result<Selector> {
        if self.accept("*") {
            return Ok(Selector::Wildcard);
        }
        let reserved = if self.depth == 0 { ".[]()*,'\"" } else { ".[]()*,'\"=!<>&|+%/" };
        match self.take_while(|next| next.is_ascii_alphanumeric() || (next > ' ' && !reserved.contains(next)))
        {
            "" => Err(self.expected("a member name")),
            // As a name, `@.price-4` would match nothing, and a filter with `!=` would select everything.
            name if self.depth > 0
                && name
                    .rsplit_once('-')
                    .is_some_and(|(_, end)| matches!(end, "@" | "$") || end.parse::<u64>().is_ok()) =>
            {
                Err(self.expected("a quoted name, because arithmetic is not supported"))
            }
            name => Ok(Selector::Name(quote(name))),
        }
    }

    fn selector(&mut self) -> Result<Selector> {
        if self.accept("*") {
            return Ok(Selector::Wildcard);
        }
        if self.accept("?") {
            return Ok(Selector::Filter(Box::new(self.filter()?)));
        }
        if let Some(name) = self.string()? {
            return Ok(Selector::Name(quote(&name)));
        }
        let start = self.integer()?;
        if !self.accept(":") {
            return start
                .map(Selector::Index)
                .ok_or_else(|| self.expected("an index, a quoted name, '*' or '?'"));
        }
        let end = self.integer()?;
        let step = if self.accept(":") { self.integer()? } else { None };
        Ok(Selector::Slice { start, end, step: step.unwrap_or(1) })
    }

    fn integer(&mut self) -> Result<Option<i64>> {
        match self.take_while(|next| next == '-' || next.is_ascii_digit()) {
            "" => Ok(None),
            digits => digits.parse().map(Some).map_err(|_| self.expected("a 64-bit integer")),
        }
    }

    /// Parses a string in single or double quotes, if one follows. A backslash that starts no JSON escape sequence is
    /// kept, so that regular expressions can use `\d`.
    fn string(&mut self) -> Result<Option<String>> {
        let Some(delimiter) = ["\"", "'"].into_iter().find(|it| self.accept(it)) else { return Ok(None) };
        let (mut json, mut chars) = (String::from('"'), self.rest.chars());
        loop {
            match chars.next().ok_or_else(|| self.expected("a string with a closing quote"))? {
                next if delimiter.starts_with(next) => break,
                '"' => json.push_str("\\\""),
                '\\' => match chars.next().unwrap_or_default() {
                    '\'' => json.push('\''),
                    next if "\"\\/bfnrtu".contains(next) => json.extend(['\\', next]),
                    next => json.extend(['\\', '\\', next]),
                },
                next @ ..' ' => json.push_str(&format!("\\u{:04x}", u32::from(next))),
                next => json.push(next),
            }
        }
        json.push('"');
        let string = serde_json::from_str(&json).map_err(|_| self.expected("a string with valid escapes"))?;
        self.rest = chars.as_str();
        Ok(Some(string))
    }

    fn filter(&mut self) -> Result<Filter> {
        if self.depth == MAX_FILTER_DEPTH {
            return Err(JsonError::PathTooLong);
        }
        self.depth += 1;
        let alternatives = self.separated("||", |parser| parser.separated("&&", Self::negatable))?;
        self.depth -= 1;
        Ok(Filter::AnyOfAll(alternatives))
    }

    fn negatable(&mut self) -> Result<Filter> {
        if self.accept("!") { Ok(Filter::Not(Box::new(self.condition()?))) } else { self.condition() }
    }

    fn condition(&mut self) -> Result<Filter> {
        const OPERATORS: [(&str, Operator); 7] = [
            ("==", Operator::Order(Ordering::is_eq)),
            ("!=", Operator::Order(Ordering::is_eq)),
            ("<=", Operator::Order(Ordering::is_le)),
            (">=", Operator::Order(Ordering::is_ge)),
            ("<", Operator::Order(Ordering::is_lt)),
            (">", Operator::Order(Ordering::is_gt)),
            ("=~", Operator::Matches),
        ];
        if self.accept("(") {
            let filter = self.filter()?;
            return self.accept(")").then_some(filter).ok_or_else(|| self.expected("an operator or ')'"));
        }
        let left = self.operand()?;
        match (OPERATORS.into_iter().find(|(token, _)| self.accept(token)), left) {
            (Some((token, operator)), left) => {
                let comparison = Filter::Compare(operator, Box::new([left, self.operand()?]));
                Ok(if token == "!=" { Filter::Not(Box::new(comparison)) } else { comparison })
            }
            (None, Operand::Query(query)) => Ok(Filter::Exists(query)),
            (None, Operand::Literal(_)) => Err(self.expected("a comparison operator")),
        }
    }

    fn operand(&mut self) -> Result<Operand> {
        let is_absolute = self.accept("$");
        if is_absolute || self.accept("@") {
            return Ok(Operand::Query(Query { is_absolute, segments: self.segments(Vec::new())? }));
        }
        if let Some(string) = self.string()? {
            return Ok(Operand::Literal(Term::String(string.into_bytes().into())));
        }
        let term = match self.take_while(|next| next.is_ascii_alphanumeric() || "+-.".contains(next)) {
            word @ ("true" | "false" | "null") => Some(Term::Other(fingerprint(tokens(word.as_bytes())))),
            word => Number::parse(word.as_bytes()).map(Term::Number),
        };
        term.map(Operand::Literal)
            .ok_or_else(|| self.expected("'@', '$', a string, a number, true, false or null"))
    }
}
