//! `spec.proxy` and `status.proxy`: one address for clients that know no cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::validate::Findings;
use super::{Access, AccessUser, KvClusterSpec, PasswordPlace, ServiceTemplate, schema};
use crate::object::Quantity;

/// The user as which proxies log in at the nodes, and the operator at the proxies.
pub const PROXY_USER: &str = "kv-proxy";

/// The key of that user's password in its Secret.
pub const PROXY_PASSWORD_KEY: &str = "password";

/// The rights of that user. It has no keys, since the requests of clients run under their own logins.
const PROXY_RULES: &str = "+ping +info +command +cluster|slots";

/// The field that the user of the proxies comes from.
const FIELD: &str = "spec.proxy";

const MOST_REPLICAS: u16 = 64;

/// Proxies in front of the nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(transform = super::added::in_schema::<super::transactions::AcrossShards>)]
pub struct Proxy {
    /// Number of proxies. A local cluster has one, or none if this is 0.
    #[schemars(range(min = 0, max = 64))]
    pub replicas: u16,

    /// Which nodes serve reads.
    pub reads: Reads,

    /// Image of the proxies. Default: the image of the nodes. Set it while spec.image names a release without the program
    /// `/kv-proxy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub image: Option<String>,

    /// Compute resources of each proxy's container. Default: requests of 10m CPU and 32Mi memory, or the defaults of a
    /// LimitRange in the namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<ProxyResources>,

    /// The Service `NAME-proxy`. It also gets the labels, annotations and IP families of spec.service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceTemplate>,
}

impl Default for Proxy {
    fn default() -> Self {
        Self { replicas: 2, reads: Reads::default(), image: None, resources: None, service: None }
    }
}

/// Which nodes serve reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Reads {
    /// Master: the masters serve all reads. Replicas: the replicas share them. Nearest: nodes in the zone of the proxy are
    /// preferred. If no replica is fresh enough, the master serves.
    pub from: ReadsFrom,

    /// The age of its data at which a replica gets no more reads, from 100ms to 1h.
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = r"^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$"),
        extend("x-kubernetes-validations" = [{
            "rule": "duration(self) >= duration('100ms') && duration(self) <= duration('1h')",
            "message": "spec.proxy.reads.maxStaleness must be from 100ms to 1h",
        }])
    )]
    pub max_staleness: String,

    /// Whether a connection always reads what it wrote itself, also from replicas.
    pub own_writes: bool,
}

impl Default for Reads {
    fn default() -> Self {
        Self { from: ReadsFrom::default(), max_staleness: "1s".to_owned(), own_writes: true }
    }
}

/// The nodes that serve reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum ReadsFrom {
    /// The masters.
    #[default]
    Master,
    /// The replicas.
    Replicas,
    /// The nodes in the zone of the proxy.
    Nearest,
}

/// Compute resources of a proxy's container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxyResources {
    /// The most that a proxy may use of each resource, such as `memory: 256Mi`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schema::quantities")]
    pub limits: BTreeMap<String, Quantity>,

    /// The amount of each resource that is reserved for a proxy, such as `cpu: 500m`. A proxy uses one core at most.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schema::quantities")]
    pub requests: BTreeMap<String, Quantity>,
}

/// The proxies of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ProxyStatus {
    /// Host and port that clients connect to.
    pub address: String,

    /// Number of ready proxies, and of wanted ones, such as `2/2`.
    pub ready: String,

    /// The proxies in order of their names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<ProxyInstance>,
}

/// One proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxyInstance {
    /// Name of the proxy's pod.
    pub name: String,

    /// Whether the proxy takes new clients, and reaches each master that serves.
    #[serde(default)]
    pub ready: bool,

    /// Number of connected clients, up to 30 seconds ago. Absent if the proxy does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<u64>,

    /// Why the proxy is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl KvClusterSpec {
    /// The proxy of a local cluster, which has one without `spec.proxy`, too; `None` if it is switched off, or a user of the spec
    /// has its name.
    #[must_use]
    pub fn local_proxy(&self) -> Option<Proxy> {
        let proxy = self.proxy.as_deref().cloned().unwrap_or_default();
        (proxy.replicas > 0 && !self.names_proxy_user()).then_some(proxy)
    }

    fn names_proxy_user(&self) -> bool {
        self.users.iter().any(|user| user.name == PROXY_USER)
    }

    /// Advice on clients that log in by certificate, which a proxy cannot pass on; `None` without such clients or without proxies.
    #[must_use]
    pub fn proxy_advice(&self) -> Option<String> {
        self.proxy.as_ref().filter(|proxy| proxy.replicas > 0)?;
        self.tls.as_ref()?.client_certificates.as_ref()?.user_from?;
        Some(
            "spec.tls.clientCertificates.userFrom logs clients in at the nodes only: give the users that connect through \
             spec.proxy a password (spec.users[].passwordsFrom), and have them send AUTH"
                .to_owned(),
        )
    }
}

impl Access {
    /// Adds the user of the proxies, whose generated password is in this Secret.
    pub fn admit_proxies(&mut self, secret: String) {
        self.users.push(AccessUser {
            field: FIELD.to_owned(),
            name: PROXY_USER.to_owned(),
            rules: PROXY_RULES.to_owned(),
            passwords: vec![PasswordPlace { secret, key: PROXY_PASSWORD_KEY.to_owned(), field: None }],
        });
    }
}

impl AccessUser {
    /// Whether this is the user of the proxies, and none of `spec.users`.
    #[must_use]
    pub fn is_of_proxies(&self) -> bool {
        self.field == FIELD
    }
}

impl Findings {
    /// Checks `spec.proxy`, apart from its Service.
    pub(super) fn proxy(&mut self, spec: &KvClusterSpec) {
        let Some(proxy) = &spec.proxy else { return };
        self.require(proxy.replicas <= MOST_REPLICAS, "spec.proxy.replicas", || {
            format!("must be from 0 to {MOST_REPLICAS}, not {}", proxy.replicas)
        });
        let bounds = Duration::from_millis(100)..=Duration::from_hours(1);
        self.duration(
            "spec.proxy.reads.maxStaleness",
            &proxy.reads.max_staleness,
            bounds,
            "from 100ms to 1h",
        );
        if let Some(ProxyResources { limits, requests }) = &proxy.resources {
            self.resources("spec.proxy.resources", limits, requests);
        }
        self.require(!spec.names_proxy_user(), FIELD, || {
            format!("needs the name {PROXY_USER} for its own login: rename that user of spec.users")
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster;

    const TAKEN: &str = "users: [{name: kv-proxy, rules: 'off'}]";

    #[test]
    fn wrong_fields_are_named() {
        for (spec, expected) in [
            ("proxy: {}", ""),
            ("proxy: {replicas: 0, reads: {from: Nearest, maxStaleness: 1h, ownWrites: false}}", ""),
            ("proxy: {replicas: 65}", "spec.proxy.replicas"),
            ("proxy: {reads: {maxStaleness: 99ms}}", "spec.proxy.reads.maxStaleness"),
            ("proxy: {resources: {limits: {memory: 1GB}}}", "spec.proxy.resources.limits.memory"),
            (TAKEN, ""),
            (&format!("proxy: {{}}, {TAKEN}"), "spec.proxy"),
            #[cfg(feature = "kubernetes")]
            ("proxy: {service: {spec: {type: NodePort, ports: [{port: 6379, nodePort: 30379}]}}}", ""),
            #[cfg(feature = "kubernetes")]
            ("proxy: {service: {spec: {ports: [{port: 26379}]}}}", "spec.proxy.service.spec.ports[0].port"),
        ] {
            let found = cluster(spec).to_core().err().unwrap_or_default();
            let fields: Vec<_> = found.iter().map(|invalid| invalid.field.as_str()).collect();
            assert_eq!(fields.join(" "), expected, "{spec}: {found:?}");
        }
    }

    #[test]
    fn a_local_cluster_has_a_proxy_unless_its_spec_is_against_it() {
        for (spec, has) in [("", true), ("proxy: {}", true), ("proxy: {replicas: 0}", false), (TAKEN, false)]
        {
            assert_eq!(cluster(spec).spec.local_proxy().is_some(), has, "{spec}");
        }
    }

    #[test]
    fn logins_by_certificate_get_advice() {
        let tls = "tls: {clientCertificates: {caSecretRef: {name: ca}, userFrom: CommonName}}";
        assert!(cluster(&format!("proxy: {{}}, {tls}")).spec.proxy_advice().is_some());
        for spec in [tls, "proxy: {}, tls: {clientCertificates: {caSecretRef: {name: ca}}}"] {
            assert_eq!(cluster(spec).spec.proxy_advice(), None, "{spec}");
        }
    }
}
