//! The rules by which active-active sites merge their writes. Like `kv-core`, this crate has no I/O, clock or random number.
//!
//! The data of a slot is a set of [`Atom`]s, each with a unique [`Dot`], and a [`Context`] of all dots that the slot has seen. An atom that
//! is missing, though the context has its dot, was removed. What clients see is a function of the atoms ([`Register::shown`], [`Kind`],
//! [`expiry`]), so sites with equal atoms have equal data.
//!
//! Atoms travel in two ways:
//!
//! - A write is a [`Delta`]. A site applies it once, and only after all that it depends on ([`Delta::admit`]).
//! - A site that lacks such a predecessor merges a [`SlotCopy`].
//!
//! Both only join states, so neither their order nor a repetition matters. Only eviction ([`Absent`]) lets sites with equal contexts differ.

mod codec;
mod copy;
mod delta;
mod dot;
mod eviction;
mod number;
pub mod protocol;
mod register;
mod string;

pub use codec::{Malformed, Reader, Wire};
pub use copy::{Missing, SlotCopy};
pub use delta::{Admission, Change, Clear, Delta, Edit, Kind, Place, Route, Span, Update};
pub use dot::{Clock, Context, Dot, Origin};
pub use eviction::{Absent, Merge, Tombstone, is_evictable};
pub use number::Amount;
pub use register::{Atom, Content, Count, Register, Reset, Shown, expiry};
pub use string::StringWrite;
