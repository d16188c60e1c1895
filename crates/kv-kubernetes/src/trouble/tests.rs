//! Tests pod diagnosis against objects as written by Kubernetes 1.30 to 1.36.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::Method;
use k8s_openapi::api::events::v1::Event;
use kube::core::ObjectMeta;
use kv_api::testing;
use kv_engine::provider::Workloads;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::tests::{Server, WORKLOADS, pod as running, provider, refusal, set, shop};

const NOW: &str = "2026-01-01T01:00:00Z";

/// Returns the timestamp `seconds` before `NOW`.
fn ago(seconds: i64) -> String {
    let now: Timestamp = NOW.parse().unwrap();
    Timestamp::from_second(now.as_second() - seconds).unwrap().to_string()
}

fn cluster(spec: &str) -> DesiredCluster {
    shop(testing::with_spec(&format!("{{shards: 1{spec}}}")))
}

fn objects<K: DeserializeOwned>(objects: &[Value]) -> Vec<Arc<K>> {
    objects.iter().map(|object| Arc::new(serde_json::from_value(object.clone()).unwrap())).collect()
}

fn findings_of(spec: &str, pods: &[Value], claims: &[Value], answers: &Answers) -> Findings {
    let (cluster, now) = (cluster(spec), NOW.parse().unwrap());
    let scene = Scene {
        cluster: &cluster,
        pods: objects(pods),
        sets: Vec::new(),
        claims: objects(claims),
        without_volume_access: &BTreeSet::new(),
        answers,
        now,
    };
    scene.findings()
}

fn messages(problems: &[Problem]) -> Vec<&str> {
    problems.iter().map(|problem| problem.message.as_str()).collect()
}

/// A pod that was created `age` seconds ago.
fn pod(name: &str, age: i64, status: Value) -> Value {
    let metadata = json!({ "name": name, "namespace": "market", "uid": name, "creationTimestamp": ago(age) });
    let container = json!({ "name": "node", "resources": { "limits": { "memory": "420Mi" } } });
    json!({ "metadata": metadata, "spec": { "containers": [container] }, "status": status })
}

fn contained(state: Value, last: Value, restarts: i32) -> Value {
    json!({ "phase": "Running", "containerStatuses": [{
        "name": "node", "image": "registry/node:9", "imageID": "", "ready": false, "restartCount": restarts,
        "state": state, "lastState": last,
    }] })
}

fn unscheduled(why: &str) -> Value {
    json!({ "phase": "Pending", "conditions": [{
        "type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": why,
    }] })
}

fn creating() -> Value {
    contained(json!({ "waiting": { "reason": "ContainerCreating" } }), json!({}), 0)
}

#[test]
fn a_container_that_does_not_run_tells_why() {
    let waiting = |reason: &str| json!({ "waiting": { "reason": reason, "message": "no such user" } });
    let ended = |reason: &str, code: i32, message: Value| {
        let times = (ago(20), ago(10));
        json!({ "terminated": { "reason": reason, "exitCode": code, "message": message, "startedAt": times.0, "finishedAt": times.1 } })
    };
    let running = json!({ "running": { "startedAt": ago(5) } });
    let crash = ended("Error", 1, json!("starting\nno space left\n"));
    let killed = ended("OOMKilled", 137, Value::Null);
    let loops = waiting("CrashLoopBackOff");
    let image = "its image registry/node:9 cannot be pulled; correct spec.image";
    let cases = [
        (waiting("ImagePullBackOff"), json!({}), 0, "ImageNotPulled", image),
        (waiting("CreateContainerConfigError"), json!({}), 0, "PodNotStarting", "Error: no such user"),
        (loops.clone(), crash.clone(), 3, "CrashLoop", "keeps crashing: exit code 1: no space left"),
        (
            loops.clone(),
            ended("Error", 139, Value::Null),
            3,
            "CrashLoop",
            "signal 11; see `kubectl logs -p shop-0-0`",
        ),
        (
            loops.clone(),
            ended("StartError", 128, json!("exec format error")),
            3,
            "CrashLoop",
            "StartError: exec format",
        ),
        (
            loops.clone(),
            ended("Error", 1, json!("--kv-tls-file: is no directive\n")),
            3,
            "CrashLoop",
            "too old for spec.tls; update spec.image",
        ),
        (loops, json!({}), 3, "CrashLoop", "see `kubectl logs -p shop-0-0`"),
        // The problem is still reported while the container runs between crashes.
        (running.clone(), crash.clone(), 2, "CrashLoop", "no space left"),
        (running.clone(), killed.clone(), 1, "OOMKilled", "ran out of memory: its limit is 420Mi"),
        (killed, json!({}), 0, "OOMKilled", "raise spec.resources.limits.memory, or lower maxmemory"),
    ];
    for (state, last, restarts, reason, part) in cases {
        let pod = pod("shop-0-0", 5, contained(state, last, restarts));
        let found = findings_of(", config: {maxmemory: 320mb}", &[pod], &[], &Answers::new());
        assert_eq!(found.problems.len(), 1, "{part}: {found:?}");
        assert_eq!(found.problems[0].reason, reason, "{part}");
        assert!(found.problems[0].message.contains(part), "{part}: {found:?}");
    }
    // A single crash is not a crash loop, and a crash before the pod was last ready does not explain why it
    // is unready now.
    let once = pod("shop-0-0", 5, contained(running.clone(), crash.clone(), 1));
    let mut since = pod("shop-0-0", 99, contained(running, crash, 5));
    since["status"]["conditions"] =
        json!([{ "type": "Ready", "status": "False", "lastTransitionTime": ago(2) }]);
    for pod in [once, since] {
        assert_eq!(findings_of("", std::slice::from_ref(&pod), &[], &Answers::new()).problems, [], "{pod}");
    }
}

#[test]
fn pods_with_the_same_trouble_are_told_together() {
    let ended = json!({ "terminated": { "exitCode": 1, "message": "no space left" } });
    let status = contained(json!({ "waiting": { "reason": "CrashLoopBackOff" } }), ended, 3);
    let pods: Vec<_> = (0..5).map(|ordinal| pod(&format!("shop-0-{ordinal}"), 5, status.clone())).collect();
    let found = findings_of("", &pods, &[], &Answers::new());
    let expected = "pods shop-0-0, shop-0-1, shop-0-2 and 2 more keep crashing: exit code 1: no space left";
    assert_eq!(messages(&found.problems), [expected]);
}

#[test]
fn a_pod_without_a_machine_waits_first_and_is_a_problem_then() {
    let why = "0/3 nodes are available: 3 node(s) didn't match Pod's node affinity/selector. no new claims to deallocate, preemption: 0/3 nodes are \
               available: 3 Preemption is not helpful for scheduling.";
    let spec = ", scheduling: {nodeSelector: {disk: nvme}}";
    let expected_message = "pod shop-0-0 cannot be scheduled: 0/3 nodes are available: 3 node(s) didn't match Pod's node affinity/selector. \
                (spec.scheduling.nodeSelector)";
    let found = findings_of(spec, &[pod("shop-0-0", 10, unscheduled(why))], &[], &Answers::new());
    assert_eq!((messages(&found.waits), found.problems.len()), (vec![expected_message], 0));
    let found = findings_of(spec, &[pod("shop-0-0", 60, unscheduled(why))], &[], &Answers::new());
    assert_eq!((messages(&found.problems), found.waits.len()), (vec![expected_message], 0));
    assert_eq!(found.questions, [], "the pod tells");
    let mut gated = unscheduled(why);
    gated["conditions"][0]["reason"] = json!("SchedulingGated");
    assert_eq!(findings_of(spec, &[pod("shop-0-0", 60, gated)], &[], &Answers::new()), Findings::default());
}

#[test]
fn a_sidecar_is_named_if_it_is_still_unready_a_minute_after_the_node() {
    let in_template = cluster(", podTemplate: {spec: {containers: [{name: exporter, image: a}]}}");
    let (sidecars, start) = (UnreadySidecars::default(), Instant::now());
    for (cluster, second, is_node_ready, expected) in [
        (&in_template, 0, false, None),
        (&in_template, 600, true, None),
        (&in_template, 659, true, None),
        (&in_template, 660, true, Some("its readiness probe in spec.podTemplate")),
        (&cluster(""), 661, true, Some("`kubectl logs shop-0-0 -c exporter`")),
        (&in_template, 662, false, None),
        (&in_template, 663, true, None),
    ] {
        let container = |name: &str, ready: bool| json!({ "name": name, "ready": ready, "state": { "running": {} }, "image": "", "imageID": "", "restartCount": 0 });
        let status =
            json!({ "containerStatuses": [container("node", is_node_ready), container("exporter", false)] });
        let (pods, now) = (objects(&[pod("shop-0-0", 600, status)]), start + Duration::from_secs(second));
        let problem = sidecars.problem(cluster, &pods, now);
        assert_eq!(problem.is_some(), expected.is_some(), "{second}: {problem:?}");
        assert!(
            problem.zip(expected).is_none_or(|(problem, text)| problem.message.ends_with(text)),
            "{second}"
        );
    }
}

#[test]
fn a_volume_affinity_conflict_suggests_a_rebuild() {
    for cause in ["had volume node affinity conflict", "didn't match PersistentVolume's node affinity"] {
        let message = |replicas, others| {
            let why = format!("0/3 nodes are available: {others}2 node(s) {cause}.");
            let pods = ["shop-0-1", "shop-1-1"].map(|name| pod(name, 60, unscheduled(&why)));
            let cluster =
                crate::tests::shop(kv_api::testing::cluster(&format!("replicasPerShard: {replicas}")));
            let (pods, answers, now) = (objects(&pods), &Answers::new(), NOW.parse().unwrap());
            let scene = Scene {
                cluster: &cluster,
                pods,
                sets: Vec::new(),
                claims: Vec::new(),
                without_volume_access: &BTreeSet::new(),
                answers,
                now,
            };
            scene.findings().problems.remove(0).message
        };
        assert!(message(1, "").starts_with("pod shop-0-1 "), "{}", message(1, ""));
        assert!(message(1, "").ends_with("`kubectl kv rebuild -n market shop-0-1`"), "{}", message(1, ""));
        assert!(message(0, "").ends_with("only copy of the data"), "{}", message(0, ""));
        assert!(!message(1, "1 Insufficient cpu, ").contains("rebuild"));
    }
}

#[test]
fn a_secret_that_may_still_come_is_waited_for_first() {
    let spec = ", auth: {secretRef: {name: mine}}";
    let diagnose =
        |age: i64, answers: &Answers| findings_of(spec, &[pod("shop-0-0", age, creating())], &[], answers);
    assert_eq!(diagnose(3, &Answers::new()), Findings::default());
    let questions = diagnose(10, &Answers::new()).questions;
    assert_eq!(questions.len(), 2, "of the Secret, and of the pod");
    let missing: Answers = [(Question::secret("mine"), Answer::Wrong("does not exist".into()))].into();
    let expected = "pod shop-0-0 cannot start: Secret mine (spec.auth.secretRef) does not exist";
    assert_eq!(messages(&diagnose(10, &missing).waits), [expected]);
    assert_eq!(messages(&diagnose(60, &missing).problems), [expected]);
    // The kubelet has not retried since the Secret was created.
    let of_pod = questions.into_iter().find(|question| *question != Question::secret("mine")).unwrap();
    let event = "MountVolume.SetUp failed for volume \"config\" : secret \"mine\" not found";
    let made: Answers =
        [(Question::secret("mine"), Answer::Fine), (of_pod, Answer::Wrong(event.into()))].into();
    let found = diagnose(60, &made);
    assert!(found.problems.is_empty() && found.waits[0].message.contains("is correct now"), "{found:?}");
}

#[test]
fn a_volume_that_is_not_there_is_asked_about() {
    let claim =
        json!({ "metadata": { "name": "data-shop-0-0", "uid": "c" }, "status": { "phase": "Pending" } });
    let why = "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims.";
    let pods = [pod("shop-0-0", 60, unscheduled(why))];
    let found = findings_of("", &pods, std::slice::from_ref(&claim), &Answers::new());
    assert_eq!(found.questions.len(), 1);
    let event = |type_: &str, reason: &str, note: &str, second: i64| event("c", type_, reason, note, second);
    let events = vec![
        event("Normal", "ExternalProvisioning", "Waiting for a volume to be created", 5),
        event("Warning", "ProvisioningFailed", "storageclass.storage.k8s.io \"fast-ssd\" not found", 60),
    ];
    let answers: Answers = [(found.questions[0].clone(), inquiry::judge(&found.questions[0], events))].into();
    let found = findings_of("", &pods, &[claim], &answers);
    let expected = "pod shop-0-0 is waiting for its volume: storageclass.storage.k8s.io \"fast-ssd\" not found; create that StorageClass";
    assert!(found.problems[0].message.starts_with(expected), "{found:?}");
    assert_eq!(found.questions.len(), 1, "it is asked again");
}

/// An event in the old client library's format, last seen `seconds` ago.
fn event(uid: &str, type_: &str, reason: &str, note: &str, seconds: i64) -> Event {
    let event = json!({
        "metadata": { "name": format!("{uid}.{reason}.{seconds}") }, "regarding": { "uid": uid }, "type": type_, "reason": reason,
        "note": note, "eventTime": null, "deprecatedLastTimestamp": ago(seconds),
    });
    serde_json::from_value(event).unwrap()
}

#[test]
fn events_tell_why_a_pod_does_not_start_on_its_machine() {
    let question =
        Question::of(About::Pod, &ObjectMeta { uid: Some("p".into()), ..ObjectMeta::default() }, "shop-0-0");
    let judge = |events: &[(&str, &str, &str, i64)]| {
        let events =
            events.iter().map(|(type_, reason, note, ago)| event("p", type_, reason, note, *ago)).collect();
        inquiry::judge(&question, events)
    };
    let secret = "MountVolume.SetUp failed for volume \"config\" : secret \"shop-pasword\" not found";
    let wrong = Answer::Wrong(secret.into());
    let scheduled = ("Normal", "Scheduled", "Successfully assigned market/shop-0-0 to m", 90);
    let failed = ("Warning", "FailedMount", secret, 50);
    let summed =
        ("Warning", "FailedMount", "Unable to attach or mount volumes: unmounted volumes=[config]", 20);
    assert_eq!(judge(&[scheduled]), Answer::Fine);
    assert_eq!(judge(&[scheduled, failed]), wrong);
    assert_eq!(judge(&[summed, scheduled, failed]), wrong, "the newest does not say why");
    let pulling = ("Normal", "Pulling", "Pulling image \"x\"", 10);
    assert_eq!(judge(&[scheduled, failed, pulling]), Answer::Pulling, "it was fixed");
    let of_another = vec![event("other", "Warning", "FailedMount", "x", 1)];
    assert_eq!(inquiry::judge(&question, of_another), Answer::Fine);
}

#[test]
fn a_pod_that_was_never_made_is_told_with_the_reason_of_its_stateful_set() {
    let set = json!({
        "metadata": { "name": "shop-0", "uid": "s", "generation": 2 }, "spec": { "replicas": 2, "selector": {}, "template": {} },
    });
    let diagnose = |answers: &Answers| {
        let (cluster, now) = (cluster(""), NOW.parse().unwrap());
        let (pods, sets) = (objects(&[pod("shop-0-0", 3, creating())]), objects(std::slice::from_ref(&set)));
        Scene {
            cluster: &cluster,
            pods,
            sets,
            claims: Vec::new(),
            without_volume_access: &BTreeSet::new(),
            answers,
            now,
        }
        .findings()
    };
    let found = diagnose(&Answers::new());
    assert_eq!((found.problems.len(), found.questions.len()), (0, 1), "it may be about to be made");
    let question = &found.questions[0];
    // Kubernetes 1.30 writes `create Pod`, 1.36 `Create Pod`.
    let failed = |verb: &str, why: &str| {
        let note = format!(
            "{verb} Pod shop-0-1 in StatefulSet shop-0 failed error: pods \"shop-0-1\" is forbidden: {why}"
        );
        event("s", "Warning", "FailedCreate", &note, 9)
    };
    let refusals = [
        (
            "create",
            "exceeded quota: q, requested: pods=1, used: pods=1, limited: pods=1",
            "lower spec.shards",
        ),
        ("Create", "exceeded quota: q, requested: requests.cpu=1, used: requests.cpu=2", "spec.resources"),
        ("Create", "no PriorityClass with name importnat was found", "spec.scheduling.priorityClassName"),
        (
            "Create",
            "violates PodSecurity \"restricted:latest\": seccompProfile",
            "fix this in spec.podTemplate",
        ),
        (
            "Create",
            "violates PodSecurity \"baseline:latest\": hostPort (container \"node\" uses hostPort 7000)",
            "spec.service.external.type",
        ),
        ("Create", "unable to validate against any security context constraint: []", "nonroot-v2"),
        ("Create", "failed quota: q: must specify limits.memory for: node", "spec.resources"),
    ];
    for (verb, why, advice) in refusals {
        let answer = inquiry::judge(question, vec![failed(verb, why)]);
        let found = diagnose(&[(question.clone(), answer)].into());
        let message = &found.problems[0].message;
        assert!(message.starts_with(&format!("pod shop-0-1 cannot be created: {why}; ")), "{message}");
        assert!(message.contains(advice), "{message}");
        assert_eq!(found.refused, ["shop-0"]);
    }
    let made =
        event("s", "Normal", "SuccessfulCreate", "create Pod shop-0-1 in StatefulSet shop-0 successful", 3);
    assert_eq!(
        inquiry::judge(question, vec![failed("create", "x"), made]),
        Answer::Fine,
        "it was made since, and is gone"
    );
    let of_another = event(
        "s",
        "Warning",
        "FailedCreate",
        "create Pod shop-0-10 in StatefulSet shop-0 failed error: x",
        3,
    );
    assert_eq!(inquiry::judge(question, vec![of_another]), Answer::Fine);
    let hidden = diagnose(&[(question.clone(), Answer::Hidden)].into());
    assert!(hidden.problems[0].message.ends_with("see `kubectl describe statefulset shop-0`"));
}

/// The provider looks up why a pod is waiting for a Secret, without repeating the queries on every pass.
#[tokio::test]
async fn what_a_pod_waits_for_is_asked_and_told() {
    let server = Server::start(|method, path| {
        (path == "events" && *method == Method::GET).then(|| refusal(403, "events is forbidden"))
    })
    .await;
    let mut made = running(0, &json!({ "kvcluster.io/cluster": "shop", "kvcluster.io/shard": "0" }), "False");
    made["metadata"]["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
    made["status"] = creating();
    let provider = provider(&server, &[], &[made]);
    let mut spec = (*provider.desired()).clone();
    spec.spec = cluster(", auth: {secretRef: {name: shop-pasword}}").spec;
    provider.set_desired(spec);
    assert_eq!(provider.observe().await.unwrap().problems, []);
    provider.apply(&WORKLOADS).await;
    let problems = provider.observe().await.unwrap().problems;
    let expected = "pod shop-0-0 cannot start: Secret shop-pasword (spec.auth.secretRef) does not exist; create it \
                    with the key password, or reference another Secret";
    assert_eq!(messages(&problems), [expected]);
    for _ in 0..3 {
        provider.apply(&WORKLOADS).await;
        provider.observe().await.unwrap();
    }
    assert_eq!(server.count(&Method::GET, "secrets/shop-pasword"), 1, "not with each pass");
    assert_eq!(server.count(&Method::GET, "events"), 1);
}

/// A pod is briefly missing while it is replaced, which must not trigger reading events.
#[tokio::test]
async fn the_events_of_a_stateful_set_are_read_once_a_pod_is_missing_for_a_while() {
    let note = "create Pod shop-0-1 in StatefulSet shop-0 failed error: pods \"shop-0-1\" is forbidden: exceeded quota: q";
    let server = Server::start(move |method, path| {
        let items = [event("s", "Warning", "FailedCreate", note, 1)];
        let list =
            json!({ "kind": "EventList", "apiVersion": "events.k8s.io/v1", "metadata": {}, "items": items });
        (path == "events" && *method == Method::GET).then_some((200, list))
    })
    .await;
    let set = ObjectMeta { uid: Some("s".into()), generation: Some(2), ..ObjectMeta::default() };
    let question = Question::of(About::Set, &set, "shop-0-1");
    let (inquiry, start) = (inquiry::Inquiry::default(), Instant::now());
    let diagnose = async |seconds: u64| {
        inquiry.want(vec![question.clone()], start);
        inquiry.ask(&server.client, "market", start + Duration::from_secs(seconds)).await;
        (server.count(&Method::GET, "events"), inquiry.answers().get(&question).cloned())
    };
    assert_eq!(diagnose(1).await, (0, None));
    let refused = Some(Answer::Wrong("exceeded quota: q".into()));
    assert_eq!(diagnose(4).await, (1, refused.clone()));
    assert_eq!(diagnose(5).await, (1, refused.clone()), "not with each pass");
    assert_eq!(diagnose(20).await, (2, refused.clone()));
    assert_eq!(diagnose(31).await, (2, refused), "ever more rarely");
    inquiry.want(Vec::new(), start);
    assert_eq!(inquiry.answers(), Answers::new(), "the pod was made");
}

#[tokio::test]
async fn events_are_read_only_while_a_pod_is_missing() {
    let server = Server::start(|_, _| None).await;
    let labels = json!({ "kvcluster.io/cluster": "shop", "kvcluster.io/shard": "0", "controller-revision-hash": "new" });
    let provider = provider(&server, &[set()], &[running(0, &labels, "True"), running(1, &labels, "True")]);
    for _ in 0..3 {
        provider.observe().await.unwrap();
        provider.apply(&WORKLOADS).await;
    }
    assert_eq!(server.count(&Method::GET, "events"), 0);
}
