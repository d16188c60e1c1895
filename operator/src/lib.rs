//! The operator, which turns a KvCluster spec into a running cluster.
//!
//! - `api` defines the custom resource types.
//! - `engine` is the per-cluster reconciliation loop: observe, plan, act and report.
//! - `provider` runs the nodes as pods or as local processes.
//! - `controller` runs one engine per cluster on Kubernetes.
//! - `cli` implements the subcommands.
//! - `compat` keeps the released Rust API working, including the [`crd`] module.

// Other systems lack `run` and `local`, which are the only users of many internal items.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports))]

mod api;
mod byte_size;
pub mod cli;
#[cfg_attr(all(clippy, not(test)), deprecated = "kept for external programs only")]
#[allow(deprecated)]
mod compat;
mod consent;
#[cfg(feature = "kubernetes")]
pub mod controller;
pub mod engine;
pub mod force;
mod founded;
pub mod gameday;
mod lifecycle;
mod migration;
pub mod object;
mod partial_restore;
pub mod provider;
pub mod quote;
mod random;
mod rebuild;
mod restarts;
mod restore;
mod sizing;
#[cfg(feature = "kubernetes")]
mod status_reference;
#[cfg(test)]
mod testing;
pub mod tls;
mod traffic;
pub mod wish;

#[allow(deprecated)]
pub use compat::crd;
