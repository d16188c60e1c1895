//! Released types and functions that cannot be extended without breaking their users. Each one converts to the
//! current types and delegates. They are re-exported at their released paths, and no other code may use them.

pub mod status;
