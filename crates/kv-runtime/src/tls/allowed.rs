//! The allowed TLS versions and ciphers (`tls-protocols`, `tls-ciphers`, `tls-ciphersuites`).

use std::sync::Arc;

use kv_types::directive::Settings;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ProtocolVersion, SupportedProtocolVersion};

use super::{TlsError, ciphers};

/// The allowed versions and ciphers, by their OpenSSL names. An empty list allows all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allowed {
    /// Versions, separated by spaces: `TLSv1.2 TLSv1.3`.
    versions: String,
    /// TLS 1.3 cipher suites, separated by colons: `TLS_AES_256_GCM_SHA384`.
    suites: String,
    /// TLS 1.2 ciphers: `HIGH:!AES128`.
    ciphers: String,
}

impl Allowed {
    /// Reads the lists from the directives.
    #[must_use]
    pub fn new(settings: &Settings) -> Self {
        let text = |name| settings.text(name).to_owned();
        Self {
            versions: text("tls-protocols"),
            suites: text("tls-ciphersuites"),
            ciphers: text("tls-ciphers"),
        }
    }

    /// The allowed versions.
    pub(super) fn versions(&self) -> Result<Vec<&'static SupportedProtocolVersion>, TlsError> {
        let mut versions = Vec::new();
        for name in self.versions.split_ascii_whitespace() {
            match name.to_ascii_lowercase().as_str() {
                "tlsv1.2" => versions.push(&TLS12),
                "tlsv1.3" => versions.push(&TLS13),
                "tlsv1" | "tlsv1.1" => {} // ignored: not needed by peers that support a newer version
                _ => return Err(TlsError::Protocol(name.to_owned())),
            }
        }
        match (versions.is_empty(), self.versions.trim()) {
            (false, _) => Ok(versions),
            (true, "") => Ok(vec![&TLS13, &TLS12]),
            (true, old) => Err(TlsError::Protocol(old.to_owned())),
        }
    }

    /// Whether `tls-ciphers` lists only unsupported ciphers.
    pub(super) fn ignores_ciphers(&self) -> bool {
        !self.ciphers.trim().is_empty() && ciphers::selected(&self.ciphers).is_empty()
    }

    /// A crypto provider restricted to the allowed ciphers, in the configured order.
    pub(super) fn provider(&self) -> Result<Arc<CryptoProvider>, TlsError> {
        let mut provider = kv_tls::provider();
        let (mut new, mut old): (Vec<_>, Vec<_>) = provider
            .cipher_suites
            .drain(..)
            .partition(|suite| suite.version().version == ProtocolVersion::TLSv1_3);
        if !self.suites.trim().is_empty() {
            let names = self.suites.split(':').map(|name| name.trim().replace("TLS_", "TLS13_"));
            new = names
                .filter_map(|name| new.iter().find(|suite| suite.suite().as_str() == Some(&name)).copied())
                .collect();
        }
        if new.is_empty() {
            return Err(TlsError::Suites(self.suites.clone()));
        }
        let selected = ciphers::selected(&self.ciphers);
        if !selected.is_empty() {
            old = selected
                .iter()
                .filter_map(|id| old.iter().find(|suite| suite.suite() == *id).copied())
                .collect();
        }
        provider.cipher_suites = [new, old].concat();
        Ok(Arc::new(provider))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed(versions: &str, suites: &str) -> Allowed {
        Allowed { versions: versions.to_owned(), suites: suites.to_owned(), ciphers: String::new() }
    }

    #[test]
    fn versions_are_named_as_openssl_names_them() {
        let names = |text| {
            let versions = allowed(text, "").versions().map_err(|error| error.to_string())?;
            Ok::<_, String>(versions.iter().map(|version| version.version).collect::<Vec<_>>())
        };
        let (old, new) = (ProtocolVersion::TLSv1_2, ProtocolVersion::TLSv1_3);
        assert_eq!(names(""), Ok(vec![new, old]));
        assert_eq!(names("TLSv1.2 TLSv1.3"), Ok(vec![old, new]));
        assert_eq!(names("tlsv1.1 tlsv1.3"), Ok(vec![new]));
        for wrong in ["TLSv1 TLSv1.1", "TLSv1.2 SSLv3"] {
            assert!(names(wrong).unwrap_err().contains("tls-protocols"), "{wrong}");
        }
    }

    #[test]
    fn only_the_named_ciphers_of_the_newest_version_are_offered() {
        let count = |suites| {
            let provider = allowed("", suites).provider().map_err(|error| error.to_string())?;
            let new =
                |version| provider.cipher_suites.iter().filter(|s| s.version().version == version).count();
            Ok::<_, String>((new(ProtocolVersion::TLSv1_3), new(ProtocolVersion::TLSv1_2) > 0))
        };
        assert_eq!(count(""), Ok((3, true)));
        assert_eq!(count("TLS_CHACHA20_POLY1305_SHA256:TLS_AES_256_GCM_SHA384"), Ok((2, true)));
        assert!(count("TLS_AES_128_CCM_SHA256").unwrap_err().contains("tls-ciphersuites"));
    }
}
