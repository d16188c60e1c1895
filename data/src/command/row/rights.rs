//! What a command does with its keys, and what a user needs to run it.

use bitflags::bitflags;

use crate::command::{Args, CommandSpec, Flags, Group};

/// What a command does with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// What the command needs of the key.
    pub need: Need,
    /// What `COMMAND` shows, and ACLs go by.
    pub flags: KeyFlags,
}

/// What a command needs of a key that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// It reads the value, or changes a part of it.
    Value,
    /// It changes a part of the value, though the right to read is enough: `XREADGROUP` moves its group on.
    ChangeByRead,
    /// It replaces or removes the value without reading it.
    Overwrite,
    /// It needs only the key's existence, type, expiry or use.
    Metadata,
    /// The argument is no key. It only says which slot the command is for.
    Slot,
}

bitflags! {
    /// The flags of key specifications, with the names and in the order of `COMMAND INFO`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct KeyFlags: u16 {
        /// The key is only read.
        const RO = 1;
        /// The key is read and changed.
        const RW = 1 << 1;
        /// The key is overwritten.
        const OW = 1 << 2;
        /// The key is removed.
        const RM = 1 << 3;
        /// Data of the key is returned or copied. A length, or whether something exists, is no data. Needs `%R~`.
        const ACCESS = 1 << 4;
        /// Data is replaced. Needs `%W~`.
        const UPDATE = 1 << 5;
        /// Data is added. Needs `%W~`.
        const INSERT = 1 << 6;
        /// Data is removed. Needs `%W~`.
        const DELETE = 1 << 7;
        /// The argument is no key.
        const NOT_KEY = 1 << 8;
        /// The specification may miss keys.
        const INCOMPLETE = 1 << 9;
        /// The other flags depend on the arguments.
        const VARIABLE_FLAGS = 1 << 10;
        /// No specification can describe where these keys are. `COMMAND` shows this as a type, not as a flag.
        const UNKNOWN = 1 << 11;
    }
}

impl Access {
    pub(super) const NONE: Self = Self { need: Need::Slot, flags: KeyFlags::empty() };

    /// Whether the user needs the right to read the key.
    #[must_use]
    pub const fn reads(self) -> bool {
        self.flags.contains(KeyFlags::ACCESS)
    }

    /// Whether the user needs the right to write the key.
    #[must_use]
    pub const fn writes(self) -> bool {
        self.flags.intersects(KeyFlags::UPDATE.union(KeyFlags::INSERT).union(KeyFlags::DELETE))
    }

    /// Whether the command may change the key.
    #[must_use]
    pub const fn changes(self) -> bool {
        self.writes() || matches!(self.need, Need::ChangeByRead)
    }

    pub(super) const fn check(self) {
        const REPLACED: KeyFlags = KeyFlags::OW.union(KeyFlags::RM);
        let kind = self.flags.intersection(REPLACED.union(KeyFlags::RO).union(KeyFlags::RW));
        let kinds = if matches!(self.need, Need::Slot) { 0 } else { 1 };
        assert!(kind.bits().count_ones() == kinds, "a key is one of RO, RW, OW and RM");
        assert!(!kind.intersects(REPLACED) || self.writes(), "OW and RM need UPDATE, INSERT or DELETE");
        assert!(
            !kind.contains(KeyFlags::RW) || self.writes() || self.reads(),
            "RW needs to say what it does"
        );
        assert!(!kind.contains(KeyFlags::RO) || !self.writes(), "RO does not write");
    }
}

/// What a user needs rights to, besides the command and its keys.
#[derive(Clone, Copy, Debug)]
pub enum Scope {
    /// Nothing else.
    Keys,
    /// The channel in the first argument.
    Channel,
    /// The channels in all arguments.
    Channels,
    /// The patterns of channels in all arguments.
    ChannelPatterns,
    /// The databases whose numbers are at these indices.
    Databases(fn(Args<'_>) -> Vec<usize>),
    /// All databases.
    AllDatabases,
    /// Reading all keys, if the function finds an option that reads keys by a pattern. It returns that option.
    KeyPatterns(fn(Args<'_>) -> Option<&'static str>),
}

bitflags! {
    /// ACL categories, in the order of `COMMAND INFO`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Categories: u32 {
        const KEYSPACE = 1;
        const SET = 1 << 1;
        const SORTEDSET = 1 << 2;
        const LIST = 1 << 3;
        const HASH = 1 << 4;
        const STRING = 1 << 5;
        const BITMAP = 1 << 6;
        const HYPERLOGLOG = 1 << 7;
        const GEO = 1 << 8;
        const STREAM = 1 << 9;
        const BLOOM = 1 << 10;
        const CONNECTION = 1 << 11;
        const TRANSACTION = 1 << 12;
        const SCRIPTING = 1 << 13;
        const WRITE = 1 << 14;
        const READ = 1 << 15;
        const ADMIN = 1 << 16;
        const DANGEROUS = 1 << 17;
        const PUBSUB = 1 << 18;
        const BLOCKING = 1 << 19;
        const FAST = 1 << 20;
        const SLOW = 1 << 21;
    }
}

impl Categories {
    /// These categories of a command's row, and those that follow from its flags.
    #[must_use]
    pub fn with_implied<H: Copy>(mut self, spec: &CommandSpec<H>) -> Self {
        if spec.needs_subcommand() {
            return Self::SLOW; // its subcommands say what they are
        }
        let has = |flag: Flags| spec.flags.contains(flag);
        for (is_in, categories) in [
            (has(Flags::WRITE), Self::WRITE),
            (has(Flags::READONLY) && spec.group != Group::Scripting, Self::READ),
            (has(Flags::ADMIN), Self::ADMIN | Self::DANGEROUS),
            (has(Flags::PUBSUB), Self::PUBSUB),
            (has(Flags::BLOCKING), Self::BLOCKING),
            (has(Flags::FAST), Self::FAST),
            (!has(Flags::FAST), Self::SLOW),
        ] {
            if is_in {
                self |= categories;
            }
        }
        self
    }

    /// The category with this name. Case does not matter.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::from_name(&name.to_ascii_uppercase())
    }
}
