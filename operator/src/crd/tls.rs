//! `spec.tls`: where the certificate of the nodes comes from, and what clients must show.

use std::net::IpAddr;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::DnsName;

use super::validate::Findings;
use super::{SecretRef, schema};

/// TLS for clients, among the nodes, and for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(transform = super::added::in_schema::<super::private_key::PrivateKey>, extend("x-kubernetes-validations" = [
    {
        "rule": "!(has(self.secretRef) && has(self.issuerRef))",
        "message": "spec.tls can have only one of secretRef and issuerRef",
    },
    {
        "rule": "!has(self.privateKey) || has(self.issuerRef)",
        "message": "spec.tls.privateKey needs issuerRef: the operator's CA makes ECDSA keys, and secretRef brings its own",
    },
]))]
pub struct Tls {
    /// A Secret in the same namespace with the certificate of the nodes in `tls.crt`, its key in `tls.key`, and, unless the CA
    /// is a public one, the CA in `ca.crt`. A changed Secret reaches all nodes without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,

    /// An issuer of cert-manager. The operator makes the Certificate `NAME-tls` with all names of the cluster. Not for local
    /// clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_ref: Option<IssuerRef>,

    /// Whether nodes also serve clients without TLS, on the same ports. Set `Allow` while clients move to TLS, or away from it.
    #[serde(default)]
    pub plaintext: Plaintext,

    /// DNS names and IP addresses for the certificate, in addition to those of the cluster's Services and nodes. With `secretRef`,
    /// a renewed certificate is refused if it has lost all of these names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 253)))]
    pub extra_names: Vec<String>,

    /// How long a certificate is valid, from 1h to 26280h. It is renewed after two thirds of this time. Without effect with
    /// `secretRef`.
    #[serde(default = "default_lifetime")]
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = r"^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$"),
        extend("x-kubernetes-validations" = [{
            "rule": "duration(self) >= duration('1h') && duration(self) <= duration('26280h')",
            "message": "spec.tls.certificateLifetime must be from 1h to 26280h",
        }])
    )]
    pub certificate_lifetime: String,

    /// How long a certificate of another CA waits before nodes serve it, up to 720h. Meanwhile the Secret `NAME-ca` has both
    /// CAs, and applications can load them.
    #[serde(default = "default_ca_grace_period")]
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = r"^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$"),
        extend("x-kubernetes-validations" = [{
            "rule": "duration(self) <= duration('720h')",
            "message": "spec.tls.caGracePeriod must be at most 720h",
        }])
    )]
    pub ca_grace_period: String,

    /// The certificates of clients. Absent: clients are not asked for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificates: Option<ClientCertificates>,
}

/// An issuer of cert-manager.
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

/// Whether clients without TLS are served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum Plaintext {
    /// They are refused, and their open connections are closed.
    #[default]
    Refuse,
    /// They are served.
    Allow,
}

/// The certificates of clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClientCertificates {
    /// A Secret in the same namespace whose key `ca.crt` has the CAs that sign the certificates of clients.
    pub ca_secret_ref: SecretRef,

    /// Whether a client with TLS must show a certificate. A certificate that is shown must be valid in both modes.
    #[serde(default)]
    pub mode: ClientCertificateMode,

    /// The part of a certificate that names a user. The client is logged in as this user without a password. Absent: all
    /// clients log in by password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_from: Option<UserFrom>,
}

/// Whether a client must show a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum ClientCertificateMode {
    /// A client without one is refused.
    #[default]
    Required,
    /// A client may come without one.
    Optional,
}

/// The part of a client's certificate that names its user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum UserFrom {
    /// The common name of the subject.
    CommonName,
    /// A URI among the alternative names, such as a SPIFFE ID.
    #[serde(rename = "URI")]
    Uri,
}

impl Tls {
    /// Whether clients with TLS must show a certificate.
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
            format!("must be at most 64, not {}", tls.extra_names.len())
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
