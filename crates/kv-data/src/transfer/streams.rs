//! Serialises streams, including consumer groups and pending entries, as the commands that recreate them.

use std::collections::BTreeSet;

use super::CHUNK;
use crate::rdb::streams::IdempotenceItem;
use crate::resp::encode;
use crate::value::Stream;
use crate::value::stream::{Entry, Group, Idempotence, Marks, Message, Pending, Retention, StreamId, Totals};

/// Maximum number of entries per step.
const TOGETHER: usize = 256;

/// Progress in serialising a stream.
#[derive(Debug)]
pub(super) struct StreamCursor {
    stage: Stage,
    /// IDs of the placeholder entries, in order. A pending entry may have been deleted from the stream, but
    /// only existing entries can be claimed, so a temporary placeholder is added for it.
    gone: Vec<StreamId>,
}

/// A stack of names that remain to be processed.
type Names = Vec<Box<[u8]>>;

#[derive(Debug)]
enum Stage {
    /// Sending entries, starting at this ID.
    Entries(StreamId),
    /// Sending the remaining groups, and the current group's consumers once it has been started.
    Groups(Names, Option<Consumers>),
    /// Sending the deduplication state, after this producer and idempotent ID.
    Idempotence(Option<[Box<[u8]>; 2]>),
    /// Removing the placeholder entries.
    Removal,
}

#[derive(Debug)]
struct Consumers {
    names: Names,
    /// The current consumer's next pending entry.
    from: StreamId,
    /// The position of the next released entry. These are sent after the last consumer.
    released: Option<u64>,
}

impl Default for StreamCursor {
    fn default() -> Self {
        Self { stage: Stage::Entries(StreamId::MIN), gone: Vec::new() }
    }
}

impl StreamCursor {
    /// Appends the next commands that recreate the stream under a new key, and returns true when done. The
    /// stream must not change between calls.
    pub(super) fn step(&mut self, out: &mut Vec<u8>, key: &[u8], stream: &Stream) -> bool {
        match &mut self.stage {
            Stage::Entries(from) => match push_entries(out, key, stream, *from, &mut self.gone) {
                Some(next) => *from = next,
                None => {
                    if stream.len() + self.gone.len() == 0 {
                        push_empty(out, key);
                    }
                    self.stage = Stage::Groups(names(stream.groups()), None);
                }
            },
            Stage::Groups(groups, begun) => {
                match (groups.last().and_then(|name| Some((name, stream.group(name)?))), &mut *begun) {
                    (None, _) => self.stage = Stage::Idempotence(None),
                    (Some((name, group)), None) => {
                        push_group(out, key, name, group);
                        *begun = Some(Consumers {
                            names: names(group.consumers()),
                            from: StreamId::MIN,
                            released: Some(0),
                        });
                    }
                    (Some((name, group)), Some(consumers)) => {
                        consumers.step(out, key, name, group);
                        if consumers.released.is_none() {
                            groups.pop();
                            *begun = None;
                        }
                    }
                }
            }
            Stage::Idempotence(last) => {
                *last = stream.idempotence().and_then(|state| push_messages(out, key, state, last.as_ref()));
                if last.is_none() {
                    self.stage = Stage::Removal;
                }
            }
            Stage::Removal if self.gone.is_empty() => {
                push_marks(out, key, stream.marks());
                return true;
            }
            Stage::Removal => remove_some(out, key, stream, &mut self.gone),
        }
        false
    }
}

fn names<'a, T>(named: impl Iterator<Item = (&'a [u8], T)>) -> Names {
    let mut names: Names = named.map(|(name, _)| name.into()).collect();
    names.reverse();
    names
}

/// Appends a batch of entries starting at `from`, and records placeholders in `gone`. Returns the ID to
/// resume from, if any.
fn push_entries(
    out: &mut Vec<u8>,
    key: &[u8],
    stream: &Stream,
    from: StreamId,
    gone: &mut Vec<StreamId>,
) -> Option<StreamId> {
    let entries = stream.entries(from, StreamId::MAX).take(TOGETHER);
    let pending = stream.groups().flat_map(|(_, group)| group.pending().range(from..).take(TOGETHER));
    let ids: BTreeSet<_> = entries.clone().map(|entry| entry.id).chain(pending.map(|(id, _)| *id)).collect();
    let (mut entries, enough, mut next) = (entries.peekable(), out.len() + CHUNK, None);
    for id in ids.into_iter().take(TOGETHER) {
        match entries.next_if(|entry| entry.id == id) {
            Some(entry) => push_stream_entry(out, key, &entry),
            None => {
                push_placeholder(out, key, id);
                gone.push(id);
            }
        }
        next = id.next();
        if out.len() >= enough {
            break;
        }
    }
    next
}

/// Removes a batch of placeholders. Those before the first real entry are trimmed instead of deleted, because
/// trimming does not affect the maximum deleted ID.
fn remove_some(out: &mut Vec<u8>, key: &[u8], stream: &Stream, gone: &mut Vec<StreamId>) {
    let first = if stream.len() == 0 { StreamId::MAX } else { stream.marks().first };
    let trimmed = gone.partition_point(|id| *id < first);
    if trimmed == gone.len() {
        gone.clear();
        return encode(out, &[b"XTRIM", key, b"MINID", b"=", &first.text()]);
    }
    let from = trimmed.max(gone.len().saturating_sub(TOGETHER));
    let deleted: Vec<_> = gone.drain(from..).map(|id| id.text()).collect();
    let mut argv: Vec<&[u8]> = vec![b"XDEL", key];
    argv.extend(deleted.iter().map(|id| &**id));
    encode(out, &argv);
}

pub(super) fn push_stream_entry(out: &mut Vec<u8>, key: &[u8], entry: &Entry<'_>) {
    let id = entry.id.text();
    let fields: Vec<_> = entry.fields().flat_map(|(field, value)| [field, value]).collect();
    let mut argv: Vec<&[u8]> = vec![b"XADD", key, &id];
    argv.extend(fields.iter().map(|text| &**text));
    encode(out, &argv);
}

pub(super) fn push_placeholder(out: &mut Vec<u8>, key: &[u8], id: StreamId) {
    encode(out, &[b"XADD", key, &id.text(), b"x", b""]);
}

/// Appends a command that creates a stream without entries.
pub(super) fn push_empty(out: &mut Vec<u8>, key: &[u8]) {
    encode(out, &[b"XADD", key, b"MAXLEN", b"=", b"0", b"0-1", b"x", b""]);
}

/// Appends a command that makes entries pending for a consumer.
pub(super) fn push_claim<'a>(
    out: &mut Vec<u8>,
    [key, group, consumer]: [&[u8]; 3],
    ids: impl IntoIterator<Item = &'a [u8]>,
    (delivered_at, deliveries): (u64, u64),
) {
    let mut digits = (itoa::Buffer::new(), itoa::Buffer::new());
    let (time, count) = (digits.0.format(delivered_at), digits.1.format(deliveries));
    let mut argv: Vec<&[u8]> = vec![b"XCLAIM", key, group, consumer, b"0"];
    ids.into_iter().for_each(|id| argv.push(id));
    argv.extend([b"TIME", time.as_bytes(), b"RETRYCOUNT", count.as_bytes(), b"FORCE", b"JUSTID"]);
    encode(out, &argv);
}

/// Appends a command that makes an entry pending without a consumer.
pub(super) fn push_release(out: &mut Vec<u8>, [key, group]: [&[u8]; 2], id: StreamId, deliveries: u64) {
    let mut digits = itoa::Buffer::new();
    let count = digits.format(deliveries).as_bytes();
    encode(out, &[b"XNACK", key, group, b"FAIL", b"IDS", b"1", &id.text(), b"RETRYCOUNT", count, b"FORCE"]);
}

/// Appends a batch of the deduplication state. Returns its last producer and idempotent ID, unless the state is
/// complete.
fn push_messages(
    out: &mut Vec<u8>,
    key: &[u8],
    state: &Idempotence,
    last: Option<&[Box<[u8]>; 2]>,
) -> Option<[Box<[u8]>; 2]> {
    if last.is_none() {
        push_idempotence(out, key, IdempotenceItem::Retention(state.retention()));
    }
    let enough = out.len() + CHUNK;
    for (count, (message, entry)) in
        (1..).zip(state.messages_after(last.map(|[producer, id]| Message { producer, id })))
    {
        push_idempotence(out, key, IdempotenceItem::Message(message, entry));
        if count == TOGETHER || out.len() >= enough {
            return Some([message.producer.into(), message.id.into()]);
        }
    }
    push_idempotence(out, key, IdempotenceItem::Totals(state.totals));
    None
}

/// Appends nothing for default values, so that older nodes can receive streams that have no deduplication state.
pub(super) fn push_idempotence(out: &mut Vec<u8>, key: &[u8], item: IdempotenceItem<'_>) {
    let text = |number: u64| number.to_string().into_bytes();
    match item {
        IdempotenceItem::Retention(retention) if retention == Retention::default() => {}
        IdempotenceItem::Retention(Retention { seconds, per_producer }) => {
            encode(
                out,
                &[b"XCFGSET", key, b"IDMP-DURATION", &text(seconds), b"IDMP-MAXSIZE", &text(per_producer)],
            );
        }
        IdempotenceItem::Message(Message { producer, id }, entry) => {
            encode(out, &[b"XIDMPRECORD", key, producer, id, &entry.text()]);
        }
        IdempotenceItem::Totals(totals) if totals == Totals::default() => {}
        IdempotenceItem::Totals(Totals { added, duplicates }) => {
            encode(out, &[b"XCFGSET", key, b"IDMP-TOTALS", &text(added), &text(duplicates)]);
        }
    }
}

pub(super) fn push_marks(out: &mut Vec<u8>, key: &[u8], Marks { last, deleted, added, .. }: Marks) {
    let mut digits = itoa::Buffer::new();
    let added = digits.format(added).as_bytes();
    // The stream's last ID may be lower than its maximum deleted ID. A single command cannot set that state, so two
    // commands are needed.
    let highest = last.max(deleted).text();
    encode(out, &[b"XSETID", key, &highest, b"ENTRIESADDED", added, b"MAXDELETEDID", &deleted.text()]);
    if last < deleted {
        encode(out, &[b"XSETID", key, &last.text()]);
    }
}

pub(super) fn push_group(out: &mut Vec<u8>, key: &[u8], name: &[u8], group: &Group) {
    let read = group.read.map_or(-1, |read| i64::try_from(read).unwrap_or(i64::MAX));
    let mut digits = itoa::Buffer::new();
    let read = digits.format(read).as_bytes();
    encode(out, &[b"XGROUP", b"CREATE", key, name, &group.last.text(), b"ENTRIESREAD", read]);
}

impl Consumers {
    /// Appends a batch of pending entries for the current consumer in group `name`.
    fn step(&mut self, out: &mut Vec<u8>, key: &[u8], name: &[u8], group: &Group) {
        let Some(consumer) = self.names.last() else {
            let mut ids = group.released_from(self.released.unwrap_or(0));
            for id in ids.by_ref().take(TOGETHER) {
                push_release(
                    out,
                    [key, name],
                    id,
                    group.pending().get(&id).map_or(0, |pending| pending.deliveries),
                );
            }
            self.released = ids.next().and_then(|id| group.release_position(id));
            return;
        };
        if self.from == StreamId::MIN {
            encode(out, &[b"XGROUP", b"CREATECONSUMER", key, name, consumer]);
        }
        let from = self.from;
        let mut ids = group.consumer(consumer).into_iter().flat_map(|own| own.pending().range(from..));
        let pending: Vec<_> = ids
            .by_ref()
            .take(TOGETHER)
            .filter_map(|id| Some((id.text(), group.pending().get(id)?)))
            .collect();
        let alike = |one: &Pending, other: &Pending| {
            (one.delivered_at, one.deliveries) == (other.delivered_at, other.deliveries)
        };
        for some in pending.chunk_by(|(_, one), (_, other)| alike(one, other)) {
            let Some((_, first)) = some.first() else { continue };
            let ids = some.iter().map(|(id, _)| &**id);
            push_claim(out, [key, name, consumer], ids, (first.delivered_at, first.deliveries));
        }
        let next = ids.next().copied();
        self.from = next.unwrap_or(StreamId::MIN);
        if next.is_none() {
            self.names.pop();
        }
    }
}
