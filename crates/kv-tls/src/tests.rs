//! Generates files with OpenSSL and compares our verification results with OpenSSL's.

use std::process::Command;
use std::time::Duration;

use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::CertifiedKey;
use tempfile::TempDir;

use super::*;

/// `cert NAME ISSUER EXTENSIONS [OPTIONS]` creates NAME.key and NAME.crt. Without extensions, OpenSSL 3.0
/// creates an X.509 v1 certificate.
const SHELL: &str = r#"
    CA=basicConstraints=critical,CA:TRUE
    cert() {
        name=$1 by="-CA $2.crt -CAkey $2.key" extensions=${3:+-extfile extensions}
        [ $1 != $2 ] || by="-key $1.key"
        printf "$3\n" >extensions
        shift 3
        openssl req -newkey ec -pkeyopt ec_paramgen_curve:${CURVE:-P-256} -nodes -keyout $name.key -subj /CN=$name -out request
        openssl x509 -req -in request $by $extensions -out $name.crt "$@"
    }
"#;

struct Files(TempDir);

impl Files {
    fn new(script: &str) -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        assert!(files.run(script), "{script}");
        files
    }

    fn run(&self, script: &str) -> bool {
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", &format!("{SHELL}{script}")])
            .current_dir(&self.0)
            .output()
            .unwrap()
            .status
            .success()
    }

    fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.0.path().join(name)).unwrap()
    }

    fn certificates(&self, name: &str) -> Vec<CertificateDer<'static>> {
        read_certificates(&self.read(name)).unwrap()
    }

    fn pair(&self, certificate: &str, key: &str) -> Result<CertifiedKey, Unreadable> {
        certified(&read_certificates(&self.read(certificate))?, &read_key(&self.read(key), "")?, &[])
    }

    /// Verifies a client that presents own.crt and mid.crt against the trusted ca.crt.
    fn verdict(&self) -> Result<(), String> {
        let trusted =
            Authorities::read(&self.read("ca.crt"), Purpose::Clients).map_err(|why| why.to_string())?;
        let between = read_certificates(&self.read("mid.crt")).unwrap_or_default();
        trusted.verify(&self.certificates("own.crt")[0], &between, later()).map_err(|why| explain(&why))
    }
}

fn later() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + 60))
}

#[test]
fn a_client_with_a_certificate_that_rustls_lacks_is_trusted_as_by_openssl() {
    let trusted = [
        "cert own ca ''",
        "cert ca ca ''; cert own ca ''",
        "cert own own ''; cp own.crt ca.crt",
        "cert own ca $CA",
        "cert own ca certificatePolicies=critical,1.2.3",
        r#"cert mid ca "$CA\ncertificatePolicies=critical,1.2.3"; cert own mid ''"#,
        "cert own ca '' -sha512",
        "CURVE=P-384 cert ca ca $CA; cert own ca '' -sha512",
        "CURVE=P-521 cert ca ca $CA; cert own ca ''",
        "CURVE=P-521 cert ca ca $CA; cert own ca '' -sha384",
        "cert own ca ''; openssl x509 -in ca.crt -addtrust clientAuth -setalias ours -out ca.crt",
    ];
    let refused = [
        "cert own own ''",
        "cert own ca ''; cert ca ca $CA",
        "CURVE=P-521; cert ca ca $CA; cert own ca ''; cert ca ca $CA",
        "cert own ca '' -sha512; cert ca ca $CA",
        "cert own ca '' -days -1",
        "cert own own '' -days -1; cp own.crt ca.crt",
        "cert ca ca $CA -days -1; cert own ca ''",
        "cert ca ca basicConstraints=CA:FALSE; cert own ca ''",
        "cert mid ca ''; cert own mid ''",
        "cert ca ca $CA,pathlen:0; cert mid ca $CA; cert own mid ''",
        r#"cert mid ca "$CA\nkeyUsage=digitalSignature"; cert own mid ''"#,
        r#"cert own ca "$CA\nkeyUsage=keyCertSign""#,
        r#"cert own ca "$CA\nextendedKeyUsage=serverAuth""#,
        r#"cert own ca "$CA\n1.2.3=critical,ASN1:NULL""#,
        r#"cert ca ca "$CA\nextendedKeyUsage=serverAuth"; cert own ca ''"#,
        r#"cert ca ca "$CA\nnameConstraints=permitted;DNS:a.test"; cert b.test ca ''; cp b.test.crt own.crt"#,
        "cert own ca ''; openssl x509 -in ca.crt -addtrust serverAuth -out ca.crt",
        "cert mid ca $CA; cert own mid ''; openssl x509 -in mid.crt -addreject clientAuth >>ca.crt",
    ];
    for (script, expected) in
        trusted.map(|one| (one, true)).into_iter().chain(refused.map(|one| (one, false)))
    {
        let files = Files::new(&format!("cert ca ca $CA; cp ca.crt mid.crt; {script}"));
        let theirs = files.run("openssl verify -purpose sslclient -CAfile ca.crt -untrusted mid.crt own.crt");
        let ours = files.verdict();
        assert_eq!((ours.is_ok(), theirs), (expected, expected), "{script}: {ours:?}");
    }
}

#[test]
fn an_adapted_copy_opens_nothing_that_its_original_does_not() {
    let files = Files::new(
        r#"cert ca ca "$CA\nnameConstraints=permitted;DNS:a.test"; cert b.test ca ''; cert own ca $CA"#,
    );
    let trusted = Authorities::read(&files.read("ca.crt"), Purpose::Clients).unwrap();
    for name in ["b.test.crt", "own.crt"] {
        let original = files.certificates(name);
        let copy = adapted::Adapted::end_entity(&original[0]).der;
        assert_eq!(
            trusted.verify(&copy, &original, later()).is_ok(),
            trusted.verify(&original[0], &[], later()).is_ok()
        );
    }
}

#[test]
fn the_common_name_counts_only_where_there_are_no_other_names() {
    let files =
        Files::new("cert ca ca $CA; cert old.test ca ''; cert new.test ca subjectAltName=DNS:other.test");
    let servers = Servers::by_name(Authorities::read(&files.read("ca.crt"), Purpose::Servers).unwrap());
    let trusts = |file, name: &'static str| {
        servers
            .verify_server_cert(&files.certificates(file)[0], &[], &name.try_into().unwrap(), &[], later())
            .is_ok()
    };
    assert!(trusts("old.test.crt", "old.test") && trusts("new.test.crt", "other.test"));
    assert!(!trusts("old.test.crt", "other.test") && !trusts("new.test.crt", "new.test"));
}

#[test]
fn a_chain_is_the_same_however_its_files_were_joined() {
    let files = Files::new("cert ca ca $CA; cert high ca $CA; cert mid high $CA; cert own mid ''");
    let [ca, high, mid, own, key] =
        ["ca.crt", "high.crt", "mid.crt", "own.crt", "own.key"].map(|name| text(&files.read(name)).unwrap());
    let expected = certificates(&format!("{own}{mid}{high}")).unwrap();
    let wide =
        |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    let known = certificates(&format!("{ca}{high}{mid}")).unwrap();
    for (file, authorities) in [
        ([own.trim(), mid.trim(), high.trim()].concat().into_bytes(), &[][..]),
        (format!("\u{feff}{high}\u{feff}{key}{own}text\n{mid}{mid}").replace('\n', "\r\n").into_bytes(), &[]),
        (format!("{mid}{own}{high}").replace('\n', "\n  ").into_bytes(), &[]),
        ([wide(&own), mid.clone().into_bytes(), wide(&high)].concat(), &[]),
        (format!("{own}# {}", ca.replace('\n', "\n# ")).into_bytes(), &known),
    ] {
        let found =
            certified(&read_certificates(&file).unwrap(), &read_key(&wide(&key), "").unwrap(), authorities);
        assert_eq!(found.unwrap().cert, expected, "{}", String::from_utf8_lossy(&file));
    }
    for damaged in [&mid[1..], &mid[..mid.len() - 10], &mid.replacen("MII", "M", 1), &mid.replace('\n', " ")]
    {
        assert_eq!(
            read_certificates(format!("{own}{damaged}").as_bytes()),
            Err(Unreadable::Damaged),
            "{damaged}"
        );
    }
}

#[test]
fn an_own_certificate_that_no_handshake_could_use_is_refused() {
    let files = Files::new("cert own own 1.2.3=critical,ASN1:NULL");
    assert!(matches!(files.pair("own.crt", "own.key"), Err(Unreadable::Extension)));
}

#[test]
fn keys_are_read_in_each_form() {
    let files = Files::new(
        "CURVE=P-521 cert own own ''; openssl ec -in own.key -out sec1.key
         openssl pkcs8 -topk8 -v2 des3 -in own.key -passout pass:open -out locked.key",
    );
    assert!(files.pair("own.crt", "own.key").is_ok() && files.pair("own.crt", "sec1.key").is_ok());
    assert_eq!(read_key(&files.read("locked.key"), "open"), read_key(&files.read("own.key"), ""));
}

#[test]
fn the_command_in_a_message_makes_the_file_usable() {
    let files = Files::new("cert ca ca $CA; cert own ca ''; cp ca.crt mid.crt");
    let command = |message: &str, start: &str| {
        let command =
            message.split('`').find(|part| part.starts_with(start)).unwrap().replace("FILE", "given");
        // Supply the passphrase that a user would type.
        let typed =
            if ["openssl pkey", "openssl pkcs12"].contains(&start) { "-passin pass:open" } else { "" };
        assert!(files.run(&format!("{command} {typed}")), "{command}");
    };
    for (make, start, [certificate, key]) in [
        ("x509 -in own.crt -outform der", "openssl x509", ["tls.crt", "own.key"]),
        ("crl2pkcs7 -nocrl -certfile own.crt", "openssl pkcs7", ["tls.crt", "own.key"]),
        (
            "pkcs12 -export -in own.crt -inkey own.key -passout pass:open",
            "openssl pkcs12",
            ["tls.pem", "tls.pem"],
        ),
        ("pkey -in own.key -outform der", "openssl pkey", ["own.crt", "tls.key"]),
        ("pkey -in own.key -aes256 -passout pass:open", "openssl pkey", ["own.crt", "tls.key"]),
        ("ec -in own.key -aes256 -passout pass:open", "openssl pkey", ["own.crt", "tls.key"]),
        ("ec -in own.key -param_enc explicit", "openssl ec", ["own.crt", "tls.key"]),
    ] {
        assert!(files.run(&format!("rm -f tls.*; openssl {make} -out given")), "{make}");
        let given = |name: &'static str| if name.starts_with("tls") { "given" } else { name };
        command(&files.pair(given(certificate), given(key)).unwrap_err().to_string(), start);
        assert!(files.pair(certificate, key).is_ok(), "{make}");
    }

    assert!(files.run("openssl genpkey -algorithm RSA-PSS -pkeyopt rsa_keygen_bits:1024 -out given"));
    assert_eq!(files.pair("own.crt", "given").unwrap_err(), Unreadable::RsaPss);
    command(&Unreadable::RsaPss.to_string(), "openssl genpkey");
    assert_eq!(files.pair("own.crt", "tls.key").unwrap_err(), Unreadable::Mismatch);

    assert!(files.run("openssl x509 -in ca.crt -addreject clientAuth -out given; cp given ca.crt"));
    command(&files.verdict().unwrap_err(), "openssl x509");
    assert!(files.run("cert own ca '' -sha1; cp own.crt given; cp own.key tls.key"));
    command(&files.verdict().unwrap_err(), "openssl x509");
    assert!(files.run("cp tls.crt own.crt"));
    assert_eq!(files.verdict(), Ok(()));
}
