//! Decides which nodes a request goes to, and how their replies are merged. This module does no I/O.

pub mod blocking;
mod calls;
mod compute;
mod cursor;
mod handling;
mod info;
mod merge;
mod pieces;
mod pops;
mod report;
mod server_commands;
mod split;

pub use calls::Calls;
pub use compute::syntax_error;
pub use cursor::Cursor;
pub use handling::handling;
pub use info::Front;
pub use kv_data::command::row::{Combine, Handling, Local, Split};
pub use merge::Merge;
pub use pieces::{Piece, Pieces};
pub use pops::Pops;
pub use report::Report;
pub use split::{SlotRequest, split};
