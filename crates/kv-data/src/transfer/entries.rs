//! Serialises keys as the commands that recreate them.

use kv_crdt::protocol::COMMAND;

use super::CHUNK;
use super::streams::StreamCursor;
use crate::active::Updates;
use crate::keyspace::tier::Unreadable;
use crate::keyspace::{Entry, ResidentEntry, Tracking, Usage};
use crate::rdb::payload::{LONGEST_REPEATED_KEY, dump};
use crate::resp::{Protocol, Reply, encode, format_float};
use crate::value::{Element, ValueRef};

/// Approximate limits on the bytes and arguments of a command with many keys. The target allocates a slot's pages once for
/// all keys of the first command, and blocks its clients while it applies one.
const BATCH_BYTES: usize = 48 * 1024;
const BATCH_WORDS: usize = 1024;

/// A batch of keys from one slot. Strings without a TTL are combined into one command, and LRU/LFU metadata
/// into another.
#[derive(Debug)]
pub struct Batch {
    /// The kind of access metadata (LRU or LFU) that is tracked.
    tracking: Tracking,
    now: u64,
    strings: Words,
    usages: Words,
    /// Set if a cold value could not be read, in which case the migration must fail.
    pub failure: Option<Unreadable>,
}

/// RESP-encoded command arguments.
#[derive(Debug, Default)]
struct Words {
    count: usize,
    body: Vec<u8>,
}

impl Words {
    fn add(&mut self, words: &[&[u8]]) {
        let mut reply = Reply::new(&mut self.body, Protocol::Resp2);
        words.iter().for_each(|word| reply.bulk(word));
        self.count += words.len();
    }

    fn is_full(&self) -> bool {
        self.body.len() >= BATCH_BYTES || self.count >= BATCH_WORDS
    }

    /// Appends a command that begins with `first`, unless there are no arguments for it.
    fn end(&mut self, out: &mut Vec<u8>, first: &[&[u8]]) {
        if self.count > 0 {
            let mut reply = Reply::new(out, Protocol::Resp2);
            reply.array(first.len() + self.count);
            first.iter().for_each(|word| reply.bulk(word));
            move_bytes(out, &mut self.body);
            self.count = 0;
        }
    }
}

/// Like [`Vec::append`], but never has a large element in memory twice.
pub(super) fn move_bytes(out: &mut Vec<u8>, bytes: &mut Vec<u8>) {
    if bytes.len() > out.len().max(16 * CHUNK) {
        bytes.splice(..0, std::mem::take(out));
        std::mem::swap(out, bytes);
    } else {
        out.append(bytes);
    }
}

impl Batch {
    /// An empty batch.
    pub fn new(tracking: Tracking, now: u64) -> Self {
        Self { tracking, now, strings: Words::default(), usages: Words::default(), failure: None }
    }

    /// Adds a key. Only strings without a TTL are batched; the commands for other keys are appended
    /// immediately.
    pub fn add(&mut self, out: &mut Vec<u8>, entry: &ResidentEntry<'_>) {
        match entry.value.string().filter(|_| entry.expire_at == 0) {
            Some(bytes) => self.strings.add(&[entry.key, bytes]),
            None => push_entry(out, entry),
        }
        self.add_usage(out, entry);
    }

    /// Adds the LRU/LFU metadata for a key that has been sent.
    pub fn add_usage<V>(&mut self, out: &mut Vec<u8>, entry: &Entry<'_, V>) {
        if let Some(usage) = entry.usage(self.tracking, self.now) {
            let number = match usage {
                Usage::Idle(seconds) => seconds,
                Usage::Frequency(frequency) => frequency.into(),
            };
            self.usages.add(&[entry.key, itoa::Buffer::new().format(number).as_bytes()]);
        }
        if self.strings.is_full() || self.usages.is_full() {
            self.end(out);
        }
    }

    /// Runs `add` for keys in `db`. The batch is flushed unless `db` is 0.
    pub fn in_database<R>(
        &mut self,
        db: usize,
        out: &mut Vec<u8>,
        add: impl FnOnce(&mut Self, &mut Vec<u8>) -> R,
    ) -> R {
        if db == 0 {
            return add(self, out);
        }
        self.end(out);
        in_database(db, out, |out| {
            let result = add(self, out);
            self.end(out);
            result
        })
    }

    /// Appends the commands for the collected keys.
    pub fn end(&mut self, out: &mut Vec<u8>) {
        self.strings.end(out, &[b"MSET"]);
        let kind: &[u8] = if self.tracking == Tracking::Recency { b"IDLETIME" } else { b"FREQ" };
        self.usages.end(out, &[b"KV", b"USED", kind]);
    }
}

/// Appends the commands that recreate a key, replacing any existing value.
pub fn push_entry(out: &mut Vec<u8>, entry: &ResidentEntry<'_>) {
    let key = entry.key;
    if let Some(bytes) = entry.value.string() {
        return match entry.expire_at {
            0 => encode(out, &[b"SET", key, bytes]),
            time => encode(out, &[b"SET", key, bytes, b"PXAT", itoa::Buffer::new().format(time).as_bytes()]),
        };
    }
    push_removal(out, key);
    push_elements(out, entry);
    push_expiry(out, key, entry.expire_at);
}

/// Appends the commands that add the contents of a collection to its key.
pub(super) fn push_elements(out: &mut Vec<u8>, entry: &ResidentEntry<'_>) {
    let key = entry.key;
    let mut elements = Elements::new(key, entry.value);
    match entry.value {
        ValueRef::Str { .. } => {}
        ValueRef::List(list) => list.iter().for_each(|item| elements.add(out, Element::One(&item))),
        ValueRef::Set(set) => set.iter().for_each(|member| elements.add(out, Element::One(&member))),
        ValueRef::Hash(hash) if !is_indivisible(entry) => {
            for (field, value, time) in hash.entries() {
                elements.add(out, Element::Expiring(&field, &value, time));
            }
        }
        ValueRef::ZSet(zset) => {
            zset.iter().for_each(|(score, member)| elements.add(out, Element::Scored(&member, score)));
        }
        ValueRef::Stream(stream) => {
            let mut cursor = StreamCursor::default();
            while !cursor.step(out, key, stream) {}
        }
        ValueRef::Hash(_) | ValueRef::Module(_) => encode(out, &[b"RESTORE", key, b"0", &dump(entry.value)]),
    }
    elements.end(out);
}

/// Whether a value is sent as a single payload regardless of size, because its key is too long to repeat for
/// every field with a TTL. Chunked values are excluded, since they may not fit in one payload.
pub fn is_indivisible(entry: &ResidentEntry<'_>) -> bool {
    entry.key.len() > LONGEST_REPEATED_KEY
        && matches!(entry.value, ValueRef::Hash(hash) if hash.first_expiry() != 0)
        && !entry.value.is_chunked()
}

/// Appends a command that sets the key's expiry, unless `expire_at` is 0.
pub fn push_expiry(out: &mut Vec<u8>, key: &[u8], expire_at: u64) {
    if expire_at != 0 {
        encode(out, &[b"PEXPIREAT", key, itoa::Buffer::new().format(expire_at).as_bytes()]);
    }
}

/// Appends a command for each active-active update that `make` produces.
pub fn push_updates<R>(out: &mut Vec<u8>, make: impl FnOnce(&mut Updates) -> R) -> R {
    let mut updates = Updates::default();
    let result = make(&mut updates);
    updates.iter().for_each(|(key, update)| encode(out, &[COMMAND.as_bytes(), key, update]));
    result
}

/// Appends the commands produced by `write`, wrapped in `SELECT`s for `db` if necessary.
pub fn in_database<R>(db: usize, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
    if db == 0 {
        return write(out);
    }
    let before = out.len();
    push_select(out, db);
    let selected = out.len();
    let result = write(out);
    if out.len() == selected {
        out.truncate(before);
    } else {
        push_select(out, 0);
    }
    result
}

/// Appends a `SELECT`.
pub fn push_select(out: &mut Vec<u8>, db: usize) {
    encode(out, &[b"SELECT", itoa::Buffer::new().format(db).as_bytes()]);
}

/// Appends an UNLINK, so that the target frees a large value in the background regardless of its settings.
pub fn push_removal(out: &mut Vec<u8>, key: &[u8]) {
    encode(out, &[b"UNLINK", key]);
}

/// Splits a collection's elements into commands of about [`CHUNK`] bytes.
#[derive(Debug)]
pub struct Elements<K> {
    name: &'static [u8],
    key: K,
    words: Words,
    /// Commands that set the expiry of the fields in `words`.
    times: Vec<u8>,
}

impl<K: AsRef<[u8]>> Elements<K> {
    pub fn new(key: K, value: ValueRef<'_>) -> Self {
        let name: &[u8] = match value {
            ValueRef::List(_) => b"RPUSH",
            ValueRef::Hash(_) => b"HSET",
            ValueRef::ZSet(_) => b"ZADD",
            _ => b"SADD",
        };
        Self { name, key, words: Words::default(), times: Vec::new() }
    }

    /// Adds an element, and flushes to `out` once enough have accumulated.
    pub fn add(&mut self, out: &mut Vec<u8>, element: Element<'_>) {
        match element {
            Element::One(item) => self.words.add(&[item]),
            Element::Scored(member, score) => self.words.add(&[format_float(score).as_bytes(), member]),
            Element::Pair(field, value) | Element::Expiring(field, value, 0) => {
                self.words.add(&[field, value])
            }
            Element::Expiring(field, value, time) => {
                self.words.add(&[field, value]);
                let mut digits = itoa::Buffer::new();
                let time = digits.format(time).as_bytes();
                encode(&mut self.times, &[b"HPEXPIREAT", self.key.as_ref(), time, b"FIELDS", b"1", field]);
            }
        }
        if self.words.body.len() + self.times.len() >= CHUNK {
            self.end(out);
        }
    }

    /// Appends the commands for the remaining elements.
    pub fn end(&mut self, out: &mut Vec<u8>) {
        self.words.end(out, &[self.name, self.key.as_ref()]);
        out.append(&mut self.times);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::{At, Expire, Keyspace};
    use crate::value::Collection;
    use crate::value::stream::{Group, StreamId};
    use crate::value::{End, Hash, List, Set, Stream, ZSet};

    const AT: At = At { db: 0, now: 1 };

    fn commands<T: Collection>(expire: Expire, fill: impl FnOnce(&mut T)) -> String {
        let mut keyspace = Keyspace::new(1);
        keyspace.upsert_value(AT, b"k", fill).unwrap();
        if let Expire::At(time) = expire {
            keyspace.set_expire(AT, b"k", time);
        }
        let mut out = Vec::new();
        push_entry(&mut out, &keyspace.peek_entry(AT, b"k").unwrap().resident().unwrap());
        let text = String::from_utf8(out).unwrap();
        let words = text.split("\r\n").filter(|line| !line.starts_with(['*', '$']));
        words.collect::<Vec<_>>().join(" ").trim_end().to_owned()
    }

    #[test]
    fn each_type_is_made_anew_with_its_time_to_live() {
        let list = commands(Expire::At(5), |list: &mut List| {
            list.push(End::Right, b"a");
            list.push(End::Right, b"1");
        });
        assert_eq!(list, "UNLINK k RPUSH k a 1 PEXPIREAT k 5");
        assert_eq!(commands(Expire::Never, |set: &mut Set| _ = set.insert(b"m")), "UNLINK k SADD k m");
        assert_eq!(
            commands(Expire::Never, |hash: &mut Hash| _ = hash.set(b"f", b"v")),
            "UNLINK k HSET k f v"
        );
        let zset = commands(Expire::Never, |zset: &mut ZSet| {
            zset.set(b"m", 0.1);
            zset.set(b"n", f64::INFINITY);
        });
        assert_eq!(zset, "UNLINK k ZADD k 0.1 m inf n");
        let stream = commands(Expire::Never, |stream: &mut Stream| {
            stream.push(StreamId { ms: 1, seq: 0 }, &[b"f", b"v"]);
            stream.push(StreamId { ms: 2, seq: 0 }, &[b"f", b"w"]);
            let mut group = Group::new(StreamId { ms: 1, seq: 0 }, Some(1));
            group.see(b"c", 9, true);
            group.give(StreamId { ms: 1, seq: 0 }, b"c", 9, 3);
            stream.add_group(b"g", group);
            stream.delete(StreamId { ms: 1, seq: 0 });
        });
        assert_eq!(
            stream,
            "UNLINK k XADD k 1-0 x  XADD k 2-0 f w XGROUP CREATE k g 1-0 ENTRIESREAD 1 XGROUP CREATECONSUMER k g c \
             XCLAIM k g c 0 1-0 TIME 9 RETRYCOUNT 3 FORCE JUSTID XTRIM k MINID = 2-0 \
             XSETID k 2-0 ENTRIESADDED 2 MAXDELETEDID 1-0",
            "also what is pending and gone"
        );
        let mut keyspace = Keyspace::new(1);
        keyspace.set_str(AT, b"s", b"v", Expire::At(7));
        let mut out = Vec::new();
        push_entry(&mut out, &keyspace.peek_entry(AT, b"s").unwrap().resident().unwrap());
        assert!(String::from_utf8(out).unwrap().ends_with("$4\r\nPXAT\r\n$1\r\n7\r\n"));
    }

    #[test]
    fn strings_come_together() {
        let mut keyspace = Keyspace::new(1);
        for (key, expire) in [("{s}1", Expire::Never), ("{s}2", Expire::At(7)), ("{s}3", Expire::Never)] {
            keyspace.set_str(AT, key.as_bytes(), b"v", expire);
        }
        let (mut out, mut batch) = (Vec::new(), Batch::new(keyspace.tracking(), AT.now));
        for key in ["{s}1", "{s}2", "{s}3"] {
            batch.add(&mut out, &keyspace.peek_entry(AT, key.as_bytes()).unwrap().resident().unwrap());
        }
        (0..2).for_each(|_| batch.end(&mut out));
        let mut expected = Vec::new();
        encode(&mut expected, &[b"SET", b"{s}2", b"v", b"PXAT", b"7"]);
        encode(&mut expected, &[b"MSET", b"{s}1", b"v", b"{s}3", b"v"]);
        assert_eq!(out, expected);
    }

    #[test]
    fn large_collections_come_in_parts() {
        let text = commands(Expire::Never, |list: &mut List| {
            (0..5000).for_each(|n| list.push(End::Right, format!("{n:0>30}").as_bytes()));
        });
        let pushes = text.matches("RPUSH k").count();
        assert!((2..10).contains(&pushes), "{pushes}");
        assert!(text.ends_with("4999"));
    }
}
