//! Released types and functions that cannot be extended without breaking their users. Each one converts to the
//! current types and delegates. They are re-exported at their released paths, and no other code may use them.

mod adapter;
#[cfg(target_os = "linux")]
pub mod admit;
mod convert;
pub mod crd;
pub mod engine;
mod entries;
pub mod gameday;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
#[cfg(target_os = "linux")]
pub mod launch;
#[cfg(target_os = "linux")]
pub mod local;
#[cfg(target_os = "linux")]
pub mod local_tls;
pub mod observe;
pub mod provider;
mod resource;
pub mod sighting;
mod spec;
pub mod status;
#[cfg(test)]
mod tests;
pub mod tls;
