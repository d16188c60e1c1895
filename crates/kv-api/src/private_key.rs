//! `spec.tls.privateKey`.

use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::Tls;
use super::validate::Findings;

/// The type of private key that cert-manager generates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateKey {
    #[serde(default)]
    pub algorithm: KeyAlgorithm,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    size: Option<u16>,
}

/// Key algorithms, named as in cert-manager.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyAlgorithm {
    #[default]
    #[serde(rename = "ECDSA")]
    Ecdsa,
    #[serde(rename = "RSA")]
    Rsa,
    Ed25519,
}

const SIZES: &str = "must be 256, 384 or 521 for ECDSA, 2048, 3072 or 4096 for RSA, and absent for Ed25519";

impl KeyAlgorithm {
    /// The key sizes that nodes support. The first is the default.
    const fn sizes(self) -> &'static [u16] {
        match self {
            Self::Ecdsa => &[256, 384, 521],
            Self::Rsa => &[2048, 3072, 4096],
            Self::Ed25519 => &[],
        }
    }
}

impl PrivateKey {
    /// The key size in bits, or `None` if the algorithm has a fixed key size.
    pub fn size(self) -> Option<u16> {
        self.size.or_else(|| self.algorithm.sizes().first().copied())
    }
}

impl PrivateKey {
    pub(super) const FIELD: &str = "spec.tls.privateKey";

    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "The private key that cert-manager generates for `issuerRef`. Some issuers, such as a \
                 Vault role with default settings, only sign RSA keys. Default: 256-bit ECDSA.",
            "type": "object",
            "properties": {
                "algorithm": {
                    "description": "Key algorithm.",
                    "type": "string",
                    "enum": ["ECDSA", "RSA", "Ed25519"],
                    "default": "ECDSA",
                },
                "size": {
                    "description": "Key size in bits: 256 (the default), 384 or 521 for ECDSA; 2048 (the default), \
                         3072 or 4096 for RSA.",
                    "type": "integer",
                },
            },
            "x-kubernetes-validations": [{
                "rule": "!has(self.size) || (self.algorithm == 'ECDSA' && self.size in [256, 384, 521]) || \
                    (self.algorithm == 'RSA' && self.size in [2048, 3072, 4096])",
                "message": format!("spec.tls.privateKey.size {SIZES}"),
            }],
        })
    }
}

impl Findings {
    pub(super) fn private_key(&mut self, key: PrivateKey, tls: &Tls) {
        self.require(tls.issuer_ref.is_some(), PrivateKey::FIELD, || {
            "requires issuerRef: the operator's CA always generates ECDSA keys, and secretRef provides its \
             own key"
                .to_owned()
        });
        let fits = key.size().is_none_or(|size| key.algorithm.sizes().contains(&size));
        self.require(fits, "spec.tls.privateKey.size", || SIZES.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster;

    #[test]
    fn a_key_needs_an_issuer_and_a_size_that_nodes_can_serve() {
        let wrong = |tls: &str| -> Vec<String> {
            let found = cluster(&format!("tls: {{{tls}}}")).validate().err().unwrap_or_default();
            found.into_iter().map(|invalid| invalid.field).collect()
        };
        let issued = |key: &str| wrong(&format!("issuerRef: {{name: ca}}, privateKey: {{{key}}}"));
        for key in ["", "size: 384", "algorithm: RSA", "algorithm: RSA, size: 4096", "algorithm: Ed25519"] {
            assert_eq!(issued(key), [""; 0], "{key}");
        }
        for key in ["size: 2048", "algorithm: RSA, size: 8192", "algorithm: Ed25519, size: 256"] {
            assert_eq!(issued(key), ["spec.tls.privateKey.size"], "{key}");
        }
        for source in ["", ", secretRef: {name: own}"] {
            assert_eq!(wrong(&format!("privateKey: {{algorithm: RSA}}{source}")), ["spec.tls.privateKey"]);
        }
    }
}
