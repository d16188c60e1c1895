//! The CRDT rules by which active-active sites merge their writes. Like `kv-protocol`, this crate uses no I/O,
//! clocks or randomness.
//!
//! A slot's state is a set of immutable entries ([`Atom`]s), each identified by a unique [`Dot`], plus a
//! causal [`Context`] of all dots that the slot has seen. If the context contains a dot but its atom is
//! missing, the atom was removed. The data visible to clients is a function of the atoms
//! ([`Register::shown`], [`Kind`], [`expiry`]), so sites with the same atoms have the same data.
//!
//! Atoms are replicated in two ways:
//!
//! - Each write produces a [`Delta`]. A site applies it once, and only after all its dependencies
//!   ([`Delta::admit`]).
//! - A site that is missing a dependency merges a [`SlotCopy`], in chunks if the slot is large.
//!
//! Both are state joins, so they are commutative and idempotent. Sites with equal contexts can differ only
//! through eviction ([`Absent`]).

#[doc(hidden)]
pub mod chunk;
mod codec;
mod copy;
#[doc(hidden)]
pub mod deferred;
mod delta;
mod dot;
mod eviction;
#[doc(hidden)]
pub mod floor;
#[doc(hidden)]
pub mod lifetime;
#[doc(hidden)]
pub mod note;
mod number;
pub mod protocol;
mod register;
#[doc(hidden)]
pub mod skipped;
mod string;

pub use codec::{Malformed, Reader, Wire};
pub use copy::{Missing, SlotCopy};
pub use delta::{Admission, Change, Clear, Delta, Edit, Kind, Place, Route, Span, Update};
pub use dot::{Clock, Context, Dot, Origin};
pub use eviction::{Absent, Merge, Tombstone, is_evictable};
#[doc(hidden)]
pub use eviction::{Cause, Doubt};
pub use number::Amount;
pub use register::{Atom, Content, Count, Register, Reset, Shown, expiry};
pub use string::StringWrite;
