//! CLUSTERSCAN: iterates over all keys in the cluster.
//!
//! A cursor has the form `FINGERPRINT-{TAG}-NUMBER`. The hash tag routes the request to the slot's node, just
//! as it does for a key. The number is a SCAN cursor, valid only in the process identified by the
//! fingerprint. Any other process restarts the slot from the beginning.
//!
//! Modeled on `CLUSTERSCAN` in Valkey 9.1.

use std::sync::LazyLock;

use kv_types::key_groups::KeyGroups;
use kv_types::slot::{SLOT_COUNT, Slot, key_slot};

use super::cluster_view::check_enabled;
use super::glob::glob_match;
use super::{Args, CommandError, CommandResult};
use crate::keyspace::At;
use crate::server::shard::groups::check_regrouped;
use crate::server::{ClientKey, Server};
use crate::types;

/// The shortest alphanumeric hash tag for each slot. Ties go to the first one found.
static TAGS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let letters = || ('0'..='9').chain('a'..='z').chain('A'..='Z');
    let mut tags = vec![String::new(); usize::from(SLOT_COUNT)];
    let (mut beginnings, mut missing) = (vec![String::new()], tags.len());
    while missing > 0 {
        let mut longer = Vec::new();
        for word in beginnings.iter().flat_map(|word| letters().map(move |last| format!("{word}{last}"))) {
            if let Some(tag) =
                tags.get_mut(usize::from(key_slot(word.as_bytes()))).filter(|tag| tag.is_empty())
            {
                tag.clone_from(&word);
                missing -= 1;
            }
            if missing == 0 {
                break;
            }
            longer.push(word);
        }
        beginnings = longer;
    }
    tags
});

/// Where a scan continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    End,
    /// At the start of a slot, on whichever node owns it.
    Slot(Slot),
    /// At this SCAN cursor.
    Within(u64),
}

#[derive(Debug)]
struct Options<'a> {
    count: usize,
    pattern: Option<&'a [u8]>,
    type_name: Option<&'static str>,
    slot: Option<Slot>,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>) -> Result<Self, CommandError> {
        let mut options = Self { count: 10, pattern: None, type_name: None, slot: None };
        for index in (2..args.len()).step_by(2) {
            let value = args.get(index + 1).ok_or(CommandError::Syntax)?;
            match args.at(index).to_ascii_lowercase().as_slice() {
                b"count" => {
                    let count = usize::try_from(args.integer(index + 1)?).ok().filter(|count| *count > 0);
                    options.count = count.ok_or(CommandError::Syntax)?;
                }
                b"match" => options.pattern = (value != b"*").then_some(value),
                b"type" => {
                    let known = types::names().find(|name| args.is(index + 1, name));
                    let name = String::from_utf8_lossy(value.get(..128).unwrap_or(value));
                    let unknown = || CommandError::text(format!("ERR unknown type name '{name}'"));
                    options.type_name = Some(known.ok_or_else(unknown)?);
                }
                b"slot" if options.slot.is_some() => {
                    return Err(CommandError::text("ERR SLOT option can only be specified once"));
                }
                b"slot" => options.slot = Some(args.slot(index + 1)?),
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(options)
    }
}

/// Returns the slot if all keys that match the pattern must hash to the same slot.
fn slot_of_pattern(pattern: &[u8], groups: &KeyGroups) -> Option<Slot> {
    match pattern.iter().position(|byte| b"*?[\\".contains(byte)) {
        Some(special) => groups.slot_of_all(pattern.get(..special)?),
        None => Some(groups.slot(pattern)),
    }
}

/// Parses a cursor into its slot and the SCAN cursor to resume from.
fn parse_cursor(cursor: &[u8], own: &str) -> Option<(Slot, u64)> {
    let mut parts = cursor.splitn(3, |byte| *byte == b'-');
    let (fingerprint, _, number) = (parts.next()?, parts.next()?, parts.next()?);
    let number: u64 = std::str::from_utf8(number).ok()?.parse().ok()?;
    // The request was routed by the slot of the whole cursor.
    let slot = key_slot(cursor);
    let goes_on = fingerprint == own.as_bytes() && slot_of(number) == slot;
    Some((slot, if goes_on { number } else { u64::from(slot) }))
}

/// The slot that a SCAN cursor points into.
fn slot_of(cursor: u64) -> Slot {
    Slot::try_from(cursor % u64::from(SLOT_COUNT)).unwrap_or_default()
}

fn text_of(next: Next, own: &str) -> String {
    let tag = |slot: Slot| TAGS.get(usize::from(slot)).map_or("", String::as_str);
    match next {
        Next::End => "0".to_owned(),
        Next::Slot(slot) => format!("0-{{{}}}-0", tag(slot)),
        Next::Within(cursor) => format!("{own}-{{{}}}-{cursor}", tag(slot_of(cursor))),
    }
}

/// Replies to CLUSTERSCAN.
pub(super) fn clusterscan(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    check_enabled(server)?;
    check_regrouped(&server.keyspace)?;
    let db = server.clients.get_mut(key).map_or(0, |client| {
        client.knows_cluster = true;
        client.db
    });
    let options = Options::parse(args)?;
    // Key order differs between processes and changes with every full resync.
    let own = format!("{}{}", server.run_id.get(..8).unwrap_or_default(), server.stats.full_syncs);
    let matched = options.pattern.and_then(|pattern| slot_of_pattern(pattern, server.keyspace.groups()));
    let only = options.slot.or(matched);
    let excluded = matched.is_some() && matched != only;
    let mut keys = Vec::new();
    let next = if args.at(1) == b"0" {
        if excluded { Next::End } else { Next::Slot(only.unwrap_or(0)) }
    } else {
        let (slot, cursor) =
            parse_cursor(args.at(1), &own).ok_or(CommandError::text("ERR Invalid cursor"))?;
        if options.slot.is_some_and(|wanted| wanted != slot) {
            return Err(CommandError::text("ERR Cursor slot mismatch with SLOT argument"));
        }
        match only {
            _ if excluded => Next::End,
            Some(only) if only > slot => Next::Slot(only),
            Some(only) if only < slot => Next::End,
            _ if server.routing.is_open(slot) => {
                return Err(CommandError::text(format!(
                    "TRYAGAIN The keys of slot {slot} are being migrated individually (CLUSTER SETSLOT)"
                )));
            }
            _ => scan(
                server,
                At { db, now: server.clock.unix_ms },
                (cursor, only.is_some()),
                &options,
                &mut keys,
            ),
        }
    };
    let mut reply = server.reply(key);
    reply.array(2);
    reply.bulk(text_of(next, &own).as_bytes());
    reply.strings(&keys);
    Ok(())
}

/// Collects keys starting at `cursor`. Stays within the cursor's slot if `alone` is set, and otherwise
/// continues through consecutive slots owned by this shard.
fn scan(
    server: &Server,
    at: At,
    (mut cursor, alone): (u64, bool),
    options: &Options<'_>,
    keys: &mut Vec<Box<[u8]>>,
) -> Next {
    let (mut reached, mut seen) = (slot_of(cursor), 0);
    let owner = server.routing.owner(reached);
    let mut occupied = server.keyspace.next_occupied_slot(at.db, reached);
    loop {
        let end = occupied.map_or(SLOT_COUNT, |slot| slot + 1);
        let ends =
            |slot: &Slot| alone || server.routing.owner(*slot) != owner || server.routing.is_open(*slot);
        match ((reached + 1..end).find(ends), occupied) {
            (Some(beyond), _) if !alone => return Next::Slot(beyond),
            (Some(_), _) | (None, None) => return Next::End,
            (None, Some(slot)) if slot != reached => (reached, cursor) = (slot, u64::from(slot)),
            (None, Some(_)) => {}
        }
        if seen >= options.count {
            return Next::Within(cursor);
        }
        let before = seen;
        cursor = server.keyspace.scan_entries(at, cursor, 1, |entry| {
            seen += 1;
            let of_type = options.type_name.is_none_or(|name| name == entry.type_name());
            if of_type && options.pattern.is_none_or(|pattern| glob_match(pattern, entry.key)) {
                keys.push(entry.key.into());
            }
        });
        seen = seen.max(before + 1);
        occupied = (cursor != 0).then(|| slot_of(cursor));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_leads_to_its_slot_and_goes_on_only_in_its_process() {
        for slot in 0..SLOT_COUNT {
            let beginning = Some((slot, u64::from(slot)));
            assert_eq!(parse_cursor(text_of(Next::Slot(slot), "a").as_bytes(), "a"), beginning);
            let within = 5 * u64::from(SLOT_COUNT) + u64::from(slot);
            let text = text_of(Next::Within(within), "a");
            assert_eq!(parse_cursor(text.as_bytes(), "a"), Some((slot, within)));
            assert_eq!(parse_cursor(text.as_bytes(), "b"), beginning);
        }
        assert_eq!(parse_cursor(b"a-{06S}-16385", "a"), Some((0, 0)), "the number is of another slot");
        for cursor in ["", "1", "0-{a}", "0-{a}-", "0-{a}--1", "0-{a}-x"] {
            assert_eq!(parse_cursor(cursor.as_bytes(), "a"), None, "{cursor}");
        }
    }

    #[test]
    fn a_pattern_has_a_slot_only_if_its_tag_is_fixed() {
        for (pattern, tag) in [("{a}*", "a"), ("x{a}[12]", "a"), ("plain", "plain"), ("{}{a}", "{}{a}")] {
            assert_eq!(
                slot_of_pattern(pattern.as_bytes(), &KeyGroups::default()),
                Some(key_slot(tag.as_bytes())),
                "{pattern}"
            );
        }
        for pattern in ["*{a}", "{a*}", "{}{a}*", "\\{a}", "a?", "{a*"] {
            assert_eq!(slot_of_pattern(pattern.as_bytes(), &KeyGroups::default()), None, "{pattern}");
        }
    }
}
