//! Pure functions that compute the Secret `NAME-connection`, which has everything an application needs to
//! connect, and the Secrets of KvUsers. The keys follow the Service Binding specification.
//!
//! Applications may read the Secret at any time, so a new password, address or scheme is only published once
//! it works.

use kv_engine::certificates::{CA, State};
use kv_engine::password_hash;
use kv_engine::provider::{ClientRoute, SecretValues};
use kv_protocol::users::DEFAULT;
use kv_tls::Mode;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use super::build::DesiredCluster;
use super::names;
use super::secrets::PASSWORD_KEY;

const HOST_KEY: &str = "host";
const URI_KEY: &str = "uri";

/// All but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The inputs for the Secret.
pub(super) struct Connection<'a> {
    pub cluster: &'a DesiredCluster,
    /// The Secret's previous data.
    pub before: Option<&'a SecretValues>,
    /// The `default` user's password, as stored in its own Secret.
    pub password: Option<Vec<u8>>,
    /// The hash of the password that the nodes are known to accept.
    pub accepted: Option<&'a str>,
    pub tls: Option<&'a State>,
    pub has_ready_proxy: bool,
}

impl Connection<'_> {
    /// The values of the Secret; `None` while there is no password.
    pub fn values(&self) -> Option<SecretValues> {
        let password = if self.is_default_off() { None } else { Some(self.password()?) };
        let tls = self.tls.filter(|state| state.mode.is_some());
        // In `Accept` mode, some nodes or proxies may still be running without TLS.
        let uses_tls = tls.is_some_and(|state| state.mode > Some(Mode::Accept));
        let authorities = tls.map(State::authorities).filter(|text| !text.is_empty()).map(String::into_bytes);
        Some(entries(
            &self.host(),
            uses_tls,
            authorities,
            password.as_deref().map(|password| (DEFAULT, password)),
        ))
    }

    fn is_default_off(&self) -> bool {
        let default = self.cluster.spec.users.iter().filter(|user| user.name == DEFAULT);
        let mut rules = default.flat_map(|user| user.rules.split_whitespace()).map(str::to_ascii_lowercase);
        rules.rfind(|rule| ["on", "off", "reset"].contains(&rule.as_str())).is_some_and(|last| last != "on")
    }

    fn password(&self) -> Option<Vec<u8>> {
        let newest = self.password.as_ref().filter(|password| !password.is_empty());
        let accepted = newest.filter(|password| Some(password_hash(password).as_str()) == self.accepted);
        accepted.or_else(|| self.before?.get(PASSWORD_KEY)).or(newest).cloned()
    }

    /// Returns the Service for non-cluster-aware clients if there is one, otherwise the Service for all
    /// nodes.
    fn host(&self) -> String {
        let DesiredCluster { name, namespace, spec, .. } = self.cluster;
        // Without proxies, a Service that selects them has no endpoints.
        let is_unserved = self.cluster.route == ClientRoute::Proxies && spec.forbids_proxies();
        let has_master = if is_unserved { Some(false) } else { self.cluster.has_standalone_services() };
        let [proxy, master, all] = [names::proxy(name), names::master(name), name.clone()]
            .map(|service| format!("{service}.{namespace}.svc"));
        let had = |host: &str| {
            self.before.and_then(|before| before.get(HOST_KEY)).is_some_and(|had| had == host.as_bytes())
        };
        // The certificate that covers the proxy Service may not have been rolled out yet.
        let proxies_serve = self.has_ready_proxy && !self.tls.is_some_and(State::is_renewing);
        let has_proxies = spec.proxy.as_ref().is_some_and(|proxy| proxy.replicas > 0);
        if has_proxies && (proxies_serve || self.before.is_none() || had(&proxy)) {
            proxy
        } else if has_master.unwrap_or_else(|| had(&master) || (spec.shards == 1 && !had(&all))) {
            master
        } else {
            all
        }
    }
}

/// The values for a KvUser's Secret: the address and CA from the values of the `cluster`, with the user's own credentials.
pub(super) fn for_user(cluster: &SecretValues, username: &str, password: &[u8]) -> SecretValues {
    let host = cluster.get(HOST_KEY).map(|host| String::from_utf8_lossy(host)).unwrap_or_default();
    let uses_tls = cluster.get(URI_KEY).is_some_and(|uri| uri.starts_with(b"rediss:"));
    entries(&host, uses_tls, cluster.get(CA).cloned(), Some((username, password)))
}

fn entries(
    host: &str,
    uses_tls: bool,
    authorities: Option<Vec<u8>>,
    login: Option<(&str, &[u8])>,
) -> SecretValues {
    let mut values = SecretValues::new();
    let mut userinfo = String::new();
    if let Some((username, password)) = login {
        userinfo = format!(
            "{}:{}@",
            percent_encode(username.as_bytes(), ENCODED),
            percent_encode(password, ENCODED)
        );
        values.extend([("username".to_owned(), username.into()), (PASSWORD_KEY.to_owned(), password.into())]);
    }
    if let Some(authorities) = authorities {
        values.extend([CA, "certificates"].map(|key| (key.to_owned(), authorities.clone())));
    }
    let (scheme, port) = (if uses_tls { "rediss" } else { "redis" }, names::CLIENT_PORT.to_string());
    let uri = format!("{scheme}://{userinfo}{host}:{port}");
    let texts =
        [("type", "redis"), ("provider", "kvcluster"), (URI_KEY, &uri), (HOST_KEY, host), ("port", &port)];
    values.extend(texts.map(|(key, text)| (key.to_owned(), text.into())));
    values
}

#[cfg(test)]
mod tests {
    use kv_api::testing;
    use kv_engine::certificates::{Goal, Order, OwnCa};

    use super::*;
    use crate::tests::shop;

    fn cluster(spec: &str, is_whole: Option<bool>) -> DesiredCluster {
        DesiredCluster { is_whole, ..shop(testing::with_spec(spec)) }
    }

    fn first(cluster: &DesiredCluster) -> Connection<'_> {
        let password = Some(b"old".to_vec());
        Connection { cluster, before: None, password, accepted: None, tls: None, has_ready_proxy: false }
    }

    fn text(connection: &Connection<'_>, key: &str) -> Option<String> {
        connection.values()?.remove(key).map(|value| String::from_utf8(value).unwrap())
    }

    #[test]
    fn a_client_library_reads_any_password_from_the_uri() {
        let (cluster, password) = (cluster("{shards: 1}", Some(true)), "p@ss:/?#%41+ é~");
        let connection = Connection { password: Some(password.into()), ..first(&cluster) };
        let uri = text(&connection, "uri").unwrap();
        assert_eq!(uri, "redis://default:p%40ss%3A%2F%3F%23%2541%2B%20%C3%A9~@shop-master.market.svc:6379");
        let client = redis::Client::open(uri).unwrap();
        assert_eq!(client.get_connection_info().redis_settings().password(), Some(password));
        let keys: Vec<_> = connection.values().unwrap().into_keys().collect();
        assert_eq!(keys, ["host", "password", "port", "provider", "type", "uri", "username"]);
    }

    #[test]
    fn a_user_gets_the_address_and_ca_but_not_the_password_of_the_cluster() {
        let cluster = entries("shop.market.svc", true, Some(b"PEM".to_vec()), Some((DEFAULT, b"hunter2")));
        let values = for_user(&cluster, "web:a", b"own");
        assert_eq!(values["uri"], b"rediss://web%3Aa:own@shop.market.svc:6379");
        assert_eq!([&values[CA], &values["certificates"]], [b"PEM"; 2]);
        assert!(values.values().all(|value| !String::from_utf8_lossy(value).contains("hunter2")));
    }

    #[test]
    fn the_host_is_a_service_that_serves() {
        let proxied = "{shards: 1, proxy: {}}";
        let cases = [
            ("{shards: 3}", Some(false), None, false, "shop"),
            ("{shards: 3, proxy: {}}", Some(false), None, false, "shop-proxy"),
            ("{shards: 3, proxy: {replicas: 0}}", Some(false), None, false, "shop"),
            (proxied, Some(true), Some("shop-master"), false, "shop-master"),
            (proxied, Some(true), Some("shop-master"), true, "shop-proxy"),
            (proxied, Some(true), Some("shop-proxy"), false, "shop-proxy"),
            ("{shards: 1}", Some(true), Some("shop-proxy"), true, "shop-master"),
            // Scale-out has not migrated any slots yet; scale-in is unfinished; slot ownership is unknown.
            ("{shards: 2}", Some(true), Some("shop-master"), false, "shop-master"),
            ("{shards: 1}", Some(false), Some("shop"), false, "shop"),
            ("{shards: 2}", None, Some("shop-master"), false, "shop-master"),
            ("{shards: 1}", None, Some("shop"), false, "shop"),
        ];
        for (spec, is_whole, had, has_ready_proxy, expected) in cases {
            let cluster = cluster(spec, is_whole);
            let before: Option<SecretValues> =
                had.map(|had| [(HOST_KEY.to_owned(), format!("{had}.market.svc").into_bytes())].into());
            let connection = Connection { before: before.as_ref(), has_ready_proxy, ..first(&cluster) };
            assert_eq!(text(&connection, "host"), Some(format!("{expected}.market.svc")), "{spec} {had:?}");
        }
    }

    #[test]
    fn the_host_stays_when_the_master_service_routes_to_proxies() {
        for (spec, host) in [("{shards: 3}", "shop-master"), ("{shards: 3, proxy: {replicas: 0}}", "shop")] {
            let cluster = DesiredCluster { route: ClientRoute::Proxies, ..cluster(spec, Some(false)) };
            let connection = Connection { has_ready_proxy: true, ..first(&cluster) };
            assert_eq!(text(&connection, "host").unwrap(), format!("{host}.market.svc"));
        }
    }

    #[test]
    fn a_new_password_shows_when_the_nodes_accept_it() {
        let cluster = cluster("{shards: 1}", Some(true));
        let (before, old, new) = (first(&cluster).values(), password_hash(b"old"), password_hash(b"new"));
        for (password, accepted, expected) in [
            (Some("new"), None, "old"),
            (Some("new"), Some(old.as_str()), "old"),
            (Some("new"), Some(new.as_str()), "new"),
            (Some(""), Some(old.as_str()), "old"),
            (None, Some(old.as_str()), "old"),
        ] {
            let password = password.map(Vec::from);
            let connection = Connection { before: before.as_ref(), password, accepted, ..first(&cluster) };
            assert_eq!(text(&connection, "password").unwrap(), expected);
        }
        assert_eq!(Connection { password: None, ..first(&cluster) }.values(), None);
    }

    #[test]
    fn the_ca_is_there_before_the_uri_asks_for_tls() {
        let cluster = cluster("{shards: 1, tls: {}}", Some(true));
        let order = Order { cluster: "shop".into(), lifetime: 3600, ..Order::default() };
        let issued = OwnCa::renewed(None, order, 0).unwrap().issued;
        for (mode, scheme, has_ca) in [
            (None, "redis:", false),
            (Some(Mode::Accept), "redis:", true),
            (Some(Mode::Prefer), "rediss:", true),
            (Some(Mode::Require), "rediss:", true),
        ] {
            let state = State::first(Goal { mode, issued: issued.clone(), clients: None, grace: 0 }, true);
            let connection = Connection { tls: Some(&state), ..first(&cluster) };
            assert!(text(&connection, "uri").unwrap().starts_with(scheme), "{mode:?}");
            assert_eq!(text(&connection, CA), has_ca.then(|| issued.authorities.clone()));
        }
    }

    #[test]
    fn a_later_rule_enables_the_user_again() {
        let cluster = cluster("{shards: 1, users: [{name: default, rules: 'off ON +@all'}]}", Some(true));
        assert!(text(&first(&cluster), "password").is_some());
    }

    #[test]
    fn a_user_that_is_off_is_not_offered() {
        let cluster = cluster("{shards: 1, users: [{name: default, rules: 'off'}]}", Some(true));
        assert_eq!(text(&first(&cluster), "uri").unwrap(), "redis://shop-master.market.svc:6379");
        assert_eq!(text(&first(&cluster), "password"), None);
    }
}
