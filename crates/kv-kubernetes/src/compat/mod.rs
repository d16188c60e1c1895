//! The released methods of this crate's types, and the released type that they take. No other code may use them.

pub mod cluster;
mod methods;
