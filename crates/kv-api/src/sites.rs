//! `spec.sites`.

use std::net::Ipv6Addr;

use kv_protocol::sites::{ACTIVE_ACTIVE, DIRECTIVES, MODE_DIRECTIVE, Mode, PEERS_DIRECTIVE};
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::SecretRef;
use super::backup::BackupResources;
use super::validate::Findings;

/// Condition type that reports whether the standby has caught up with the primary, or an active-active site
/// with its peers.
pub const SITES_IN_SYNC: &str = "SitesInSync";

const LONGEST_NAME: usize = 63;
const NAME: &str = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$";
const MAX_EPOCHS: u64 = 1_000_000_000;

/// Maximum number of peers of an active-active site.
const MAX_PEERS: usize = kv_crdt::protocol::MOST_SITES - 1;

const ONE_PEER: &str = "must have exactly one site in Standby mode";
const NO_FORCE: &str = "is only valid in Standby mode: active-active sites need no promotion";
const OTHER_NAME: &str = "must differ from spec.sites.self";
const KNOWN_PRIMARY: &str = "must be spec.sites.self, or the name of a peer";

/// The value of `spec.sites`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Sites {
    #[serde(rename = "self")]
    pub own: String,
    #[serde(default)]
    pub mode: Mode,
    pub primary: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force_epoch: Option<u64>,
    pub peers: Vec<SitePeer>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<BackupResources>,
}

/// A peer site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SitePeer {
    pub name: String,
    address: String,
    pub secret_ref: SecretRef,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,
}

impl SitePeer {
    /// `None` if the address is not valid.
    pub(crate) fn host_and_port(&self) -> Option<(String, u16)> {
        let (host, port) = self.address.rsplit_once(':')?;
        let is_name = |host: &&str| {
            !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        };
        let ipv6 = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
            .filter(|host| host.parse::<Ipv6Addr>().is_ok());
        Some((ipv6.or(Some(host).filter(is_name))?.to_owned(), port.parse().ok().filter(|port| *port > 0)?))
    }

    /// Names of the Secrets that this peer references.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.secret_ref).chain(&self.ca_secret_ref).map(|secret| secret.name.as_str())
    }
}

impl Sites {
    /// The site directives for the nodes. They are set at runtime, so the pod spec is the same with or
    /// without sites.
    pub(super) fn directives(&self) -> impl Iterator<Item = (String, String)> {
        let values = [self.own.clone(), self.primary.clone(), self.force_epoch.unwrap_or(0).to_string()];
        let peers = Vec::from_iter(self.peers.iter().map(|peer| peer.name.as_str())).join(",");
        let active = [(MODE_DIRECTIVE, ACTIVE_ACTIVE.to_owned()), (PEERS_DIRECTIVE, peers)];
        let active = active.into_iter().filter(|_| self.mode == Mode::ActiveActive);
        DIRECTIVES.into_iter().zip(values).chain(active).map(|(name, value)| (name.to_owned(), value))
    }
}

impl Sites {
    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        let name = |description: &str| json!({ "description": description, "type": "string", "maxLength": LONGEST_NAME, "pattern": NAME });
        let secret = |description: &str| {
            let name = json!({ "description": "Name of the Secret.", "type": "string", "minLength": 1, "maxLength": 253 });
            json!({ "description": description, "type": "object", "required": ["name"], "properties": { "name": name } })
        };
        let peer = json!({
            "type": "object",
            "required": ["name", "address", "secretRef"],
            "properties": {
                "name": name("The peer's spec.sites.self."),
                "address": {
                    "description": "HOST:PORT of any node of the peer, or of a Service in front of its nodes. Do not \
                         use a proxy address. The peer's masters must be reachable at the addresses that \
                         this endpoint advertises to clients.",
                    "type": "string",
                    "maxLength": 260,
                },
                "secretRef": secret("A Secret in the same namespace with credentials for the peer: `password`, and \
                     `username` unless it is the default user. The user must be allowed to run SITESYNC. `tls.crt` and \
                     `tls.key` are presented as a client certificate, which can replace the password."),
                "caSecretRef": secret("A Secret whose `ca.crt` contains the CAs for verifying the peer's certificate. The \
                     certificate must be valid for the host in `address`. If unset, TLS is not used."),
            },
            // The API server quotes the value of a field that fails its pattern, including any password.
            "x-kubernetes-validations": [{
                "rule": r"self.address.matches(r'^([-._A-Za-z0-9]+|\[[0-9A-Fa-f:.]+\]):[1-9][0-9]{0,4}$')",
                "message": "spec.sites.peers[].address must be HOST:PORT, such as us.example:6379: put credentials in \
                     the Secret named by secretRef",
            }],
        });
        json_schema!({
            "description": "Cross-site replication. Set this field at every site. In Standby mode, adding it does \
                 not restart nodes, and removing it makes the cluster independent and writable.",
            "type": "object",
            "required": ["self", "primary", "peers"],
            "properties": {
                "self": name("The name of this site."),
                "mode": {
                    "description": "Standby: the primary site accepts writes, and the standby site replicates from \
                         it and serves reads. ActiveActive: up to five sites accept writes and merge each \
                         other's changes. The mode cannot be changed to or from ActiveActive after \
                         creation.",
                    "type": "string",
                    "enum": ["Standby", "ActiveActive"],
                    "default": "Standby",
                },
                "primary": name("Name of the primary site. Must be the same at all sites. In Standby mode, the \
                     primary accepts all writes. Setting this field to the standby's name at both sites \
                     triggers a switchover without data loss. In ActiveActive mode, the primary accepts \
                     the writes that cannot be merged, such as list and stream writes."),
                "forceEpoch": {
                    "description": "Forces promotion of this site without the other site's agreement, which may lose \
                         writes. `primary` must name this site. The value must be the next site epoch, as \
                         shown in the SitesInSync condition, so each value works only once. At the old \
                         primary, the same two values make the site reject writes.",
                    "type": "integer",
                    "minimum": 2,
                    "maximum": MAX_EPOCHS,
                },
                "peers": {
                    "description": "The other sites. Standby mode requires exactly one.",
                    "type": "array",
                    "maxItems": MAX_PEERS,
                    "x-kubernetes-list-type": "map",
                    "x-kubernetes-list-map-keys": ["name"],
                    "items": peer,
                },
                "resources": BackupResources::schema("Compute resources for the cross-site replicator's container. \
                     Default: spec.backup.resources, or the same defaults as for that field. Local clusters ignore \
                     this field."),
            },
            "x-kubernetes-validations": [
                { "rule": "self.peers.all(peer, peer.name != self.self)", "message": format!("the name of a peer {OTHER_NAME}") },
                { "rule": "self.mode != 'Standby' || size(self.peers) == 1", "message": format!("peers {ONE_PEER}") },
                { "rule": "self.mode == 'Standby' || !has(self.forceEpoch)", "message": format!("forceEpoch {NO_FORCE}") },
                {
                    "rule": "self.primary == self.self || size(self.peers) == 0 || self.peers.exists(peer, peer.name == self.primary)",
                    "message": format!("primary {KNOWN_PRIMARY}"),
                },
            ],
        })
    }
}

impl Findings {
    pub(super) fn sites(&mut self, sites: &Sites) {
        self.site_name("spec.sites.self", &sites.own);
        self.backup_resources("spec.sites", sites.resources.as_ref());
        // An active-active site may be created before the addresses of the others are known.
        if sites.peers.is_empty() {
            self.site_name("spec.sites.primary", &sites.primary);
        }
        let is_known = sites.peers.is_empty()
            || sites.primary == sites.own
            || sites.peers.iter().any(|peer| peer.name == sites.primary);
        self.require(is_known, "spec.sites.primary", || format!("{KNOWN_PRIMARY}, not {:?}", sites.primary));
        self.require(
            sites.force_epoch.is_none_or(|epoch| (2..=MAX_EPOCHS).contains(&epoch)),
            "spec.sites.forceEpoch",
            || {
                format!(
                    "must be from 2 to {MAX_EPOCHS}: use the next site epoch, as shown in the \
                 {SITES_IN_SYNC} condition"
                )
            },
        );
        let count = sites.peers.len();
        if sites.mode == Mode::Standby {
            self.require(count == 1, "spec.sites.peers", || format!("{ONE_PEER}, not {count}"));
        } else {
            self.require(count <= MAX_PEERS, "spec.sites.peers", || {
                format!("must have at most {MAX_PEERS} sites, not {count}")
            });
            self.require(sites.force_epoch.is_none(), "spec.sites.forceEpoch", || NO_FORCE.to_owned());
        }
        for (index, peer) in sites.peers.iter().enumerate() {
            let path = format!("spec.sites.peers[{index}]");
            let name = format!("{path}.name");
            self.site_name(&name, &peer.name);
            self.require(peer.name != sites.own, &name, || OTHER_NAME.to_owned());
            let is_first = sites.peers.iter().take(index).all(|earlier| earlier.name != peer.name);
            self.require(is_first, &name, || format!("duplicates the name {}", peer.name));
            self.way_to_peer(&path, peer);
        }
    }

    fn way_to_peer(&mut self, path: &str, peer: &SitePeer) {
        self.require(peer.host_and_port().is_some(), &format!("{path}.address"), || {
            format!(
                "must be HOST:PORT, such as us.example:6379 or [2001:db8::1]:6379, not {:?}",
                peer.address
            )
        });
        for (field, name) in ["secretRef", "caSecretRef"].into_iter().zip(peer.secrets()) {
            self.require(kv_archive::is_name(name), &format!("{path}.{field}.name"), || {
                format!("must be the name of a Secret, not {name:?}")
            });
        }
    }

    fn site_name(&mut self, field: &str, name: &str) {
        let is_valid = (1..=LONGEST_NAME).contains(&name.len())
            && name.trim_matches('-') == name
            && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
        self.require(is_valid, field, || {
            format!("must have 1 to {LONGEST_NAME} lower-case letters, digits or '-' (except at the start or end), not {name:?}")
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::testing;

    const VALID: &str = "sites: {self: eu, primary: us, peers: [{name: us, address: 'us.example:6379', secretRef: {name: s}}]}";

    #[test]
    fn the_nodes_get_the_wish_as_directives() {
        let config = testing::cluster(VALID).validate().unwrap().config;
        assert_eq!(kv_protocol::sites::DIRECTIVES.map(|name| config[name].as_str()), ["eu", "us", "0"]);
        assert!(!config.contains_key("kv-site-mode"));
        let three =
            VALID.replace("}}]", "}}, {name: ap, address: 'x:1', secretRef: {name: s}}], mode: ActiveActive");
        let config = testing::cluster(&three).validate().unwrap().config;
        assert_eq!([&config["kv-site-mode"], &config["kv-site-peers"]], ["active-active", "us,ap"]);
    }

    #[test]
    fn each_mistake_names_its_field() {
        for (right, wrong, field) in [
            ("self: eu", "self: 'E U'", "spec.sites.self"),
            ("self: eu", "self: us", "spec.sites.peers[0].name"),
            ("primary: us", "primary: asia", "spec.sites.primary"),
            ("primary: us", "primary: eu, forceEpoch: 1", "spec.sites.forceEpoch"),
            ("example:6379", "example", "spec.sites.peers[0].address"),
            ("example:6379", "example:0", "spec.sites.peers[0].address"),
            ("us.example", "::1", "spec.sites.peers[0].address"),
            ("primary: us", "primary: us, mode: ActiveActive, forceEpoch: 2", "spec.sites.forceEpoch"),
            (
                "}}]",
                "}}, {name: us, address: 'x:1', secretRef: {name: s}}], mode: ActiveActive",
                "spec.sites.peers[1].name",
            ),
            ("name: s}", "name: ../s}", "spec.sites.peers[0].secretRef.name"),
            ("}}]", "}}, {name: x, address: 'x:1', secretRef: {name: s}}]", "spec.sites.peers"),
        ] {
            let found = testing::cluster(&VALID.replace(right, wrong)).validate().unwrap_err();
            assert_eq!(found.iter().map(|one| one.field.as_str()).collect::<Vec<_>>(), [field], "{wrong}");
        }
        assert!(testing::cluster(&VALID.replace("us.example", "[::1]")).validate().is_ok());
    }
}
