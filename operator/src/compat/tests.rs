//! Tests that newer fields survive a round trip through the backward-compatible types, which do not declare
//! them.

use kv_api::annotations::force::Force;
use kv_api::archiving::Archiving;
use kv_api::lifecycle::Lifecycle;
use kv_api::testing::cluster;

use super::engine::Wanted;
use crate::crd::{KvCluster, Scalar};

const FIELDS: &str = "state: Paused, backup: {store: {url: 'file:///b', claimName: b}}, \
    keyGroups: [{prefix: q}], updates: {windows: [{start: '0 3 * * 6', duration: 2h}]}";

fn wanted(released: &KvCluster) -> Wanted {
    Wanted {
        spec: released.to_core().unwrap(),
        access: released.access(None),
        tls: None,
        generation: 1,
        problems: Vec::new(),
        wishes: [].into(),
        force: Force::of(released),
    }
}

#[test]
fn newer_fields_survive_a_round_trip() {
    let current = cluster(&format!(
        "{FIELDS}, restore: {{cluster: old, store: {{url: 'file:///b'}}}}, sites: {{self: eu, primary: eu, peers: []}}, \
         failover: {{busyAfter: 20s}}, tls: {{privateKey: {{algorithm: RSA}}}}, storage: {{tiering: {{}}}}, \
         service: {{external: {{type: LoadBalancer, settleTime: 1m}}}}, \
         proxy: {{transactionsAcrossShards: Split}}, replication: {{acknowledge: {{maxLag: 1s}}}}"
    ));
    assert!(current.spec.config.is_empty());
    let released = KvCluster::from(current.clone());
    assert_eq!(released.spec.config.len(), 12);
    let text = serde_json::to_string(&released).unwrap();
    assert_eq!(text, serde_json::to_string(&current).unwrap());
    assert_eq!(kv_api::KvCluster::from(serde_json::from_str::<KvCluster>(&text).unwrap()), current);
}

#[test]
fn newer_fields_reach_the_engine() {
    let current = cluster(FIELDS);
    let desired = wanted(&current.clone().into()).into_desired().unwrap();
    assert_eq!(desired.spec, current.validate().unwrap());
    assert_eq!((desired.lifecycle, desired.archiving), (Lifecycle::of(&current), Archiving::of(&current)));
}

#[test]
fn a_malformed_entry_is_an_error_and_not_a_missing_field() {
    for field in ["spec.backup", "spec.state", "spec.keyGroups"] {
        let mut released = KvCluster::from(cluster(FIELDS));
        let mut wanted = wanted(&released);
        wanted.spec.config.insert(field.into(), "7".into());
        assert_eq!(wanted.into_desired().unwrap_err().field, field);
        released.spec.config.insert(field.into(), Scalar::Text("7".into()));
        assert_eq!(released.to_core().unwrap_err()[0].field, format!("spec.config.{field}"));
    }
}
