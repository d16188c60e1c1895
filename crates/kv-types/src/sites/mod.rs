//! The cross-site replication state of a master. `kv_protocol::sites` has the requests and decisions.

pub mod record;
pub mod status;
