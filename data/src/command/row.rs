//! A row of the command table, which says all about a command. The node and the proxy share this module; other programs
//! should not rely on it.
//!
//! A row is written with [`commands!`](crate::commands):
//!
//! ```
//! kv_data::commands! { kv_data::command::DataHandler, String;
//!     "clear" 2 [WRITE] => |_, _| Ok(()), keys: FIRST [Overwrite(OW UPDATE)], acl: [STRING], proxy: Forward, merge: Whole,
//!         summary: "Empties a string.", usage: "key", since: "9.1.0", complexity: "O(1)";
//! }
//! ```
//!
//! It does not compile if it lacks a part, such as the access to its key:
//!
//! ```compile_fail,E0080
//! kv_data::commands! { kv_data::command::DataHandler, String;
//!     "clear" 2 [WRITE] => |_, _| Ok(()), keys: FIRST, acl: [STRING], proxy: Forward, merge: Whole,
//!         summary: "Empties a string.", usage: "key", since: "9.1.0", complexity: "O(1)";
//! }
//! ```
//!
//! Nor if it overwrites a key without asking for the right to write:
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
use crate::keyspace::ValueRef;

/// The name and the arguments of a command.
pub type Words<'a> = Vec<Cow<'a, [u8]>>;

/// A command. `H` is the type of its handler.
#[derive(Clone, Copy, Debug)]
pub struct Row<H: 'static> {
    /// What each request needs. Its list of subcommands is empty.
    pub spec: CommandSpec<H>,
    /// What ACLs, the proxy and `COMMAND` need besides.
    pub details: &'static Details,
    /// The subcommands. The command's handler runs them.
    pub subcommands: &'static [Row<()>],
}

/// The rights that a command needs, its way through the proxy, and its manual.
#[derive(Clone, Copy, Debug)]
pub struct Details {
    /// The access to each group of keys, in order. The last one holds for all keys but the first.
    pub access: &'static [Access],
    /// The access to the first key, if a request needs less than the command may.
    pub variable: fn(Args<'_>) -> Option<Access>,
    /// What else the user needs rights to.
    pub scope: Scope,
    /// The categories that do not follow from the flags.
    pub acl: Categories,
    /// What the proxy does with the command.
    pub proxy: Handling,
    /// What an active-active site does with the command, if it writes.
    pub merge: Option<Merge>,
    /// For a write to several keys: a command that does the same to the key at this index alone, given the key's value
    /// afterwards. Without one, moving slots and active-active sites may send that whole value.
    pub per_key: for<'a> fn(Args<'a>, usize, Option<ValueRef<'_>>) -> Option<Words<'a>>,
    /// The arguments. `[...]` is optional, `|` separates alternatives, `<...>` groups, and `...` repeats.
    pub usage: &'static str,
    /// How the time grows with the data, in the structures of this node. A packed collection counts as constant.
    pub complexity: &'static str,
    /// The command tips for clients of a cluster, separated by spaces.
    pub tips: &'static str,
    /// Versions and their changes, the oldest first. The versions are those of Redis up to 7.2, and of Valkey from 8.0 on.
    pub history: &'static [(&'static str, &'static str)],
}

impl Details {
    /// The details of a command without keys, about which there is nothing to say.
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

    /// The index of each key of a request, and the access to it.
    pub fn keys(&self, keys: KeySpec, args: Args<'_>) -> impl Iterator<Item = (usize, Access)> + use<> {
        let first = (self.variable)(args).or(self.access.first().copied()).unwrap_or(Access::NONE);
        let others = self.access.last().copied().unwrap_or(Access::NONE);
        keys.indices(args).zip(std::iter::once(first).chain(std::iter::repeat(others)))
    }

    /// Whether a request may read keys that it does not name, by a pattern.
    #[must_use]
    pub fn reads_by_pattern(&self, args: Args<'_>) -> bool {
        matches!(self.scope, Scope::KeyPatterns(option) if option(args).is_some())
    }
}

impl<H: Copy> Row<H> {
    /// This command with another handler.
    #[must_use]
    pub fn run_by<T: Copy>(&self, handler: T) -> Row<T> {
        Row { spec: self.spec.run_by(handler), details: self.details, subcommands: self.subcommands }
    }
}

/// The row of a command on data, by its name in any case.
pub fn find(name: &[u8]) -> Option<&'static Row<DataHandler>> {
    static BY_NAME: LazyLock<foldhash::HashMap<&[u8], &Row<DataHandler>>> =
        LazyLock::new(|| ROWS.iter().copied().flatten().map(|row| (row.spec.name.as_bytes(), row)).collect());
    BY_NAME.get(name.to_ascii_lowercase().as_slice()).copied()
}

/// Stops the compiler at a row whose flags, keys and access do not fit together.
pub const fn check<H>(mut rows: &[Row<H>]) {
    while let [row, rest @ ..] = rows {
        let (has_keys, mut access) = (!matches!(row.spec.keys, KeySpec::None), row.details.access);
        // Subcommands say themselves what they do with the keys.
        assert!(has_keys != access.is_empty() || !row.subcommands.is_empty(), "keys need their access");
        let (flags, mut changes) = (row.spec.flags, false);
        while let [one, others @ ..] = access {
            one.check();
            changes |= one.changes();
            access = others;
        }
        assert!(
            changes || !flags.contains(Flags::WRITE) || row.details.access.is_empty(),
            "WRITE changes a key"
        );
        assert!(!changes || !flags.contains(Flags::READONLY), "READONLY changes no key");
        let is_leaf = row.subcommands.is_empty();
        assert!(
            !is_leaf || flags.contains(Flags::WRITE) == row.details.merge.is_some(),
            "WRITE needs its merge"
        );
        check(row.subcommands);
        rows = rest;
    }
}

/// The number of commands in several lists.
#[must_use]
pub const fn count<H>(lists: &[&[Row<H>]]) -> usize {
    match lists {
        [] => 0,
        [first, rest @ ..] => first.len() + count(rest),
    }
}

/// The first `N` commands of several lists, without their details.
#[must_use]
#[expect(clippy::indexing_slicing, reason = "the compiler runs this")]
pub const fn specs<H: Copy, const N: usize>(lists: &[&[Row<H>]]) -> [CommandSpec<H>; N] {
    let (mut all, mut done, mut list, mut index) = ([lists[0][0].spec; N], 0, 0, 0);
    while done < N {
        all[done] = lists[list][index].spec;
        (list, index) = if index + 1 < lists[list].len() { (list, index + 1) } else { (list + 1, 0) };
        done += 1;
    }
    all
}

/// Defines `COMMANDS`, a module's part of the command table. The type of the handlers and the group come first.
///
/// A row begins with name, arity, flags and handler. The labelled parts are fields of [`CommandSpec`] and [`Details`], in
/// the order of the pattern below. Subcommands are rows without a handler.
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
