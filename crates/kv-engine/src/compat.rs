//! Released methods that take released types. No other code may use them.

use kv_api::compat::spec::{KvClusterSpec, Proxy};

use crate::provider::proxy::ProxySettings;

impl ProxySettings {
    /// Derives the settings from a validated spec.
    #[must_use]
    pub fn of(spec: &KvClusterSpec, proxy: &Proxy) -> Self {
        Self::from_spec(&spec.clone().into(), &proxy.clone().into())
    }
}
