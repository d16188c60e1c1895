//! The backward-compatible type for TLS settings.

use std::collections::BTreeSet;

use kv_api::compat::convert::boxed;
use kv_api::compat::resource::KvCluster;
use kv_api::compat::spec::Tls;
use kv_api::released_struct;
use kv_engine::certificates::{DesiredTls, Order};

released_struct! {
    /// The desired TLS settings of a KvCluster.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct WantedTls for DesiredTls {
        /// `spec.tls`.
        pub spec: Tls => Into::into,
        renew_certificate: Option<String>,
        renew_ca: Option<String>,
    }
}

impl WantedTls {
    /// Builds a certificate request for these names plus `spec.tls.extraNames`.
    #[must_use]
    pub fn order(&self, cluster: &str, names: BTreeSet<String>) -> Order {
        DesiredTls::from(self.clone()).order(cluster, names)
    }

    /// `caGracePeriod` in seconds.
    #[must_use]
    pub fn grace(&self) -> i64 {
        DesiredTls::from(self.clone()).grace()
    }

    /// Reads the TLS settings from the spec and annotations. Returns `None` if `spec.tls` is unset.
    #[must_use]
    pub fn of(cluster: &KvCluster) -> Option<Box<Self>> {
        boxed(DesiredTls::of(&cluster.clone().into()))
    }
}
