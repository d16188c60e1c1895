//! Commands that set or delete values of any type.

use super::request::{Outcome, Request, arity_error, parse_value};
use crate::command::{Args, CommandError, CommandResult, Ctx, Event};
use crate::keyspace::Expire;
use crate::types::json::document::Document;
use crate::types::json::error::{JsonError, Result};
use crate::types::json::limits::{Budget, check_depth};
use crate::types::json::merge::merge as merge_value;
use crate::types::json::patch::{Editor, Patch, outermost};
use crate::types::json::path::Path;
use crate::types::json::reader::{Kind, Node, Reader};
use crate::types::json::text::Canonical;

/// The effect of setting a value.
enum Change {
    /// The condition failed, or the parent object does not exist.
    Skip,
    Replace(Document),
    Patch(Patch),
}

fn new_document(value: &Canonical<'_>, budget: &Budget) -> Result<Document> {
    budget.allocate(value.text.len() + value.text.len() / 8)?;
    Ok(Document::new(&value.text))
}

fn store(ctx: &mut Ctx<'_>, key: &[u8], document: Document, event: &'static str) {
    ctx.keyspace.set_value(ctx.at(), key, document.into(), Expire::Keep);
    ctx.changed(key, Event::Generic(event), 1);
}

fn finish(ctx: &mut Ctx<'_>, request: &Request<'_>, change: Change, event: &'static str) -> CommandResult {
    match change {
        Change::Skip => {
            ctx.reply.nil();
            return Ok(());
        }
        Change::Replace(document) => store(ctx, request.key, document, event),
        Change::Patch(patch) => request.commit(ctx, patch, event)?,
    }
    ctx.reply.ok();
    Ok(())
}

/// `must_exist` is true for `XX`, and false for `NX`.
fn plan_set(
    document: Option<&Document>,
    path: &Path<'_>,
    value: &Canonical<'_>,
    must_exist: Option<bool>,
    budget: &Budget,
) -> Result<Change> {
    let Some(document) = document.filter(|_| !path.is_root()) else {
        return match path.is_root() {
            _ if must_exist == Some(document.is_none()) => Ok(Change::Skip),
            true => new_document(value, budget).map(Change::Replace),
            false => Err(JsonError::NotAtRoot),
        };
    };
    let reader = Reader::new(document, budget);
    let (mut editor, nodes) = (Editor::new(reader), outermost(reader, path.select(reader)?));
    if must_exist == Some(nodes.is_empty()) {
        return Ok(Change::Skip);
    }
    if nodes.is_empty() {
        let Some((object, name)) = path.new_member(reader)? else { return Ok(Change::Skip) };
        check_depth(object.depth + 1 + value.depth)?;
        editor.append(object, reader.first_child(object).is_some(), &[name, b":", &value.text])?;
    }
    nodes.into_iter().try_for_each(|node| editor.set(node, value))?;
    editor.finish().map(Change::Patch)
}

fn set_condition(args: Args<'_>) -> Outcome<Option<bool>> {
    let (mut must_exist, mut indexes) = (None, 4..args.len());
    let is_float_type = |index| ["BF16", "FP16", "FP32", "FP64"].iter().any(|name| args.is(index, name));
    while let Some(index) = indexes.next() {
        match args.choice(index, [("XX", true), ("NX", false)]) {
            Some(condition) if must_exist.is_none() => must_exist = Some(condition),
            // FPHA selects a storage type for arrays of floats. Numbers always keep their full precision here.
            None if args.is(index, "FPHA") && indexes.next().is_some_and(is_float_type) => {}
            _ => return Err(CommandError::Syntax),
        }
    }
    Ok(must_exist)
}

pub(super) fn set(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (request, must_exist) = (Request::parse(ctx, args, usize::MAX)?, set_condition(args)?);
    let value = parse_value(args.at(3), &request.budget)?;
    let document = ctx.keyspace.read_value(ctx.at(), request.key)?;
    let change = plan_set(document, &request.path, &value, must_exist, &request.budget)?;
    finish(ctx, &request, change, "json.set")
}

/// Changes copies of the documents, and stores them only if every assignment succeeds.
pub(super) fn mset(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (assignments, []) = args.from(1).as_chunks() else { return Err(arity_error(args)) };
    let (budget, mut copies) = (Budget::new(ctx), foldhash::HashMap::default());
    for &[key, path, value] in assignments {
        // Replication needs a copy of the arguments.
        budget.allocate(key.len() + path.len() + value.len())?;
        let (path, value) = (Path::parse(path, &budget)?, parse_value(value, &budget)?);
        let mut copy = match copies.remove(key) {
            None => ctx.keyspace.read_value::<Document>(ctx.at(), key)?.cloned(),
            copy => copy,
        };
        match (plan_set(copy.as_ref(), &path, &value, None, &budget)?, &mut copy) {
            (Change::Replace(document), copy) => *copy = Some(document),
            (Change::Patch(patch), Some(document)) => patch.apply(document),
            // An upstream Redis may have skipped this assignment and applied the others.
            _ if ctx.settings.obeys => {}
            _ => return Err(path.missing().into()),
        }
        copies.extend(copy.map(|document| (key, document)));
    }
    for &[key, path, value] in assignments {
        if let Some(document) = copies.remove(key) {
            store(ctx, key, document, "json.mset");
        }
        // Slot migrations, standby sites and restores can route single-key commands independently.
        ctx.effects.replicate(&[b"JSON.SET", key, path, value]);
    }
    ctx.reply.ok();
    Ok(())
}

pub(super) fn merge(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let request = Request::parse(ctx, args, 1)?;
    let (path, budget) = (&request.path, &request.budget);
    let value = parse_value(args.at(3), budget)?;
    let document = ctx.keyspace.read_value(ctx.at(), request.key)?;
    let reader = document.map(|document| Reader::new(document, budget));
    let change = match reader.zip(reader.map(|reader| path.select(reader)).transpose()?) {
        Some((reader, targets)) if !targets.is_empty() => plan_merge(reader, targets, &value)?,
        _ => plan_set(document, path, &value, None, budget)?,
    };
    finish(ctx, &request, change, "json.merge")
}

fn plan_merge(reader: Reader<'_>, mut targets: Vec<Node>, value: &Canonical<'_>) -> Result<Change> {
    let changes = new_document(value, reader.budget)?;
    let changes = Reader::new(&changes, reader.budget);
    let plan = |document: &Document, targets: &[Node]| {
        let mut editor = Editor::new(Reader { document, budget: reader.budget });
        for target in targets {
            check_depth(target.depth + value.depth)?;
            merge_value(&mut editor, *target, changes, Node::ROOT)?;
        }
        editor.finish()
    };
    targets.sort_unstable_by_key(|node| node.start);
    targets.dedup();
    if outermost(reader, targets.clone()).len() == targets.len() {
        return plan(reader.document, &targets).map(Change::Patch);
    }
    // Nested targets can change the same members, so they are merged one at a time. Starting with the last one keeps
    // the positions of the others valid.
    let mut copy = reader.document.clone();
    for target in targets.into_iter().rev() {
        plan(&copy, &[target])?.apply(&mut copy);
    }
    Ok(Change::Replace(copy))
}

pub(super) fn del(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let request = Request::parse(ctx, args, 0)?;
    let count = match ctx.keyspace.read_value(ctx.at(), request.key)? {
        None => 0,
        Some(_) if request.path.is_root() => {
            ctx.keyspace.delete(ctx.at(), request.key, true);
            ctx.changed(request.key, Event::Generic("json.del"), 1);
            1
        }
        Some(document) => {
            let reader = Reader::new(document, &request.budget);
            let (mut editor, nodes) = (Editor::new(reader), outermost(reader, request.path.select(reader)?));
            editor.remove(&nodes)?;
            let patch = editor.finish()?;
            request.commit(ctx, patch, "json.del")?;
            nodes.len()
        }
    };
    ctx.reply.count(count);
    Ok(())
}

pub(super) fn clear(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let request = Request::parse(ctx, args, 0)?;
    let document = ctx.keyspace.read_value(ctx.at(), request.key)?.ok_or(JsonError::NoKey)?;
    let reader = Reader::new(document, &request.budget);
    let (mut editor, mut count) = (Editor::new(reader), 0);
    for node in outermost(reader, request.path.select(reader)?) {
        match reader.kind(node) {
            Kind::Array | Kind::Object if reader.first_child(node).is_some() => editor.clear(node)?,
            Kind::Number if reader.number(node).is_some_and(|number| number.to_f64() != 0.0) => {
                editor.replace(reader.range(node), &[b"0"])?;
            }
            _ => continue,
        }
        count += 1;
    }
    let patch = editor.finish()?;
    request.commit(ctx, patch, "json.clear")?;
    ctx.reply.count(count);
    Ok(())
}

pub(super) fn parse(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let (key, budget) = (args.at(1), Budget::new(ctx));
    let text = ctx.keyspace.read_str(ctx.at(), key)?.ok_or(JsonError::NoKey)?;
    let document = new_document(&parse_value(text, &budget)?, &budget)?;
    store(ctx, key, document, "json.set");
    ctx.reply.ok();
    Ok(())
}
