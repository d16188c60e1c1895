//! Released types that cannot be extended without breaking their users, with conversions to the current types.
//! They are re-exported at their released paths. No other code in the workspace may use them.

pub mod advice;
pub mod orders;
pub mod plan;
pub mod spec;
pub mod status;
