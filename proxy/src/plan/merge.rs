//! Merges the replies to the parts of a split request.

use std::sync::Arc;

use kv_data::resp::Protocol;
use kv_data::types::bloom::info::Form;
use kv_wire::Token;

use super::{Combine, Cursor, Report, compute};
use crate::budget::Budget;
use crate::wire::{self, Scanner, Value};

/// How to merge the replies to a split request.
#[derive(Debug)]
pub enum Merge {
    Combine(Combine),
    Report(Report),
    /// Builds an array by taking the next value from each listed part in turn.
    Values(Vec<usize>),
    /// Computes the result from values fetched with `DUMP`. The first part is the command itself, which
    /// serves as the ACL check.
    Compute {
        words: Vec<Vec<u8>>,
        keys: Vec<Vec<u8>>,
    },
    /// One shard's `SCAN` reply, rewritten with a cluster-wide cursor.
    Scan {
        cursor: Cursor,
        shards: usize,
    },
    /// The `BF.INFO` reply, converted to the format that the client expects.
    BloomInfo(Form),
}

impl Merge {
    /// Builds the reply for the client. `writes` means that the parts modify data.
    pub fn apply(
        &self,
        parts: &[Vec<u8>],
        writes: bool,
        protocol: Protocol,
        budget: &Arc<Budget>,
    ) -> Vec<u8> {
        let parts = match (self, parts) {
            (Self::Compute { .. }, [whole, dumps @ ..]) => match wire::error_text(whole) {
                Some(error) if !error.starts_with(b"CROSSSLOT ") => return whole.clone(),
                _ => dumps,
            },
            _ => parts,
        };
        let succeeded = parts.iter().find(|part| wire::error_text(part).is_none());
        let error = parts.iter().find_map(|part| wire::error_text(part));
        match (error.filter(|_| !matches!(self, Self::Report(_))), succeeded) {
            (Some(_), Some(reply)) if matches!(self, Self::Combine(Combine::AnySuccess)) => reply.clone(),
            (Some(error), Some(_)) if writes && !error.starts_with(b"UNCERTAIN ") => wire::error(
                [b"UNCERTAIN part of this command was executed, but another part failed: ", error].concat(),
            ),
            (Some(error), _) => wire::error(error),
            (None, _) => self
                .join(parts, protocol, budget)
                .unwrap_or_else(|| wire::error("ERR the replies from the nodes cannot be merged")),
        }
    }

    fn join(&self, parts: &[Vec<u8>], protocol: Protocol, budget: &Arc<Budget>) -> Option<Vec<u8>> {
        match self {
            Self::Combine(combine) => combine_all(*combine, parts, protocol),
            Self::Report(report) => report.join(parts, protocol),
            Self::Values(origins) => {
                let mut rests: Vec<&[u8]> =
                    parts.iter().map(|part| Some(items(part)?.1)).collect::<Option<_>>()?;
                let mut joined = wire::reply(protocol, |reply| reply.array(origins.len()));
                for origin in origins {
                    let rest = rests.get_mut(*origin)?;
                    joined.extend_from_slice(rest.split_off(..Scanner::default().scan(rest).ok()??)?);
                }
                Some(joined)
            }
            Self::Compute { words, keys } => Some(compute::run(words, keys, parts, protocol, budget)),
            Self::BloomInfo(form) => {
                parts.first().map(|reply| form.apply(reply, protocol).unwrap_or_else(|| reply.clone()))
            }
            Self::Scan { cursor, shards } => {
                let (_, mut rest) = items(parts.first()?)?;
                let inner = Value::parse(rest.split_off(..Scanner::default().scan(rest).ok()??)?);
                let next = cursor.after(inner.text().parse().ok()?, *shards)?;
                Some(wire::reply(protocol, |reply| {
                    reply.array(2);
                    reply.bulk(next.to_string().as_bytes());
                    reply.raw(rest);
                }))
            }
        }
    }
}

/// The length of an array, set or map, and its encoded items. Returns `None` for other replies.
pub(super) fn items(mut reply: &[u8]) -> Option<(usize, &[u8])> {
    match Token::take(&mut reply).ok()? {
        Token::Array(count) | Token::Set(count) | Token::Map(count) => Some((count, reply)),
        _ => None,
    }
}

fn combine_all(combine: Combine, parts: &[Vec<u8>], protocol: Protocol) -> Option<Vec<u8>> {
    let first = parts.first()?;
    let values = || parts.iter().map(|part| Value::parse(part)).collect::<Vec<_>>();
    let column = |values: &[Value<'_>], index: usize| -> Vec<i64> {
        values.iter().filter_map(|value| value.at(index).integer()).collect()
    };
    Some(match combine {
        Combine::First | Combine::AnySuccess => first.clone(),
        Combine::Sum => {
            let sum = values().iter().filter_map(Value::integer).fold(0, i64::saturating_add);
            wire::reply(protocol, |reply| reply.integer(sum))
        }
        Combine::Concat => {
            let lists: Vec<_> =
                parts.iter().filter_map(|part| Some((*part.first()?, items(part)?))).collect();
            let Some((kind, _)) = lists.first() else { return Some(first.clone()) };
            let count: usize = lists.iter().map(|(_, (count, _))| count).sum();
            let mut joined = format!("{}{count}\r\n", char::from(*kind)).into_bytes();
            lists.iter().for_each(|(_, (_, bytes))| joined.extend_from_slice(bytes));
            joined
        }
        Combine::And | Combine::SumPairs => {
            let values = values();
            let model = values.first()?.items();
            wire::reply(protocol, |reply| {
                reply.array(model.len());
                for (index, item) in model.iter().enumerate() {
                    let numbers = column(&values, index).into_iter();
                    match item {
                        Value::Text(name) => reply.bulk(name),
                        _ if combine == Combine::And => reply.integer(numbers.min().unwrap_or(0)),
                        _ => reply.integer(numbers.fold(0, i64::saturating_add)),
                    }
                }
            })
        }
        Combine::Random => {
            let keys: Vec<_> = parts.iter().filter(|part| Value::parse(part) != Value::Nil).collect();
            fastrand::choice(keys).unwrap_or(first).clone()
        }
        Combine::Info => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(merge: Merge, writes: bool, parts: &[&str]) -> String {
        let parts: Vec<Vec<u8>> = parts.iter().map(|part| part.replace('|', "\r\n").into_bytes()).collect();
        String::from_utf8(merge.apply(&parts, writes, Protocol::Resp2, &Budget::new(0)))
            .unwrap()
            .replace("\r\n", "|")
    }

    #[test]
    fn replies_become_one() {
        assert_eq!(
            merged(Merge::Values(vec![0, 1, 0]), false, &["*2|$1|a|$-1|", "*1|$1|b|"]),
            "*3|$1|a|$1|b|$-1|"
        );
        for (combine, parts, expected) in [
            (Combine::Sum, &[":2|", ":3|"][..], ":5|"),
            (Combine::Concat, &["*-1|", "*1|:1|", "*0|", "*2|:2|:3|"], "*3|:1|:2|:3|"),
            (Combine::Concat, &["_|", "%1|+a|:1|", "%1|+b|:2|"], "%2|+a|:1|+b|:2|"),
            (Combine::Concat, &["*-1|", "*-1|"], "*-1|"),
            (Combine::And, &["*2|:1|:1|", "*2|:0|:1|"], "*2|:0|:1|"),
            (Combine::SumPairs, &["*2|$1|c|:1|", "*2|$1|c|:2|"], "*2|$1|c|:3|"),
            (Combine::Random, &["$-1|", "$1|k|"], "$1|k|"),
            (Combine::AnySuccess, &["-NOTBUSY|", "+OK|"], "+OK|"),
        ] {
            assert_eq!(merged(Merge::Combine(combine), false, parts), expected, "{combine:?}");
        }
    }

    #[test]
    fn a_write_that_has_run_in_part_says_so() {
        let first = || Merge::Combine(Combine::First);
        assert!(merged(first(), true, &["+OK|", "-OOM full|"]).starts_with("-UNCERTAIN part"));
        assert_eq!(merged(first(), true, &["-OOM full|", "-OOM full|"]), "-OOM full|");
        assert_eq!(merged(first(), false, &["+OK|", "-NOPERM no|"]), "-NOPERM no|");
    }
}
