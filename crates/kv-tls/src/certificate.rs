//! Extracts X.509 certificate fields for reporting and for identifying the subject.

use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The certificate fields that the operator and nodes use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// The serial number in hexadecimal, as printed by `openssl x509 -serial`.
    pub serial: String,
    /// Start of the validity period, in Unix seconds.
    pub begins: i64,
    /// End of the validity period, in Unix seconds.
    pub ends: i64,
    /// The subject's first common name.
    pub common_name: Option<String>,
    /// The DNS subject alternative names, in lower case.
    pub dns_names: Vec<String>,
    /// The URI subject alternative names, in order.
    pub uris: Vec<String>,
}

/// Why the input is not a valid certificate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid certificate: {0}")]
pub struct NoCertificate(String);

impl Certificate {
    /// Parses a DER-encoded certificate.
    ///
    /// # Errors
    /// If the input is not a valid certificate.
    pub fn of_der(der: &[u8]) -> Result<Self, NoCertificate> {
        let (_, parsed) = X509Certificate::from_der(der).map_err(|error| NoCertificate(error.to_string()))?;
        let others = parsed.subject_alternative_name().ok().flatten();
        let others = others.map(|found| found.value.general_names.as_slice()).unwrap_or_default();
        let dns_name = |name: &GeneralName<'_>| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        };
        let uri = |name: &GeneralName<'_>| match name {
            GeneralName::URI(uri) => Some((*uri).to_owned()),
            _ => None,
        };
        let common_name = parsed.subject().iter_common_name().next();
        Ok(Self {
            serial: serial(parsed.raw_serial()),
            begins: parsed.validity().not_before.timestamp(),
            ends: parsed.validity().not_after.timestamp(),
            common_name: common_name.and_then(|name| name.as_str().ok()).map(str::to_owned),
            dns_names: others.iter().filter_map(dns_name).collect(),
            uris: others.iter().filter_map(uri).collect(),
        })
    }

    /// Parses all certificates in PEM data, skipping keys and other sections.
    ///
    /// # Errors
    /// If a section is malformed.
    pub fn all_of_pem(text: &[u8]) -> Result<Vec<Self>, NoCertificate> {
        let entries = crate::pem::entries(text).map_err(|error| NoCertificate(error.to_string()))?;
        entries.iter().map(|entry| Self::of_der(&entry.der)).collect()
    }
}

/// Fully parses a DER-encoded certificate.
pub(crate) fn parsed(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate)
}

fn serial(bytes: &[u8]) -> String {
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count().min(bytes.len().saturating_sub(1));
    bytes.iter().skip(zeros).map(|byte| format!("{byte:02X}")).collect()
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType, SerialNumber};

    use super::*;

    fn make(change: impl FnOnce(&mut CertificateParams)) -> String {
        let mut params =
            CertificateParams::new(vec!["B.example".to_owned(), "a.example".to_owned()]).unwrap();
        change(&mut params);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem()
    }

    #[test]
    fn serial_validity_and_names_are_found() {
        let text = make(|params| {
            params.serial_number = Some(SerialNumber::from_slice(&[0xa1, 0x02]));
            params.not_before = rcgen::date_time_ymd(2020, 1, 1);
            params.not_after = rcgen::date_time_ymd(2070, 1, 1);
            params.distinguished_name.push(DnType::CommonName, "app\0 of others");
            for uri in ["urn:first", "urn:second"] {
                params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
            }
        });
        let expected = Certificate {
            serial: "A102".to_owned(),
            begins: 1_577_836_800,
            ends: 3_155_760_000,
            common_name: Some("app\0 of others".to_owned()),
            dns_names: vec!["b.example".to_owned(), "a.example".to_owned()],
            uris: vec!["urn:first".to_owned(), "urn:second".to_owned()],
        };
        assert_eq!(Certificate::all_of_pem(text.as_bytes()), Ok(vec![expected]));
    }

    #[test]
    fn a_text_may_have_several_certificates_and_other_parts() {
        let key = KeyPair::generate().unwrap().serialize_pem();
        let text = [make(|_| ()), key, make(|_| ())].concat();
        let found = Certificate::all_of_pem(text.as_bytes()).unwrap();
        assert!(matches!(&found[..], [first, second] if first.serial != second.serial));
        assert_eq!(Certificate::all_of_pem(b"nothing"), Ok(Vec::new()));
        let damaged = text.replacen("MII", "AAA", 1);
        assert!(Certificate::all_of_pem(damaged.as_bytes()).is_err());
    }
}
