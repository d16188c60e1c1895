//! The types that make up the command table.

use std::ops::Range;

use bitflags::bitflags;

use super::{Args, CommandError, CommandResult, Effects, help};
use crate::keyspace::Keyspace;
use crate::resp::Reply;

bitflags! {
    /// Command flags. Names and meanings follow `COMMAND INFO`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Flags: u32 {
        /// Changes data.
        const WRITE = 1;
        /// Reads data.
        const READONLY = 1 << 1;
        /// Rejected when maxmemory is reached.
        const DENYOOM = 1 << 2;
        /// An administrative command.
        const ADMIN = 1 << 3;
        /// Constant or logarithmic time.
        const FAST = 1 << 4;
        /// Allowed while data is being loaded.
        const LOADING = 1 << 5;
        /// Allowed on a replica that lost its master and may not serve stale data.
        const STALE = 1 << 6;
        /// Allowed before AUTH.
        const NO_AUTH = 1 << 7;
        /// The key positions depend on the command's arguments.
        const MOVABLE_KEYS = 1 << 8;
        /// Rejected inside a transaction.
        const NO_MULTI = 1 << 9;
        /// Publishes or subscribes; its keys, if any, are channels.
        const PUBSUB = 1 << 10;
        /// May write to the replication stream without modifying data.
        const MAY_REPLICATE = 1 << 11;
        /// Allowed in RESP2 subscriber mode.
        const WHILE_SUBSCRIBED = 1 << 12;
        /// Works on a slot that is being imported, as if ASKING had been sent before.
        const ASKING = 1 << 13;
        /// May block the client.
        const BLOCKING = 1 << 14;
        /// As cheap as a [`Flags::FAST`] command, although Redis does not flag it as one.
        const BRIEF = 1 << 15;
        /// A write whose reply reveals a key's contents, so it counts as a keyspace hit or miss.
        const LOOKUP = 1 << 16;
        /// Has subcommands, selected by the second word of the request.
        const CONTAINER = 1 << 17;
        /// The reply reveals no data, so it never waits for other nodes. Only server commands may have this
        /// flag. A data command's reply always reveals data, even when run from a script or `EXEC`.
        const PLAIN = 1 << 18;
        /// The argument in the key position is not a key, and only determines the slot.
        const NOT_KEY = 1 << 24;
        /// Rejected in scripts, as are all commands with [`Flags::ADMIN`] or [`Flags::NO_MULTI`].
        const NOSCRIPT = 1 << 19;
        /// A missing key does not trigger a `keymiss` event.
        const NO_KEYMISS = 1 << 20;
        /// The argument after the key is a member, which is prefetched when requests are pipelined.
        const MEMBER = 1 << 21;
        /// Like [`Flags::MEMBER`], for the two arguments after the key.
        const TWO_MEMBERS = 1 << 22;
        /// Like [`Flags::MEMBER`], for the last argument.
        const LAST_MEMBER = 1 << 23;
        /// The command also needs the member's position in the sorted set.
        const RANKED = 1 << 25;
        /// A write that only removes data. No other write runs while the container is almost out of memory.
        const DELETES = 1 << 26;
    }
}

/// Which arguments are keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeySpec {
    /// The command takes no keys.
    None,
    /// `first` and every `step`-th argument after it, up to `last`. A negative `last` counts from the end; -1 is the
    /// last argument.
    Range {
        /// Index of the first key.
        first: usize,
        /// Index of the last key.
        last: i32,
        /// Distance between keys.
        step: usize,
    },
    /// The argument at `count_at` is the number of keys that follow it. `also` is the index of one more key, such as a
    /// destination.
    Numbered {
        /// Index of the count.
        count_at: usize,
        /// Index of a key before the count.
        also: Option<usize>,
    },
    /// The argument at `count_at` is the number of pairs that follow it. The first of each pair is a key.
    NumberedPairs {
        /// Index of the count.
        count_at: usize,
    },
    /// The argument at `first`, or, if that is empty, all arguments after `word`.
    Behind {
        /// Index of the single key.
        first: usize,
        /// The keyword that precedes the keys.
        word: &'static str,
    },
    /// The first argument, and the argument after the last `STORE` or `STOREDIST` option.
    FirstAndStore {
        /// The index of the first option.
        options_at: usize,
    },
    /// The first half of the arguments after `STREAMS`.
    Streams,
}

impl KeySpec {
    /// One key, the first argument.
    pub const FIRST: Self = Self::Range { first: 1, last: 1, step: 1 };
    /// All arguments but the last one are keys.
    pub const ALL_BUT_LAST: Self = Self::Range { first: 1, last: -2, step: 1 };
    /// All arguments are keys.
    pub const ALL: Self = Self::Range { first: 1, last: -1, step: 1 };
    /// One key, the second argument. The first names a subcommand.
    pub const SECOND: Self = Self::Range { first: 2, last: 2, step: 1 };
    /// Two keys, the first two arguments.
    pub const TWO: Self = Self::Range { first: 1, last: 2, step: 1 };
    /// Alternating keys and values.
    pub const PAIRS: Self = Self::Range { first: 1, last: -1, step: 2 };
    /// The first argument is the number of keys that follow it.
    pub const NUMBERED: Self = Self::Numbered { count_at: 1, also: None };

    /// [`KeySpec::indices`] as a list.
    #[must_use]
    pub fn positions(&self, args: Args<'_>) -> Vec<usize> {
        self.indices(args).collect()
    }

    /// The indices of the key arguments. Empty if the arguments are invalid; the command itself reports the
    /// error.
    #[inline]
    pub fn indices(&self, args: Args<'_>) -> impl Iterator<Item = usize> + use<> {
        let (single, others, step) = self.find(args).unwrap_or((None, 0..0, 1));
        single.into_iter().chain(others.step_by(step.max(1)))
    }

    /// Returns the index of a standalone key, if any, and the range and stride of the other keys.
    fn find(&self, args: Args<'_>) -> Option<(Option<usize>, Range<usize>, usize)> {
        Some(match *self {
            Self::None => return None,
            Self::Range { first, last, step } => {
                let last = match usize::try_from(last) {
                    Ok(last) => last,
                    Err(_) => args.len().saturating_sub(last.unsigned_abs() as usize),
                };
                (None, first..last.min(args.len().saturating_sub(1)) + 1, step)
            }
            Self::Numbered { count_at, also } => (also, Self::counted(args, count_at, 1)?, 1),
            Self::NumberedPairs { count_at } => (None, Self::counted(args, count_at, 2)?, 2),
            Self::Behind { first, .. } if !args.at(first).is_empty() => (Some(first), 0..0, 1),
            Self::Behind { first, word } => {
                let mut index = first + 1;
                while index < args.len() && !args.is(index, word) {
                    // Skip credentials, since a password could equal the keyword.
                    let values =
                        if args.is(index, "AUTH2") { 2 } else { usize::from(args.is(index, "AUTH")) };
                    index += 1 + values;
                }
                (None, index + 1..args.len(), 1)
            }
            Self::FirstAndStore { options_at } => {
                let (mut index, mut store) = (options_at, 0..0);
                while index + 1 < args.len() {
                    let stores = args.is(index, "STORE") || args.is(index, "STOREDIST");
                    store = if stores { index + 1..index + 2 } else { store };
                    let has_value = stores || args.is(index, "BY") || args.is(index, "GET");
                    index += if args.is(index, "LIMIT") { 3 } else { 1 + usize::from(has_value) };
                }
                (Some(1), store, 1)
            }
            Self::Streams => {
                let mut index = 1;
                while index < args.len() && !args.is(index, "STREAMS") {
                    let has_value = ["BLOCK", "COUNT", "CLAIM"].iter().any(|word| args.is(index, word));
                    index += if args.is(index, "GROUP") { 3 } else { 1 + usize::from(has_value) };
                }
                let words = args.len().saturating_sub(index + 1);
                (None, index + 1..index + 1 + words / 2, 1)
            }
        })
    }

    /// The index range covered by the key count at `count_at`, with `step` arguments per key. Returns `None`
    /// if there are too few arguments.
    fn counted(args: Args<'_>, count_at: usize, step: usize) -> Option<Range<usize>> {
        let count = usize::try_from(args.integer(count_at).ok()?).ok()?;
        let first = count_at + 1;
        (count <= (first..args.len()).len().div_ceil(step)).then(|| first..first + count * step)
    }
}

/// The group of a command, as in `COMMAND DOCS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Keys of any type.
    Generic,
    /// Strings.
    String,
    /// Bitmaps.
    Bitmap,
    /// HyperLogLogs.
    HyperLogLog,
    /// Hashes.
    Hash,
    /// Lists.
    List,
    /// Sets.
    Set,
    /// Sorted sets.
    SortedSet,
    /// Geospatial indexes.
    Geo,
    /// Streams.
    Stream,
    /// Bloom filters.
    Bloom,
    /// Connections.
    Connection,
    /// The server.
    Server,
    /// The cluster.
    Cluster,
    /// Transactions.
    Transactions,
    /// Publish and subscribe.
    PubSub,
    /// Scripts.
    Scripting,
}

/// The execution context of a data command.
pub struct Ctx<'a> {
    /// The keyspace.
    pub keyspace: &'a mut Keyspace,
    /// The selected database.
    pub db: usize,
    /// Unix time in milliseconds, the same for the whole command.
    pub now: u64,
    /// The writer for the reply.
    pub reply: Reply<'a>,
    /// Records the command's effects.
    pub effects: &'a mut Effects,
    /// The source of random numbers.
    pub random: &'a mut fastrand::Rng,
    /// The configuration settings that commands depend on.
    pub settings: &'a Settings,
}

/// The configuration settings that data commands depend on.
#[derive(Clone, Debug)]
pub struct Settings {
    /// `proto-max-bulk-len`: the maximum string length in bytes.
    pub max_bulk: usize,
    /// Whether the command is restricted to a single slot. True for clients of a multi-shard cluster.
    pub cluster_enabled: bool,
    /// How many databases clients can use.
    pub databases: usize,
    /// Whether the command comes from the master or from a file. If so, client limits are skipped, because
    /// they were checked when the command was first accepted.
    pub obeys: bool,
    /// Whether the command is part of a script or a transaction.
    pub is_part: bool,
}

impl Settings {
    /// Whether the command runs in a cluster that has only database 0.
    #[must_use]
    pub fn is_cluster_without_databases(&self) -> bool {
        self.cluster_enabled && self.databases == 1
    }
}

/// The handler of a data command.
pub type DataHandler = fn(&mut Ctx<'_>, Args<'_>) -> CommandResult;

/// A command table entry. `H` is the handler type.
#[derive(Clone, Copy, Debug)]
pub struct CommandSpec<H: 'static> {
    /// The name in lower case.
    pub name: &'static str,
    /// The full name, including the subcommand if any: `config|get`.
    pub full_name: &'static str,
    /// The number of arguments, including the name. A negative value -N means at least N.
    pub arity: i32,
    /// The command flags.
    pub flags: Flags,
    /// Which arguments are keys.
    pub keys: KeySpec,
    /// The command group.
    pub group: Group,
    /// The Redis version that introduced the command.
    pub since: &'static str,
    /// A one-line description.
    pub summary: &'static str,
    /// The subcommands that have table entries.
    pub subcommands: &'static [Self],
    /// The function that runs the command.
    pub handler: H,
}

impl<H: Copy + 'static> CommandSpec<H> {
    /// Returns a copy with a different handler and no subcommands.
    #[must_use]
    pub fn run_by<T: Copy>(&self, handler: T) -> CommandSpec<T> {
        let Self { name, full_name, arity, flags, keys, group, since, summary, .. } = *self;
        CommandSpec { name, full_name, arity, flags, keys, group, since, summary, subcommands: &[], handler }
    }

    /// Looks up a subcommand by name, ignoring case.
    #[must_use]
    pub fn subcommand(&self, word: &[u8]) -> Option<&'static Self> {
        let own = |it: &&Self| it.full_name.as_bytes().get(self.name.len() + 1..);
        self.subcommands.iter().find(|it| own(it).is_some_and(|own| own.eq_ignore_ascii_case(word)))
    }

    /// Whether the command runs a script or a function. The commands that the script calls are checked
    /// separately.
    #[must_use]
    pub fn runs_script(&self) -> bool {
        self.group == Group::Scripting && self.keys != KeySpec::None
    }

    /// Whether a subcommand is required.
    #[must_use]
    pub fn needs_subcommand(&self) -> bool {
        self.flags.contains(Flags::CONTAINER) && self.arity < -1
    }

    /// Whether the command takes real keys, as opposed to channels or cursors that only determine a slot.
    #[must_use]
    pub fn has_keys(&self) -> bool {
        self.keys != KeySpec::None && !self.flags.intersects(Flags::PUBSUB.union(Flags::NOT_KEY))
    }

    /// Returns a copy with a different key specification.
    #[must_use]
    pub const fn with_keys(self, keys: KeySpec) -> Self {
        Self { keys, ..self }
    }

    /// Checks the number of arguments. For stream commands, also rejects unknown subcommands.
    ///
    /// # Errors
    /// `ERR wrong number of arguments`, `ERR unknown subcommand`
    #[inline(always)]
    pub fn check(&self, args: Args<'_>) -> CommandResult {
        let is_plain = !self.flags.contains(Flags::CONTAINER) && self.takes(args);
        if is_plain { Ok(()) } else { self.check_closely(args) }
    }

    /// Whether the number of arguments matches the command's arity.
    #[inline(always)]
    fn takes(&self, args: Args<'_>) -> bool {
        let count = i32::try_from(args.len()).unwrap_or(i32::MAX);
        count == self.arity || (self.arity < 0 && count >= -self.arity)
    }

    fn check_closely(&self, args: Args<'_>) -> CommandResult {
        if !self.takes(args) {
            return Err(CommandError::Arity(self.full_name.to_owned()));
        }
        match self.subcommand(args.at(1)) {
            Some(requested) if !requested.takes(args) => {
                Err(CommandError::Arity(requested.full_name.to_owned()))
            }
            None if self.group == Group::Stream => Err(help::unknown(args)),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_to_store_at_follows_the_last_option_that_says_so() {
        let positions = |options_at, text: &str| {
            let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
            KeySpec::FirstAndStore { options_at }.positions(Args::new(&words))
        };
        assert_eq!(positions(2, "SORT k BY store LIMIT 0 1 GET store STORE to"), [1, 10]);
        assert_eq!(positions(2, "SORT k BY storedist GET #"), [1]);
        assert_eq!(positions(5, "GEORADIUSBYMEMBER k store 10 km"), [1]);
        assert_eq!(positions(5, "GEORADIUS k 1 2 3 km STORE a STOREDIST store ASC"), [1, 9]);
        assert_eq!(positions(5, "GEORADIUS k 1 2 3 km STORE"), [1]);
    }

    #[test]
    fn as_many_keys_follow_as_the_count_says_or_none() {
        let positions = |also: bool, text: &str| {
            let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
            KeySpec::Numbered { count_at: 1 + usize::from(also), also: also.then_some(1) }
                .positions(Args::new(&words))
        };
        assert_eq!(positions(false, "ZUNION 2 a b WITHSCORES"), [2, 3]);
        assert_eq!(positions(true, "ZUNIONSTORE to 2 a b"), [1, 3, 4]);
        for wrong in ["ZUNION 3 a b", "ZUNION -1 a", "ZUNION a b"] {
            assert_eq!(positions(false, wrong).len(), 0, "{wrong}");
        }
    }

    #[test]
    fn a_password_does_not_say_where_keys_begin() {
        let positions = |text: &str| {
            let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
            KeySpec::Behind { first: 3, word: "KEYS" }.positions(Args::new(&words))
        };
        assert_eq!(positions("MIGRATE host 1 a 0 500 AUTH KEYS"), [3]);
        assert_eq!(positions("MIGRATE host 1  0 500 AUTH KEYS KEYS a b"), [9, 10]);
        assert_eq!(positions("MIGRATE host 1  0 500 AUTH2 KEYS KEYS keys a"), [10]);
        assert_eq!(positions("MIGRATE host 1  0 500 COPY").len(), 0);
    }

    #[test]
    fn half_of_what_follows_streams_are_keys() {
        let positions = |text: &str| {
            let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
            KeySpec::Streams.positions(Args::new(&words))
        };
        assert_eq!(positions("XREAD COUNT 2 STREAMS a b 0 0"), [4, 5]);
        assert_eq!(positions("XREADGROUP GROUP streams streams BLOCK 0 NOACK STREAMS streams >"), [8]);
        assert_eq!(positions("XREAD COUNT streams").len(), 0);
        assert_eq!(positions("XREAD STREAMS").len(), 0);
    }
}
