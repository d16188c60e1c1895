//! Released interfaces that kvcluster itself no longer uses. Each submodule is re-exported from the module of
//! the same name.

pub mod keyspace;
pub mod rdb;
pub mod tier;
pub mod value;
