//! Fields that are forbidden or immutable in an active-active cluster. Each rule is defined twice: in CEL for
//! the API server, and in Rust.

use kv_protocol::sites::Mode;
use kv_types::key_groups;
#[cfg(feature = "kubernetes")]
use serde_json::{Value, json};

use super::restore::Policy;
use super::validate::{Findings, InvalidField};
use super::{KvClusterSpec, Sites};

const EXCLUDED: &str = "cannot be used with spec.sites.mode ActiveActive";
const POLICY: &str = "spec.restore.policy";
const NO_POLICY: &str =
    "must be Required with spec.sites.mode ActiveActive: a lost site gets its data from the other sites";
const FIXED: &str = "cannot be changed with spec.sites.mode ActiveActive";
const FIXED_MODE: &str = "cannot be changed to or from ActiveActive after creation: create another KvCluster. To run a site on \
     its own, set `peers: []`";

pub(super) fn sites(spec: &KvClusterSpec) -> Option<&Sites> {
    spec.sites.as_ref().filter(|sites| sites.mode == Mode::ActiveActive)
}

/// Returns the active-active CEL validation rules, which belong at the schema root.
#[cfg(feature = "kubernetes")]
pub(super) fn root_rules() -> impl Iterator<Item = Value> {
    let [is, was] = ["self", "oldSelf"]
        .map(|root| format!("(has({root}.spec.sites) && {root}.spec.sites.mode == 'ActiveActive')"));
    let has_databases =
        |root: &str| format!("(has({root}.spec.config) && 'databases' in {root}.spec.config)");
    let has_groups = |root: &str| format!("(has({root}.spec.keyGroups) && size({root}.spec.keyGroups) > 0)");
    let stays = |has: &dyn Fn(&str) -> String, path: &str| {
        let (now, before) = (has("self"), has("oldSelf"));
        format!("!{was} || ({now} && {before} ? self.{path} == oldSelf.{path} : {now} == {before})")
    };
    let rules = [
        ("spec.sites.mode", FIXED_MODE, format!("{is} == {was}")),
        (
            "spec.sites.self",
            FIXED,
            format!("!({is} && {was}) || self.spec.sites.self == oldSelf.spec.sites.self"),
        ),
        ("spec.keyGroups", FIXED, stays(&has_groups, "spec.keyGroups")),
        ("spec.config.databases", FIXED, stays(&has_databases, "spec.config['databases']")),
        (
            POLICY,
            NO_POLICY,
            format!(
                "!{is} || !has(self.spec.restore) || !({})",
                super::restore::is_optional("self.spec.restore")
            ),
        ),
        (
            "spec.storage.tiering",
            EXCLUDED,
            format!("!{is} || !has(self.spec.storage) || !has(self.spec.storage.tiering)"),
        ),
    ];
    rules.into_iter().map(|(field, why, rule)| json!({ "rule": rule, "message": format!("{field} {why}") }))
}

impl Findings {
    pub(super) fn active_active(&mut self, spec: &KvClusterSpec) {
        if sites(spec).is_some() {
            let is_required = spec.restore.as_ref().is_none_or(|restore| restore.policy == Policy::Required);
            self.require(is_required, POLICY, || NO_POLICY.to_owned());
            self.require(!spec.has_tiering(), "spec.storage.tiering", || EXCLUDED.to_owned());
        }
    }
}

fn databases(spec: &KvClusterSpec) -> Option<String> {
    spec.config
        .iter()
        .find(|(own, _)| own.eq_ignore_ascii_case("databases"))
        .map(|(_, value)| value.to_string())
}

/// Returns the field changes that are forbidden because the old or the new spec is active-active.
pub fn active_active_refusals(old: &KvClusterSpec, new: &KvClusterSpec) -> Vec<InvalidField> {
    let refusal = |field: &str, reason: &str| InvalidField { field: field.into(), reason: reason.into() };
    let (was, is) = match (sites(old), sites(new)) {
        (None, None) => return Vec::new(),
        (Some(was), Some(is)) => (was, is),
        _ => return vec![refusal("spec.sites.mode", FIXED_MODE)],
    };
    let changes = [
        ("spec.sites.self", was.own != is.own),
        (key_groups::FIELD, old.key_groups != new.key_groups),
        ("spec.config.databases", databases(old) != databases(new)),
    ];
    changes.into_iter().filter(|(_, differs)| *differs).map(|(field, _)| refusal(field, FIXED)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::cluster;

    const ALONE: &str = "sites: {self: eu, mode: ActiveActive, primary: eu, peers: []}";

    fn fields(found: &[InvalidField]) -> Vec<&str> {
        found.iter().map(|one| one.field.as_str()).collect()
    }

    #[test]
    fn tiering_and_automatic_restores_are_refused() {
        for more in [
            "config: {maxmemory-policy: allkeys-lru}",
            "restore: {store: {url: 'file:///b'}, cluster: a}",
            "source: {host: old.example}",
        ] {
            assert_eq!(cluster(&format!("{ALONE}, {more}")).validate().err(), None);
        }
        for (more, field) in [
            ("storage: {volume: {size: 1Gi}, tiering: {}}, config: {maxmemory: 1gb}", "spec.storage.tiering"),
            ("backup: {store: {url: 'file:///b'}}, restore: {policy: IfArchiveExists}", POLICY),
        ] {
            assert_eq!(fields(&cluster(&format!("{ALONE}, {more}")).validate().unwrap_err()), [field]);
        }
    }

    #[test]
    fn only_the_peers_and_the_primary_may_change() {
        let peer = "primary: us, peers: [{name: us, address: 'us:1', secretRef: {name: s}}]";
        let joined = ALONE.replace("primary: eu, peers: []", peer);
        for (other, wrong) in [
            (joined.clone(), &[][..]),
            (joined.replace("ActiveActive", "Standby"), &["spec.sites.mode"]),
            ("replicasPerShard: 1".to_owned(), &["spec.sites.mode"]),
            (joined.replace("self: eu", "self: ap"), &["spec.sites.self"]),
            (format!("{ALONE}, keyGroups: [{{prefix: a}}]"), &["spec.keyGroups"]),
            (format!("{ALONE}, config: {{databases: 4}}"), &["spec.config.databases"]),
        ] {
            let (one, other) = (cluster(ALONE).spec, cluster(&other).spec);
            assert_eq!(fields(&active_active_refusals(&one, &other)), wrong);
            assert_eq!(fields(&active_active_refusals(&other, &one)), wrong);
        }
    }
}
