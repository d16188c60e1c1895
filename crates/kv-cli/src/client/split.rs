//! Runs commands whose keys span several slots, with the same replies as the proxy.

use super::link::{Error, Request};
use super::pool::Pool;
use super::reply::Reply;
use super::routing::Retry;
use super::scope::{Words, word};
use crate::reach::Reach;

/// How a multi-key command is split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Split {
    /// Takes keys and returns one value per key. The last `shared` arguments apply to all keys.
    Values { shared: usize },
    /// Takes keys and returns a count.
    Count,
    /// Takes alternating keys and values.
    Pairs,
    /// Takes keys that are each followed by two arguments.
    Triples,
    /// Takes streams, followed by one ID per stream.
    Streams,
}

impl Split {
    /// Returns one command per key, or `None` if the command is malformed or blocks.
    fn commands(self, words: &Words) -> Option<Vec<Vec<Vec<u8>>>> {
        let (width, shared) = match self {
            Self::Values { shared } => (1, shared),
            Self::Count => (1, 0),
            Self::Pairs => (2, 0),
            Self::Triples => (3, 0),
            Self::Streams => {
                let option = (1..words.len()).step_by(2).find(|index| word(words, *index) != "count")?;
                let (start, streams) = words.split_at(option + 1);
                let (keys, ids) = streams.split_at(streams.len() / 2);
                let command = |(key, id): (&Vec<u8>, &Vec<u8>)| [start, &[key.clone(), id.clone()]].concat();
                let is_valid = word(words, option) == "streams" && keys.len() == ids.len();
                return is_valid.then(|| keys.iter().zip(ids).map(command).collect());
            }
        };
        let (name, arguments) = words.split_at_checked(1)?;
        let (keys, shared) = arguments.split_at(arguments.len().checked_sub(shared)?);
        let commands = keys.chunks(width).map(|key| [name, key, shared].concat());
        keys.len().is_multiple_of(width).then(|| commands.collect())
    }

    /// Merges the replies to [`Self::commands`].
    fn merge(self, replies: &[Reply]) -> Reply {
        let items = || replies.iter().flat_map(Reply::items).cloned().collect();
        match self {
            Self::Values { .. } => Reply::Array(items()),
            Self::Count => Reply::Integer(replies.iter().filter_map(Reply::integer).sum()),
            Self::Pairs | Self::Triples => Reply::status("OK"),
            Self::Streams => match replies.iter().find(|reply| **reply != Reply::Nil) {
                None => Reply::Nil,
                Some(Reply::Map(_)) => Reply::Map(items()),
                Some(_) => Reply::Array(items()),
            },
        }
    }
}

fn is_cross_slot(reply: &Reply) -> bool {
    reply.error().is_some_and(|error| error.starts_with("CROSSSLOT"))
}

impl<R: Reach> Pool<'_, R> {
    /// Runs a command as a whole if the nodes allow it, otherwise key by key.
    pub async fn split(&mut self, words: &Words, split: Split, writes: bool) -> Result<Reply, Error> {
        let (_, whole) = self.follow(Request::One(words), Retry::Always).await?;
        let Some(commands) = is_cross_slot(&whole).then(|| split.commands(words)).flatten() else {
            return Ok(whole);
        };
        let mut replies = Vec::new();
        for words in commands {
            let why = match self.follow(Request::One(&words), Retry::Always).await {
                Ok((_, Reply::Error(why))) => why,
                Ok((_, reply)) => {
                    replies.push(reply);
                    continue;
                }
                Err(error) => format!("ERR {error}"),
            };
            return Ok(Reply::Error(match replies.len() {
                done @ 1.. if writes => {
                    format!("UNCERTAIN the command ran for only its first {done} keys: {why}")
                }
                _ => why,
            }));
        }
        Ok(split.merge(&replies))
    }

    /// Runs a command on a node if the nodes allow it, otherwise on a proxy.
    pub async fn compute(&mut self, words: &Words) -> Result<Reply, Error> {
        let (_, whole) = self.follow(Request::One(words), Retry::Always).await?;
        let Some(error) = whole.error().filter(|_| is_cross_slot(&whole)) else { return Ok(whole) };
        let computed = self.call_proxy(Request::One(words)).await?;
        Ok(computed.unwrap_or_else(|| {
            Reply::Error(format!(
                "{error} (only a proxy can combine keys from several slots, and none is running)"
            ))
        }))
    }
}

#[cfg(test)]
mod tests {
    use kv_types::directive::split_args;

    use super::*;

    #[test]
    fn a_command_is_split_only_if_the_parts_mean_the_same() {
        for (split, line, expected) in [
            (Split::Values { shared: 1 }, "JSON.MGET a b $", "JSON.MGET a $; JSON.MGET b $"),
            (Split::Triples, "JSON.MSET a $ 1 b . 2", "JSON.MSET a $ 1; JSON.MSET b . 2"),
            (Split::Pairs, "MSET a 1 b", ""),
            (
                Split::Streams,
                "XREAD COUNT 1 STREAMS a b 0 5",
                "XREAD COUNT 1 STREAMS a 0; XREAD COUNT 1 STREAMS b 5",
            ),
            (Split::Streams, "XREAD STREAMS a b 0 0 0", ""),
            (Split::Streams, "XREAD BLOCK 0 STREAMS a b $ $", ""),
        ] {
            let commands = split.commands(&split_args(line.as_bytes()).unwrap()).unwrap_or_default();
            let lines: Vec<_> =
                commands.iter().map(|words| String::from_utf8(words.join(&b' ')).unwrap()).collect();
            assert_eq!(lines.join("; "), expected, "{line}");
        }
    }
}
