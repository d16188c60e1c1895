//! Predicts which keys and members a batch of requests will use, and prefetches them. A wrong guess only
//! costs time.

use std::ops::Range;

use smallvec::SmallVec;

use crate::command::{CommandSpec, Flags, Group, KeySpec};
use crate::keyspace::{Keyspace, Member};
use crate::resp::Request;

/// A parsed request, with its command.
#[derive(Default)]
pub(super) struct Parsing {
    pub(super) request: Request,
    pub(super) spec: Option<&'static CommandSpec>,
}

impl Parsing {
    #[inline]
    fn argument<'a>(&self, input: &'a [u8], index: usize) -> Option<&'a [u8]> {
        input.get(self.request.args.get(index)?.clone())
    }

    /// The request's command and arguments.
    pub(super) fn words<'a>(
        &'a self,
        input: &'a [u8],
    ) -> (Option<&'static CommandSpec>, SmallVec<[&'a [u8]; 8]>) {
        let words = self.request.args.iter().map(|range| input.get(range.clone()).unwrap_or_default());
        (self.spec, words.chain(self.request.inline.iter().map(Vec::as_slice)).collect())
    }

    /// The first key.
    #[inline]
    fn key<'a>(&self, input: &'a [u8]) -> Option<&'a [u8]> {
        match self.spec?.keys {
            KeySpec::Range { first, .. } => self.argument(input, first),
            KeySpec::Numbered { count_at, .. } => self.argument(input, count_at + 1),
            _ => None,
        }
    }

    /// Whether the command operates on a collection type that looks up members by name.
    fn may_name_members(&self) -> bool {
        let group = self.spec.map(|spec| spec.group);
        matches!(group, Some(Group::Hash | Group::Set | Group::SortedSet | Group::Geo))
    }

    /// The indices of up to two member arguments, and whether their rank is needed.
    #[inline]
    fn members(&self) -> (Range<usize>, bool) {
        let (count, flags) = (self.request.args.len(), self.spec.map_or(Flags::empty(), |spec| spec.flags));
        let indices = if flags.contains(Flags::MEMBER) {
            2..3
        } else if flags.contains(Flags::LAST_MEMBER) {
            count.saturating_sub(1)..count
        } else if flags.contains(Flags::TWO_MEMBERS) {
            2..4
        } else {
            0..0
        };
        (indices, flags.contains(Flags::RANKED))
    }
}

/// Prefetches the memory that one client's requests will need.
pub(super) fn warm(keyspace: &mut Keyspace, db: usize, input: &[u8], requests: &[Parsing]) {
    let [first, .., last] = requests else { return };
    keyspace.warm(db, requests.iter().filter_map(|parsing| parsing.key(input)));
    if first.may_name_members() || last.may_name_members() {
        warm_members(keyspace, db, input, requests);
    }
}

/// Prefetches members, unless the first collection is small. The others are then probably small too, and the
/// extra lookups would not pay off.
#[inline(never)]
fn warm_members(keyspace: &Keyspace, db: usize, input: &[u8], requests: &[Parsing]) {
    let first = requests.iter().find(|parsing| !parsing.members().0.is_empty());
    if !first.and_then(|first| first.key(input)).is_some_and(|key| keyspace.has_many_members(db, key)) {
        return;
    }
    let (mut members, mut any_in_order) = (SmallVec::<[Member<'_>; 64]>::new(), false);
    for parsing in requests {
        let (indices, in_order) = parsing.members();
        any_in_order |= in_order;
        for index in indices {
            if let (Some(key), Some(name)) = (parsing.argument(input, 1), parsing.argument(input, index)) {
                members.push(Member { key, name });
            }
        }
    }
    keyspace.warm_members(db, &members, any_in_order);
}

/// The probable key of the first request in `input`, which is not parsed yet.
pub(super) fn first_key(input: &[u8]) -> Option<&[u8]> {
    let mut at = input.iter().position(|byte| *byte == b'\n')? + 1;
    for last in [false, true] {
        let line = input.get(at..)?.split(|byte| *byte == b'\r').next()?;
        let len = std::str::from_utf8(line.strip_prefix(b"$")?).ok()?.parse::<u16>().ok()?;
        at += line.len() + 2;
        let argument = input.get(at..at + usize::from(len))?;
        if last {
            return Some(argument);
        }
        at += argument.len() + 2;
    }
    None
}
