//! A command table entry ("row"), which fully describes a command. The node and the proxy share this module; other programs
//! should not rely on it.
//!
//! Entries are defined with [`commands!`](crate::commands):
//!
//! ```
//! kv_data::commands! { kv_data::command::DataHandler, String;
//!     "clear" 2 [WRITE] => |_, _| Ok(()), keys: FIRST [Overwrite(OW UPDATE)], acl: [STRING], proxy: Forward, merge: Whole,
//!         summary: "Empties a string.", usage: "key", since: "9.1.0", complexity: "O(1)";
//! }
//! ```
//!
//! An incomplete entry, such as one without key access, does not compile:
//!
//! ```compile_fail,E0080
//! kv_data::commands! { kv_data::command::DataHandler, String;
//!     "clear" 2 [WRITE] => |_, _| Ok(()), keys: FIRST, acl: [STRING], proxy: Forward, merge: Whole,
//!         summary: "Empties a string.", usage: "key", since: "9.1.0", complexity: "O(1)";
//! }
//! ```
//!
//! Neither does an entry that overwrites a key without requiring write permission:
//!
//! ```compile_fail,E0080
//! kv_data::commands! { kv_data::command::DataHandler, String;
//!     "clear" 2 [WRITE] => |_, _| Ok(()), keys: FIRST [Overwrite(OW)], acl: [STRING], proxy: Forward, merge: Whole,
//!         summary: "Empties a string.", usage: "key", since: "9.1.0", complexity: "O(1)";
//! }
//! ```

mod handling;
mod merge;
mod rights;

use std::borrow::Cow;
use std::sync::LazyLock;

pub use handling::{Combine, Handling, Local, Split, Unavailable};
pub use merge::{FIELD_EXPIRY, How, Merge, NO_KEYS, Named};
pub use rights::{Access, Categories, KeyFlags, Need, Scope};

use super::{Args, CommandSpec, DataHandler, Flags, KeySpec, ROWS};
use crate::value::ValueRef;

/// The name and the arguments of a command.
pub type Words<'a> = Vec<Cow<'a, [u8]>>;

/// A command table entry. `H` is the handler type.
#[derive(Clone, Copy, Debug)]
pub struct Row<H: 'static> {
    /// The fields needed on every request. Its subcommand list is empty.
    pub spec: CommandSpec<H>,
    /// Additional fields for ACLs, the proxy and `COMMAND`.
    pub details: &'static Details,
    /// The subcommands. The command's handler runs them.
    pub subcommands: &'static [Row<()>],
}

/// A command's required permissions, proxy routing and documentation.
#[derive(Clone, Copy, Debug)]
pub struct Details {
    /// How each group of keys is accessed, in order. The last entry applies to all keys after the first.
    pub access: &'static [Access],
    /// Overrides the access to the first key when a particular request needs less than the command's maximum.
    pub variable: fn(Args<'_>) -> Option<Access>,
    /// Resources other than keys that the user needs permission for.
    pub scope: Scope,
    /// ACL categories that are not implied by the flags.
    pub acl: Categories,
    /// What the proxy does with the command.
    pub proxy: Handling,
    /// What an active-active site does with the command, if it writes.
    pub merge: Option<Merge>,
    /// For multi-key writes: builds an equivalent single-key command for the key at the given index, from
    /// that key's new value. Without this, slot migration and active-active replication may have to send the
    /// whole value.
    pub per_key: for<'a> fn(Args<'a>, usize, Option<ValueRef<'_>>) -> Option<Words<'a>>,
    /// The arguments. `[...]` is optional, `|` separates alternatives, `<...>` groups, and `...` repeats.
    pub usage: &'static str,
    /// Time complexity for this implementation's data structures. Operations on a packed collection count as
    /// constant time.
    pub complexity: &'static str,
    /// Space-separated command tips for cluster clients.
    pub tips: &'static str,
    /// Changes by version, oldest first. Version numbers refer to Redis up to 7.2, and to Valkey from 8.0.
    pub history: &'static [(&'static str, &'static str)],
}

impl Details {
    /// Defaults: no keys and no documentation.
    pub const NONE: Self = Self {
        access: &[],
        variable: |_| None,
        scope: Scope::Keys,
        acl: Categories::empty(),
        proxy: Handling::Forward,
        merge: None,
        per_key: |_, _, _| None,
        usage: "",
        complexity: "",
        tips: "",
        history: &[],
    };

    /// Yields the index and access of each key in a request.
    pub fn keys(&self, keys: KeySpec, args: Args<'_>) -> impl Iterator<Item = (usize, Access)> + use<> {
        let first = (self.variable)(args).or(self.access.first().copied()).unwrap_or(Access::NONE);
        let others = self.access.last().copied().unwrap_or(Access::NONE);
        keys.indices(args).zip(std::iter::once(first).chain(std::iter::repeat(others)))
    }

    /// Whether the request may read additional keys through a pattern.
    #[must_use]
    pub fn reads_by_pattern(&self, args: Args<'_>) -> bool {
        matches!(self.scope, Scope::KeyPatterns(option) if option(args).is_some())
    }
}

impl<H: Copy> Row<H> {
    /// Returns a copy with a different handler.
    #[must_use]
    pub fn run_by<T: Copy>(&self, handler: T) -> Row<T> {
        Row { spec: self.spec.run_by(handler), details: self.details, subcommands: self.subcommands }
    }
}

/// Looks up a data command by name, ignoring case.
pub fn find(name: &[u8]) -> Option<&'static Row<DataHandler>> {
    static BY_NAME: LazyLock<foldhash::HashMap<&[u8], &Row<DataHandler>>> =
        LazyLock::new(|| ROWS.iter().copied().flatten().map(|row| (row.spec.name.as_bytes(), row)).collect());
    BY_NAME.get(name.to_ascii_lowercase().as_slice()).copied()
}

/// Compile-time check that each entry's flags, keys and key access are consistent.
pub const fn check<H>(mut rows: &[Row<H>]) {
    while let [row, rest @ ..] = rows {
        let (has_keys, mut access) = (!matches!(row.spec.keys, KeySpec::None), row.details.access);
        // Subcommands declare their own key access.
        assert!(
            has_keys != access.is_empty() || !row.subcommands.is_empty(),
            "keys and key access must be declared together"
        );
        let (flags, mut changes) = (row.spec.flags, false);
        while let [one, others @ ..] = access {
            one.check();
            changes |= one.changes();
            access = others;
        }
        assert!(
            changes || !flags.contains(Flags::WRITE) || row.details.access.is_empty(),
            "a WRITE command must modify a key"
        );
        assert!(!changes || !flags.contains(Flags::READONLY), "a READONLY command must not modify a key");
        let is_leaf = row.subcommands.is_empty();
        assert!(
            !is_leaf || flags.contains(Flags::WRITE) == row.details.merge.is_some(),
            "WRITE and a merge rule must be declared together"
        );
        check(row.subcommands);
        rows = rest;
    }
}

/// The total number of commands in `lists`.
#[must_use]
pub const fn count<H>(lists: &[&[Row<H>]]) -> usize {
    match lists {
        [] => 0,
        [first, rest @ ..] => first.len() + count(rest),
    }
}

/// Flattens the specs of the first `N` commands in `lists`.
#[must_use]
#[expect(clippy::indexing_slicing, reason = "evaluated at compile time")]
pub const fn specs<H: Copy, const N: usize>(lists: &[&[Row<H>]]) -> [CommandSpec<H>; N] {
    let (mut all, mut done, mut list, mut index) = ([lists[0][0].spec; N], 0, 0, 0);
    while done < N {
        if index < lists[list].len() {
            all[done] = lists[list][index].spec;
            (done, index) = (done + 1, index + 1);
        } else {
            (list, index) = (list + 1, 0);
        }
    }
    all
}

/// Defines `COMMANDS`, a module's part of the command table. The handler type and the command group come
/// first.
///
/// Each entry starts with the name, arity, flags and handler. The labelled values are fields of
/// [`CommandSpec`] and [`Details`], and must appear in the order of the pattern below. Subcommands are
/// entries without a handler.
#[doc(hidden)]
#[macro_export]
macro_rules! commands {
    (@rows $group:ident; $(
        $name:literal $arity:literal [$($flag:ident)*] $(=> $handler:expr)?,
        keys: $keys:ident $({ $($place:tt)* })? $([$($need:ident($($key_flag:ident)*)),+])?,
        $(variable: $variable:expr,)?
        $(scope: $scope:ident $(($finder:expr))?,)?
        acl: [$($category:ident)*],
        proxy: $proxy:ident $(($how:ident))?,
        $(merge: $merge:expr,)?
        $(per_key: $per_key:expr,)?
        summary: $summary:literal, usage: $usage:literal, since: $since:literal, complexity: $complexity:literal
        $(, tips: $tips:literal)?
        $(, history: [$($version:literal $change:literal),+])?
        $(, subcommands: { $($subcommand:tt)+ })?;
    )*) => {
        &[$($crate::command::row::Row {
            spec: $crate::command::CommandSpec {
                name: $name,
                full_name: $name,
                arity: $arity,
                flags: $crate::command::Flags::empty()$(.union($crate::command::Flags::$flag))*,
                keys: $crate::command::KeySpec::$keys $({ $($place)* })?,
                group: $crate::command::Group::$group,
                since: $since,
                summary: $summary,
                subcommands: &[],
                handler: { $($handler)? },
            },
            details: &$crate::command::row::Details {
                access: &[$($($crate::command::row::Access {
                    need: $crate::command::row::Need::$need,
                    flags: $crate::command::row::KeyFlags::empty()$(.union($crate::command::row::KeyFlags::$key_flag))*,
                }),+)?],
                $(variable: $variable,)?
                $(scope: $crate::command::row::Scope::$scope $(($finder))?,)?
                acl: $crate::command::row::Categories::empty()$(.union($crate::command::row::Categories::$category))*,
                proxy: $crate::command::row::Handling::$proxy $(({
                    use $crate::command::row::{Combine::*, Local::*, Split::*, Unavailable::*};
                    $how
                }))?,
                $(merge: Some({
                    use $crate::command::row::{FIELD_EXPIRY, How::*, Merge::*, NO_KEYS, Named};
                    $merge
                }),)?
                $(per_key: $per_key,)?
                usage: $usage,
                complexity: $complexity,
                $(tips: $tips,)?
                $(history: &[$(($version, $change)),+],)?
                ..$crate::command::row::Details::NONE
            },
            subcommands: $crate::commands!(@rows $group; $($($subcommand)+)?),
        }),*]
    };
    ($handler:ty, $group:ident; $($row:tt)+) => {
        /// This module's part of the command table.
        #[allow(unused_imports, clippy::needless_update)]
        pub(crate) const COMMANDS: &[$crate::command::row::Row<$handler>] = $crate::commands!(@rows $group; $($row)+);
        const _: () = $crate::command::row::check(COMMANDS);
    };
}
