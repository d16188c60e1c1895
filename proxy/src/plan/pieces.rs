//! Splits a transaction across shards, and merges their replies.

use std::hash::Hash;
use std::sync::Arc;

use foldhash::HashMap;
use kv_data::resp::Protocol;
use kv_types::slot::Slot;

use super::Merge;
use super::merge::items;
use crate::budget::Budget;
use crate::pipeline::Access;
use crate::scripts::Sha;
use crate::wire::{self, Scanner};

/// A command in a transaction, or one slot's share of a multi-slot command.
#[derive(Debug)]
pub struct Piece {
    /// `None` for a command without keys.
    pub slot: Option<Slot>,
    pub request: Vec<u8>,
    pub access: Access,
    /// Whether the command may write undeclared keys.
    pub hides_writes: bool,
    /// The SHA of the script that the command calls, if any.
    pub script: Option<Sha>,
}

/// A transaction's commands, split into single-slot pieces. A *part* is a list of indices of the pieces that
/// run together as one transaction.
#[derive(Debug, Default)]
pub struct Pieces {
    all: Vec<Piece>,
    /// For each command, its number of pieces and how to merge their replies.
    commands: Vec<(usize, Option<Merge>)>,
    /// The slots of the first and the most recent key.
    ends: Option<(Slot, Slot)>,
    bytes: usize,
}

impl Pieces {
    /// Adds a command. A keyless command runs with the preceding command.
    pub fn push(&mut self, pieces: Vec<Piece>, merge: Option<Merge>) {
        self.commands.push((pieces.len(), merge));
        for mut piece in pieces {
            piece.slot = piece.slot.or(self.ends.map(|(_, latest)| latest));
            self.ends = piece.slot.map(|slot| (self.ends.map_or(slot, |(first, _)| first), slot));
            self.bytes += size_of::<Piece>() + piece.request.len();
            self.all.push(piece);
        }
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn memory(&self) -> usize {
        self.bytes
    }

    pub fn writes(&self) -> bool {
        self.all.iter().any(|piece| piece.access.writes)
    }

    /// The pieces of a part.
    pub fn of<'a>(&'a self, part: &'a [usize]) -> impl Iterator<Item = &'a Piece> {
        part.iter().filter_map(|index| self.all.get(*index))
    }

    /// The slot in which a piece runs.
    pub fn slot(&self, index: usize) -> Slot {
        let own = self.all.get(index).and_then(|piece| piece.slot);
        own.or(self.ends.map(|(first, _)| first)).unwrap_or_default()
    }

    /// Splits a part by `place(slot)`, preserving the order within each group.
    pub fn divide<P: Hash + Eq>(&self, part: &[usize], place: impl Fn(Slot) -> P) -> Vec<Vec<usize>> {
        let (mut parts, mut index_of) = (Vec::<Vec<usize>>::new(), HashMap::default());
        for &piece in part {
            let index = *index_of.entry(place(self.slot(piece))).or_insert(parts.len());
            match parts.get_mut(index) {
                Some(part) => part.push(piece),
                None => parts.push(vec![piece]),
            }
        }
        parts
    }

    /// Builds the `EXEC` reply from the replies to all parts.
    pub fn join(
        &self,
        parts: &[Vec<usize>],
        replies: &[Vec<u8>],
        protocol: Protocol,
        budget: &Arc<Budget>,
    ) -> Vec<u8> {
        let errors = || replies.iter().filter_map(|reply| wire::error_text(reply));
        let has_written = |(part, reply): (&Vec<usize>, &Vec<u8>)| {
            wire::error_text(reply).is_none() && self.of(part).any(|piece| piece.access.writes)
        };
        match (errors().find(|error| error.starts_with(b"UNCERTAIN ")), errors().next()) {
            (Some(uncertain), _) => wire::error(uncertain),
            (None, Some(error)) if parts.iter().zip(replies).any(has_written) => {
                let cause =
                    error.strip_prefix(b"EXECABORT Transaction discarded because of: ").unwrap_or(error);
                let start = b"UNCERTAIN part of this transaction was executed, but another part failed: ";
                wire::error([start, cause].concat())
            }
            (None, Some(error)) => wire::error(error),
            (None, None) => self
                .in_order(parts, replies, protocol, budget)
                .unwrap_or_else(|| wire::error("UNCERTAIN the replies from the nodes cannot be merged")),
        }
    }

    fn in_order(
        &self,
        parts: &[Vec<usize>],
        replies: &[Vec<u8>],
        protocol: Protocol,
        budget: &Arc<Budget>,
    ) -> Option<Vec<u8>> {
        let mut found = vec![None; self.all.len()];
        for (part, reply) in parts.iter().zip(replies) {
            let (_, mut rest) = items(reply).filter(|(count, _)| *count == part.len())?;
            for index in part {
                *found.get_mut(*index)? = rest.split_off(..Scanner::default().scan(rest).ok()??);
            }
        }
        let mut joined = wire::reply(protocol, |reply| reply.array(self.commands.len()));
        let mut pieces = self.all.iter().zip(found);
        for (count, merge) in &self.commands {
            let (mut own, mut writes) = (Vec::new(), false);
            for (piece, reply) in pieces.by_ref().take(*count) {
                own.push(reply?.to_vec());
                writes |= piece.access.writes;
            }
            joined.extend(match merge {
                Some(merge) => merge.apply(&own, writes, protocol, budget),
                None => own.pop()?,
            });
        }
        Some(joined)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Combine;

    /// `PING`, a `DEL` in slots 1 and 12, `PING`, and a read in slot 2.
    fn pieces() -> Pieces {
        let piece = |slot, writes| Piece {
            slot,
            request: Vec::new(),
            access: Access { writes, ..Access::default() },
            hides_writes: false,
            script: None,
        };
        let mut pieces = Pieces::default();
        pieces.push(vec![piece(None, false)], None);
        pieces.push(vec![piece(Some(1), true), piece(Some(12), true)], Some(Merge::Combine(Combine::Sum)));
        pieces.push(vec![piece(None, false)], None);
        pieces.push(vec![piece(Some(2), false)], None);
        pieces
    }

    fn joined(parts: &[Vec<usize>], replies: &[&str]) -> String {
        let replies: Vec<_> = replies.iter().map(|reply| reply.replace('|', "\r\n").into_bytes()).collect();
        String::from_utf8(pieces().join(parts, &replies, Protocol::Resp2, &Budget::new(0)))
            .unwrap()
            .replace("\r\n", "|")
    }

    #[test]
    fn replies_come_in_the_order_of_the_commands() {
        let parts = pieces().divide(&[0, 1, 2, 3, 4], |slot| slot / 10);
        assert_eq!(parts, [vec![0, 1, 4], vec![2, 3]]);
        assert_eq!(joined(&parts, &["*3|+a|:1|-ERR c|", "*2|:2|+b|"]), "*4|+a|:3|+b|-ERR c|");
        assert!(joined(&parts, &["*3|+a|:1|+c|", "*1|:2|"]).starts_with("-UNCERTAIN "));
    }

    #[test]
    fn a_failure_is_uncertain_if_another_part_may_have_written() {
        let parts = [vec![0, 1, 2, 3], vec![4]];
        assert_eq!(joined(&parts, &["-EXECABORT no|", "*1|+c|"]), "-EXECABORT no|");
        assert_eq!(joined(&parts, &["-EXECABORT no|", "-UNCERTAIN late|"]), "-UNCERTAIN late|");
        assert!(joined(&parts, &["*4|+a|:1|:2|+b|", "-CLUSTERDOWN down|"]).starts_with("-UNCERTAIN part"));
    }
}
