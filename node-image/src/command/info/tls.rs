//! The TLS section of `INFO`.

use std::fmt::Write;

use super::line;
use crate::server::Server;

pub(super) fn tls(server: &Server, text: &mut String) {
    let context = server.tls.context();
    let now = server.clock.unix_seconds();
    let certificates = [
        ("server", context.certificate.as_ref()),
        ("client", context.client_certificate.as_ref()),
        ("ca", context.authorities.iter().min_by_key(|authority| authority.ends)),
    ];
    for (name, certificate) in certificates {
        line!(text, "tls_{name}_cert_serial:{}", certificate.map_or("none", |one| &one.serial));
        line!(
            text,
            "tls_{name}_cert_expires_in_seconds:{}",
            certificate.map_or(0, |one| (one.ends - now).max(0))
        );
    }
    if context.certificate.is_some() {
        line!(text, "kv_plaintext_connections:{}", server.clients.plaintext().count());
    }
}
