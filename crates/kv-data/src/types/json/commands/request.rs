//! The steps that commands with one key and one path share.

use crate::command::{Args, CommandError, CommandResult, Ctx, Event};
use crate::resp::Reply;
use crate::types::json::document::Document;
use crate::types::json::error::{JsonError, Result};
use crate::types::json::limits::Budget;
use crate::types::json::patch::{Editor, Patch};
use crate::types::json::path::Path;
use crate::types::json::reader::{Kind, Node, Reader};
use crate::types::json::text::{self, Canonical};

pub(super) type Outcome<T> = std::result::Result<T, CommandError>;

/// An upper bound on the reply for one match, excluding any text from the document.
const REPLY_PER_MATCH: usize = 32;

pub(super) struct Request<'a> {
    pub key: &'a [u8],
    pub path: Path<'a>,
    pub budget: Budget,
}

pub(super) fn arity_error(args: Args<'_>) -> CommandError {
    CommandError::Arity(String::from_utf8_lossy(args.at(0)).to_ascii_lowercase())
}

/// Parses a JSON argument.
pub(super) fn parse_value<'a>(input: &'a [u8], budget: &Budget) -> Result<Canonical<'a>> {
    budget.check_size(input.len())?;
    let value = text::parse(input, &|bytes| budget.allocate(bytes))?;
    budget.check_size(value.text.len())?;
    Ok(value)
}

impl<'a> Request<'a> {
    /// The path defaults to the legacy root.
    pub(super) fn new(ctx: &Ctx<'_>, key: &'a [u8], path: Option<&'a [u8]>) -> Outcome<Self> {
        let budget = Budget::new(ctx);
        Ok(Self { key, path: Path::parse(path.unwrap_or(b"."), &budget)?, budget })
    }

    /// Parses `COMMAND key [path]`, followed by up to `more` arguments.
    pub(super) fn parse(ctx: &Ctx<'_>, args: Args<'a>, more: usize) -> Outcome<Self> {
        if args.from(3).len() > more {
            return Err(arity_error(args));
        }
        Self::new(ctx, args.at(1), args.get(2))
    }

    /// The matches for a read. A legacy path selects only the first.
    pub(super) fn matches(&self, reader: Reader<'_>) -> Result<Vec<Node>> {
        let mut nodes = self.path.select(reader)?;
        nodes.truncate(if self.path.is_legacy { 1 } else { usize::MAX });
        Ok(nodes)
    }

    /// Calls `visit` for the nodes of the given kind, and returns `None` for the others. A legacy path must match at
    /// least one such node.
    pub(super) fn each<T>(
        &self,
        reader: Reader<'_>,
        nodes: &[Node],
        kind: Option<Kind>,
        mut visit: impl FnMut(Node) -> Result<T>,
    ) -> Result<Vec<Option<T>>> {
        let mut results = Vec::new();
        for node in nodes {
            let applies = kind.is_none_or(|kind| reader.kind(*node) == kind);
            self.budget.push(&mut results, applies.then(|| visit(*node)).transpose()?)?;
        }
        match nodes.first().zip(kind) {
            _ if !self.path.is_legacy || results.iter().any(Option::is_some) => Ok(results),
            Some((node, kind)) => {
                Err(JsonError::WrongKind { expected: kind.name(), found: reader.kind(*node).name() })
            }
            None => Err(self.path.missing()),
        }
    }

    /// Replies with the last result for a legacy path, and with all results otherwise.
    pub(super) fn reply<'r, T>(
        &self,
        reply: &mut Reply<'r>,
        results: Vec<Option<T>>,
        write: impl Fn(&mut Reply<'r>, T),
    ) {
        if self.path.is_legacy {
            return reply.or_nil(results.into_iter().flatten().next_back(), write);
        }
        reply.array(results.len());
        results.into_iter().for_each(|result| reply.or_nil(result, &write));
    }

    /// Runs a read that has one result per match. For a legacy path, a missing key gives nil, as does a missing
    /// object.
    pub(super) fn inspect<T>(
        &self,
        ctx: &mut Ctx<'_>,
        kind: Kind,
        visit: impl Fn(Reader<'_>, Node) -> Result<T>,
        write: impl Fn(&mut Reply<'_>, Reader<'_>, T),
    ) -> CommandResult {
        let Some(document) = ctx.keyspace.read_value(ctx.at(), self.key)? else {
            return self.path.is_legacy.then(|| ctx.reply.nil()).ok_or_else(|| JsonError::NoKey.into());
        };
        let reader = Reader::new(document, &self.budget);
        let results = match self.each(reader, &self.matches(reader)?, Some(kind), |node| visit(reader, node))
        {
            Err(JsonError::NoPath(_)) if kind == Kind::Object => Vec::new(),
            results => results?,
        };
        self.reply(&mut ctx.reply, results, |reply, result| write(reply, reader, result));
        Ok(())
    }

    /// Runs a write that has one result per match. A value that matches several times is changed once.
    pub(super) fn update<T>(
        &self,
        ctx: &mut Ctx<'_>,
        kind: Kind,
        event: &'static str,
        change: impl Fn(&mut Editor<'_>, Node) -> Result<T>,
    ) -> Outcome<Vec<Option<T>>> {
        let document = ctx.keyspace.read_value(ctx.at(), self.key)?.ok_or(JsonError::NoKey)?;
        let reader = Reader::new(document, &self.budget);
        let (mut editor, mut nodes) = (Editor::new(reader), self.path.select(reader)?);
        self.budget.allocate(nodes.len() * REPLY_PER_MATCH)?;
        if !nodes.is_sorted_by(|left, right| left.start < right.start) {
            let mut seen = foldhash::HashSet::default();
            nodes.retain(|node| seen.insert(node.start));
        }
        let results = self.each(reader, &nodes, Some(kind), |node| change(&mut editor, node))?;
        let patch = editor.finish()?;
        self.commit(ctx, patch, event)?;
        Ok(results)
    }

    pub(super) fn commit(&self, ctx: &mut Ctx<'_>, patch: Patch, event: &'static str) -> CommandResult {
        if !patch.is_empty() {
            ctx.keyspace.modify_value(ctx.at(), self.key, |document: &mut Document| patch.apply(document))?;
            ctx.changed(self.key, Event::Generic(event), 1);
        }
        Ok(())
    }
}
