//! The part of the backward-compatible API that needs the `kubernetes` feature.

pub mod apply;
pub mod external;
pub mod hidden;
pub mod publish;
pub mod secrets;
pub mod tls;
pub mod trouble;
pub mod view;
pub mod volumes;
