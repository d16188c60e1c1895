//! Process-level tests: shutdown, limits, certificates and metrics.

use std::process::Command;

use kv_testkit::tls::certificate;
use kv_testkit::{free_port, until};
use rustix::process::Signal;

use crate::support::{Client, Proxy, Server};

#[test]
fn sigterm_lets_open_requests_and_transactions_finish() {
    let server = Server::start("");
    let mut proxy = Proxy::start(&server, "drainTimeout: 10m");
    let [mut idle, mut slow, mut inside, mut blocked] = [(); 4].map(|()| proxy.client());
    idle.expect("PING", "PONG");
    inside.expect("MULTI\nINCR a", "OK, QUEUED");
    blocked.send("BLPOP jobs 0");
    server.until_info("blocked_clients:1");
    server.client().expect("CLIENT PAUSE 600000 WRITE", "OK");
    slow.send("INCR b");
    server.until_info("blocked_clients:2");

    proxy.process.signal(Signal::TERM);
    assert_eq!([idle.next(), blocked.next()], ["closed", "closed"]);
    assert_eq!(proxy.http("/readyz"), "the proxy is shutting down\n");
    assert!(std::net::TcpStream::connect(("127.0.0.1", proxy.port)).is_err());
    server.client().expect("CLIENT UNPAUSE", "OK");
    assert_eq!([slow.next(), slow.next()], ["1", "closed"]);
    inside.expect("INCR a\nEXEC", "QUEUED, [1 2]");
    assert_eq!(inside.next(), "closed");
    drop((idle, slow, inside, blocked));
    assert!(proxy.process.wait().unwrap().success());
}

#[test]
fn sigterm_does_not_cut_a_pipeline_in_half() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "");
    let clients = [(); 4].map(|()| {
        let mut client = kv_testkit::wire::Wire::to(proxy.port);
        client.run("PING");
        std::thread::spawn(|| client.send_pipelines_until_closed())
    });
    server.until_info("cmdstat_incr");
    proxy.process.signal(Signal::TERM);
    clients.into_iter().for_each(|client| client.join().unwrap());
}

#[test]
fn clients_beyond_the_limit_are_told_so_and_hot_keys_are_shown() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "maxClients: 1");
    let mut client = proxy.client();
    client.query(&"GET hot\n".repeat(5000));
    assert_eq!(proxy.client().next(), "-ERR max number of clients reached");
    client.expect_part("PROXY INFO", "recent_errorstat_MAXCLIENTS:count=1\r");
    client.expect_part("PROXY HOTKEYS 1", "[hot ");
    assert_eq!(proxy.metric("requests_total", &["\"get\""]), Some(5000.0));
    assert!(proxy.metric("request_duration_seconds_bucket", &["+Inf"]).unwrap() >= 5000.0);
}

#[test]
fn certificates_of_x509_v1_and_a_password_with_a_byte_order_mark_serve_both_sides() {
    let folder = tempfile::tempdir().unwrap();
    let script = r"
        key() { echo -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout $1.key -subj /CN=$1; }
        openssl req -x509 $(key ca) -out ca.crt
        openssl req $(key own) | openssl x509 -req -CA ca.crt -CAkey ca.key -out own.crt
        printf '\357\273\277sesame\r\n' >password";
    let made = Command::new("sh").args(["-ec", script]).current_dir(&folder).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let [ca, own, key, password] = ["ca.crt", "own.crt", "own.key", "password"]
        .map(|name| folder.path().join(name).display().to_string());
    let port = free_port();
    let _server = Server::start(&format!(
        "--tls-port {port} --tls-cert-file {own} --tls-key-file {key} --tls-ca-cert-file {ca} --requirepass sesame"
    ));
    let pair = format!("certFile: {own}, keyFile: {key}");
    let settings = format!(
        "tls: {{{pair}, clientCaFile: {ca}}}\nnodeTls: {{{pair}, caFile: {ca}, serverName: own}}\nlogin: {{passwordFile: {password}}}"
    );
    let proxy = Proxy::launch(&[port], &settings);
    let mut cli = Command::new("redis-cli");
    cli.args([
        "--tls",
        "--cacert",
        &ca,
        "--cert",
        &own,
        "--key",
        &key,
        "-a",
        "sesame",
        "-p",
        &proxy.port.to_string(),
    ]);
    cli.args(["SET", "a", "1"]);
    until("the proxy serves", || cli.output().unwrap().stdout == b"OK\n");
}

#[test]
fn both_sides_speak_tls_and_a_new_certificate_needs_no_restart() {
    let folder = tempfile::tempdir().unwrap();
    let [node, own] = ["node", "own"].map(|name| folder.path().join(name).display().to_string());
    let (_, trust, port) = (certificate(&node), certificate(&own), free_port());
    let _server = Server::start(&format!(
        "--tls-port {port} --tls-cert-file {node}.crt --tls-key-file {node}.key --tls-auth-clients no"
    ));
    let settings =
        |ca: &str| format!("tls: {{certFile: {own}.crt, keyFile: {own}.key}}\nnodeTls: {{caFile: {ca}.crt}}");
    Proxy::launch(&[port], &settings(&own))
        .until_readiness(&format!("127.0.0.1:{port}: invalid peer certificate"));
    let proxy = Proxy::launch(&[port], &settings(&node));
    let connect = |trust| Client::secured(proxy.port, trust);
    let (mut client, value) = (connect(&trust), "x".repeat(5 << 20));
    client.expect(&format!("SET large {value}"), "OK");
    assert!(client.query("GET large") == value);
    let before = proxy.process.peak_memory();
    client.expect("SETRANGE huge 49999999 x", "50000000");
    assert_eq!(client.query("GET huge").len(), 50_000_000);
    assert!(proxy.process.peak_memory() < before + (10 << 20), "the reply is streamed");
    proxy.client().expect("PING", "-ERR this port accepts only TLS");

    let renewed = certificate(&own);
    until("the new certificate is served", || connect(&renewed).query("PING") == "PONG");
    client.expect("STRLEN large", "5242880");
}

#[test]
fn an_abandoned_handshake_is_skipped() {
    let (server, folder) = (Server::start(""), tempfile::TempDir::new().unwrap());
    let files = format!("{}/proxy", folder.path().display());
    certificate(&files);
    let proxy = Proxy::start(&server, &format!("tls: {{certFile: {files}.crt, keyFile: {files}.key}}"));
    assert!(!kv_testkit::tls::answers_abandoned_handshake(proxy.port));
}
