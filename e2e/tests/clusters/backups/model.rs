//! A model of the test writes and the data that they should produce.
//!
//! Each write is derived from its sequence number. In one transaction or script, it modifies a key under a
//! hash tag and appends its number to that tag's log. The logs therefore identify the writes in a dataset,
//! and the other keys must match them.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

pub const DATABASES: usize = 3;

const TAGS: usize = 48;

/// Maximum number of elements in a collection.
const ELEMENTS: usize = 12;

/// A time long after the test, in milliseconds since 1970.
const LATER: i64 = 4_102_444_800_000;

/// A key's type, its elements, and when it expires. Elements without an order are sorted, and a field or member comes with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub kind: String,
    pub elements: Vec<String>,
    pub expires: Option<i64>,
}

/// Keys, by database and name.
pub type Data = BTreeMap<(usize, String), Entry>;

/// The kinds of write. Most are neither idempotent nor commutative.
#[derive(Clone, Copy)]
enum Effect {
    Count,
    Push,
    Add,
    Remove,
    Field,
    Score,
    Event,
    Expiring,
    /// The key's original TTL has already passed when the write is replayed.
    Persisted,
    Delete,
}

pub struct Write {
    number: usize,
    tag: usize,
    effect: Effect,
    element: String,
    is_script: bool,
}

impl Write {
    pub fn new(number: usize) -> Self {
        use Effect::{Add, Count, Delete, Event, Expiring, Field, Persisted, Push, Remove, Score};
        let mut random = Rng::with_seed(number as u64);
        let effect = random
            .choice([Count, Push, Add, Remove, Field, Score, Event, Expiring, Persisted, Delete])
            .unwrap();
        let (tag, element) = (random.usize(..TAGS), format!("e{}", random.usize(..ELEMENTS)));
        Self { number, tag, effect, element, is_script: random.bool() }
    }

    pub fn db(&self) -> usize {
        self.tag % DATABASES
    }

    pub fn log(&self) -> String {
        format!("log:{{{}}}", self.tag)
    }

    /// The name and type of the modified key.
    fn key(&self) -> (String, &'static str) {
        let (name, kind) = match self.effect {
            Effect::Count => ("count", "string"),
            Effect::Push => ("list", "list"),
            Effect::Add | Effect::Remove => ("set", "set"),
            Effect::Field => ("hash", "hash"),
            Effect::Score => ("zset", "zset"),
            Effect::Event => ("stream", "stream"),
            Effect::Expiring | Effect::Persisted | Effect::Delete => ("text", "string"),
        };
        (format!("{name}:{{{}}}", self.tag), kind)
    }

    pub fn request(&self) -> redis::Pipeline {
        let (Self { number, element, .. }, (key, _), log) = (self, self.key(), self.log());
        let effect = match self.effect {
            Effect::Count => format!("INCRBY {key} {number}"),
            Effect::Push => format!("RPUSH {key} {number};LTRIM {key} -{ELEMENTS} -1"),
            Effect::Add => format!("SADD {key} {element}"),
            Effect::Remove => format!("SREM {key} {element}"),
            Effect::Field => format!("HINCRBY {key} {element} {number}"),
            Effect::Score => format!("ZINCRBY {key} {number} {element}"),
            Effect::Event => format!("XADD {key} MAXLEN {ELEMENTS} * number {number}"),
            Effect::Expiring => format!("SET {key} {number} PXAT {}", LATER + *number as i64),
            Effect::Persisted => format!("SET {key} {number} PX 1000;PERSIST {key}"),
            Effect::Delete => format!("DEL {key}"),
        };
        let (commands, mut pipe) = (format!("{effect};APPEND {log} {number},"), redis::pipe());
        if self.is_script {
            let script = "for line in ARGV[1]:gmatch('[^;]+') do \
                local words = {} for word in line:gmatch('%S+') do words[#words + 1] = word end redis.call(unpack(words)) end";
            pipe.cmd("EVAL").arg(script).arg(2).arg(key).arg(log).arg(commands);
        } else {
            for command in commands.split(';') {
                pipe.atomic().add_command(redis::Cmd::new()).arg(command.split(' ').collect::<Vec<_>>());
            }
        }
        pipe
    }

    fn apply(&self, data: &mut Data) {
        let (Self { number, element, .. }, (key, kind)) = (self, self.key());
        let (place, text) = ((self.db(), key), number.to_string());
        let entry =
            data.entry(place.clone()).or_insert_with(|| Entry { kind: kind.into(), ..Entry::default() });
        let elements = &mut entry.elements;
        let mut add_to = |name: &str| {
            let old = elements.extract_if(.., |one| one.starts_with(name)).next();
            let old: usize = old.map_or(0, |old| old[name.len()..].parse().unwrap());
            elements.push(format!("{name}{}", old + number));
            elements.sort();
        };
        match self.effect {
            Effect::Count => add_to(""),
            Effect::Field | Effect::Score => add_to(&format!("{element} ")),
            Effect::Push | Effect::Event => {
                elements.push(text);
                elements.drain(..elements.len().saturating_sub(ELEMENTS));
            }
            Effect::Add => {
                if let Err(at) = elements.binary_search(element) {
                    elements.insert(at, element.clone());
                }
            }
            Effect::Remove => elements.retain(|other| other != element),
            Effect::Expiring => (*elements, entry.expires) = (vec![text], Some(LATER + *number as i64)),
            Effect::Persisted => (*elements, entry.expires) = (vec![text], None),
            Effect::Delete => elements.clear(),
        }
        if elements.is_empty() {
            data.remove(&place);
        }
    }
}

/// The data after these writes.
pub fn after(numbers: impl IntoIterator<Item = usize>) -> Data {
    let mut data = Data::new();
    for write in numbers.into_iter().map(Write::new) {
        write.apply(&mut data);
        let empty = || Entry { kind: "string".into(), elements: vec![String::new()], expires: None };
        data.entry((write.db(), write.log())).or_insert_with(empty).elements[0] +=
            &format!("{},", write.number);
    }
    data
}

/// The sequence numbers of the writes in `data`. Fails unless each was applied exactly once and completely,
/// and there is no other data.
pub fn writes_in(data: &Data) -> Result<BTreeSet<usize>, String> {
    let logs = data.iter().filter(|((_, key), _)| key.starts_with("log:")).flat_map(|(_, log)| &log.elements);
    let numbers: Vec<usize> =
        logs.flat_map(|log| log.split_terminator(',')).map(|number| number.parse().unwrap()).collect();
    let expected = after(numbers.iter().copied());
    if let Some(key) = data.keys().chain(expected.keys()).find(|key| data.get(*key) != expected.get(*key)) {
        return Err(format!("{key:?} is {:?}, and by the logs {:?}", data.get(key), expected.get(key)));
    }
    let mut all = BTreeSet::new();
    match numbers.into_iter().find(|number| !all.insert(*number)) {
        Some(number) => Err(format!("write {number} was applied twice")),
        None => Ok(all),
    }
}

#[test]
fn data_that_disagrees_with_its_logs_is_noticed() {
    let data = after(0..200);
    assert_eq!(writes_in(&data), Ok((0..200).collect()));
    assert!(writes_in(&after([1, 2, 1])).is_err());
    for key in data.keys().filter(|(_, key)| !key.starts_with("log:")).take(20) {
        let (mut lacking, mut expiring) = (data.clone(), data.clone());
        lacking.remove(key);
        expiring.get_mut(key).unwrap().expires = Some(1);
        assert!(writes_in(&lacking).is_err() && writes_in(&expiring).is_err(), "{key:?}");
    }
}
