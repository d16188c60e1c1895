//! The `KvUser` resource: an ACL user for teams that may not edit the KvCluster.

#[cfg(feature = "kubernetes")]
use kube::CustomResource;
use kv_protocol::control::{REPLICATION_USER, USER};
use kv_protocol::users::DEFAULT;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::object::Condition;
use crate::users::{PASSWORD_RULES, is_secret_key};
use crate::validate::Findings;
use crate::{InvalidField, PROXY_USER, PasswordSource, schema};

/// The annotation with which a Secret's owner lists the KvUsers that may use it, separated by commas.
pub const ALLOWED_USERS: &str = "kvcluster.io/allowed-kvusers";

/// The user names that no KvUser may have.
const RESERVED: [&str; 4] = [DEFAULT, USER, REPLICATION_USER, PROXY_USER];

/// Follows the rules of every KvUser. Administrative commands could change other users or the cluster, and MIGRATE opens
/// connections from a node to any address.
const DENIED: &str = "-@admin -migrate";

/// The rules that remain in effect despite [`DENIED`], because Sentinel clients need them to find the master.
const DISCOVERY: [&str; 6] = [
    "+role",
    "+sentinel|get-master-addr-by-name",
    "+sentinel|master",
    "+sentinel|masters",
    "+sentinel|replicas",
    "+sentinel|sentinels",
];

/// The requested user.
#[cfg_attr(feature = "kubernetes", derive(CustomResource))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[cfg_attr(
    feature = "kubernetes",
    kube(
        group = "kvcluster.io",
        version = "v1alpha1",
        kind = "KvUser",
        plural = "kvusers",
        shortname = "kvu",
        namespaced,
        status = "KvUserStatus",
        doc = "An ACL user of a KvCluster. The operator writes its connection details to the Secret NAME-connection. \
             Deleting this object deletes the user and closes its connections.",
        printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
        printcolumn(
            name = "Ready",
            type_ = "string",
            json_path = ".status.conditions[?(@.type==\"Ready\")].status"
        ),
        printcolumn(
            name = "Reason",
            type_ = "string",
            json_path = ".status.conditions[?(@.type==\"Ready\")].reason"
        ),
        printcolumn(name = "Secret", type_ = "string", json_path = ".status.binding.name"),
        printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
    )
)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [
    { "rule": "self.cluster == oldSelf.cluster", "message": "spec.cluster cannot be changed: create another KvUser" },
    {
        "rule": "has(self.username) == has(oldSelf.username) && (!has(self.username) || self.username == oldSelf.username)",
        "message": "spec.username cannot be changed: create another KvUser",
    },
    // This rule is on the object, because an error for the field itself could quote the password.
    {
        "rule": "!self.rules.matches('(^|\\\\s)[<>#!]')",
        "message": "spec.rules must not contain passwords: put them in a Secret and reference it in passwordsFrom",
    },
]))]
pub struct KvUserSpec {
    /// Name of a KvCluster in the same namespace. Cannot be changed.
    #[schemars(length(max = 40), regex(pattern = r"^[a-z]([-a-z0-9]*[a-z0-9])?$"))]
    pub cluster: String,

    /// The name that clients authenticate with. Default: the name of this object. It must not be `default`, an internal
    /// user or a user that the cluster already has. Cannot be changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128), regex(pattern = r"^[-A-Za-z0-9_.:@]+$"))]
    pub username: Option<String>,

    /// The user's permissions in ACL SETUSER syntax, such as `~app:* +@read +@string`. The commands in `@admin` and MIGRATE
    /// are denied regardless of these rules. Passwords, `nopass`, selectors and quotes are not allowed.
    #[serde(default)]
    #[schemars(length(max = 4096))]
    pub rules: String,

    /// Up to two Secrets that hold the user's passwords. Each Secret must list this KvUser in its annotation
    /// `kvcluster.io/allowed-kvusers`. The first password is copied to the connection Secret. If omitted, the operator
    /// generates a password.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 2))]
    pub passwords_from: Vec<PasswordSource>,
}

/// An ACL user of a KvCluster.
#[cfg(not(feature = "kubernetes"))]
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KvUser {
    #[serde(default)]
    pub metadata: crate::object::ObjectMeta,
    pub spec: KvUserSpec,
    pub status: Option<KvUserStatus>,
}

/// Observed state of the user.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct KvUserStatus {
    /// The generation of the spec that this status describes; -1 until an operator has seen the user.
    pub observed_generation: i64,

    /// The name of the user, while the nodes have a user that belongs to this KvUser.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,

    /// The Secret with the user's connection details, as in the Service Binding specification.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub binding: Option<Binding>,

    /// Ready: every responsive node has the user as specified, and the connection Secret is up to date.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    #[schemars(schema_with = "schema::conditions")]
    pub conditions: Vec<Condition>,
}

/// A reference to a connection Secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Binding {
    /// Name of the Secret.
    pub name: String,
}

impl KvUser {
    /// The name of the object.
    pub fn object_name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    /// The name that clients authenticate with.
    pub fn username(&self) -> &str {
        self.spec.username.as_deref().unwrap_or_else(|| self.object_name())
    }

    /// The name of the connection Secret.
    pub fn binding_name(&self) -> String {
        format!("{}-connection", self.object_name())
    }

    /// Whether a Secret's [`ALLOWED_USERS`] annotation lets this user use a key. An entry is `NAME:KEY`, or `NAME` for the key
    /// `password`.
    pub fn may_use(&self, key: &str, allowed: &str) -> bool {
        let mut entries = allowed.split(',').map(str::trim);
        entries.any(|entry| entry.split_once(':').unwrap_or((entry, "password")) == (self.object_name(), key))
    }

    /// Checks the spec, and returns the ACL rules that the nodes get.
    ///
    /// # Errors
    /// Returns all invalid fields. The messages never quote the rules, which may contain a password.
    pub fn validate(&self) -> Result<String, Vec<InvalidField>> {
        let mut found = Findings::default();
        found.object_name(self.object_name());
        let (username, KvUserSpec { rules, passwords_from, .. }) = (self.username(), &self.spec);
        let is_name = (1..=128).contains(&username.len())
            && username.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:@".contains(c));
        found.require(is_name, "spec.username", || {
            "must have 1 to 128 letters, digits, '-', '_', '.', ':' or '@'".to_owned()
        });
        found.require(!RESERVED.contains(&username), "spec.username", || {
            format!("must not be {username}, which is reserved")
        });
        let words: Vec<_> = rules.split_whitespace().collect();
        let mut forbid = |is_forbidden: fn(&str) -> bool, reason: &str| {
            found.require(!words.iter().any(|word| is_forbidden(word)), "spec.rules", || reason.to_owned());
        };
        forbid(
            |word| word.starts_with(PASSWORD_RULES) || word.eq_ignore_ascii_case("nopass"),
            "must not contain passwords or nopass: use passwordsFrom, or let the operator generate a password",
        );
        // A selector has its own permissions, to which `DENIED` would not apply.
        forbid(
            |word| word.starts_with('('),
            "must not contain selectors: create a second KvUser, or use spec.users",
        );
        forbid(
            |word| word.contains(['"', '\'']) || word.contains(char::is_control),
            "must not contain quotes or control characters",
        );
        found.require(rules.len() <= 4096, "spec.rules", || "must have at most 4096 bytes".to_owned());
        found.require(passwords_from.len() <= 2, "spec.passwordsFrom", || {
            format!("must have at most 2 entries, not {}", passwords_from.len())
        });
        for (index, PasswordSource { secret_ref }) in passwords_from.iter().enumerate() {
            let is_valid = is_secret_key(&secret_ref.name) && is_secret_key(&secret_ref.key);
            found.require(is_valid, &format!("spec.passwordsFrom[{index}].secretRef"), || {
                "the name and the key must consist of letters, digits, '-', '_' or '.'".to_owned()
            });
        }
        let discovery =
            DISCOVERY.into_iter().filter(|rule| words.iter().any(|word| word.eq_ignore_ascii_case(rule)));
        let all: Vec<_> = words.iter().copied().chain([DENIED]).chain(discovery).collect();
        found.into_result(all.join(" "))
    }
}

/// The validation rules that need both the metadata and the spec.
#[cfg(feature = "kubernetes")]
pub(crate) fn root_rule() -> serde_json::Value {
    serde_json::json!({
        "rule": format!("!((has(self.spec.username) ? self.spec.username : self.metadata.name) in {RESERVED:?})"),
        "message": format!("the user name must not be one of {}: these names are reserved", RESERVED.join(", ")),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn user(name: &str, mut spec: Value) -> KvUser {
        spec["cluster"] = json!("shop");
        serde_json::from_value(json!({ "metadata": { "name": name }, "spec": spec })).unwrap()
    }

    #[test]
    fn administrative_commands_are_denied_after_the_rules() {
        for (rules, expected) in [
            ("", "-@admin -migrate"),
            ("~*\n+@all\u{a0}+acl|setuser", "~* +@all +acl|setuser -@admin -migrate"),
            ("+ROLE +sentinel|failover", "+ROLE +sentinel|failover -@admin -migrate +role"),
        ] {
            assert_eq!(user("app", json!({ "rules": rules })).validate().unwrap(), expected);
        }
    }

    #[test]
    fn invalid_users_are_refused_without_quoting_passwords() {
        let from = |name: &str| json!({ "passwordsFrom": [{ "secretRef": { "name": name } }] });
        for (name, spec, field) in [
            ("default", json!({}), "spec.username"),
            ("app", json!({ "username": "kv-proxy" }), "spec.username"),
            ("app", json!({ "username": "a\nb" }), "spec.username"),
            ("../app", json!({ "username": "a" }), "metadata.name"),
            ("app", json!({ "rules": "+get\n>hunter2" }), "spec.rules"),
            ("app", json!({ "rules": "+get\u{2003}>hunter2" }), "spec.rules"),
            ("app", json!({ "rules": "\">hunter2\"" }), "spec.rules"),
            ("app", json!({ "rules": "+@all \u{0}" }), "spec.rules"),
            ("app", json!({ "rules": "NoPass" }), "spec.rules"),
            ("app", json!({ "rules": "(+@all ~*)" }), "spec.rules"),
            ("app", from("../control"), "spec.passwordsFrom[0].secretRef"),
        ] {
            let found = user(name, spec.clone()).validate().unwrap_err();
            let fields: Vec<_> = found.iter().map(|invalid| invalid.field.as_str()).collect();
            assert_eq!(fields, [field], "{spec}");
            assert!(!format!("{found:?}").contains("hunter2"), "{found:?}");
        }
    }

    #[test]
    fn a_secret_allows_only_the_users_that_it_lists() {
        let app = user("app", json!({ "username": "web" }));
        assert!(["app", "batch, app", "app:password"].iter().all(|list| app.may_use("password", list)));
        assert!(!["", "apps,web", "*", "app:other"].iter().any(|list| app.may_use("password", list)));
        assert!(app.may_use("other", "app:other") && !app.may_use("other", "app"));
    }
}
