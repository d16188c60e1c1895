//! Certificate pinning for internal connections. A node must present one of the cluster's own certificates to
//! the operator and to other nodes.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use crate::adapted::{verify_tls12_signature, verify_tls13_signature};
use crate::provider::ALGORITHMS;
use crate::{Bundle, Unusable, certificates, key_pair, provider};

/// The ALPN protocol that the operator and nodes use when connecting to a node. A node that is shutting down
/// proxies new clients to the new master, but still serves connections with this protocol itself.
pub const PROTOCOL: &[u8] = b"kv-control";

impl Bundle {
    /// The pinned certificates that identify this cluster's operator and nodes.
    ///
    /// # Errors
    /// If a certificate is malformed.
    pub fn pinned(&self) -> Result<Vec<CertificateDer<'static>>, Unusable> {
        let first = |text: &String| certificates(text)?.into_iter().next().ok_or(Unusable::Certificate);
        std::iter::once(&self.certificate).chain(&self.peers).map(first).collect()
    }

    /// The configuration for connections to the nodes of this cluster.
    ///
    /// # Errors
    /// If a certificate or the key cannot be used.
    pub fn client(&self) -> Result<Arc<ClientConfig>, Unusable> {
        let verifier = Pinned { certificates: self.pinned()? };
        let own = SingleCertAndKey::from(key_pair(&self.certificate, &self.key)?);
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(own));
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        config.enable_sni = false;
        // A resumed session would not reveal which certificate the node currently serves.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

/// Accepts a server that holds the private key for one of these certificates.
#[derive(Debug)]
struct Pinned {
    certificates: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _between: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_pinned = self.certificates.iter().any(|pinned| pinned == certificate);
        is_pinned.then(ServerCertVerified::assertion).ok_or(CertificateError::UnknownIssuer.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};
    use rustls::sign::CertifiedKey;
    use rustls::{ClientConnection, ServerConfig, ServerConnection};

    use super::*;
    use crate::Mode;

    /// Returns a long-expired certificate and its key.
    fn expired() -> (String, String) {
        let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::default());
        params.not_after = rcgen::date_time_ymd(2001, 1, 1);
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    fn trusts(bundle: &Bundle, shown: CertifiedKey) -> bool {
        let server = ServerConfig::builder_with_provider(Arc::new(provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(shown)));
        let mut server = ServerConnection::new(Arc::new(server)).unwrap();
        let mut client = ClientConnection::new(bundle.client().unwrap(), "node".try_into().unwrap()).unwrap();
        let (mut hello, mut answer) = (Vec::new(), Vec::new());
        client.write_tls(&mut hello).unwrap();
        server.read_tls(&mut hello.as_slice()).unwrap();
        server.process_new_packets().unwrap();
        server.write_tls(&mut answer).unwrap();
        client.read_tls(&mut answer.as_slice()).unwrap();
        client.process_new_packets().is_ok() && !client.is_handshaking()
    }

    #[test]
    fn only_holders_of_pinned_certificates_are_trusted_even_after_their_end() {
        let [own, next, intermediate] = [expired(), expired(), expired()];
        let bundle = Bundle {
            revision: 1,
            mode: Mode::Require,
            certificate: own.0.clone(),
            key: own.1.clone(),
            peers: vec![format!("{}{}", next.0, intermediate.0)],
            clients: None,
        };
        let pair = |(certificate, key): &(String, String)| key_pair(certificate, key).unwrap();
        assert!(trusts(&bundle, pair(&own)) && trusts(&bundle, pair(&next)));
        assert!(!trusts(&bundle, pair(&intermediate)));
        assert!(!trusts(&bundle, CertifiedKey::new(pair(&own).cert, pair(&intermediate).key)));
    }
}
