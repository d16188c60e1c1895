//! Functions of `provider::local::tls` that are kept for backward compatibility.

use std::path::PathBuf;

use kv_api::compat::resource::KvCluster;
use kv_local::layout::{Layout, LayoutError};
use kv_local::tls::initial_bundle;

/// Returns the certificate bundle if nodes should use TLS before the engine has decided. This follows the
/// stored state, or else the running nodes, or else the spec. If the file is missing, a node fails to start
/// rather than serving plaintext.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn first_file(layout: &Layout, cluster: &KvCluster) -> Result<Option<PathBuf>, LayoutError> {
    initial_bundle(layout, &cluster.clone().into())
}
