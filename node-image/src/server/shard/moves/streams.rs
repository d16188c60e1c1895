//! Turns streams into the commands that create them, with their groups and pending entries.

use std::collections::BTreeSet;

use super::entries::PART;
use crate::keyspace::value::Stream;
use crate::keyspace::value::stream::{Group, Marks, Pending, StreamId};
use crate::resp::encode;

/// How many entries one step handles at most.
const TOGETHER: usize = 256;

/// How far a stream was turned into commands.
#[derive(Debug)]
pub(super) struct StreamCursor {
    stage: Stage,
    /// The temporary entries, in order. A pending entry may have been deleted from the stream. But an entry can only be
    /// claimed while it exists, so a temporary one is added in its place.
    gone: Vec<StreamId>,
}

/// Names that are still to be handled, the next one last.
type Names = Vec<Box<[u8]>>;

#[derive(Debug)]
enum Stage {
    /// The entries from this one on.
    Entries(StreamId),
    /// The groups, and the consumers of the next one if that was begun.
    Groups(Names, Option<Consumers>),
    /// The removal of the temporary entries.
    Removal,
}

#[derive(Debug)]
struct Consumers {
    names: Names,
    /// The next pending entry of the next consumer.
    from: StreamId,
}

impl Default for StreamCursor {
    fn default() -> Self {
        Self { stage: Stage::Entries(StreamId::MIN), gone: Vec::new() }
    }
}

impl StreamCursor {
    /// Appends the next commands that create a stream under a key that does not exist. Returns whether they were the
    /// last ones. The stream must be the same in each call.
    pub(super) fn step(&mut self, out: &mut Vec<u8>, key: &[u8], stream: &Stream) -> bool {
        match &mut self.stage {
            Stage::Entries(from) => match push_entries(out, key, stream, *from, &mut self.gone) {
                Some(next) => *from = next,
                None => {
                    if stream.len() + self.gone.len() == 0 {
                        encode(out, &[b"XADD", key, b"MAXLEN", b"=", b"0", b"0-1", b"x", b""]);
                    }
                    self.stage = Stage::Groups(names(stream.groups()), None);
                }
            },
            Stage::Groups(groups, begun) => {
                match (groups.last().and_then(|name| Some((name, stream.group(name)?))), &mut *begun) {
                    (None, _) => self.stage = Stage::Removal,
                    (Some((name, group)), None) => {
                        push_group(out, key, name, group);
                        *begun = Some(Consumers { names: names(group.consumers()), from: StreamId::MIN });
                    }
                    (Some((name, group)), Some(consumers)) => {
                        consumers.step(out, key, name, group);
                        if consumers.names.is_empty() {
                            groups.pop();
                            *begun = None;
                        }
                    }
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

/// Appends some entries from `from` on, and adds the temporary ones to `gone`. Returns where to continue, if anywhere.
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
    let (mut entries, enough, mut next) = (entries.peekable(), out.len() + PART, None);
    for id in ids.into_iter().take(TOGETHER) {
        let text = id.text();
        match entries.next_if(|entry| entry.id == id) {
            Some(entry) => {
                let fields: Vec<_> = entry.fields().flat_map(|(field, value)| [field, value]).collect();
                let mut argv: Vec<&[u8]> = vec![b"XADD", key, &text];
                argv.extend(fields.iter().map(|text| &**text));
                encode(out, &argv);
            }
            None => {
                encode(out, &[b"XADD", key, &text, b"x", b""]);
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

/// Removes some temporary entries. Those before the first real entry are trimmed, because trimming does not change the
/// record of deleted ids.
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

fn push_marks(out: &mut Vec<u8>, key: &[u8], Marks { last, deleted, added, .. }: Marks) {
    let mut digits = itoa::Buffer::new();
    let added = digits.format(added).as_bytes();
    // The last id may be lower than a deleted one. One command cannot set both, so it takes two.
    let highest = last.max(deleted).text();
    encode(out, &[b"XSETID", key, &highest, b"ENTRIESADDED", added, b"MAXDELETEDID", &deleted.text()]);
    if last < deleted {
        encode(out, &[b"XSETID", key, &last.text()]);
    }
}

fn push_group(out: &mut Vec<u8>, key: &[u8], name: &[u8], group: &Group) {
    let read = group.read.map_or(-1, |read| i64::try_from(read).unwrap_or(i64::MAX));
    let mut digits = itoa::Buffer::new();
    let read = digits.format(read).as_bytes();
    encode(out, &[b"XGROUP", b"CREATE", key, name, &group.last.text(), b"ENTRIESREAD", read]);
}

impl Consumers {
    /// Appends some pending entries of the next consumer of the group `name`.
    fn step(&mut self, out: &mut Vec<u8>, key: &[u8], name: &[u8], group: &Group) {
        let Some(consumer) = self.names.last() else { return };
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
            let mut digits = (itoa::Buffer::new(), itoa::Buffer::new());
            let (time, count) = (digits.0.format(first.delivered_at), digits.1.format(first.deliveries));
            let mut argv: Vec<&[u8]> = vec![b"XCLAIM", key, name, consumer, b"0"];
            argv.extend(some.iter().map(|(id, _)| &**id));
            argv.extend([b"TIME", time.as_bytes(), b"RETRYCOUNT", count.as_bytes(), b"FORCE", b"JUSTID"]);
            encode(out, &argv);
        }
        let next = ids.next().copied();
        self.from = next.unwrap_or(StreamId::MIN);
        if next.is_none() {
            self.names.pop();
        }
    }
}
