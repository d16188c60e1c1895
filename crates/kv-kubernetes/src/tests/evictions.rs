//! Tests for restarting pods by eviction or deletion.

use super::*;

/// The status code and message of an eviction response.
type Refusal = (u16, &'static str);

const FORBIDDEN: &str = "pods \"shop-0-0\" is forbidden: User \"u\" cannot create resource \"pods/eviction\" in API group \"\" in the namespace \"market\"";

async fn refusing(refused: Refusal) -> Server {
    refusing_as_seen(refused, "7").await
}

/// Starts a server that rejects evictions and returns pods with this resource version.
async fn refusing_as_seen((code, message): Refusal, version: &'static str) -> Server {
    Server::start(move |method, path| {
        if let Some(name) = path.strip_prefix("pods/").filter(|_| *method == Method::GET) {
            let uid = format!("p{}", name.rsplit('-').next().unwrap());
            return Some((
                200,
                json!({ "metadata": { "name": name, "uid": uid, "resourceVersion": version } }),
            ));
        }
        let mut answer = refusal(code, message);
        answer.1["details"] =
            json!({ "causes": [{ "reason": "DisruptionBudget", "message": "needs 1 healthy pods" }] });
        (code > 0 && path.ends_with("/eviction")).then_some(answer)
    })
    .await
}

fn count(server: &Server, node: &str) -> (usize, usize) {
    let evictions = server.count(&Method::POST, &format!("pods/{node}/eviction"));
    (evictions, server.count(&Method::DELETE, &format!("pods/{node}")))
}

#[tokio::test]
async fn only_an_outdated_pod_is_replaced_and_only_as_it_was_seen() {
    let server = refusing((0, "")).await;
    let pods =
        [pod(0, &labels("old"), "True"), pod(1, &labels("old"), "False"), pod(2, &labels("new"), "True")];
    let provider = provider(&server, &[set()], &pods);
    let nodes = ["shop-0-0", "shop-0-1", "shop-0-2", "shop-0-3"];
    for node in nodes {
        assert!(provider.replace(node, Template::Stuck).await.unwrap());
        assert!(provider.replace(node, Template::Current).await.unwrap());
    }
    // A stuck pod that has since become ready is not deleted.
    assert_eq!(nodes.map(|node| count(&server, node)), [(0, 0), (0, 1), (0, 0), (0, 0)]);
    let delete = server.body(&Method::DELETE, "pods/shop-0-1");
    assert_eq!(delete["preconditions"], json!({ "uid": "p1", "resourceVersion": "7" }));
    for node in nodes {
        assert!(provider.replace(node, Template::Outdated).await.unwrap());
    }
    // A running outdated pod is evicted, and an up-to-date pod is left alone.
    assert_eq!(nodes.map(|node| count(&server, node)), [(1, 0), (0, 1), (0, 0), (0, 0)]);
    let eviction = server.body(&Method::POST, "pods/shop-0-0/eviction");
    assert_eq!(eviction["deleteOptions"]["preconditions"], json!({ "uid": "p0" }));
    assert_eq!((&eviction["kind"], &eviction["metadata"]["name"]), (&json!("Eviction"), &json!("shop-0-0")));
}

/// An eviction that fails its preconditions still consumes the disruption budget.
#[tokio::test]
async fn a_pod_that_has_changed_since_it_was_seen_costs_no_budget() {
    let server = refusing_as_seen((0, ""), "8").await;
    let provider = provider(&server, &[set()], &[pod(0, &labels("old"), "True")]);
    assert!(!provider.replace("shop-0-0", Template::Outdated).await.unwrap());
    assert_eq!(count(&server, "shop-0-0"), (0, 0));
}

#[tokio::test]
async fn a_pod_that_its_budget_keeps_is_asked_for_again_when_that_changes() {
    let server = refusing((429, "Cannot evict pod.")).await;
    let mut provider = provider(&server, &[set()], &[pod(0, &labels("old"), "True")]);
    for version in ["1", "1", "2", "2"] {
        provider.stores.budgets = store(&[
            json!({ "metadata": { "name": "shop-0", "namespace": "market", "resourceVersion": version } }),
        ]);
        assert!(!provider.replace("shop-0-0", Template::Outdated).await.unwrap());
    }
    assert_eq!(count(&server, "shop-0-0"), (2, 0));
    assert_eq!(provider.observe().await.unwrap().problems, [], "it may go in a moment");
}

/// The role in older charts does not allow evictions, and a pod selected by two disruption budgets cannot be
/// evicted at all.
#[tokio::test]
async fn a_pod_that_nobody_can_evict_is_deleted() {
    let several =
        "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
    for refused in [(403, FORBIDDEN), (500, several)] {
        let server = refusing(refused).await;
        let provider = provider(&server, &[set()], &[pod(0, &labels("old"), "True")]);
        assert!(provider.replace("shop-0-0", Template::Outdated).await.unwrap());
        assert_eq!(count(&server, "shop-0-0"), (1, 1), "{refused:?}");
    }
    let server = refusing((403, "admission webhook \"w\" denied the request: not today")).await;
    let provider = provider(&server, &[set()], &[pod(0, &labels("old"), "True")]);
    let error = provider.replace("shop-0-0", Template::Outdated).await.unwrap_err().to_string();
    assert!(error.contains("cannot evict Pod shop-0-0: admission webhook"), "{error}");
    assert_eq!(count(&server, "shop-0-0"), (1, 0), "somebody objects to this eviction");
}
