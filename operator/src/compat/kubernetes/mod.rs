//! The part of the backward-compatible API that needs the `kubernetes` feature.

pub mod apply;
pub mod cluster;
pub mod external;
pub mod hidden;
mod methods;
pub mod publish;
mod resource;
pub mod secrets;
pub mod tls;
pub mod trouble;
pub mod view;
pub mod volumes;
