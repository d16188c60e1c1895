//! Random requests: commands alone, in scripts and in transactions.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use kv_testkit::commands::generate::{Generator, Source, expires_soon};

pub type Words = Vec<Vec<u8>>;

/// Key prefixes, one of which is chosen per step. Unprefixed keys hash independently, and the hash tags map
/// to the three shards.
pub const PREFIXES: [&str; 6] = ["", "", "{a}", "{b}", "{c}", GROUP];

/// The prefix of a key group.
pub const GROUP: &str = "group:";

/// Runs its arguments as a command.
pub const CALL: &str = "return redis.call(unpack(ARGV))";

/// Like [`CALL`], but increments its first key beforehand.
pub const COUNT_AND_CALL: &str = "redis.call('INCR', KEYS[1]) return redis.call(unpack(ARGV))";

/// A function library with a read-write and a read-only equivalent of [`CALL`].
pub const LIBRARY: &str = "#!lua name=random
local function call(keys, args) return redis.call(unpack(args)) end
redis.register_function('call', call)
redis.register_function{function_name='look', callback=call, flags={'no-writes'}}";

/// Commands that would leave little data to work on if they were as frequent as others.
const RARE: [&str; 4] = ["FLUSHDB", "FLUSHALL", "SWAPDB", "SELECT"];

pub fn words(all: &[&str]) -> Words {
    all.iter().map(|word| word.as_bytes().to_vec()).collect()
}

pub fn name(words: &Words) -> &str {
    std::str::from_utf8(&words[0]).unwrap()
}

#[derive(Clone)]
pub struct Request {
    pub sent: Words,
    /// The command whose reply is returned: the one that a script calls, or the request itself.
    pub inner: Words,
}

impl From<Words> for Request {
    fn from(sent: Words) -> Self {
        Self { inner: sent.clone(), sent }
    }
}

impl Request {
    pub fn of(all: &[&str]) -> Self {
        words(all).into()
    }

    pub fn is_script(&self) -> bool {
        self.sent != self.inner
    }
}

impl std::fmt::Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.sent.iter().try_for_each(|word| write!(f, "\"{}\" ", word.escape_ascii()))
    }
}

pub struct Requests {
    generator: Generator<fastrand::Rng>,
    /// The SHA-1 of [`CALL`].
    sha: String,
    payload: Vec<u8>,
    /// The lowercase names of the commands and subcommands generated so far.
    pub drawn: BTreeSet<String>,
}

impl Requests {
    pub fn new(seed: u64, sha: String, payload: Vec<u8>) -> Self {
        let generator = Generator::new(fastrand::Rng::with_seed(seed)).with(include_str!("commands.txt"));
        Self { generator, sha, payload, drawn: BTreeSet::new() }
    }

    fn below(&mut self, end: usize) -> usize {
        self.generator.source.below(end)
    }

    /// Generates a pipeline that leaves no transaction open.
    pub fn pipeline(&mut self) -> Vec<Request> {
        let steps = if self.below(4) == 0 { 1 } else { 1 + self.below(40) };
        (0..steps).flat_map(|_| self.step()).collect()
    }

    fn step(&mut self) -> Vec<Request> {
        self.generator.prefix = self.generator.source.pick(&PREFIXES);
        match self.below(200) {
            0 => self.script_by_name(),
            1..16 => self.transaction(),
            _ => vec![self.request()],
        }
    }

    fn key(&mut self) -> String {
        self.generator.prefix.to_owned() + &self.generator.value("k")
    }

    /// Runs a script on one key, then refers to it by SHA in a request that may go to another shard.
    fn script_by_name(&mut self) -> Vec<Request> {
        let (text, sha) = ("return 1", "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        let (one, other) = (self.key(), self.generator.value("k"));
        let questions: [&[&str]; 3] =
            [&["SCRIPT", "EXISTS", sha], &["SCRIPT", "SHOW", sha], &["EVALSHA", sha, "1", &other]];
        let question = Request::of(self.generator.source.pick(&questions));
        let (flush, load) = (Request::of(&["SCRIPT", "FLUSH"]), Request::of(&["SCRIPT", "LOAD", CALL]));
        vec![flush, load, question.clone(), Request::of(&["EVAL", text, "1", &one]), question]
    }

    fn transaction(&mut self) -> Vec<Request> {
        let mut requests = Vec::new();
        if self.below(4) == 0 {
            let key = self.key();
            requests.push(Request::of(&["WATCH", &key]));
            if self.below(2) == 0 {
                requests.push(Request::of(&["DEL", &key]));
            }
        }
        requests.push(Request::of(&["MULTI"]));
        for _ in 0..self.below(5) {
            requests.push(self.request());
        }
        requests.push(Request::of(&[if self.below(10) == 0 { "DISCARD" } else { "EXEC" }]));
        requests
    }

    fn request(&mut self) -> Request {
        let inner = self.command();
        let prefix = self.generator.prefix;
        let is_key = |word: &&Vec<u8>| {
            matches!(word.strip_prefix(prefix.as_bytes()), Some([b'a'..=b'z', b'1'..=b'4']))
        };
        let mut keys: Words = inner.iter().filter(is_key).cloned().collect();
        let (command, script) = match self.below(40) {
            0 => ("EVAL", CALL),
            1 => ("EVAL_RO", CALL),
            2 => ("FCALL", "call"),
            3 => ("EVAL", COUNT_AND_CALL),
            4 => ("EVALSHA", ""),
            5 => ("EVALSHA_RO", ""),
            6 => ("FCALL_RO", "look"),
            _ => return inner.into(),
        };
        if self.below(2) == 0 {
            keys.clear();
        }
        if script == COUNT_AND_CALL {
            keys.insert(0, format!("{prefix}count").into_bytes());
        }
        self.drawn.insert(command.to_lowercase());
        let script = if script.is_empty() { &self.sha } else { script };
        Request {
            sent: [words(&[command, script, &keys.len().to_string()]), keys, inner.clone()].concat(),
            inner,
        }
    }

    fn command(&mut self) -> Words {
        loop {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
            let mut command = self.generator.next(now);
            // An idempotent entry gets its ID from the clock.
            if command.iter().any(|word| word.starts_with(b"IDMP")) && name(&command) == "XADD" {
                continue;
            }
            let name = name(&command).to_owned();
            let second = command.get(1).map(|word| String::from_utf8_lossy(word)).unwrap_or_default();
            self.drawn.extend([name.to_lowercase(), format!("{name}|{second}").to_lowercase()]);
            let is_skipped = RARE.contains(&name.as_str()) && self.below(10) > 0;
            if is_skipped || expires_soon(&name, &command) || claims_soon(&name, &command) {
                continue;
            }
            for word in &mut command {
                match word.as_slice() {
                    b"PAYLOAD" => word.clone_from(&self.payload),
                    b"DOLLAR" => *word = b"$".to_vec(),
                    _ => {}
                }
            }
            shorten_wait(&name, &mut command);
            return command;
        }
    }
}

/// Whether the reply depends on how many milliseconds an entry has been pending.
fn claims_soon(name: &str, command: &Words) -> bool {
    let after = |option: &[u8]| command.iter().position(|word| word == option).map(|index| index + 1);
    let place = if name.ends_with("CLAIM") { Some(4) } else { after(b"CLAIM").or(after(b"IDLE")) };
    let least = place.and_then(|place| std::str::from_utf8(command.get(place)?).ok()?.parse::<u64>().ok());
    least.is_some_and(|least| (1..100_000_000).contains(&least))
}

/// Shortens a blocking command's timeout to 1 ms, unless the timeout is invalid.
fn shorten_wait(name: &str, command: &mut Words) {
    let (place, timeout) = match name {
        "BLMPOP" | "BZMPOP" => (Some(1), "0.001"),
        "BLPOP" | "BRPOP" | "BLMOVE" | "BRPOPLPUSH" | "BZPOPMIN" | "BZPOPMAX" => {
            (Some(command.len() - 1), "0.001")
        }
        _ => (command.iter().rposition(|word| word == b"BLOCK").map(|index| index + 1), "1"),
    };
    let waits =
        |word: &&mut Vec<u8>| String::from_utf8_lossy(word).parse::<f64>().is_ok_and(|time| time > -0.01);
    if let Some(word) = place.and_then(|place| command.get_mut(place)).filter(waits) {
        *word = timeout.into();
    }
}
