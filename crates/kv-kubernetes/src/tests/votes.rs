//! The operator's votes, and the Lease that they depend on.

use kv_types::id::NodeId;

use super::lease::{Elector, Held, Lost};
use super::*;

#[tokio::test]
async fn a_vote_is_kept_once_and_an_older_one_is_refused() {
    let kept = Arc::new(Mutex::new(None::<String>));
    let (tries, shown) = (Arc::new(AtomicUsize::new(0)), Arc::clone(&kept));
    let server = Server::start(move |method, path| {
        if path != "statefulsets/shop-0" {
            return None;
        }
        let mut live = set();
        live["metadata"]["resourceVersion"] = json!("7");
        if let Some(vote) = lock(&shown).clone() {
            live["metadata"]["annotations"] = json!({ "kvcluster.io/witness-vote": vote });
        }
        match *method {
            // The first attempt conflicts with another write.
            Method::PATCH if tries.fetch_add(1, Ordering::SeqCst) == 0 => Some(refusal(409, "changed")),
            _ => Some((200, live)),
        }
    })
    .await;
    let provider = provider(&server, &[set()], &[]);
    let vote = |epoch: u64| Vote { epoch: Epoch(epoch), master: NodeId::from_bytes([1; 20]) };
    provider.vote(0, vote(18)).await.unwrap();
    assert_eq!(server.count(&Method::PATCH, "statefulsets/shop-0"), 2);
    let body = server.body(&Method::PATCH, "statefulsets/shop-0");
    assert_eq!(body["metadata"]["resourceVersion"], "7");
    let text = body["metadata"]["annotations"]["kvcluster.io/witness-vote"].as_str().unwrap().to_owned();
    assert_eq!(provider.observe().await.unwrap().votes.get(&0), Some(&vote(18)));
    // Another operator would read the vote from the annotation.
    *lock(&kept) = Some(text);
    assert!(provider.vote(0, vote(17)).await.is_err());
    assert!(provider.vote(0, vote(18)).await.is_ok(), "the same one again");
    assert_eq!(server.count(&Method::PATCH, "statefulsets/shop-0"), 2);
}

#[tokio::test]
async fn a_vote_takes_one_request_and_a_stale_cache_decides_nothing() {
    let vote = |epoch: u64| Vote { epoch: Epoch(epoch), master: NodeId::from_bytes([1; 20]) };
    let set_with = move |epoch: u64| {
        let mut set = set();
        set["metadata"]["resourceVersion"] = json!(epoch.to_string());
        set["metadata"]["annotations"] =
            json!({ "kvcluster.io/witness-vote": json!(vote(epoch)).to_string() });
        set
    };
    // The epochs in the cache and on the server, whether a vote for epoch 5 counts, and the number of requests.
    for (cached, live, counts, requests) in
        [(4, 4, true, 1), (3, 4, true, 3), (4, 6, false, 2), (5, 6, false, 1)]
    {
        let server = Server::start_with(move |method, _, body| {
            let is_stale =
                *method == Method::PATCH && body["metadata"]["resourceVersion"] != live.to_string().as_str();
            Some(if is_stale { refusal(409, "changed") } else { (200, set_with(live)) })
        })
        .await;
        let outcome = provider(&server, &[set_with(cached)], &[]).vote(0, vote(5)).await;
        assert_eq!((outcome.is_ok(), lock(&server.requests).len()), (counts, requests), "{cached}, {live}");
    }
}

/// Users delete a StatefulSet with `--cascade=orphan` to change an immutable field.
#[tokio::test]
async fn a_vote_is_in_the_stateful_set_that_is_made_again_and_stays_there() {
    const VOTE: &str = "kvcluster.io/witness-vote";
    let mut seen = set();
    let vote = Vote { epoch: Epoch(18), master: NodeId::from_bytes([1; 20]) };
    seen["metadata"]["annotations"] = json!({ VOTE: json!(vote).to_string() });
    let server = Server::start(|_, _| None).await;
    let mut provider = provider(&server, &[], &[]);
    provider.observe().await.unwrap();
    provider.stores.sets = store(&[seen.clone()]);
    provider.observe().await.unwrap();
    provider.stores.sets = store(&[]);
    assert_eq!(provider.observe().await.unwrap().votes.get(&0), Some(&vote));
    provider.apply(&WORKLOADS).await;
    let made = server.body(&Method::PATCH, "statefulsets/shop-0");
    assert_eq!(made["metadata"]["annotations"][VOTE], seen["metadata"]["annotations"][VOTE]);

    // A later apply does not include the vote, and would normally remove it.
    lock(&server.requests).clear();
    seen["metadata"]["ownerReferences"] = made["metadata"]["ownerReferences"].clone();
    provider.stores.sets = store(&[seen.clone()]);
    provider.apply(&WORKLOADS).await;
    let held = server.body(&Method::PATCH, "statefulsets/shop-0");
    assert_eq!(held["metadata"]["annotations"], json!({ VOTE: seen["metadata"]["annotations"][VOTE] }));
    assert_eq!(server.count(&Method::PATCH, "statefulsets/shop-0"), 2);
}

/// Starts a fake API server with one Lease and one StatefulSet. Also returns the stored Lease.
async fn keeps_lease(lease: Value) -> (Server, Arc<Mutex<Value>>) {
    let kept = Arc::new(Mutex::new(lease));
    let shown = Arc::clone(&kept);
    let server = Server::start_with(move |method, path, body| match path {
        "statefulsets/shop-0" => Some((200, set())),
        "leases/kv-operator" => {
            let version = || kv_types::digest::digest(lock(&shown).to_string().as_bytes());
            if *method == Method::PUT {
                if body["metadata"]["resourceVersion"] != version() {
                    return Some(refusal(409, "changed"));
                }
                *lock(&shown) = body["spec"].clone();
            }
            let metadata = json!({ "name": "kv-operator", "resourceVersion": version() });
            let spec = lock(&shown).clone();
            Some((200, json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec })))
        }
        _ => None,
    })
    .await;
    (server, kept)
}

async fn acquire(server: &Server, identity: &str) -> Held {
    let api = Api::namespaced(server.client.clone(), "market");
    Elector::new(api, "kv-operator".into(), identity.into()).acquire().await
}

#[tokio::test]
async fn a_vote_does_not_count_once_another_operator_acts() {
    let (server, kept) = keeps_lease(json!({})).await;
    let lease = acquire(&server, "here").await;
    let provider = provider(&server, &[set()], &[]).elected(Some(lease));
    let vote = Vote { epoch: Epoch(18), master: NodeId::from_bytes([1; 20]) };
    provider.vote(0, vote).await.unwrap();
    lock(&kept)["holderIdentity"] = json!("elsewhere");
    let error = provider.vote(0, vote).await.unwrap_err().to_string();
    assert!(error.contains("another operator is now the leader"), "{error}");
}

#[tokio::test]
async fn an_operator_that_was_replaced_meanwhile_is_not_the_one_that_it_was() {
    let (server, kept) = keeps_lease(json!({ "holderIdentity": "", "leaseTransitions": 3 })).await;
    let lease = acquire(&server, "here").await;
    let spec = lock(&kept).clone();
    assert_eq!((&spec["holderIdentity"], &spec["leaseTransitions"]), (&json!("here"), &json!(4)));
    assert!(lease.confirm().await.unwrap());
    let began = lease.tenure.times().renewed;
    let renewed = async {
        while lease.tenure.times().renewed == began {
            lease.tenure.hasten();
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        lost = lease.hold() => panic!("{lost}"),
        () = renewed => {}
    }
    // Another operator acquired and released the Lease, while this one still has the old handle.
    lock(&kept)["holderIdentity"] = json!("");
    let again = acquire(&server, "here").await;
    assert!(!lease.confirm().await.unwrap());
    assert!(again.confirm().await.unwrap());
    lease.tenure.hasten();
    assert!(matches!(lease.hold().await, Lost::Taken { .. }));
}
