//! Evaluates an OpenSSL cipher list (`tls-ciphers`) for the six TLS 1.2 ciphers that the node supports.

use tokio_rustls::rustls::CipherSuite as Suite;

/// Keywords that select all six ciphers.
const COMMON: &str = "ALL DEFAULT HIGH TLSv1.2 ECDH ECDHE EECDH kECDHE kEECDH";

/// Each cipher with its name and the other keywords that select it.
#[rustfmt::skip]
const CIPHERS: [(Suite, &str); 6] = [
    (Suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, "ECDHE-ECDSA-AES256-GCM-SHA384 ECDSA aECDSA AES AES256 AESGCM FIPS"),
    (Suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, "ECDHE-RSA-AES256-GCM-SHA384 aRSA AES AES256 AESGCM FIPS"),
    (Suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, "ECDHE-ECDSA-CHACHA20-POLY1305 ECDSA aECDSA CHACHA20"),
    (Suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, "ECDHE-RSA-CHACHA20-POLY1305 aRSA CHACHA20"),
    (Suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, "ECDHE-ECDSA-AES128-GCM-SHA256 ECDSA aECDSA AES AES128 AESGCM FIPS"),
    (Suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, "ECDHE-RSA-AES128-GCM-SHA256 aRSA AES AES128 AESGCM FIPS"),
];

/// The ciphers that a list selects, in order. As in OpenSSL, an unknown keyword selects nothing.
pub(super) fn selected(list: &str) -> Vec<Suite> {
    let (mut chosen, mut banned) = (Vec::new(), Vec::new());
    for item in list.split([':', ',', ' ', '@']) {
        let words = item.trim_start_matches(['!', '-', '+']);
        let fits = |own: &str| {
            words.split('+').all(|word| own.split(' ').chain(COMMON.split(' ')).any(|has| has == word))
        };
        let named: Vec<_> = CIPHERS.iter().filter(|(_, own)| fits(own)).map(|(suite, _)| *suite).collect();
        match item.chars().next() {
            Some('!') => banned.extend(named),
            Some('-') => chosen.retain(|suite| !named.contains(suite)),
            Some('+') => chosen.sort_by_key(|suite| named.contains(suite)),
            _ => chosen.extend(named.into_iter().filter(|suite| !chosen.contains(suite)).collect::<Vec<_>>()),
        }
    }
    chosen.retain(|suite| !banned.contains(suite));
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_add_remove_ban_and_reorder() {
        for (list, expected) in [
            ("DEFAULT:!MEDIUM", &[0, 1, 2, 3, 4, 5][..]),
            ("HIGH:!aNULL:!RSA:!AES128@STRENGTH", &[0, 1, 2, 3]),
            ("ECDHE-RSA-AES128-GCM-SHA256:EECDH+aRSA+AESGCM", &[5, 1]),
            ("!CHACHA20:aECDSA:+AES256", &[4, 0]),
            ("aRSA:-AES:aRSA+AES128", &[3, 5]),
            ("AES256-SHA256", &[]),
            ("", &[]),
        ] {
            assert_eq!(
                selected(list),
                expected.iter().map(|&index| CIPHERS[index].0).collect::<Vec<_>>(),
                "{list}"
            );
        }
    }
}
