//! `spec.auth` and `spec.users`: authentication and ACL users.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_protocol::control::{REPLICATION_USER, USER};
use kv_protocol::users::DEFAULT;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::duration::duration;
use super::validate::Findings;
use super::{KvCluster, KvClusterSpec, schema};

/// The default Secret key for a password.
const PASSWORD_KEY: &str = "password";

/// ACL rules of the `default` user, unless the spec overrides them.
const EVERYTHING: &str = "~* &* +@all";

/// Prefixes of ACL rules that contain a password or its hash.
pub(super) const PASSWORD_RULES: [char; 4] = ['>', '<', '#', '!'];

/// Client authentication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Auth {
    /// A Secret in the same namespace that holds the `default` user's password. If unset, the
    /// operator generates the `NAME-auth` Secret. When the password changes, all nodes accept the new one
    /// within seconds, without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<PasswordRef>,

    /// How long an old password stays valid after it is replaced in its Secret, up to 720h. This gives
    /// applications time to pick up the new password. Applies to all users in the spec. `0s` revokes old
    /// passwords immediately.
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = super::duration::PATTERN),
        extend("x-kubernetes-validations" = super::duration::rules("spec.auth.gracePeriod", "0s", "720h"))
    )]
    pub grace_period: String,
}

impl Default for Auth {
    fn default() -> Self {
        Self { secret_ref: None, grace_period: "1h".to_owned() }
    }
}

/// The location of the `default` user's password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PasswordRef {
    /// Name of the Secret.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,

    /// The key whose value is the password. Default: `password`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253), regex(pattern = r"^\.?[-_a-zA-Z0-9][-._a-zA-Z0-9]*$"))]
    pub key: Option<String>,
}

impl PasswordRef {
    pub fn key(&self) -> &str {
        self.key.as_deref().unwrap_or(PASSWORD_KEY)
    }
}

/// Whether Kubernetes allows this key in a Secret. Such a key is also safe to use as a file name.
pub(super) fn is_secret_key(key: &str) -> bool {
    (1..=253).contains(&key.len())
        && key != "."
        && !key.starts_with("..")
        && key.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

/// An ACL user that is defined on all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [
    {
        "rule": "!(self.name in ['kv-operator', 'kv-replica'])",
        "message": "spec.users[].name must not be kv-operator or kv-replica: these names are reserved for the \
             operator and the nodes",
    },
    {
        "rule": "self.name != 'default' || size(self.passwordsFrom) == 0",
        "message": "spec.users[].passwordsFrom must be empty for the default user, whose password is in spec.auth.secretRef",
    },
    {
        "rule": "self.name == 'default' || size(self.passwordsFrom) > 0 || self.rules.matches('(^|\\\\s)(off|nopass|resetpass)(\\\\s|$)')",
        "message": "spec.users[].passwordsFrom must name a Secret, unless the rules include nopass, off, or \
             resetpass (for client certificate authentication)",
    },
    // This rule is on the object, because an error for the field itself could quote the password.
    {
        "rule": "!self.rules.matches('(^|\\\\s)[<>#!]')",
        "message": "spec.users[].rules must not contain passwords: put them in a Secret and reference it in passwordsFrom",
    },
]))]
pub struct User {
    /// Name of the user. An entry named `default` replaces the default user's rules, which otherwise allow
    /// everything.
    #[schemars(length(min = 1, max = 128), regex(pattern = r"^\S+$"))]
    pub name: String,

    /// The user's permissions in ACL SETUSER syntax, such as `~app:* +@all -@dangerous`. The user is enabled
    /// unless the rules include `off`. Passwords are not allowed here.
    #[serde(default)]
    #[schemars(length(max = 4096))]
    pub rules: String,

    /// Secrets that hold the user's passwords. Up to two passwords can be valid at the same time, for example
    /// during a rotation.
    #[serde(default)]
    #[schemars(length(max = 2))]
    pub passwords_from: Vec<PasswordSource>,
}

/// The source of a password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PasswordSource {
    /// A Secret in the same namespace, and a key in it.
    pub secret_ref: SecretKeyRef,
}

/// A key of a Secret in the same namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SecretKeyRef {
    /// Name of the Secret.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,

    /// The key whose value is the password.
    #[serde(default = "default_key")]
    #[schemars(length(min = 1, max = 253))]
    pub key: String,
}

/// The users and passwords that a cluster's spec defines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// The users in the spec, plus the `default` user.
    pub users: Vec<AccessUser>,
    /// How long a replaced password stays valid, in milliseconds.
    pub grace_ms: u64,
    /// A version that changes whenever the caller notices a Secret change. Secrets are also reread
    /// periodically.
    pub secrets: String,
}

/// A user defined by the spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessUser {
    /// The spec field that defines the user.
    pub field: String,
    /// Name of the user.
    pub name: String,
    /// ACL rules, excluding passwords.
    pub rules: String,
    /// Where the user's passwords are stored.
    pub passwords: Vec<PasswordPlace>,
}

/// The location of a password, and the spec field that references it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PasswordPlace {
    /// Name of the Secret.
    pub secret: String,
    /// Key within the Secret.
    pub key: String,
    /// The spec field that references the Secret. `None` for a generated Secret, which the operator recreates
    /// if it is missing.
    pub field: Option<String>,
}

impl KvClusterSpec {
    /// Whether the spec sets rules for the `default` user. If so, a new node must reject that user until it
    /// has received them.
    #[must_use]
    pub fn restricts_default(&self) -> bool {
        self.users.iter().any(|user| user.name == DEFAULT)
    }

    /// The Secret with the password of the user `default`, if the spec names one.
    #[must_use]
    pub fn password_secret(&self) -> Option<&str> {
        self.auth.as_ref()?.secret_ref.as_ref().map(|secret| secret.name.as_str())
    }

    /// The key of the `default` user's password in its Secret, whether that is named in the spec or generated.
    pub fn password_key(&self) -> &str {
        self.auth.as_ref().and_then(|auth| auth.secret_ref.as_ref()).map_or(PASSWORD_KEY, PasswordRef::key)
    }
}

impl KvCluster {
    /// Returns the cluster's users. `generated` is the Secret for the `default` user's password if the spec
    /// does not name a Secret. Without either Secret, the `default` user needs no password.
    #[must_use]
    pub fn access(&self, generated: Option<String>) -> Access {
        let named = self.spec.password_secret().map(|name| (name.to_owned(), Some("spec.auth.secretRef")));
        let password = named.or(generated.map(|name| (name, None))).map(|(secret, field)| PasswordPlace {
            secret,
            key: self.spec.password_key().to_owned(),
            field: field.map(str::to_owned),
        });
        let open = if password.is_some() { "" } else { "nopass " };
        let default = AccessUser {
            field: "spec.auth".to_owned(),
            name: DEFAULT.to_owned(),
            rules: format!("{open}{EVERYTHING}"),
            passwords: password.into_iter().collect(),
        };
        let mut users = vec![default];
        for (index, user) in self.spec.users.iter().enumerate() {
            let field = format!("spec.users[{index}]");
            let rules = user.rules.split_whitespace().collect::<Vec<_>>().join(" ");
            if let Some(default) = users.first_mut().filter(|default| default.name == user.name) {
                (default.rules, default.field) = (format!("{open}{rules}"), field);
                continue;
            }
            let places = user.passwords_from.iter().enumerate().map(|(number, source)| PasswordPlace {
                secret: source.secret_ref.name.clone(),
                key: source.secret_ref.key.clone(),
                field: Some(format!("{field}.passwordsFrom[{number}].secretRef")),
            });
            users.push(AccessUser { name: user.name.clone(), rules, passwords: places.collect(), field });
        }
        let grace = self.spec.auth.clone().unwrap_or_default().grace_period;
        let grace = duration(&grace).unwrap_or_default();
        Access {
            users,
            grace_ms: u64::try_from(grace.as_millis()).unwrap_or(u64::MAX),
            secrets: String::new(),
        }
    }
}

impl Findings {
    pub(super) fn access(&mut self, spec: &KvClusterSpec) {
        const MAX_USERS: usize = 128;
        let key = spec.password_key();
        self.require(is_secret_key(key), "spec.auth.secretRef.key", || {
            format!("must be a Secret key of 1 to 253 letters, digits, '-', '_' or '.', not {key:?}")
        });
        if let Some(auth) = &spec.auth {
            let bounds = Duration::ZERO..=Duration::from_secs(720 * 3600);
            self.duration("spec.auth.gracePeriod", &auth.grace_period, bounds, "up to 720h, such as 1h");
        }
        self.require(spec.users.len() <= MAX_USERS, "spec.users", || {
            format!("must have at most {MAX_USERS} entries, not {}", spec.users.len())
        });
        let mut names = BTreeSet::new();
        for (index, user) in spec.users.iter().enumerate() {
            let field = |name: &str| format!("spec.users[{index}].{name}");
            let User { name, rules, passwords_from } = user;
            let is_name = (1..=128).contains(&name.len()) && !name.contains(char::is_whitespace);
            self.require(is_name, &field("name"), || {
                format!("must have 1 to 128 characters without spaces, not {name:?}")
            });
            self.require(![USER, REPLICATION_USER].contains(&name.as_str()), &field("name"), || {
                format!("must not be {name}: this name is reserved for the operator and the nodes")
            });
            self.require(names.insert(name), &field("name"), || format!("duplicate user name {name:?}"));
            // The message must not quote the rule, which contains the password.
            let has_password = rules.split_whitespace().any(|rule| rule.starts_with(PASSWORD_RULES));
            self.require(rules.len() <= 4096 && !has_password, &field("rules"), || {
                "must have at most 4096 characters, and no passwords: put them in a Secret and reference it \
                 in passwordsFrom"
                    .to_owned()
            });
            self.require(passwords_from.len() <= 2, &field("passwordsFrom"), || {
                format!("must have at most 2 entries, not {}", passwords_from.len())
            });
            let needs_none = name == DEFAULT
                || rules.split_whitespace().any(|rule| ["off", "nopass", "resetpass"].contains(&rule));
            self.require(needs_none || !passwords_from.is_empty(), &field("passwordsFrom"), || {
                "must name a Secret, unless the rules include nopass, off, or resetpass (for client \
                 certificate authentication)"
                    .to_owned()
            });
            self.require(name != DEFAULT || passwords_from.is_empty(), &field("passwordsFrom"), || {
                "must be empty for the default user, whose password is in spec.auth.secretRef".to_owned()
            });
        }
    }
}

fn default_key() -> String {
    PASSWORD_KEY.to_owned()
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster;

    #[test]
    fn wrong_users_are_named_without_their_passwords() {
        let cases = [
            ("auth: {}", ""),
            ("auth: {secretRef: {name: a, key: redis-password}}", ""),
            ("auth: {secretRef: {name: a, key: ../b}}", "spec.auth.secretRef.key"),
            ("auth: {gracePeriod: 31d}", "spec.auth.gracePeriod"),
            ("auth: {gracePeriod: 721h}", "spec.auth.gracePeriod"),
            ("users: [{name: app, rules: '~app:* +@all', passwordsFrom: [{secretRef: {name: a}}]}]", ""),
            ("users: [{name: default, rules: 'off'}]", ""),
            ("users: [{name: a}]", "spec.users[0].passwordsFrom"),
            ("users: [{name: kv-operator, rules: 'off'}]", "spec.users[0].name"),
            ("users: [{name: a, rules: 'off'}, {name: kv-replica, rules: 'off'}]", "spec.users[1].name"),
            ("users: [{name: a, rules: 'off'}, {name: a, rules: 'off'}]", "spec.users[1].name"),
            ("users: [{name: 'a b', rules: 'off'}]", "spec.users[0].name"),
            ("users: [{name: a, rules: 'off >hunter2'}]", "spec.users[0].rules"),
            ("users: [{name: a, rules: 'off #hunter2'}]", "spec.users[0].rules"),
            (
                "users: [{name: default, passwordsFrom: [{secretRef: {name: a}}]}]",
                "spec.users[0].passwordsFrom",
            ),
        ];
        for (spec, expected) in cases {
            let found = cluster(spec).validate().err().unwrap_or_default();
            let fields: Vec<_> = found.iter().map(|invalid| invalid.field.as_str()).collect();
            assert_eq!(fields.join(" "), expected, "{spec}: {found:?}");
            assert!(!format!("{found:?}").contains("hunter2"), "{found:?}");
        }
    }

    #[test]
    fn the_default_user_has_the_password_of_the_cluster() {
        let default = |spec: &str, generated: Option<&str>| {
            let access = cluster(spec).access(generated.map(str::to_owned));
            let user = access.users.into_iter().next().unwrap();
            let places: Vec<_> = user.passwords.iter().map(|place| place.secret.clone()).collect();
            (user.rules, places.join(" "))
        };
        let (all, open) = ("~* &* +@all", "nopass ~* &* +@all");
        assert_eq!(default("", Some("shop-auth")), (all.into(), "shop-auth".into()));
        assert_eq!(default("auth: {gracePeriod: 5m}", None), (open.into(), String::new()));
        assert_eq!(default("auth: {secretRef: {name: mine}}", Some("x")), (all.into(), "mine".into()));
        let restricted = "users: [{name: other}, {name: default, rules: ' ~a:*   +get '}]";
        assert_eq!(default(restricted, Some("x")), ("~a:* +get".into(), "x".into()));
        assert_eq!(cluster(restricted).access(None).users.len(), 2);
        assert_eq!(cluster("").access(None).grace_ms, 3_600_000);
    }
}
