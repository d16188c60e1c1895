//! Public APIs of earlier releases that kvcluster itself no longer uses. They are re-exported at their original paths.
//! Clippy reports any use from within the workspace.
//!
//! The released value enums are exhaustive, and cannot represent cold values or module types other than Bloom
//! filters. Borrowed views expose such a value as an empty Bloom filter, and functions that return an owned
//! value reject it.

mod aux_fields;
pub mod command;
pub mod digest;
pub mod keyspace;
pub mod rdb;
pub mod tier;
