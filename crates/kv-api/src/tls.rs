//! `spec.tls`: the source of the nodes' certificate, and client certificate requirements.

use std::net::IpAddr;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::DnsName;

use super::private_key::PrivateKey;
use super::validate::Findings;
use super::{SecretRef, schema};

/// TLS for client, node-to-node and operator connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [
    {
        "rule": "!(has(self.secretRef) && has(self.issuerRef))",
        "message": "spec.tls can have only one of secretRef and issuerRef",
    },
    {
        "rule": "!has(self.privateKey) || has(self.issuerRef)",
        "message": "spec.tls.privateKey requires issuerRef: the operator's CA always generates ECDSA keys, and \
             secretRef provides its own key",
    },
]))]
#[serde(expecting = "an object")]
pub struct Tls {
    /// A Secret in the same namespace with the nodes' certificate in `tls.crt`, its private key in `tls.key`,
    /// and the CA in `ca.crt` (optional for a public CA). Changes to the Secret reach all nodes without a
    /// restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,

    /// A cert-manager issuer. The operator creates a Certificate named `NAME-tls` that covers all of the
    /// cluster's names. Not supported for local clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_ref: Option<IssuerRef>,

    /// Whether nodes also accept plaintext connections on the same ports. Set to `Allow` while migrating
    /// clients to or from TLS.
    #[serde(default)]
    pub plaintext: Plaintext,

    /// DNS names and IP addresses to include in the certificate, in addition to those of the cluster's
    /// Services and nodes. With `secretRef`, a renewed certificate is rejected if it no longer covers any of
    /// these names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 253)))]
    pub extra_names: Vec<String>,

    /// How long a certificate is valid, from 1h to 26280h. It is renewed after two thirds of this time.
    /// Ignored with `secretRef`.
    #[serde(default = "default_lifetime")]
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = super::duration::PATTERN),
        extend("x-kubernetes-validations" = super::duration::rules("spec.tls.certificateLifetime", "1h", "26280h"))
    )]
    pub certificate_lifetime: String,

    /// Delay before nodes switch to a certificate from a new CA, up to 720h. During this time the `NAME-ca`
    /// Secret contains both CAs, so that clients can load the new one first.
    #[serde(default = "default_ca_grace_period")]
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = super::duration::PATTERN),
        extend("x-kubernetes-validations" = super::duration::rules("spec.tls.caGracePeriod", "0s", "720h"))
    )]
    pub ca_grace_period: String,

    /// Client certificate verification (mTLS). If unset, clients are not asked for a certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificates: Option<ClientCertificates>,

    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "PrivateKey::schema")]
    pub private_key: Option<PrivateKey>,
}

/// A reference to a cert-manager issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct IssuerRef {
    /// Name of the issuer.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,

    /// Kind of the issuer, such as `ClusterIssuer`. Default: `Issuer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub kind: Option<String>,

    /// API group of the issuer. Default: `cert-manager.io`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub group: Option<String>,
}

/// Whether plaintext connections are accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum Plaintext {
    /// Reject plaintext connections and close existing ones.
    #[default]
    Refuse,
    /// Accept plaintext connections.
    Allow,
}

/// Client certificate verification (mTLS).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClientCertificates {
    /// A Secret in the same namespace whose `ca.crt` key contains the CAs for verifying client certificates.
    pub ca_secret_ref: SecretRef,

    /// Whether TLS clients must present a certificate. In both modes, a presented certificate must be valid.
    #[serde(default)]
    pub mode: ClientCertificateMode,

    /// The certificate field that holds the user name. The client is authenticated as that user without a
    /// password. If unset, all clients authenticate with a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_from: Option<UserFrom>,
}

/// Whether clients must present a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum ClientCertificateMode {
    /// Clients without a certificate are rejected.
    #[default]
    Required,
    /// Clients may connect without a certificate.
    Optional,
}

/// The client certificate field that holds the user name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum UserFrom {
    /// The common name of the subject.
    CommonName,
    /// A URI subject alternative name, such as a SPIFFE ID.
    #[serde(rename = "URI")]
    Uri,
}

impl Tls {
    /// Whether TLS clients must present a certificate.
    #[must_use]
    pub fn requires_certificates(&self) -> bool {
        self.client_certificates
            .as_ref()
            .is_some_and(|clients| clients.mode == ClientCertificateMode::Required)
    }
}

impl Findings {
    pub(super) fn tls(&mut self, tls: &Tls) {
        let hours = Duration::from_hours;
        self.require(tls.secret_ref.is_none() || tls.issuer_ref.is_none(), "spec.tls", || {
            "can have only one of secretRef and issuerRef".to_owned()
        });
        let (lifetime, grace) = (&tls.certificate_lifetime, &tls.ca_grace_period);
        self.duration("spec.tls.certificateLifetime", lifetime, hours(1)..=hours(26280), "from 1h to 26280h");
        self.duration("spec.tls.caGracePeriod", grace, hours(0)..=hours(720), "up to 720h, such as 1h");
        self.require(tls.extra_names.len() <= 64, "spec.tls.extraNames", || {
            format!("must have at most 64 entries, not {}", tls.extra_names.len())
        });
        for (index, name) in tls.extra_names.iter().enumerate() {
            let is_name = DnsName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok();
            self.require(
                is_name || name.parse::<IpAddr>().is_ok(),
                &format!("spec.tls.extraNames[{index}]"),
                || format!("must be a DNS name or an IP address, not {name:?}"),
            );
        }
    }
}

fn default_lifetime() -> String {
    "2160h".to_owned()
}

fn default_ca_grace_period() -> String {
    "1h".to_owned()
}
