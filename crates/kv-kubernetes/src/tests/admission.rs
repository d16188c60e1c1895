//! Tests for objects that are mutated on admission.

use super::*;

/// Starts a fake API server that stores the StatefulSet. Each PATCH replaces it after applying `change`.
async fn keeps_set(
    change: impl Fn(&mut Value) + Clone + Send + Sync + 'static,
) -> (Server, Arc<Mutex<Value>>) {
    let kept = Arc::new(Mutex::new(Value::Null));
    let shown = Arc::clone(&kept);
    let server = Server::start_with(move |method, path, body| {
        (path == "statefulsets/shop-0" && *method == Method::PATCH).then(|| {
            let mut set = body.clone();
            names::merge(&mut set["metadata"], json!({ "uid": "s", "generation": 1 }));
            set["status"] = json!({ "replicas": 0, "observedGeneration": 1 });
            change(&mut set);
            *lock(&shown) = set.clone();
            (200, set)
        })
    })
    .await;
    (server, kept)
}

/// Simulates GKE Autopilot raising small requests and Kyverno adding pod fields.
fn admit(set: &mut Value) {
    let spec = &mut set["spec"]["template"]["spec"];
    spec["containers"][0]["resources"] = json!({ "requests": { "cpu": "500m" } });
    spec["terminationGracePeriodSeconds"] = json!(25);
    spec["containers"][0]["env"].as_array_mut().unwrap().push(json!({ "name": "PROXY", "value": "p" }));
}

async fn apply(provider: &mut KubernetesProvider, live: &Mutex<Value>) -> (Vec<String>, Vec<String>) {
    provider.stores.sets = store(&[lock(live).clone()]);
    let applied = provider.apply(&WORKLOADS).await;
    let of_set = |text: &String| text.contains("StatefulSet");
    let failures: Vec<_> = applied.failures.iter().map(ToString::to_string).filter(of_set).collect();
    (applied.changes.into_iter().filter(of_set).collect(), failures)
}

#[tokio::test]
async fn what_admission_makes_of_an_object_is_no_contest() {
    let (server, live) = keeps_set(admit).await;
    let patches = || server.count(&Method::PATCH, "statefulsets/shop-0");
    let mut first = provider(&server, &[], &[]);
    let applied = first.apply(&WORKLOADS).await;
    assert!(applied.failures.is_empty(), "{:?}", applied.failures);
    assert_eq!(patches(), 1, "nobody else can have written what is new");
    for _ in 0..3 {
        assert_eq!(apply(&mut first, &live).await, (vec![], vec![]));
    }
    assert_eq!(patches(), 1);

    // A new operator has to write once: it cannot know who added entries to lists.
    let mut next = provider(&server, &[], &[]);
    apply(&mut next, &live).await;
    let requested = patches();
    assert_eq!(apply(&mut next, &live).await, (vec![], vec![]));
    assert_eq!(patches(), requested);

    // A later change by somebody else is undone.
    lock(&live)["spec"]["replicas"] = json!(7);
    assert_eq!(apply(&mut next, &live).await.0, ["update StatefulSet shop-0 (spec.replicas)"]);
}

#[tokio::test]
async fn what_is_undone_again_and_again_is_told() {
    let (server, live) = keeps_set(|_| ()).await;
    let mut provider = provider(&server, &[], &[]);
    provider.apply(&WORKLOADS).await;
    assert_eq!(apply(&mut provider, &live).await, (vec![], vec![]), "it stands");
    lock(&live)["spec"]["replicas"] = json!(7);
    provider.stores.sets = store(&[lock(&live).clone()]);
    let (changes, _) =
        apply::plan_changes(&provider.desired(), &WORKLOADS, &provider.stores, &[], &provider.admitted);
    let change = changes.iter().find(|change| change.object().0 == "StatefulSet").unwrap();
    // Simulate earlier rounds in which the change was reverted and reapplied.
    let before = Instant::now().checked_sub(Duration::from_secs(60)).unwrap();
    for _ in 0..3 {
        let retries = &mut lock(&provider.memory).retries;
        retries.wrote(change.object(), change.digest(), change.contest().map(Error::from), before);
        retries.keep(|_| false, before);
    }
    let expected = "another controller or tool keeps overwriting .spec.replicas of StatefulSet shop-0; \
                    stop it from changing this field";
    let reported = apply(&mut provider, &live).await;
    assert_eq!(reported, (vec!["update StatefulSet shop-0 (spec.replicas)".into()], vec![expected.into()]));
}
