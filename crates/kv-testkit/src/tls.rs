//! Self-signed certificates for servers under test, and unfinished handshakes.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;

use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore};

/// Writes a new certificate for 127.0.0.1 to `NAME.crt` and `NAME.key`, and returns a client configuration
/// that trusts it.
pub fn certificate(path: &str) -> Arc<ClientConfig> {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap();
    std::fs::write(format!("{path}.key"), made.signing_key.serialize_pem()).unwrap();
    std::fs::write(format!("{path}.crt"), made.cert.pem()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    client_config(roots)
}

/// The first message of a TLS handshake.
pub fn client_hello() -> Vec<u8> {
    let (config, mut hello) = (client_config(RootCertStore::empty()), Vec::new());
    ClientConnection::new(config, "127.0.0.1".try_into().unwrap()).unwrap().write_tls(&mut hello).unwrap();
    hello
}

/// Whether a server answers a handshake whose client has already closed the connection.
pub fn answers_abandoned_handshake(port: u16) -> bool {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let hello = client_hello();
    // This makes the message and the end of the stream arrive in one segment.
    rustix::net::sockopt::set_tcp_cork(&stream, true).unwrap();
    stream.write_all(&hello).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    stream.read(&mut [0]).is_ok_and(|count| count > 0)
}

fn client_config(roots: RootCertStore) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(kv_tls::provider().into());
    builder
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth()
        .into()
}
