//! The keys and values of the workload, and the commands that write and read them.
//!
//! The unit of the model is an item: a string, or one element of a collection. Values describe themselves, so
//! corruption is detected without keeping a copy of the data.

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::sync::LazyLock;

use kv_types::slot::{Slot, key_slot};
use redis::Cmd;

use super::plan::{KEY_GROUP, Plan};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    String,
    Hash,
    Set,
    SortedSet,
    List,
    Stream,
    /// A hash whose fields are each incremented once, which reveals a write that is applied twice.
    Counters,
    /// A JSON object with one string member per element. Each character stands for one byte.
    Json,
}

impl Kind {
    pub const TYPES: [Self; 6] =
        [Self::String, Self::Hash, Self::Set, Self::SortedSet, Self::List, Self::Stream];

    pub fn is_idempotent(self) -> bool {
        !matches!(self, Self::List | Self::Stream | Self::Counters)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub db: u8,
    pub kind: Kind,
    /// Ends with a digit that identifies the kind.
    pub name: Rc<str>,
}

impl Key {
    pub fn new(db: u8, kind: Kind, stem: &str) -> Self {
        Self { db, kind, name: format!("{stem}.{}", kind as u8).into() }
    }

    pub fn parse(db: u8, name: &str) -> Option<Self> {
        let index = name.rsplit_once('.')?.1.parse().ok()?;
        let kind = Kind::TYPES.into_iter().chain([Kind::Counters, Kind::Json]).nth(index)?;
        Some(Self { db, kind, name: name.into() })
    }

    pub fn slot(&self) -> Slot {
        key_slot(if self.name.starts_with(KEY_GROUP) { KEY_GROUP } else { &self.name }.as_bytes())
    }

    pub fn item(&self, element: u64) -> Item {
        Item { element, key: self.clone() }
    }

    pub fn command(&self, name: &str, arguments: impl redis::ToRedisArgs) -> Cmd {
        let mut command = redis::cmd(name);
        command.arg(&*self.name).arg(arguments);
        command
    }

    /// The command that returns the whole value.
    pub fn read(&self) -> Cmd {
        let (name, arguments): (_, &[&str]) = match self.kind {
            Kind::String => ("GET", &[]),
            Kind::Hash | Kind::Counters => ("HGETALL", &[]),
            Kind::Set => ("SMEMBERS", &[]),
            Kind::SortedSet => ("ZRANGE", &["0", "-1", "WITHSCORES"]),
            Kind::List => ("LRANGE", &["0", "-1"]),
            Kind::Stream => ("XRANGE", &["-", "+"]),
            Kind::Json => ("JSON.GET", &[]),
        };
        self.command(name, arguments)
    }

    /// Returns the elements in a reply to [`Key::read`], or `None` if any is corrupt.
    pub fn decode(&self, reply: &redis::Value) -> Option<Vec<(u64, Content)>> {
        let mut strings = Vec::new();
        flatten(reply, &mut strings)?;
        let width = match self.kind {
            Kind::String | Kind::Set | Kind::List => 1,
            Kind::Hash | Kind::Counters | Kind::SortedSet => 2,
            Kind::Stream => 3,
            Kind::Json => return strings.first().map_or(Some(Vec::new()), |text| decode_members(text)),
        };
        let element = |strings: &[&[u8]]| match (self.kind, strings) {
            (Kind::String, [value]) => Some((0, Content::decode(value)?)),
            (Kind::Counters, [field, count]) => Some((number(field)?, Content::new(number(count)?, 0))),
            (Kind::Hash, [id, value]) | (Kind::SortedSet, [value, id]) | (Kind::Stream, [_, id, value]) => {
                Some((number(id)?, Content::decode(value)?))
            }
            (Kind::Set | Kind::List, [value]) => {
                Content::decode(value).map(|content| (content.version, content))
            }
            _ => None,
        };
        strings.chunks(width).map(element).collect()
    }
}

impl fmt::Display for Key {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?} {:.40} (database {}, slot {})", self.kind, self.name, self.db, self.slot())
    }
}

fn flatten<'a>(reply: &'a redis::Value, strings: &mut Vec<&'a [u8]>) -> Option<()> {
    match reply {
        redis::Value::Nil => {}
        redis::Value::BulkString(bytes) => strings.push(bytes),
        redis::Value::Array(all) => all.iter().try_for_each(|one| flatten(one, strings))?,
        _ => return None,
    }
    Some(())
}

fn decode_members(text: &[u8]) -> Option<Vec<(u64, Content)>> {
    let member = |(element, value): (u64, String)| {
        let bytes: Option<Vec<u8>> = value.chars().map(|char| char.try_into().ok()).collect();
        Some((element, Content::decode(&bytes?)?))
    };
    serde_json::from_slice::<BTreeMap<u64, String>>(text).ok()?.into_iter().map(member).collect()
}

fn number(bytes: &[u8]) -> Option<u64> {
    str::from_utf8(bytes).ok()?.parse().ok()
}

/// The element number that stands for a collection's expiration time.
pub(super) const EXPIRATION: u64 = u64::MAX;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Item {
    /// 0 for a string, the field for a hash, and otherwise the version of the element's content.
    pub element: u64,
    pub key: Key,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Content {
    pub version: u64,
    /// The number of incompressible bytes after the header.
    pub padding: usize,
    /// The expiration time in Unix milliseconds.
    pub expires: Option<u64>,
}

impl Content {
    pub fn new(version: u64, padding: usize) -> Self {
        Self { version, padding, expires: None }
    }

    /// The content of an [`EXPIRATION`] item.
    pub fn expiration(time_ms: u64) -> Self {
        Self { expires: Some(time_ms), ..Self::new(0, 0) }
    }

    fn encode(self) -> Vec<u8> {
        static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
            let mut noise = vec![0; 1 << 22];
            fastrand::Rng::with_seed(0).fill(&mut noise);
            noise
        });
        let mut bytes = format!("{}:{}:", self.version, self.expires.unwrap_or(0)).into_bytes();
        let start = fastrand::Rng::with_seed(self.version).usize(..=NOISE.len().saturating_sub(self.padding));
        bytes.extend_from_slice(NOISE.get(start..start + self.padding).unwrap_or_default());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut parts = bytes.splitn(3, |byte| *byte == b':');
        let (version, expires) = (number(parts.next()?)?, number(parts.next()?)?);
        let content =
            Self { version, padding: parts.next()?.len(), expires: (expires > 0).then_some(expires) };
        (content.encode() == bytes).then_some(content)
    }
}

/// Stores or removes one item.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub item: Item,
    pub content: Content,
    /// Only for idempotent kinds.
    pub removes: bool,
}

impl Write {
    pub fn command(&self, plan: &Plan) -> Cmd {
        let (Item { key, element }, value) = (&self.item, self.content.encode());
        match (key.kind, self.removes) {
            _ if *element == EXPIRATION => key.command("PEXPIREAT", self.content.expires),
            (Kind::String, false) => {
                key.command("SET", (value, self.content.expires.map(|time| ("PXAT", time))))
            }
            (Kind::String, true) => key.command("DEL", None::<u8>),
            (Kind::Hash, false) => key.command("HSET", (element, value)),
            (Kind::Hash, true) => key.command("HDEL", element),
            (Kind::Set, false) => key.command("SADD", value),
            (Kind::Set, true) => key.command("SREM", value),
            (Kind::SortedSet, false) => key.command("ZADD", (element, value)),
            (Kind::SortedSet, true) => key.command("ZREM", value),
            (Kind::List, _) => key.command("RPUSH", value),
            // Release 0.2.0 has no idempotent XADD.
            (Kind::Stream, _) if plan.upgrade_from.is_none() && key.slot() % 2 == 0 => {
                key.command("XADD", ("IDMP", "swarm", element, "*", element, value))
            }
            (Kind::Stream, _) => key.command("XADD", ("*", element, value)),
            (Kind::Counters, _) => key.command("HINCRBY", (element, 1)),
            (Kind::Json, false) => {
                let value: String = value.into_iter().map(char::from).collect();
                key.command("JSON.MERGE", ("$", serde_json::json!({element.to_string(): value}).to_string()))
            }
            (Kind::Json, true) => key.command("JSON.DEL", format!("$.{element}")),
        }
    }
}
