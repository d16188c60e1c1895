//! Sites that require client certificates.

use crate::sites::*;
use crate::tls::{issue, with_secrets};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_authenticates_with_a_client_certificate_instead_of_a_password() -> Result<()> {
    let ([server, client], [_, stranger]) = (issue(), issue());
    let manifest = |name: &str, peer: &str, port: u16, login: &Value| {
        let peer = json!({
            "name": peer, "address": format!("localhost:{port}"), "secretRef": {"name": "login"}, "caSecretRef": {"name": "server"},
        });
        let clients = json!({"caSecretRef": {"name": "server"}, "userFrom": "CommonName"});
        let rest = json!({
            "tls": {"secretRef": {"name": "server"}, "clientCertificates": clients},
            "users": [{"name": "app", "rules": "resetpass +sitesync"}, {"name": "default", "rules": "off"}],
            "sites": {"self": name, "primary": "eu", "peers": [peer]},
        });
        with_secrets(patient_manifest(name, 1, 0, &rest), &[("server", &server), ("login", login)])
    };
    let says = async |local: &Local, reason: &str| {
        let says = |view: &View| view.condition("SitesInSync").is_some_and(|one| one.reason == reason);
        local.wait(reason, SETTLE_WITHIN, says).await.map(drop)
    };
    let mut eu = Local::up(&manifest("eu", "us", 1, &client)).await?;
    settled(&eu, ONE).await?;
    let port = eu.base_port();
    let to_eu = |login: &Value| manifest("us", "eu", port, login);
    let mut us = eu.beside(&to_eu(&stranger))?;
    running(&us, ONE).await?;
    eu.apply(&manifest("eu", "us", us.base_port(), &client)).await?;
    says(&us, "PeerUnreachable").await?;
    us.apply(&to_eu(&json!({"tls.crt": client["tls.crt"], "tls.key": stranger["tls.key"]}))).await?;
    says(&us, "InvalidSecret").await?;
    us.apply(&to_eu(&client)).await?;
    says(&us, "InSync").await?;
    says(&eu, "InSync").await
}
