//! Released types and functions that cannot be extended without breaking their users. Each one converts to the
//! current types and delegates. They are re-exported at their released paths, and no other code may use them.

mod adapter;
#[cfg(target_os = "linux")]
pub mod admit;
pub mod engine;
pub mod gameday;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
#[cfg(target_os = "linux")]
pub mod local;
#[cfg(target_os = "linux")]
pub mod local_tls;
pub mod observe;
pub mod provider;
pub mod sighting;
pub mod status;
#[cfg(test)]
mod tests;
pub mod tls;
