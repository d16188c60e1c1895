//! Functions of `provider::kubernetes::trouble` that are kept for backward compatibility.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kv_kubernetes::compat::cluster::Cluster;
use kv_kubernetes::stores::Stores;
use kv_kubernetes::trouble::inquiry::Answers;
use kv_kubernetes::trouble::{Findings, diagnose};

/// Diagnoses a cluster. `hidden` lists its pods that are missing from the watches.
#[must_use]
pub fn look(
    cluster: &Cluster,
    stores: &Stores,
    hidden: &[Arc<Pod>],
    answers: &Answers,
    now: Timestamp,
) -> Findings {
    diagnose(&cluster.clone().into(), stores, hidden, &BTreeSet::new(), answers, now)
}
