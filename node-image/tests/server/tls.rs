//! Tests TLS with clients, upstreams and replicas, using a real Redis as the peer.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use kv_testkit::content::{assert_same, content, fill};
use kv_testkit::{FREE, Process, free_port, until};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair};
use tempfile::TempDir;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion,
};

/// A CA and the certificate files that it has issued.
struct Authority {
    dir: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

fn params(name: &str, dns: &[&str]) -> CertificateParams {
    let dns: Vec<_> = dns.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(dns).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

impl Authority {
    fn new() -> Self {
        let (dir, key) = (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap());
        let mut params = params("authority", &[]);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        fs::write(dir.path().join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { dir, issuer: Issuer::new(params, key) }
    }

    fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Issues a certificate for `dns`, and returns the certificate and key paths.
    fn sign(&self, dns: &str) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let params = params(dns, &[dns]);
        let [certificate, secret] =
            ["crt", "key"].map(|end| self.file(&format!("{}.{end}", dns.escape_debug())));
        fs::write(&certificate, params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        fs::write(&secret, key.serialize_pem()).unwrap();
        (certificate, secret)
    }

    /// Arguments for serving TLS on this port. `tls-replication` makes a replica use TLS to its master as
    /// well.
    fn args(&self, port: &str, dns: &str) -> Vec<String> {
        let (certificate, key) = self.sign(dns);
        let ca = self.file("ca.crt");
        let args = [
            ["--tls-port", port],
            ["--tls-cert-file", &certificate],
            ["--tls-key-file", &key],
            ["--tls-ca-cert-file", &ca],
            ["--tls-replication", "yes"],
        ];
        args.concat().into_iter().map(str::to_owned).collect()
    }
}

type Start = fn(&[&str]) -> Process;

/// Starts a server and returns it with its TLS port.
fn start(kind: Start, authority: &Authority, dns: &str, more: &[&str]) -> (Process, u16) {
    let args = authority.args(FREE, dns);
    let args: Vec<&str> = args.iter().map(String::as_str).chain(more.iter().copied()).collect();
    let server = kind(&args);
    let port = server.arg("--tls-port").parse().unwrap();
    (server, port)
}

fn cli(port: u16, args: &[&str]) -> Output {
    Command::new("redis-cli").args(["--tls", "-p", &port.to_string()]).args(args).output().unwrap()
}

#[test]
fn stream_and_snapshot_pass_between_node_and_redis_both_ways() {
    let authority = Authority::new();
    for (master, replica) in
        [(Process::redis as Start, Process::node as Start), (Process::node, Process::redis)]
    {
        // As in Redis, the certificate's issuer is verified, but not its name.
        let (master, port) =
            start(master, &authority, "master.example", &["--repl-diskless-sync-delay", "0"]);
        fill(&mut master.connect(), "before");
        let of = ["--replicaof", "127.0.0.1", &port.to_string()];
        let (replica, _) = start(replica, &authority, "replica.example", &of);
        until("the copy is there", || replica.info("master_link_status") == "up");
        fill(&mut master.connect(), "after");
        let large = "x".repeat(10_000_000);
        let () = master.run(&["SET", "large", &large]).unwrap();
        let () = master.run(&["SET", "last", "1"]).unwrap();
        until("all came", || replica.run::<bool>(&["EXISTS", "last"]).unwrap());
        assert_same(&content(&replica), &content(&master), "over TLS");
    }
}

#[test]
fn clients_show_a_certificate_that_the_authority_signed() {
    let (authority, other) = (Authority::new(), Authority::new());
    let (node, port) = start(Process::node, &authority, "localhost", &[]);
    let ca = authority.file("ca.crt");
    let query = |(certificate, key): (String, String)| {
        cli(port, &["--cacert", &ca, "--cert", &certificate, "--key", &key, "PING"])
    };
    assert_eq!(query(authority.sign("client")).stdout, b"PONG\n");
    assert_ne!(query(other.sign("client")).stdout, b"PONG\n", "it is not trusted");
    assert_ne!(cli(port, &["--cacert", &ca, "PING"]).stdout, b"PONG\n", "it must show one");
    assert_eq!(node.run::<String>(&["PING"]).unwrap(), "PONG", "the port without TLS goes on");

    let (_node, port) = start(Process::node, &authority, "localhost", &["--tls-auth-clients", "no"]);
    assert_eq!(cli(port, &["--cacert", &ca, "PING"]).stdout, b"PONG\n");
}

#[test]
fn what_openssl_makes_serves_clients_and_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let script = r"
        key() { echo -newkey ec -pkeyopt ec_paramgen_curve:$2 -nodes -keyout $1.key -subj /CN=$1; }
        openssl req -x509 $(key root P-256) -out root.crt
        openssl req -x509 $(key middle P-521) -CA root.crt -CAkey root.key -sha512 -out middle.crt
        openssl req $(key own P-521) | openssl x509 -req -CA middle.crt -CAkey middle.key -out own.crt
        { printf '\357\273\277'; cat middle.crt; openssl x509 -in root.crt -trustout; } >ca.crt";
    let made = Command::new("sh").args(["-ec", script]).current_dir(&dir).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let [root, ca, own, key] =
        ["root.crt", "ca.crt", "own.crt", "own.key"].map(|name| dir.path().join(name).display().to_string());
    let files = ["--tls-cert-file", &own, "--tls-key-file", &key, "--tls-ca-cert-file", &ca];
    let master = Process::node(&[&files[..], &["--tls-port", FREE]].concat());
    let port = master.arg("--tls-port");
    for version in ["TLSv1.2", "TLSv1.3"] {
        let () = master.run(&["CONFIG", "SET", "tls-protocols", version]).unwrap();
        let said = cli(port.parse().unwrap(), &["--cacert", &root, "--cert", &own, "--key", &key, "PING"]);
        assert_eq!(said.stdout, b"PONG\n", "{version}: {said:?}");
    }
    let replica = Process::node(
        &[&files[..], &["--tls-replication", "yes", "--replicaof", "127.0.0.1", port]].concat(),
    );
    until("the copy is there", || replica.info("master_link_status") == "up");
}

#[test]
fn authorities_may_be_files_of_a_folder() {
    let (first, second, stranger) = (Authority::new(), Authority::new(), Authority::new());
    let folder = tempfile::tempdir().unwrap();
    for (authority, name) in [(&first, "first.pem"), (&second, "second.pem")] {
        fs::copy(authority.file("ca.crt"), folder.path().join(name)).unwrap();
    }
    let more = ["--tls-ca-cert-file", "", "--tls-ca-cert-dir", folder.path().to_str().unwrap()];
    let (_node, port) = start(Process::node, &first, "localhost", &more);
    let ca = first.file("ca.crt");
    let query = |(certificate, key): (String, String)| {
        cli(port, &["--cacert", &ca, "--cert", &certificate, "--key", &key, "PING"])
    };
    assert_eq!(query(first.sign("client")).stdout, b"PONG\n");
    assert_eq!(query(second.sign("client")).stdout, b"PONG\n");
    assert_ne!(query(stranger.sign("client")).stdout, b"PONG\n", "it is not trusted");
}

/// Uses self-signed certificates like those from `openssl req -x509`.
#[test]
fn one_certificate_may_serve_the_node_and_its_clients() {
    let dir = tempfile::tempdir().unwrap();
    let make = |name: &str| {
        let (key, mut params) = (KeyPair::generate().unwrap(), params(name, &["localhost"]));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let files =
            ["crt", "key"].map(|kind| dir.path().join(format!("{name}.{kind}")).display().to_string());
        fs::write(&files[0], params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(&files[1], key.serialize_pem()).unwrap();
        files
    };
    let ([own, key], [other, other_key]) = (make("own"), make("other"));
    let files = ["--tls-cert-file", &own, "--tls-key-file", &key, "--tls-ca-cert-file", &own];
    let node = Process::node(&[&["--tls-port", FREE], &files[..]].concat());
    let port = node.arg("--tls-port").parse().unwrap();
    let query = |certificate, key| {
        cli(port, &["--cacert", &own, "--cert", certificate, "--key", key, "PING"]).stdout == b"PONG\n"
    };
    assert!(query(&own, &key));
    assert!(!query(&other, &other_key), "it is not trusted");
}

#[test]
fn who_is_not_trusted_feeds_nobody_and_that_is_told() {
    let (authority, other) = (Authority::new(), Authority::new());
    let (_master, port) = start(Process::redis, &authority, "master.example", &[]);
    let of = ["--replicaof", "127.0.0.1", &port.to_string()];
    let (replica, _) = start(Process::node, &other, "replica.example", &of);
    until("it is told", || {
        replica.info("kv_link_error").contains("TLS with 127.0.0.1: invalid peer certificate")
    });
    assert_eq!(replica.info("master_link_status"), "down");
}

#[test]
fn a_renewed_certificate_is_taken_up() {
    let (authority, other) = (Authority::new(), Authority::new());
    let (_node, port) = start(Process::node, &authority, "localhost", &["--tls-auth-clients", "no"]);
    let of_other = other.file("ca.crt");
    assert_ne!(cli(port, &["--cacert", &of_other, "PING"]).stdout, b"PONG\n");
    let (certificate, key) = other.sign("localhost");
    let replace =
        |from: &str, name: &str| fs::rename(Path::new(from), PathBuf::from(authority.file(name))).unwrap();
    replace(&certificate, "localhost.crt");
    replace(&key, "localhost.key");
    until("the new one is shown", || cli(port, &["--cacert", &of_other, "PING"]).stdout == b"PONG\n");
}

#[test]
fn a_node_that_cannot_speak_tls_does_not_start() {
    let mut node = Process::node(&[]);
    node.stop();
    let args = ["--tls-port", &free_port().to_string(), "--tls-cert-file", "missing"];
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv-node"));
    let output = command.args(args).args(["--port", "0", "--dir"]).arg(node.dir.path()).output().unwrap();
    assert!(!output.status.success());
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(text.contains("tls-port: no certificates in missing"), "{text}");
}

type Secured = StreamOwned<ClientConnection, TcpStream>;

/// A client without a certificate. Its handshake runs with its first request.
fn secured(port: u16, authority: &Authority, version: &'static SupportedProtocolVersion) -> Secured {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        kv_tls::certificates(&fs::read_to_string(authority.file("ca.crt")).unwrap()).unwrap(),
    );
    let config = ClientConfig::builder_with_provider(kv_tls::provider().into())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    StreamOwned::new(ClientConnection::new(config.into(), "localhost".try_into().unwrap()).unwrap(), stream)
}

fn pings(client: &mut Secured) -> bool {
    let mut reply = [0; 7];
    client.write_all(b"PING\r\n").and_then(|()| client.read_exact(&mut reply)).is_ok()
        && reply == *b"+PONG\r\n"
}

#[test]
fn a_client_that_reads_late_gets_every_byte_and_a_clean_end() {
    let authority = Authority::new();
    for threads in ["1", "2"] {
        let (node, port) = start(
            Process::node,
            &authority,
            "localhost",
            &["--tls-auth-clients", "no", "--io-threads", threads],
        );
        let mut client = secured(port, &authority, &TLS13);
        // This request arrives together with the end of the handshake.
        client.conn.writer().write_all(b"PING\r\n").unwrap();
        client.read_exact(&mut [0; 7]).unwrap();
        let mut random = fastrand::Rng::with_seed(1);
        let value: String = (0..1_000_003).map(|_| random.alphanumeric()).collect();
        let bulk = format!("${}\r\n{value}\r\n", value.len());
        let requests = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{bulk}MGET{}\r\nQUIT\r\n", " k".repeat(20));
        client.write_all(requests.as_bytes()).unwrap();
        until("the reply is made", || node.info("keyspace_hits") == "20");
        let mut replies = String::new();
        client.read_to_string(&mut replies).unwrap();
        assert!(replies == format!("+OK\r\n*20\r\n{}+OK\r\n", bulk.repeat(20)), "{} bytes", replies.len());

        let mut torn = secured(port, &authority, &TLS13);
        assert!(pings(&mut torn));
        torn.sock.write_all(&[0x17, 3, 3, 1, 0, 0]).unwrap();
        torn.sock.shutdown(Shutdown::Write).unwrap();
        assert_eq!(torn.read(&mut [0]).unwrap(), 0, "a connection that ends within a record is closed");
    }
}

#[test]
fn an_abandoned_handshake_is_skipped() {
    let authority = Authority::new();
    let (_node, port) = start(Process::node, &authority, "localhost", &[]);
    assert!(!kv_testkit::tls::answers_abandoned_handshake(port));
}

#[test]
fn clients_with_unread_requests_can_kill_each_other() {
    let authority = Authority::new();
    let (node, port) = start(Process::node, &authority, "localhost", &["--tls-auth-clients", "no"]);
    let mut clients = [(); 4].map(|()| secured(port, &authority, &TLS13));
    assert!(clients.iter_mut().all(pings));
    // All requests arrive at once, and each client sends more than fits in one read.
    node.signal(rustix::process::Signal::STOP);
    let requests = format!("CLIENT KILL TYPE normal\r\nECHO {}\r\nQUIT\r\n", "x".repeat(40_000));
    clients.iter_mut().for_each(|client| client.write_all(requests.as_bytes()).unwrap());
    node.signal(rustix::process::Signal::CONT);
    let is_served = |client: &mut StreamOwned<_, _>| {
        let mut replies = Vec::new();
        let _ = client.read_to_end(&mut replies); // a killed client may see a reset
        replies.ends_with(b"x\r\n+OK\r\n")
    };
    assert_eq!(clients.iter_mut().map(is_served).filter(|served| *served).count(), 1);
    assert_eq!(node.info("connected_clients"), "1");
}

#[test]
fn tls_is_switched_on_and_changed_at_run_time_or_not_at_all() {
    let (authority, node, port) = (Authority::new(), Process::node(&[]), free_port());
    let set = |words: &[&str]| node.run::<()>(&[&["CONFIG", "SET"], words].concat());
    let ((certificate, key), (_, other)) = (authority.sign("localhost"), authority.sign("other"));
    let number = port.to_string();
    let with = |key| {
        set(&[
            "tls-port",
            &number,
            "tls-auth-clients",
            "no",
            "tls-cert-file",
            &certificate,
            "tls-key-file",
            key,
        ])
    };
    assert!(with(&other).unwrap_err().to_string().contains("Unable to update TLS configuration"));
    assert_eq!(node.run::<Vec<String>>(&["CONFIG", "GET", "tls-port"]).unwrap()[1], "0");
    with(&key).unwrap();
    let locked_out = set(&["tls-protocols", "TLSv1.2", "tls-ciphers", "ECDHE-RSA-AES256-GCM-SHA384"]);
    assert!(
        locked_out.unwrap_err().to_string().contains("not include a cipher for the certificate's ECDSA key")
    );
    set(&["tls-ciphers", "HIGH:!AES"]).unwrap();
    let mut old = secured(port, &authority, &TLS12);
    assert!(pings(&mut old));
    assert!(format!("{:?}", old.conn.negotiated_cipher_suite()).contains("CHACHA20"));
    set(&["tls-protocols", "TLSv1.3"]).unwrap();
    assert!(!pings(&mut secured(port, &authority, &TLS12)) && pings(&mut secured(port, &authority, &TLS13)));
    assert_ne!(node.info("tls_server_cert_serial"), "none");
    set(&["tls-port", "0"]).unwrap();
    assert!(node.run::<String>(&["INFO", "tls"]).unwrap().contains("tls_server_cert_serial:none"));
    assert!(pings(&mut old), "open connections stay");
}

#[test]
fn a_certificate_stands_for_the_user_with_its_whole_name() {
    let authority = Authority::new();
    let (node, port) = start(Process::node, &authority, "localhost", &["--tls-auth-clients-user", "CN"]);
    for (name, state) in [("app", "on"), ("former", "off")] {
        node.run::<()>(&["ACL", "SETUSER", name, state, "+@all"]).unwrap();
    }
    node.run::<()>(&["CONFIG", "SET", "kv-audit-log", "yes"]).unwrap();
    for (name, user) in [
        ("app", "app\n"),
        ("app2", "default\n"),
        ("app\0x", "default\n"),
        ("former", "default\n"),
        ("kv-operator", "default\n"),
    ] {
        let (ca, (certificate, key)) = (authority.file("ca.crt"), authority.sign(name));
        let output = cli(port, &["--cacert", &ca, "--cert", &certificate, "--key", &key, "ACL", "WHOAMI"]);
        assert_eq!(String::from_utf8_lossy(&output.stdout), user, "{name}");
    }
    kv_testkit::audit::expect(
        || node.log(),
        r"logging started
          admin success default config|set toplevel kv-audit-log
          auth success app certificate
          auth failure app2 certificate
          auth failure app\0x certificate
          auth failure former certificate
          auth failure kv-operator certificate",
    );
}

#[test]
fn nodes_without_an_operator_form_a_cluster_by_tls() {
    let authority = Authority::new();
    let more = ["--cluster-enabled", "yes", "--tls-cluster", "yes"];
    let [(first, _), (second, port)] =
        ["first", "second"].map(|name| start(Process::node, &authority, name, &more));
    second.run::<()>(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).unwrap();
    first.run::<()>(&["CLUSTER", "MEET", "127.0.0.1", &port.to_string()]).unwrap();
    until("clients are sent to the port for TLS", || {
        first
            .run::<()>(&["GET", "k"])
            .is_err_and(|error| error.to_string().contains(&format!("127.0.0.1:{port}")))
    });
}
