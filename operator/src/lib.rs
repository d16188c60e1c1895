//! The operator: everything that turns a wanted cluster into a running one.
//!
//! - `crd` has the types that users write and read.
//! - `engine` is the loop of one cluster: it observes, plans, acts and reports.
//! - `provider` has the places where nodes can run.
//! - `controller` runs one engine for each cluster on Kubernetes.
//! - `cli` has the subcommands.

pub mod cli;
mod consent;
#[cfg(feature = "kubernetes")]
pub mod controller;
pub mod crd;
pub mod engine;
pub mod force;
mod founded;
pub mod gameday;
mod lifecycle;
pub mod object;
pub mod provider;
pub mod quote;
mod rebuild;
mod restarts;
mod restore;
#[cfg(test)]
mod testing;
pub mod tls;
pub mod wish;
