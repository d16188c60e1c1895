//! The nodes' certificate, and validation of the Secret that contains it.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use kv_tls::{Authorities, Certificate, Purpose, Unreadable, Unusable, certificates};
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::{ServerName, UnixTime};
use tokio_rustls::rustls::{CertificateError, Error};

use super::date;
use crate::provider::SecretValues;

/// The Secret key that holds CA certificates.
pub const CA: &str = "ca.crt";
const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";

/// Maximum size of a Secret value. Several values must fit in one 1 MiB Secret.
const LONGEST: usize = 48 * 1024;

/// Why a Secret cannot be used. Messages are appended to the Secret's name and never reveal its values.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum BadSecret {
    /// A key is missing or empty.
    #[error("has no key {0}")]
    Missing(&'static str),
    /// A value is too long.
    #[error("has more than {LONGEST} bytes in {0}; leave out certificates that are not needed")]
    TooLong(&'static str),
    /// A value cannot be used.
    #[error("has an unusable {0}: {1}")]
    Unusable(&'static str, Unusable),
    /// The certificate has expired.
    #[error("has a certificate in {CERTIFICATE} that expired at {}; renew it", date(*.0))]
    Ended(i64),
    /// The certificate is not valid yet.
    #[error("has a certificate in {CERTIFICATE} that is not valid before {}", date(*.0))]
    Early(i64),
    /// Clients that trust the CA would reject the certificate.
    #[error(
        "has a certificate in {CERTIFICATE} that is not a server certificate issued by the CA in {CA}; \
         correct {CA}, or add the intermediate certificates to {CERTIFICATE}"
    )]
    OtherCa,
    /// Clients that verify host names accept the current certificate but would reject this one.
    #[error(
        "has a certificate in {CERTIFICATE} that covers none of this cluster's names; if clients use \
         another name, add it to spec.tls.extraNames"
    )]
    OtherNames,
}

/// A certificate for the nodes. All strings are PEM-encoded.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// The leaf certificate, followed by any intermediates.
    pub certificate: String,
    /// The private key.
    pub key: String,
    /// The CAs that clients use to verify the certificate. Empty for a public CA.
    pub authorities: String,
    /// Expiry as Unix time in seconds.
    pub ends: i64,
}

impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issued").field("ends", &self.ends).finish_non_exhaustive()
    }
}

impl Issued {
    /// Reads the certificate from a `kubernetes.io/tls` Secret.
    ///
    /// # Errors
    /// Fails if nodes cannot serve the certificate now, or clients would reject it.
    pub fn of_secret(values: &SecretValues, now: i64) -> Result<Self, BadSecret> {
        let (certificate, key) = (value(values, CERTIFICATE)?, value(values, KEY)?);
        let own = kv_tls::read_certificates(certificate).map_err(unusable(CERTIFICATE))?;
        let key = kv_tls::read_key(key, "").map_err(unusable(KEY))?;
        let authorities = match trusted(values, Purpose::Servers) {
            Err(BadSecret::Missing(_)) => String::new(),
            found => found?,
        };
        let chain = kv_tls::certified(&own, &key, &certificates(&authorities).unwrap_or_default())
            .map_err(|why| unusable(if why == Unreadable::Damaged { CERTIFICATE } else { KEY })(why))?
            .cert;
        let first = chain.first().and_then(|first| Certificate::of_der(first).ok());
        let first = first.ok_or(BadSecret::Unusable(CERTIFICATE, Unusable::Certificate))?;
        if now > first.ends {
            return Err(BadSecret::Ended(first.ends));
        }
        if now < first.begins {
            return Err(BadSecret::Early(first.begins));
        }
        // Normalize to plain PEM with the leaf certificate first, which older nodes require.
        let (certificate, key) = (kv_tls::write_certificates(&chain), kv_tls::write_key(&key));
        let issued = Self { certificate, key, authorities, ends: first.ends };
        match issued.verify(&issued.authorities, now) {
            Err(why @ Unusable::Unsupported(Error::InvalidCertificate(CertificateError::Other(_)))) => {
                Err(BadSecret::Unusable(CERTIFICATE, why))
            }
            Err(_) if !issued.authorities.is_empty() => Err(BadSecret::OtherCa),
            _ => Ok(issued),
        }
    }

    /// Validates this certificate as the replacement for `present`. Keeps the known CA if the Secret no
    /// longer includes one.
    ///
    /// # Errors
    /// If `present` covers one of the cluster's names and this certificate covers none.
    pub fn succeeding(
        mut self,
        present: &Self,
        names: &BTreeSet<String>,
        now: i64,
    ) -> Result<Self, BadSecret> {
        if present.has_any(names) && !self.has_any(names) {
            return Err(BadSecret::OtherNames);
        }
        if self.authorities.is_empty() && self.is_trusted_by(&present.authorities, now) {
            self.authorities.clone_from(&present.authorities);
        }
        Ok(self)
    }

    fn has_any(&self, names: &BTreeSet<String>) -> bool {
        let chain = certificates(&self.certificate).unwrap_or_default();
        let Some(first) = chain.first() else { return false };
        let mut names = names.iter().filter_map(|name| ServerName::try_from(name.replace('*', "any")).ok());
        names.any(|name| kv_tls::has_name(first, &name))
    }

    /// Whether a client that trusts these CAs accepts the certificate, ignoring host names.
    #[must_use]
    pub fn is_trusted_by(&self, authorities: &str, now: i64) -> bool {
        self.verify(authorities, now).is_ok()
    }

    fn verify(&self, authorities: &str, now: i64) -> Result<(), Unusable> {
        let (chain, trusted) =
            (certificates(&self.certificate)?, Authorities::read(authorities.as_bytes(), Purpose::Servers)?);
        let (first, between) = chain.split_first().ok_or(Unusable::Certificate)?;
        if trusted.certificates().contains(first) {
            return Ok(());
        }
        Ok(trusted.verify(
            first,
            between,
            UnixTime::since_unix_epoch(Duration::from_secs(now.unsigned_abs())),
        )?)
    }
}

/// Extracts the client CAs from a Secret as PEM. Anything else in the value, such as a private key, is
/// dropped because the result is published.
///
/// # Errors
/// If the Secret contains no CA.
pub fn authorities(values: &SecretValues) -> Result<String, BadSecret> {
    trusted(values, Purpose::Clients)
}

fn trusted(values: &SecretValues, purpose: Purpose) -> Result<String, BadSecret> {
    Authorities::read(value(values, CA)?, purpose).and_then(|found| found.to_pem()).map_err(unusable(CA))
}

fn unusable(key: &'static str) -> impl Fn(Unreadable) -> BadSecret {
    move |why| BadSecret::Unusable(key, why.into())
}

fn value<'a>(values: &'a SecretValues, key: &'static str) -> Result<&'a [u8], BadSecret> {
    let value = values.get(key).filter(|value| !value.is_empty()).ok_or(BadSecret::Missing(key))?;
    if value.len() > LONGEST { Err(BadSecret::TooLong(key)) } else { Ok(value) }
}
