//! Tests for the `kv-backup` objects and the observed state of its pod.

use super::*;

const BACKUP: &str = "storage: {volume: {size: 1Gi}}, backup: {store: {url: 'file:///b', claimName: b}}";

fn with_spec(provider: &KubernetesProvider, fields: &str) {
    provider
        .set_desired(DesiredCluster { spec: testing::cluster(fields).spec, ..(*provider.desired()).clone() });
}

#[tokio::test]
async fn the_objects_go_with_the_work() {
    let restore = "restore: {cluster: old, store: {url: 'file:///b', claimName: b}}";
    let requested = json!(testing::cluster(restore).spec)["restore"].clone();
    let finished = json!({ "uid": UID, "stage": "Finished", "restore": requested, "shards": 1 }).to_string();
    let hibernated = format!("{BACKUP}, state: Hibernated");
    for (fields, record, deleted) in [
        (BACKUP, "", 0),
        (restore, "", 0),
        (restore, &finished, 1),
        (&hibernated, "", 1),
        ("replicasPerShard: 1", "", 1),
    ] {
        let own = [json!({ "metadata": {
            "name": "shop-backup", "namespace": "market", "uid": "b", "labels": { "kvcluster.io/cluster": "shop" },
            "ownerReferences": [{ "apiVersion": "v1", "kind": "KvCluster", "name": "shop", "uid": UID }],
        } })];
        let server = Server::start(|_, _| None).await;
        let mut provider = provider(&server, &[], &[]);
        (provider.stores.services, provider.stores.deployments) = (store(&own), store(&own));
        with_spec(&provider, fields);
        let annotated =
            object(&json!({ "annotations": { kv_api::annotations::restore::ANNOTATION: record } }));
        provider.set_annotations(&serde_json::from_value(annotated).unwrap());
        provider.stop_nodes(true);
        provider.apply(&WORKLOADS).await;
        for path in ["services/shop-backup", "deployments/shop-backup"] {
            let counts = [Method::DELETE, Method::PATCH].map(|method| server.count(&method, path));
            assert_eq!(counts, [deleted, 1 - deleted], "{fields} {record}");
        }
    }
}

#[tokio::test]
async fn the_newest_pod_counts_and_an_old_image_is_named() {
    let pod = |name: &str, created: &str, state: Value| {
        json!({
            "metadata": { "name": name, "namespace": "market", "labels": names::backup_labels("shop"), "creationTimestamp": created },
            "status": { "phase": "Running", "podIP": "10.0.0.9", "containerStatuses": [
                { "name": "backup", "image": "kv:0", "imageID": "", "ready": false, "restartCount": 0, "state": state },
            ] },
        })
    };
    let running = pod("b", "2026-01-01T00:00:00Z", json!({ "running": {} }));
    let message = "exec: \"/kv-backup\": stat /kv-backup: no such file or directory";
    let old =
        pod("a", "2026-01-02T00:00:00Z", json!({ "terminated": { "exitCode": 128, "message": message } }));
    let server = Server::start(|_, _| None).await;
    let sight = |pods: &[Value]| {
        let provider = provider(&server, &[], &[]).watching_backups(Some(store_by(names::BACKUP_OF, pods)));
        with_spec(&provider, BACKUP);
        provider.observe_backup()
    };
    let seen = sight(std::slice::from_ref(&running));
    assert_eq!((seen.address, seen.problem), (Some(("10.0.0.9".into(), 6379)), None));
    let seen = sight(&[running, old]);
    let expected = "pod a: its image kv:0 does not contain /kv-backup; specify a newer release in spec.image";
    assert_eq!((seen.address, seen.problem.as_deref()), (None, Some(expected)));
    assert_eq!(seen.source, Some(("shop-backup.market.svc".into(), 6379)));
}

#[tokio::test]
async fn an_eviction_in_a_restore_is_told_until_the_template_changes() {
    let pod = |name: &str, day: u8, template: &str, status: &Value| {
        let mut labels = names::backup_labels("shop");
        labels[names::TEMPLATE_HASH] = json!(template);
        let metadata = json!({
            "name": name, "namespace": "market", "labels": labels, "annotations": { names::RESTORE_ID: "r" },
            "creationTimestamp": format!("2026-01-0{day}T00:00:00Z"),
        });
        json!({ "metadata": metadata, "status": status })
    };
    let evicted = json!({ "phase": "Failed", "reason": "Evicted", "message": "The node was low on disk. " });
    let running = json!({ "phase": "Running", "podIP": "10.0.0.9", "containerStatuses": [
        { "name": "backup", "image": "", "imageID": "", "ready": true, "restartCount": 0, "state": { "running": {} } },
    ] });
    let server = Server::start(|_, _| None).await;
    for (template, is_reported) in [("1", true), ("2", false)] {
        let pods = store_by(names::BACKUP_OF, &[pod("a", 1, "1", &evicted), pod("b", 2, template, &running)]);
        let provider = provider(&server, &[], &[]).watching_backups(Some(pods));
        with_spec(&provider, "restore: {cluster: old, store: {url: 'file:///b', claimName: b}}");
        let seen = provider.observe_backup();
        assert!(seen.address.is_some());
        let reported =
            seen.problem.map(|why| why.starts_with("pod a was evicted (The node was low on disk); request"));
        assert_eq!(reported, is_reported.then_some(true));
    }
}

#[tokio::test]
async fn a_report_on_the_archive_of_a_previous_kvcluster_is_ignored() {
    let provider = provider(&Server::start(|_, _| None).await, &[], &[]);
    with_spec(&provider, BACKUP);
    for (uid, is_used) in [(None, true), (Some(UID), true), (Some("previous"), false)] {
        lock(&provider.backups).note(Ok(&serde_json::from_value(json!({ "archiveUid": uid })).unwrap()));
        let state = provider.backup_state().unwrap();
        assert_eq!((state.cluster, state.report.is_some()), (format!("shop/{UID}"), is_used));
    }
}

#[tokio::test]
async fn an_injected_disk_limit_is_observed_unless_the_scratch_space_is_a_pvc() {
    let server = Server::start(|_, _| None).await;
    let with_pvc = "backup: {store: {url: 'file:///b', claimName: b}, scratch: {size: 5Gi}}";
    let limited = json!({ "ephemeral-storage": "1Gi" });
    for (fields, limits, expected) in
        [(BACKUP, &limited, Some(2 << 30)), (BACKUP, &json!({}), None), (with_pvc, &limited, None)]
    {
        let containers =
            ["backup", "sidecar"].map(|name| json!({ "name": name, "resources": { "limits": limits } }));
        let pod = json!({
            "metadata": { "name": "a", "namespace": "market", "labels": names::backup_labels("shop") },
            "spec": { "containers": containers },
            "status": { "phase": "Running", "podIP": "10.0.0.9", "containerStatuses": [
                { "name": "backup", "image": "", "imageID": "", "ready": true, "restartCount": 0, "state": { "running": {} } },
            ] },
        });
        let provider = provider(&server, &[], &[]).watching_backups(Some(store_by(names::BACKUP_OF, &[pod])));
        with_spec(&provider, fields);
        assert_eq!(provider.observe_backup().scratch_limit, expected, "{fields} {limits}");
    }
}
