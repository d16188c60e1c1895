//! A cluster's certificates and their rotation logic. These modules perform no I/O; `tls` reads the
//! Secrets and talks to the nodes.

mod authority;
mod issued;
mod state;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;

pub use authority::{Order, OwnCa};
pub use issued::{BadSecret, CA, Issued, authorities};
pub use state::{BUNDLE, DamagedState, Goal, State, Uptake};

use kv_api::{KvCluster, Tls, duration};

/// KvCluster annotation. Changing its value makes the operator's CA issue a new certificate.
pub const RENEW_CERTIFICATE: &str = "kvcluster.io/renew-certificate";

/// KvCluster annotation. Changing its value makes the operator create a new CA.
pub const RENEW_CA: &str = "kvcluster.io/renew-ca";

/// Name of the Secret with the [`State`] of a cluster.
#[must_use]
pub fn state_secret(cluster: &str) -> String {
    format!("{cluster}-tls-state")
}

/// Name of the Secret with the CAs that clients should trust.
#[must_use]
pub fn ca_secret(cluster: &str) -> String {
    format!("{cluster}-ca")
}

/// Name of the cert-manager Certificate and of the Secret that it produces.
#[must_use]
pub fn issued_secret(cluster: &str) -> String {
    format!("{cluster}-tls")
}

/// The desired TLS settings of a KvCluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredTls {
    /// `spec.tls`.
    pub spec: Tls,
    pub renew_certificate: Option<String>,
    pub renew_ca: Option<String>,
}

impl DesiredTls {
    /// Reads the TLS settings from the spec and annotations. Returns `None` if `spec.tls` is unset.
    #[must_use]
    pub fn of(cluster: &KvCluster) -> Option<Box<Self>> {
        let annotation = |name: &str| cluster.metadata.annotations.as_ref()?.get(name).cloned();
        Some(Box::new(Self {
            spec: cluster.spec.tls.as_deref()?.clone(),
            renew_certificate: annotation(RENEW_CERTIFICATE),
            renew_ca: annotation(RENEW_CA),
        }))
    }

    /// Builds a certificate request for these names plus `spec.tls.extraNames`.
    #[must_use]
    pub fn order(&self, cluster: &str, mut names: BTreeSet<String>) -> Order {
        names.extend(self.spec.extra_names.iter().cloned());
        Order {
            cluster: cluster.to_owned(),
            names,
            lifetime: seconds(&self.spec.certificate_lifetime),
            renew_certificate: self.renew_certificate.clone(),
            renew_ca: self.renew_ca.clone(),
        }
    }

    /// `caGracePeriod` in seconds.
    #[must_use]
    pub fn grace(&self) -> i64 {
        seconds(&self.spec.ca_grace_period)
    }
}

fn seconds(text: &str) -> i64 {
    duration(text).unwrap_or_default().as_secs().cast_signed()
}

/// Converts Unix time in seconds to a timestamp for display.
#[must_use]
pub fn date(seconds: i64) -> jiff::Timestamp {
    jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX)
}
