//! A digest of a value, computed from the commands that recreate it. It does not depend on the server's encoding, on
//! the order of unordered elements, or on how elements are divided among commands.

use std::fmt;
use std::hash::{BuildHasher, Hash};
use std::sync::LazyLock;

use foldhash::quality::RandomState;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

fn hash(item: impl Hash) -> u64 {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::default);
    HASHER.hash_one(item)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Digest(u64);

impl Digest {
    fn insert(&mut self, item: impl Hash) {
        self.0 = self.0.wrapping_add(hash(item));
    }

    fn append(&mut self, item: impl Hash) {
        self.0 = hash((self.0, item));
    }

    pub fn add(&mut self, command: &[&[u8]]) {
        match command {
            [b"UNLINK", ..] | [b"XGROUP", b"CREATECONSUMER", _, _, b""] => {}
            [b"SET" | b"APPEND", _, part] => self.append(part),
            [name @ b"RPUSH", _, elements @ ..] => {
                elements.iter().for_each(|element| self.append((name, element)))
            }
            [name @ b"SADD", _, members @ ..] => {
                members.iter().for_each(|member| self.insert((name, member)))
            }
            [b"HSET", _, pairs @ ..] => pairs.chunks(2).for_each(|pair| self.insert(pair)),
            [b"ZADD", _, pairs @ ..] => pairs.as_chunks().0.iter().for_each(|[score, member]| {
                self.insert((
                    str::from_utf8(score).ok().and_then(|score| score.parse().ok()).map(number),
                    member,
                ));
            }),
            [b"JSON.SET", _, _, text] => {
                self.insert(serde_json::from_slice(text).unwrap_or_else(|_| Self(hash(text))))
            }
            // Servers compute delivery times and the counters of a stream differently.
            [head @ .., b"TIME", _, b"FORCE", b"JUSTID"]
            | [head @ .., b"ENTRIESREAD", _]
            | [head @ .., b"ENTRIESADDED", _, b"MAXDELETEDID", _]
                if !matches!(head, [b"XADD", ..]) =>
            {
                self.insert(head)
            }
            _ => self.insert(command),
        }
    }
}

/// Adding zero turns a negative zero into a positive one.
fn number(value: f64) -> Digest {
    Digest(hash((value + 0.0).to_bits()))
}

/// Digests JSON regardless of how its numbers and strings are written, without building the document in memory.
impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

impl<'de> Visitor<'de> for Digest {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self, E> {
        Ok(Self(hash(("bool", value))))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self, E> {
        Ok(if value as f64 as i64 == value { number(value as f64) } else { Self(hash(value)) })
    }

    fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<Self, E> {
        i64::try_from(value).map_or(Ok(number(value as f64)), |value| self.visit_i64(value))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Self, E> {
        Ok(number(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Self, E> {
        Ok(Self(hash(value)))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Self, A::Error> {
        while let Some(item) = items.next_element::<Self>()? {
            self.append(item);
        }
        Ok(Self(hash(("array", self))))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Self, A::Error> {
        while let Some(member) = members.next_entry::<Self, Self>()? {
            self.insert(member);
        }
        Ok(Self(hash(("object", self))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(commands: &str) -> Digest {
        let mut digest = Digest::default();
        commands
            .split("; ")
            .for_each(|line| digest.add(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()));
        digest
    }

    #[test]
    fn only_the_contents_matter() {
        for (one, other, are_equal) in [
            ("RPUSH k a b", "UNLINK k; RPUSH k a; RPUSH k b", true),
            ("RPUSH k a b", "RPUSH k b a", false),
            ("RPUSH k a", "SET k a", false),
            ("RPUSH k a", "SADD k a", false),
            ("HSET k a 1 b 2", "HSET k b 2; HSET k a 1", true),
            ("HSET k a 1 b 2", "HSET k a 2 b 1", false),
            ("HSET k a 1", "HSET k a 1; HPEXPIREAT k 5 FIELDS 1 a", false),
            ("ZADD k 0.1 a -0 b inf c", "ZADD k +inf c 0 b 0.10000000000000001 a", true),
            ("ZADD k 1 a", "ZADD k 2 a", false),
            (r#"JSON.SET k $ {"a":1e2,"b":"\u0061"}"#, r#"JSON.SET k $ {"b":"a","a":100}"#, true),
            ("JSON.SET k $ [9007199254740993]", "JSON.SET k $ [9007199254740992]", false),
            ("JSON.SET k $ []", "JSON.SET k $ {}", false),
            ("XGROUP CREATE k g 1-1 ENTRIESREAD 1", "XGROUP CREATE k g 1-1 ENTRIESREAD -1", true),
            ("XGROUP CREATE k g 1-1 ENTRIESREAD 1", "XGROUP CREATE k g 1-2 ENTRIESREAD 1", false),
            ("XADD k 1-1 ENTRIESREAD 1", "XADD k 1-1 ENTRIESREAD 2", false),
        ] {
            assert_eq!(digest(one) == digest(other), are_equal, "{one} and {other}");
        }
    }
}
