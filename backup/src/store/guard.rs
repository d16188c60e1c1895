//! If a store has a custom endpoint, restricts requests to that host and the workload identity service.

use std::sync::Arc;

use url::Url;

use crate::error::{Error, Result};

/// The allowed hosts. `None` for a cloud provider's default endpoint, where the library chooses the hosts.
#[derive(Clone, Debug)]
pub(super) struct Guard(Option<Arc<[String]>>);

impl Guard {
    pub(super) fn new(endpoint: Option<&str>, others: &[&str]) -> Result<Self> {
        let Some(endpoint) = endpoint else { return Ok(Self(None)) };
        let host = |url: &&str| {
            let parsed = Url::parse(url).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
            let host = parsed.and_then(|url| url.host_str().map(str::to_owned));
            host.ok_or_else(|| Error::Settings(format!("{url} is not a valid https:// or http:// URL")))
        };
        Ok(Self(Some([endpoint].iter().chain(others).map(host).collect::<Result<_>>()?)))
    }

    pub(super) fn admits(&self, host: &str) -> bool {
        self.0.as_ref().is_none_or(|hosts| hosts.iter().any(|known| known.eq_ignore_ascii_case(host)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_hosts_are_admitted() {
        let guard = Guard::new(Some("http://127.0.0.1:8333"), &["https://identity.example/token"]).unwrap();
        assert!(guard.admits("127.0.0.1") && guard.admits("identity.example"));
        assert!(!guard.admits("other.example"));
        assert!(Guard::new(Some("127.0.0.1:8333"), &[]).is_err());
    }
}
