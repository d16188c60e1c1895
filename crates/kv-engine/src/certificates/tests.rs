use kv_tls::{Certificate, Mode};

use super::*;
use crate::provider::SecretValues;

const NOW: i64 = 1_800_000_000;
const DAY: i64 = 24 * 3600;

fn order() -> Order {
    let names = ["*.shop-nodes.market.svc".to_owned(), "192.0.2.1".to_owned()].into();
    Order { cluster: "shop".into(), names, lifetime: 90 * DAY, renew_certificate: None, renew_ca: None }
}

fn new_ca() -> OwnCa {
    OwnCa::renewed(None, order(), NOW).unwrap()
}

fn goal(issued: &Issued) -> Goal {
    Goal { mode: Some(Mode::Require), issued: issued.clone(), clients: None, grace: 3600 }
}

/// The state of a new cluster that requires TLS.
pub(crate) fn new_state() -> State {
    State::first(goal(&new_ca().issued), true)
}

/// The key type is the default of rcgen, which an update could change.
#[test]
fn certificates_have_the_documented_key_type() {
    let key = rcgen::KeyPair::from_pem(&new_ca().issued.key).unwrap();
    assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P384_SHA384);
}

#[test]
fn a_certificate_is_renewed_after_two_thirds_and_for_new_names() {
    let first = new_ca();
    let at = |order, now| OwnCa::renewed(Some(&first), order, now).unwrap().issued;
    assert_eq!(at(order(), NOW + 59 * DAY), first.issued);
    let later = at(order(), NOW + 60 * DAY);
    assert!(later.key != first.issued.key && later.is_trusted_by(&first.issued.authorities, NOW + 149 * DAY));
    let named = at(Order { names: ["kv.example".to_owned()].into(), ..order() }, NOW);
    assert_eq!(
        Certificate::all_of_pem(named.certificate.as_bytes()).unwrap()[0].dns_names,
        ["kv.example", "localhost"]
    );
}

#[test]
fn clients_of_the_old_ca_and_of_the_new_one_trust_the_same_certificate() {
    let first = new_ca();
    let requested = Order { renew_ca: Some("1".into()), ..order() };
    for (order, now) in [(requested, NOW), (order(), NOW + 2434 * DAY)] {
        let second = OwnCa::renewed(Some(&first), order, now).unwrap();
        assert_ne!(second.issued.authorities, first.issued.authorities);
        assert!(second.issued.is_trusted_by(&first.issued.authorities, now));
        assert!(second.issued.is_trusted_by(&second.issued.authorities, now));
        assert!(!second.issued.is_trusted_by(&new_ca().issued.authorities, now));
        let without_annotation = OwnCa::renewed(Some(&second), self::order(), now).unwrap();
        assert_eq!(without_annotation.issued, second.issued);
    }
}

#[test]
fn a_certificate_of_another_ca_waits_until_clients_can_know_it() {
    let (old, new) = (new_ca().issued, new_ca().issued);
    let first = State::first(goal(&old), true);
    let announced = first.step(goal(&new), Uptake::All, NOW);
    assert!(
        old.is_trusted_by(&announced.authorities(), NOW) && new.is_trusted_by(&announced.authorities(), NOW)
    );
    assert!(announced.step(goal(&new), Uptake::All, NOW + 3599) == announced);
    assert_eq!(announced.step(Goal { grace: 0, ..goal(&new) }, Uptake::All, NOW + 1).current, new);
    let served = announced.step(goal(&new), Uptake::Answering, NOW + 3600);
    assert_eq!(served.current, new);
    assert!(
        served.step(goal(&new), Uptake::Answering, NOW + 3600) == served,
        "a silent node may serve the old one"
    );
    assert_eq!(served.step(goal(&new), Uptake::Running, NOW + 3600).authorities(), new.authorities);
    let late = first.step(goal(&new), Uptake::All, old.ends - 600);
    assert!(late.next_from().unwrap() < old.ends);
}

/// Whether two nodes with the given TLS states can connect.
fn reaches(from: &State, to: &State) -> bool {
    let pins = |one: &State, other: &State| {
        one.current == other.current || one.bundle().peers.contains(&other.current.certificate)
    };
    match from.mode >= Some(Mode::Prefer) {
        true => to.mode.is_some() && pins(from, to) && pins(to, from),
        false => to.mode != Some(Mode::Require),
    }
}

#[test]
fn nodes_reach_each_other_however_goals_change_and_whenever_they_read_the_file() {
    let issued = [new_ca().issued, new_ca().issued, new_ca().issued]
        .map(|one| Issued { authorities: String::new(), ..one });
    let modes = [None, Some(Mode::Prefer), Some(Mode::Require)];
    for seed in 0..100 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut wanted = goal(&issued[0]);
        let mut state = State::first(wanted.clone(), true);
        let mut nodes = [state.clone(), state.clone(), state.clone()];
        for turn in 0..300 {
            match random.u8(..12) {
                0 if turn < 150 => wanted.mode = modes[random.usize(..3)],
                1 if turn < 150 => wanted.issued = issued[random.usize(..3)].clone(),
                _ => nodes[random.usize(..3)] = state.clone(),
            }
            let has = |node: &State| node.mode.is_some() && node.bundle() == state.bundle();
            let uptake =
                match (nodes.iter().all(has), nodes.iter().all(|node| has(node) || node.mode.is_none())) {
                    (true, _) => Uptake::All,
                    (false, true) => Uptake::Running,
                    (false, false) => Uptake::Partial,
                };
            state = state.step(wanted.clone(), uptake, NOW);
            for from in nodes.iter().chain([&state]) {
                assert!(nodes.iter().all(|to| reaches(from, to)), "seed {seed}, turn {turn}");
            }
        }
        assert_eq!(
            (state.mode, &state.current, state.is_renewing()),
            (wanted.mode, &wanted.issued, false),
            "seed {seed}"
        );
    }
}

#[test]
fn a_bad_secret_is_refused_with_its_key_and_without_its_values() {
    let (good, other) = (new_ca().issued, new_ca().issued);
    let with = |key: &str, value: &str| -> SecretValues {
        let all = [
            ("tls.crt", good.certificate.as_str()),
            ("tls.key", &good.key),
            (CA, &good.authorities),
            (key, value),
        ];
        all.map(|(key, value)| (key.to_owned(), value.into())).into()
    };
    let windows = format!("\u{feff}{}{}", good.authorities, other.key).replace('\n', "\r\n");
    assert_eq!(Issued::of_secret(&with(CA, &windows), NOW).as_ref(), Ok(&good));
    assert_eq!(Issued::of_secret(&with(CA, ""), NOW).unwrap().authorities, "");
    for (secret, now, expected) in [
        (with("tls.key", ""), NOW, "has no key tls.key"),
        (with("tls.key", &other.key), NOW, "tls.key: the private key does not match the certificate"),
        (with("tls.key", &good.key.replace('\n', "")), NOW, "tls.key: no unencrypted private key"),
        (with("tls.crt", &good.key), NOW, "tls.crt: no certificate"),
        (with("tls.crt", &good.certificate.repeat(200)), NOW, "bytes in tls.crt"),
        (with(CA, "text"), NOW, "ca.crt: no certificate"),
        (with(CA, &other.authorities), NOW, "not a server certificate issued by the CA"),
        (with("", ""), NOW + 91 * DAY, "expired at 2027-04-15T08:00:00Z"),
        (with("", ""), NOW - DAY, "not valid before"),
    ] {
        let error = Issued::of_secret(&secret, now).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("MI"), "{error}");
    }
}

#[test]
fn nodes_get_the_whole_chain_in_order_however_the_secret_has_it() {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    let ca = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let [root_key, middle_key, key] = [(); 3].map(|()| KeyPair::generate().unwrap());
    let root = CertifiedIssuer::self_signed(ca("root"), root_key).unwrap();
    let middle = CertifiedIssuer::signed_by(ca("middle"), middle_key, &root).unwrap();
    let own = CertificateParams::default().signed_by(&key, &middle).unwrap().pem();
    let (root, middle, key) = (root.pem(), middle.pem(), key.serialize_pem());
    for (certificate, authorities) in [
        (format!("{}{middle}", own.trim_end()), root.clone()),
        (format!("{middle}\u{feff}{own}"), root.clone()),
        (own.clone(), format!("{root}{middle}")),
    ] {
        let wide = |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let secret =
            [("tls.crt", certificate.into_bytes()), ("tls.key", wide(&key)), (CA, wide(&authorities))];
        let issued =
            Issued::of_secret(&secret.map(|(name, value)| (name.to_owned(), value)).into(), NOW).unwrap();
        assert_eq!((issued.certificate, &issued.key), (format!("{own}{middle}"), &key));
    }
}

#[test]
fn nodes_do_not_get_the_key_of_the_ca() {
    let own = new_ca();
    let mut state = State::first(goal(&own.issued), true);
    state.own = Some(own);
    let secret = state.to_secret();
    assert!(State::of_secret(Some(&secret)).unwrap() == Some(state));
    assert_eq!(String::from_utf8_lossy(&secret[BUNDLE]).matches("BEGIN PRIVATE KEY").count(), 1);
}

#[test]
fn a_successor_keeps_the_known_ca_and_needs_a_name_of_the_cluster() {
    let (first, names) = (new_ca(), order().names);
    let bare = Issued { authorities: String::new(), ..first.issued.clone() };
    assert_eq!(bare.succeeding(&first.issued, &names, NOW).as_ref(), Ok(&first.issued));
    let other = Order { names: ["other.example".to_owned()].into(), ..order() };
    let other = OwnCa::renewed(Some(&first), other, NOW).unwrap().issued;
    assert_eq!(other.clone().succeeding(&first.issued, &names, NOW), Err(BadSecret::OtherNames));
    assert!(other.clone().succeeding(&other, &names, NOW).is_ok(), "clients that check no names go on");
}

#[test]
fn a_ca_with_p521_is_taken_and_a_signature_that_cannot_be_checked_is_named() {
    for (curve, hash, reported) in
        [("P-521", "sha512", None), ("P-256", "sha512", None), ("P-256", "sha1", Some("SHA-1"))]
    {
        let folder = tempfile::tempdir().unwrap();
        let script = format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:{curve} -nodes -keyout ca.key -subj /CN=ca -out ca.crt
             openssl req -newkey rsa:2048 -nodes -keyout tls.key -subj /CN=shop -addext subjectAltName=DNS:shop |
             openssl x509 -req -copy_extensions copy -CA ca.crt -CAkey ca.key -{hash} -out tls.crt"
        );
        let made =
            std::process::Command::new("sh").args(["-ec", &script]).current_dir(&folder).output().unwrap();
        assert!(made.status.success(), "{made:?}");
        let read = |key: &str| (key.to_owned(), std::fs::read(folder.path().join(key)).unwrap());
        let now = jiff::Timestamp::now().as_second() + DAY;
        match (Issued::of_secret(&[CA, "tls.crt", "tls.key"].map(read).into(), now), reported) {
            (Ok(_), None) => {}
            (Err(error), Some(reported)) if error.to_string().contains(reported) => {}
            (outcome, _) => panic!("{curve} {hash}: {outcome:?}"),
        }
    }
}
