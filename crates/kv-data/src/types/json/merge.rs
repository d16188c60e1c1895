//! JSON Merge Patch (RFC 7396).

use super::block::BLOCK_BYTES;
use super::error::Result;
use super::patch::Editor;
use super::reader::{Kind, Node, Reader};

/// Merges the value `change` of the document `changes` into `target`. The caller checks the depth of the result.
pub(super) fn merge(editor: &mut Editor<'_>, target: Node, changes: Reader<'_>, change: Node) -> Result<()> {
    let (reader, mut added) = (editor.reader, Vec::new());
    if changes.kind(change) != Kind::Object || reader.kind(target) != Kind::Object {
        write_value(changes, change, &mut added);
        return editor.replace(reader.range(target), &[&added]);
    }
    let mut removed = Vec::new();
    for (member, existing) in pair_members(reader, target, changes, change)? {
        match (existing, changes.kind(member)) {
            (Some(existing), Kind::Null) => reader.budget.push(&mut removed, existing)?,
            (Some(existing), _) => merge(editor, existing, changes, member)?,
            (None, Kind::Null) => {}
            (None, _) => write_member(changes, member, !added.is_empty(), &mut added),
        }
    }
    removed.sort_unstable_by_key(|node| node.start);
    editor.remove(&removed)?;
    if added.is_empty() {
        return Ok(());
    }
    editor.append(target, reader.child(target, removed.len()).is_some(), &[&added])
}

/// Returns each member of `change`, with the member of `target` that has the same name.
fn pair_members(
    reader: Reader<'_>,
    target: Node,
    changes: Reader<'_>,
    change: Node,
) -> Result<Vec<(Node, Option<Node>)>> {
    let mut pairs = Vec::new();
    // A lookup scans about one block, so a single pass is faster if there are more names than blocks.
    let uses_lookups = changes.len(change) <= 1 + reader.range(target).len() / BLOCK_BYTES;
    for member in changes.children(change, 0) {
        let existing = uses_lookups.then(|| reader.member(target, changes.name(member))).flatten();
        reader.budget.push(&mut pairs, (member, existing))?;
    }
    if !uses_lookups {
        let mut by_name: foldhash::HashMap<_, _> =
            pairs.iter_mut().map(|(member, existing)| (changes.name(*member), existing)).collect();
        for child in reader.children(target, 0) {
            if let Some(existing) = by_name.remove(reader.name(child)) {
                *existing = Some(child);
            }
        }
    }
    Ok(pairs)
}

/// Writes the result of merging a value into nothing, which omits its null members.
fn write_value(changes: Reader<'_>, node: Node, out: &mut Vec<u8>) {
    if changes.kind(node) != Kind::Object {
        return changes.document.slices(changes.range(node)).for_each(|text| out.extend_from_slice(text));
    }
    let range = changes.range(node);
    changes.budget.record(range.len());
    // Everything inside an array is copied unchanged.
    let (mut open_arrays, mut member_start) = (0, 0);
    for token in changes.document.tokens(range) {
        match token {
            b"[" => open_arrays += 1,
            b"]" => open_arrays -= 1,
            _ if open_arrays > 0 => {}
            b"{" => member_start = out.len() + 1,
            b"," if out.ends_with(b"{") => continue,
            b"," => member_start = out.len(),
            b"null" => {
                out.truncate(member_start);
                continue;
            }
            _ => {}
        }
        out.extend_from_slice(token);
    }
}

fn write_member(changes: Reader<'_>, member: Node, needs_comma: bool, out: &mut Vec<u8>) {
    out.extend(needs_comma.then_some(b','));
    out.extend_from_slice(changes.name(member));
    out.push(b':');
    write_value(changes, member, out);
}
