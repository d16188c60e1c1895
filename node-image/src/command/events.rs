//! Keyspace notifications (`notify-keyspace-events`): the event names and the flag letters that enable them.
//!
//! Source: <https://redis.io/docs/latest/develop/pubsub/keyspace-notifications/>

use bitflags::bitflags;
use kv_data::command::Event as Recorded;

#[expect(deprecated)]
pub use crate::compat::events::{first_told, of_removed, of_stream, of_written, read_keys};

bitflags! {
    /// The `notify-keyspace-events` flags.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Events: u16 {
        /// `K`: the name of the event is published to `__keyspace@DB__:KEY`.
        const KEYSPACE = 1;
        /// `E`: the key is published to `__keyevent@DB__:EVENT`.
        const KEYEVENT = 1 << 1;
        /// `g`: commands on keys of any type, such as DEL and EXPIRE
        const GENERIC = 1 << 2;
        /// `$`
        const STRING = 1 << 3;
        /// `l`
        const LIST = 1 << 4;
        /// `s`
        const SET = 1 << 5;
        /// `h`
        const HASH = 1 << 6;
        /// `z`
        const ZSET = 1 << 7;
        /// `x`
        const EXPIRED = 1 << 8;
        /// `e`
        const EVICTED = 1 << 9;
        /// `t`
        const STREAM = 1 << 10;
        /// `n`: a new key. `A` does not include this letter.
        const NEW = 1 << 11;
        /// `m`: a key that a command reads does not exist. `A` does not include this letter.
        const MISS = 1 << 12;
        /// `d`: commands on JSON documents
        #[doc(hidden)]
        const MODULE = 1 << 13;
    }
}

impl Events {
    /// The events that these letters enable. Unknown letters are ignored.
    #[must_use]
    pub fn of(letters: &str) -> Self {
        let of = |letter| match letter {
            'K' => Self::KEYSPACE,
            'E' => Self::KEYEVENT,
            'g' => Self::GENERIC,
            '$' => Self::STRING,
            'l' => Self::LIST,
            's' => Self::SET,
            'h' => Self::HASH,
            'z' => Self::ZSET,
            'x' => Self::EXPIRED,
            'e' => Self::EVICTED,
            't' => Self::STREAM,
            'd' => Self::MODULE,
            'n' => Self::NEW,
            'm' => Self::MISS,
            'A' => Self::all().difference(Self::KEYSPACE | Self::KEYEVENT | Self::NEW | Self::MISS),
            _ => Self::empty(),
        };
        letters.chars().fold(Self::empty(), |all, letter| all.union(of(letter)))
    }
}

/// An event: the letter that enables it, and its name.
pub type Event = (Events, &'static str);

/// Converts an event recorded by a handler to its flag and name.
pub(crate) fn of(event: Recorded) -> Event {
    match event {
        // Redis puts these events in the module class, while Valkey puts them in the generic class.
        Recorded::Generic(name) if name.starts_with("json.") => (Events::MODULE | Events::GENERIC, name),
        Recorded::Generic(name) => (Events::GENERIC, name),
        Recorded::String(name) => (Events::STRING, name),
        Recorded::List(name) => (Events::LIST, name),
        Recorded::Set(name) => (Events::SET, name),
        Recorded::Hash(name) => (Events::HASH, name),
        Recorded::SortedSet(name) => (Events::ZSET, name),
        Recorded::Stream(name) => (Events::STREAM, name),
        Recorded::Miss => (Events::MISS, "keymiss"),
    }
}
