//! Access control for the dashboard. The token keeps out other users on this host. The origin check keeps out
//! other web pages, and the host name check prevents DNS rebinding to 127.0.0.1.

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use hyper::HeaderMap;
use kv_engine::random::random_hex;
use sha2::{Digest, Sha256};

use crate::note;

/// Lifetime of the ticket, which allows time for the browser to start.
const TICKET_AGE: Duration = Duration::from_mins(1);

/// The access tokens of a dashboard instance.
pub(super) struct Guard {
    token: String,
    /// Single-use ticket that is exchanged for the token. The browser is launched with the ticket because
    /// process arguments are visible to all users.
    ticket: String,
    ticket_uses: Cell<u8>,
    started: Instant,
    /// URL fragment that selects the initial view.
    fragment: String,
}

/// Compares two strings without leaking the secret through timing.
fn is_same(secret: &str, given: Option<&str>) -> bool {
    given.is_some_and(|given| Sha256::digest(secret) == Sha256::digest(given))
}

impl Guard {
    pub fn new(fragment: String) -> io::Result<Self> {
        Ok(Self {
            token: random_hex()?,
            ticket: random_hex()?,
            ticket_uses: Cell::new(0),
            started: Instant::now(),
            fragment,
        })
    }

    /// The path of the page, with the token.
    pub fn page(&self) -> String {
        format!("/?token={}{}", self.token, self.fragment)
    }

    /// Returns the single-use path that redirects to the page.
    pub fn entrance(&self) -> String {
        format!("/open?ticket={}", self.ticket)
    }

    pub fn is_token(&self, given: Option<&str>) -> bool {
        is_same(&self.token, given) && self.ticket_uses.get() < 2
    }

    /// Returns true on the first use of a valid ticket. A second use revokes the token, because the first may
    /// have been by another user.
    pub fn takes_ticket(&self, given: Option<&str>) -> bool {
        if !is_same(&self.ticket, given) || self.started.elapsed() > TICKET_AGE {
            return false;
        }
        let before = self.ticket_uses.replace(self.ticket_uses.get().saturating_add(1));
        if before == 1 {
            note(
                "Warning: the browser's URL was opened twice, possibly by another user, so the token has \
                 been revoked; restart with --no-browser",
            );
        }
        before == 0
    }
}

/// Returns the reason for rejecting a request that does not come from the dashboard page. Any port is
/// accepted, so that SSH tunnels work.
pub(super) fn foreign(headers: &HeaderMap) -> Option<&'static str> {
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = header("host").unwrap_or_default();
    let name =
        host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    if !["127.0.0.1", "localhost"].contains(&name) {
        return Some("the dashboard only accepts the host names 127.0.0.1 and localhost");
    }
    let is_other_origin = header("origin").is_some_and(|origin| origin.strip_prefix("http://") != Some(host));
    let is_other_site = header("sec-fetch-site").is_some_and(|site| !["same-origin", "none"].contains(&site));
    (is_other_origin || is_other_site)
        .then_some("the request came from another origin; paste the URL into the address bar")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_of_the_page_itself_pass() {
        let cases: [(&[(&'static str, &str)], bool); 8] = [
            (&[("host", "127.0.0.1:80"), ("sec-fetch-site", "none")], true),
            (&[("host", "localhost:9"), ("origin", "http://localhost:9")], true),
            (&[], false),
            (&[("host", "shop.example:80")], false),
            (&[("host", "localhost.example")], false),
            (&[("host", "127.0.0.1:80"), ("origin", "http://127.0.0.1:81")], false),
            (&[("host", "127.0.0.1:80"), ("origin", "null")], false),
            (&[("host", "127.0.0.1:80"), ("sec-fetch-site", "same-site")], false),
        ];
        for (given, passes) in cases {
            let mut headers = HeaderMap::new();
            given.iter().for_each(|(name, value)| _ = headers.insert(*name, value.parse().unwrap()));
            assert_eq!(foreign(&headers).is_none(), passes, "{given:?}");
        }
    }

    #[test]
    fn the_ticket_works_once_and_is_no_token() {
        let guard = Guard::new(String::new()).unwrap();
        assert!(
            !guard.is_token(None)
                && !guard.is_token(Some(&guard.ticket))
                && guard.is_token(Some(&guard.token))
        );
        assert!(!guard.takes_ticket(Some("")));
        assert!(guard.takes_ticket(Some(&guard.ticket)) && !guard.takes_ticket(Some(&guard.ticket)));
        assert!(!guard.is_token(Some(&guard.token)));
    }
}
