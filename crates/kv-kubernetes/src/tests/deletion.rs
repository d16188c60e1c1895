//! Tests for deleting and recreating KvClusters.

use super::*;

#[tokio::test]
async fn nothing_is_made_for_a_cluster_that_is_not_there_any_more() {
    let deleted = json!({ "deletionTimestamp": "2026-01-01T00:00:00Z" });
    let answers =
        [refusal(404, "gone"), (200, object(&json!({ "uid": "another" }))), (200, object(&deleted))];
    for answer in answers {
        let shown = answer.clone();
        let server = Server::start(move |_, path| (path == "kvclusters/shop").then(|| shown.clone())).await;
        // The cluster's Secret has already been deleted as well.
        let provider = provider(&server, &[], &[]);
        lock(&provider.memory).passwords.auth = None;
        let applied = provider.apply(&WORKLOADS).await;
        assert!(applied.failures.is_empty() && applied.changes.is_empty(), "{applied:?}");
        let requests = lock(&server.requests).clone();
        assert!(requests.iter().all(|(method, _, _)| *method == Method::GET), "{answer:?}: {requests:?}");
    }
}

/// Kubernetes eventually garbage collects the deleted cluster's objects.
#[tokio::test]
async fn a_cluster_that_is_made_again_waits_for_what_was_left() {
    let owner = |kind: &str| json!({ "ownerReferences": [{ "apiVersion": "v1", "kind": kind, "name": "shop", "uid": "older" }] });
    for (kind, failures) in [("KvCluster", 0), ("Deployment", 1)] {
        let mut left = set();
        names::merge(&mut left["metadata"], owner(kind));
        let server = Server::start(|_, _| None).await;
        let provider = provider(&server, &[left], &[]);
        let applied = provider.apply(&WORKLOADS).await;
        assert_eq!((applied.failures.len(), applied.pending), (failures, true), "{applied:?}");
        assert_eq!(server.count(&Method::PATCH, "statefulsets/shop-0"), 0);
    }
}

/// With `--cascade=orphan`, Kubernetes removes the owner reference before the watches show it.
#[tokio::test]
async fn a_pending_change_gives_no_object_back_to_a_deleted_cluster() {
    let deleted = object(&json!({ "deletionTimestamp": "2026-01-01T00:00:00Z" }));
    for (cluster, writes) in [(object(&json!({})), true), (deleted, false)] {
        let server =
            Server::start(move |_, path| (path == "kvclusters/shop").then(|| (200, cluster.clone()))).await;
        let mut outdated = set();
        outdated["metadata"]["ownerReferences"] = json!([{ "apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster", "name": "shop", "uid": UID }]);
        provider(&server, &[outdated], &[]).apply(&WORKLOADS).await;
        assert_eq!(server.count(&Method::PATCH, "statefulsets/shop-0") > 0, writes);
    }
}

/// The watches still show the StatefulSet, and its pod is not terminating yet.
#[tokio::test]
async fn the_nodes_of_a_removed_shard_are_leaving_from_the_moment_of_its_deletion() {
    use kv_plan::Presence::{Leaving, Running};
    let owner =
        |kind: &str, uid: &str| json!([{ "apiVersion": "v1", "kind": kind, "name": "x", "uid": uid }]);
    let (mut surplus, mut old) = (set(), pod(0, &labels("new"), "True"));
    names::merge(
        &mut surplus["metadata"],
        json!({ "name": "shop-1", "ownerReferences": owner("KvCluster", UID) }),
    );
    names::merge(
        &mut old["metadata"],
        json!({ "name": "shop-1-0", "ownerReferences": owner("StatefulSet", "s") }),
    );
    for object in [&mut surplus, &mut old] {
        object["metadata"]["labels"][names::SHARD] = json!("1");
    }
    let mut new = old.clone();
    new["metadata"]["ownerReferences"] = owner("StatefulSet", "later");
    let want = |provider: &KubernetesProvider, shards: u16| {
        let mut cluster = (*provider.desired()).clone();
        cluster.spec.shards = shards;
        provider.set_desired(cluster);
    };
    for (shards, code, expected) in [(1, 404, Leaving), (1, 403, Running), (2, 404, Running)] {
        let answer = move |method: &Method, _: &str| (*method == Method::DELETE).then(|| refusal(code, "no"));
        let server = Server::start(answer).await;
        let mut provider = provider(&server, std::slice::from_ref(&surplus), std::slice::from_ref(&old));
        want(&provider, shards);
        provider.apply(&WORKLOADS).await;
        assert_eq!(provider.observe().await.unwrap().nodes[0].presence, expected, "{shards} {code}");
        want(&provider, 2);
        provider.apply(&WORKLOADS).await;
        assert_eq!(
            provider.observe().await.unwrap().nodes[0].presence,
            expected,
            "after a pass with an old plan"
        );
        provider.stores.pods = store(std::slice::from_ref(&new));
        assert_eq!(provider.observe().await.unwrap().nodes[0].presence, Running);
    }
}
