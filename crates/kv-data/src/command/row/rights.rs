//! How a command accesses its keys, and which ACL permissions it requires.

use bitflags::bitflags;

use crate::command::{Args, CommandSpec, Flags, Group};

/// How a command accesses a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// Which part of the key the command needs.
    pub need: Need,
    /// The flags reported by `COMMAND` and used for ACL checks.
    pub flags: KeyFlags,
}

/// Which part of an existing key a command needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Reads or partially modifies the value.
    Value,
    /// Modifies the value but requires only read permission. For example, `XREADGROUP` advances its consumer
    /// group.
    ChangeByRead,
    /// Replaces or deletes the value without reading it.
    Overwrite,
    /// Needs only the key's existence, type, TTL or access statistics.
    Metadata,
    /// The argument is not a key, and only determines the slot.
    Slot,
}

bitflags! {
    /// Key specification flags, named and ordered as in `COMMAND INFO`.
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
        /// The key's data is returned or copied. Lengths and existence checks do not count as data. Needs
        /// `%R~`.
        const ACCESS = 1 << 4;
        /// Data is replaced. Needs `%W~`.
        const UPDATE = 1 << 5;
        /// Data is added. Needs `%W~`.
        const INSERT = 1 << 6;
        /// Data is removed. Needs `%W~`.
        const DELETE = 1 << 7;
        /// The argument is not a key.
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

    /// Whether the user needs read permission on the key.
    #[must_use]
    pub const fn reads(self) -> bool {
        self.flags.contains(KeyFlags::ACCESS)
    }

    /// Whether the user needs write permission on the key.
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
        assert!(kind.bits().count_ones() == kinds, "a key needs exactly one of RO, RW, OW and RM");
        assert!(!kind.intersects(REPLACED) || self.writes(), "OW and RM need UPDATE, INSERT or DELETE");
        assert!(
            !kind.contains(KeyFlags::RW) || self.writes() || self.reads(),
            "RW needs ACCESS, UPDATE, INSERT or DELETE"
        );
        assert!(!kind.contains(KeyFlags::RO) || !self.writes(), "RO excludes UPDATE, INSERT and DELETE");
    }
}

/// What a user needs permission for, in addition to the command and its keys.
#[derive(Clone, Copy, Debug)]
pub enum Scope {
    /// No additional permission is required.
    Keys,
    /// The channel in the first argument.
    Channel,
    /// The channels in all arguments.
    Channels,
    /// The channel patterns in all arguments.
    ChannelPatterns,
    /// The databases whose numbers are at these indices.
    Databases(fn(Args<'_>) -> Vec<usize>),
    /// All databases.
    AllDatabases,
    /// Read access to all keys, if the request has an option that reads keys by pattern. The function returns
    /// that option.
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
        const JSON = 1 << 22;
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
    /// Adds the categories implied by the command's flags.
    #[must_use]
    pub fn with_implied<H: Copy>(mut self, spec: &CommandSpec<H>) -> Self {
        if spec.needs_subcommand() {
            return Self::SLOW; // each subcommand has its own categories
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

    /// Looks up a category by name, ignoring case.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::from_name(&name.to_ascii_uppercase())
    }
}
