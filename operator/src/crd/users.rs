//! `spec.auth` and `spec.users`: who can log in.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_core::control::{REPLICATION_USER, USER};
use kv_core::users::DEFAULT;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::duration::duration;
use super::validate::Findings;
use super::{KvCluster, KvClusterSpec, SecretRef, schema};

/// The key of a password in its Secret, unless the spec names another one.
const PASSWORD_KEY: &str = "password";

/// What the user `default` may do, unless the spec says something else.
const EVERYTHING: &str = "~* &* +@all";

/// The beginnings of rules that contain a password or its hash.
const PASSWORD_RULES: [char; 4] = ['>', '<', '#', '!'];

/// How clients log in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Auth {
    /// A Secret in the same namespace with the password of the user `default` in its key `password`. Absent: the Secret
    /// `NAME-auth`, which the operator generates. If the password in the Secret changes, all nodes accept the new one
    /// within seconds, without a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,

    /// How long a password stays valid after it was replaced in its Secret, up to 720h: applications may get the new one
    /// late. This holds for all users of the spec. `0s` ends replaced passwords at once.
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = r"^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$"),
        extend("x-kubernetes-validations" = [{
            "rule": "duration(self) <= duration('720h')",
            "message": "spec.auth.gracePeriod must be at most 720h",
        }])
    )]
    pub grace_period: String,
}

impl Default for Auth {
    fn default() -> Self {
        Self { secret_ref: None, grace_period: "1h".to_owned() }
    }
}

/// A user that can log in to all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [
    {
        "rule": "!(self.name in ['kv-operator', 'kv-replica'])",
        "message": "spec.users[].name must not be kv-operator or kv-replica: the operator and the nodes log in with these names",
    },
    {
        "rule": "self.name != 'default' || size(self.passwordsFrom) == 0",
        "message": "spec.users[].passwordsFrom must be empty for the user default, whose password is in spec.auth.secretRef",
    },
    {
        "rule": "self.name == 'default' || size(self.passwordsFrom) > 0 || self.rules.matches('(^|\\\\s)(off|nopass|resetpass)(\\\\s|$)')",
        "message": "spec.users[].passwordsFrom must name a Secret, unless the rules have nopass, off, or resetpass for a user of client certificates",
    },
]))]
pub struct User {
    /// Name of the user. For the user `default`, the rules here replace the usual ones, which allow everything.
    #[schemars(length(min = 1, max = 128), regex(pattern = r"^\S+$"))]
    pub name: String,

    /// What the user may do, in the words of ACL SETUSER, such as `~app:* +@all -@dangerous`. The user can log in unless
    /// `off` is among the words. Passwords are not accepted here.
    #[serde(default)]
    #[schemars(
        length(max = 4096),
        extend("x-kubernetes-validations" = [{
            "rule": "!self.matches('(^|\\\\s)[<>#!]')",
            "message": "spec.users[].rules must not contain passwords: put them into a Secret, and name it in passwordsFrom",
        }])
    )]
    pub rules: String,

    /// Where the user's passwords are. Two of them are valid at the same time, for instance while applications move from
    /// one to the other.
    #[serde(default)]
    #[schemars(length(max = 2))]
    pub passwords_from: Vec<PasswordSource>,
}

/// Where a password is.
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

/// Who can log in to a cluster, as its spec says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// The users of the spec, and the user `default`.
    pub users: Vec<AccessUser>,
    /// How long a replaced password stays valid, in milliseconds.
    pub grace_ms: u64,
    /// Differs after each change of a Secret that the caller has noticed. Secrets are also read again from time to time.
    pub secrets: String,
}

/// A user of a spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessUser {
    /// The field of the spec that describes the user.
    pub field: String,
    /// Name of the user.
    pub name: String,
    /// Its rules without passwords.
    pub rules: String,
    /// Where its passwords are.
    pub passwords: Vec<PasswordPlace>,
}

/// Where a password is, and which field says so.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PasswordPlace {
    /// Name of the Secret.
    pub secret: String,
    /// The key in it.
    pub key: String,
    /// The field of the spec that names the Secret; `None` for the Secret that the operator generates, and creates again if
    /// it is missing.
    pub field: Option<String>,
}

impl KvClusterSpec {
    /// Whether the spec has rules for the user `default`. A new node must not let this user in before it knows them.
    #[must_use]
    pub fn restricts_default(&self) -> bool {
        self.users.iter().any(|user| user.name == DEFAULT)
    }

    /// The Secret with the password of the user `default`, if the spec names one.
    #[must_use]
    pub fn password_secret(&self) -> Option<&str> {
        self.auth.as_ref()?.secret_ref.as_ref().map(|secret| secret.name.as_str())
    }
}

impl KvCluster {
    /// Who can log in. `generated` is the Secret with the password of the user `default` if the spec names none; without
    /// either, this user needs no password.
    #[must_use]
    pub fn access(&self, generated: Option<String>) -> Access {
        let named = self.spec.password_secret().map(|name| (name.to_owned(), Some("spec.auth.secretRef")));
        let password = named.or(generated.map(|name| (name, None))).map(|(secret, field)| PasswordPlace {
            secret,
            key: PASSWORD_KEY.to_owned(),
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
        const MOST_USERS: usize = 128;
        if let Some(auth) = &spec.auth {
            let bounds = Duration::ZERO..=Duration::from_secs(720 * 3600);
            self.duration("spec.auth.gracePeriod", &auth.grace_period, bounds, "up to 720h, such as 1h");
        }
        self.require(spec.users.len() <= MOST_USERS, "spec.users", || {
            format!("must be at most {MOST_USERS}, not {}", spec.users.len())
        });
        let mut names = BTreeSet::new();
        for (index, user) in spec.users.iter().enumerate() {
            let field = |name: &str| format!("spec.users[{index}].{name}");
            let User { name, rules, passwords_from } = user;
            let is_name = (1..=128).contains(&name.len()) && !name.contains(char::is_whitespace);
            self.require(is_name, &field("name"), || {
                format!("must have 1 to 128 characters, and no space, not {name:?}")
            });
            self.require(![USER, REPLICATION_USER].contains(&name.as_str()), &field("name"), || {
                format!("must not be {name}: the operator and the nodes log in with such names")
            });
            self.require(names.insert(name), &field("name"), || format!("there is another user {name:?}"));
            // The text must not repeat the rule, which has the password.
            let has_password = rules.split_whitespace().any(|rule| rule.starts_with(PASSWORD_RULES));
            self.require(rules.len() <= 4096 && !has_password, &field("rules"), || {
                "must have at most 4096 characters, and no passwords: put them into a Secret, and name it in passwordsFrom"
                    .to_owned()
            });
            self.require(passwords_from.len() <= 2, &field("passwordsFrom"), || {
                format!("must be at most 2, not {}", passwords_from.len())
            });
            let needs_none = name == DEFAULT
                || rules.split_whitespace().any(|rule| ["off", "nopass", "resetpass"].contains(&rule));
            self.require(needs_none || !passwords_from.is_empty(), &field("passwordsFrom"), || {
                "must name a Secret, unless the rules have nopass, off, or resetpass for a user of client certificates".to_owned()
            });
            self.require(name != DEFAULT || passwords_from.is_empty(), &field("passwordsFrom"), || {
                "must be empty for the user default, whose password is in spec.auth.secretRef".to_owned()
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
            ("auth: {gracePeriod: 30d}", "spec.auth.gracePeriod"),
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
            let found = cluster(spec).to_core().err().unwrap_or_default();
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
