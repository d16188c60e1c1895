//! The operator-managed CA, used if the spec names no other certificate source.
//!
//! Each CA cross-signs its successor, and nodes include the cross-certificate in their chain. Clients that
//! trust only the old CA therefore keep working until it expires.

use std::collections::BTreeSet;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, Error, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};

use super::issued::Issued;

/// CA lifetime in seconds. This is more than three times the maximum certificate lifetime.
const CA_LIFETIME: i64 = 3650 * 24 * 3600;

/// Certificates are backdated by this many seconds to tolerate client clock skew.
const SKEW: i64 = 3600;

/// Names used by clients on the same host or behind `kubectl port-forward`.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A request for a cluster's certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Order {
    /// Name of the cluster.
    pub cluster: String,
    /// DNS names and IP addresses.
    pub names: BTreeSet<String>,
    /// How long the certificate is valid, in seconds.
    pub lifetime: i64,
    /// Changing this value forces a new certificate.
    pub renew_certificate: Option<String>,
    /// Changing this value forces a new CA.
    pub renew_ca: Option<String>,
}

impl Order {
    /// The requested names plus the loopback names.
    #[must_use]
    pub fn all_names(&self) -> BTreeSet<String> {
        self.names.iter().cloned().chain(LOOPBACK.map(str::to_owned)).collect()
    }
}

/// The CA, and the last certificate that it issued.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnCa {
    ca: Ca,
    order: Order,
    /// The certificate for the nodes.
    pub issued: Issued,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Ca {
    /// Sequence number that gives each of the cluster's CAs a distinct name.
    number: u64,
    certificate: String,
    key: String,
    ends: i64,
    /// This CA's certificate, cross-signed by the previous CA, and the expiry of the previous CA.
    cross: Option<(String, i64)>,
}

impl OwnCa {
    /// Returns the CA and certificate for a certificate request. Reuses those in `before` unless they are due
    /// for renewal or the request has changed.
    ///
    /// # Errors
    /// If a name is not valid in a certificate, or the system's random source fails.
    pub fn renewed(before: Option<&Self>, mut order: Order, now: i64) -> Result<Self, Error> {
        if let Some(before) = before {
            // Removing an annotation, for instance through `kubectl replace`, does not trigger a renewal.
            order.renew_ca = order.renew_ca.or_else(|| before.order.renew_ca.clone());
            order.renew_certificate =
                order.renew_certificate.or_else(|| before.order.renew_certificate.clone());
        }
        let stays = |old: &&Self| old.order.renew_ca == order.renew_ca && now < old.ca.ends - CA_LIFETIME / 3;
        let ca = match before.filter(stays) {
            Some(old) if old.order == order && now < old.issued.ends - order.lifetime / 3 => {
                return Ok(old.clone());
            }
            Some(old) => old.ca.clone(),
            None => Ca::after(before.map(|old| &old.ca), &order.cluster, now)?,
        };
        Ok(Self { issued: ca.issue(&order, now)?, ca, order })
    }
}

impl Ca {
    fn after(old: Option<&Self>, cluster: &str, now: i64) -> Result<Self, Error> {
        let (key, ends) = (KeyPair::generate()?, now + CA_LIFETIME);
        let number = old.map_or(1, |old| old.number + 1);
        let sign = |old: &Self| {
            let signed =
                ca_params(cluster, number, now, old.ends).signed_by(&key, &old.issuer(cluster, now)?)?;
            Ok::<_, Error>((signed.pem(), old.ends))
        };
        let cross = old.filter(|old| now < old.ends).map(sign).transpose()?;
        let certificate = ca_params(cluster, number, now, ends).self_signed(&key)?.pem();
        Ok(Self { number, certificate, key: key.serialize_pem(), ends, cross })
    }

    fn issuer(&self, cluster: &str, now: i64) -> Result<Issuer<'static, KeyPair>, Error> {
        Ok(Issuer::new(ca_params(cluster, self.number, now, self.ends), KeyPair::from_pem(&self.key)?))
    }

    fn issue(&self, order: &Order, now: i64) -> Result<Issued, Error> {
        let (key, ends) = (KeyPair::generate()?, now + order.lifetime);
        let mut params = params(&order.cluster, now, ends);
        params.subject_alt_names =
            CertificateParams::new(Vec::from_iter(order.all_names()))?.subject_alt_names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let mut certificate = params.signed_by(&key, &self.issuer(&order.cluster, now)?)?.pem();
        certificate
            .extend(self.cross.iter().filter(|(_, ends)| now < *ends).map(|(cross, _)| cross.as_str()));
        Ok(Issued { certificate, key: key.serialize_pem(), authorities: self.certificate.clone(), ends })
    }
}

fn ca_params(cluster: &str, number: u64, now: i64, ends: i64) -> CertificateParams {
    let mut params = params(&format!("{cluster} CA {number}"), now, ends);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn params(name: &str, now: i64, ends: i64) -> CertificateParams {
    let time =
        |seconds: i64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.max(0).unsigned_abs());
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "kvcluster");
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) = (time(now - SKEW), time(ends));
    // Strict clients, such as Python 3.13, reject a certificate without this extension.
    params.use_authority_key_identifier_extension = true;
    params
}
