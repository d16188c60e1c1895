//! Diagnostic queries ("questions") for causes that the watched objects do not show: the events for
//! StatefulSets, PVCs and pods, and whether a Secret exists. Queries are only sent while a pod has a problem,
//! and are repeated every 10 to 60 seconds.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures::future::join_all;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ListParams};
use kube::{Client, Error};
use kv_engine::lock;
use tokio::time::timeout;

use crate::secrets::PASSWORD_KEY;

/// A pod that has been missing for less than this is probably just being replaced.
const FIRST: Duration = Duration::from_secs(3);

/// Initial interval between repeats of a query. It doubles each time, except for Secrets, where a fix should
/// be noticed quickly.
const AGAIN: Duration = Duration::from_secs(10);

/// Maximum interval between repeats of a query.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Request timeout.
const LIMIT: Duration = Duration::from_secs(2);

/// Maximum number of events per request.
const EVENTS: u32 = 200;

/// The subject of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum About {
    /// Whether a Secret holds a password.
    Secret,
    /// Why a StatefulSet has not created a pod.
    Set,
    /// Why a PVC is not bound.
    Claim,
    /// Why a scheduled pod is not starting.
    Pod,
}

/// A diagnostic query to the API server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Question {
    about: About,
    /// UID of the object, or the name of a Secret.
    object: String,
    /// Generation of the object, so that a spec change starts a new query.
    generation: Option<i64>,
    /// The pod that is waiting for the object. Empty for a Secret, which all pods use.
    pod: String,
    /// The key that a Secret must have. Empty for other objects.
    key: String,
}

impl Question {
    /// Creates a query for why a pod is still waiting for an object.
    #[must_use]
    pub fn of(about: About, object: &ObjectMeta, pod: &str) -> Self {
        let uid = object.uid.clone().unwrap_or_default();
        Self { about, object: uid, generation: object.generation, pod: pod.to_owned(), key: String::new() }
    }

    /// Creates a query for whether a Secret exists and contains a password.
    #[must_use]
    pub fn secret(name: &str) -> Self {
        Self {
            about: About::Secret,
            object: name.to_owned(),
            generation: None,
            pod: String::new(),
            key: PASSWORD_KEY.to_owned(),
        }
    }

    /// Looks for the password under another key of the Secret.
    pub(super) fn with_key(self, key: &str) -> Self {
        Self { key: key.to_owned(), ..self }
    }
}

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// No problem was found.
    Fine,
    /// The pod's image is being pulled.
    Pulling,
    /// The problem, as reported by Kubernetes.
    Wrong(String),
    /// The operator is not allowed to read events.
    Hidden,
}

/// Results keyed by query.
pub type Answers = BTreeMap<Question, Answer>;

/// A cluster's active queries and their latest results.
#[derive(Debug, Default)]
pub struct Inquiry(Mutex<BTreeMap<Question, Query>>);

#[derive(Debug)]
struct Query {
    /// When the next request is due, and the interval after that.
    next: Instant,
    again: Duration,
    answer: Option<Answer>,
}

impl Inquiry {
    /// Returns the available results of the active queries.
    #[must_use]
    pub fn answers(&self) -> Answers {
        let queries = lock(&self.0);
        queries
            .iter()
            .filter_map(|(question, queries)| Some((question.clone(), queries.answer.clone()?)))
            .collect()
    }

    /// Replaces the set of active queries. Existing ones keep their results and schedules.
    pub fn want(&self, questions: Vec<Question>, now: Instant) {
        let mut queries = lock(&self.0);
        queries.retain(|question, _| questions.contains(question));
        for question in questions {
            let delay = if question.about == About::Set { FIRST } else { Duration::ZERO };
            let new = || Query { next: now + delay, again: AGAIN, answer: None };
            queries.entry(question).or_insert_with(new);
        }
    }

    /// Sends the requests that are due.
    pub async fn ask(&self, client: &Client, namespace: &str, now: Instant) {
        let due: Vec<Question> = {
            let mut queries = lock(&self.0);
            let due = queries.iter_mut().filter(|(_, queries)| queries.next <= now);
            due.map(|(question, queries)| {
                queries.next = now + queries.again;
                queries.again = if question.about == About::Secret {
                    AGAIN
                } else {
                    (queries.again * 2).min(MAX_RETRY_DELAY)
                };
                question.clone()
            })
            .collect()
        };
        let answers =
            join_all(due.iter().map(|question| timeout(LIMIT, answer(client, namespace, question)))).await;
        let mut queries = lock(&self.0);
        for (question, answer) in due.iter().zip(answers) {
            if let (Some(queries), Ok(Some(answer))) = (queries.get_mut(question), answer) {
                queries.answer = Some(answer);
            }
        }
    }
}

/// Runs a query. Returns `None` on an error that may be transient.
async fn answer(client: &Client, namespace: &str, question: &Question) -> Option<Answer> {
    let answer = if question.about == About::Secret {
        let api: Api<Secret> = Api::namespaced(client.clone(), namespace);
        api.get_opt(&question.object).await.map(|secret| of_secret(secret.as_ref(), &question.key))
    } else {
        let api: Api<Event> = Api::namespaced(client.clone(), namespace);
        let only = ListParams::default().fields(&format!("regarding.uid={}", question.object)).limit(EVENTS);
        api.list(&only).await.map(|events| judge(question, events.items))
    };
    match answer {
        Ok(answer) => Some(answer),
        Err(Error::Api(status)) if status.code == 403 => Some(Answer::Hidden),
        Err(_) => None,
    }
}

fn of_secret(secret: Option<&Secret>, key: &str) -> Answer {
    let Some(secret) = secret else {
        let text = format!("does not exist; create it with the key {key}, or reference another Secret");
        return Answer::Wrong(text);
    };
    let value = secret.data.as_ref().and_then(|data| data.get(key));
    match value {
        Some(_) => Answer::Fine,
        None => Answer::Wrong(format!("has no key {key}; add it")),
    }
}

/// Derives a query's result from events.
#[must_use]
pub fn judge(question: &Question, mut events: Vec<Event>) -> Answer {
    let is_of =
        |event: &Event| event.regarding.as_ref().and_then(|of| of.uid.as_ref()) == Some(&question.object);
    events.retain(is_of);
    events.sort_by_key(|event| std::cmp::Reverse(time(event)));
    let wrong = match question.about {
        About::Secret => None,
        About::Set => not_made(&question.pod, &events),
        About::Claim => not_bound(&events),
        About::Pod => match events.first().and_then(|event| event.reason.as_deref()) {
            Some("Pulling") => return Answer::Pulling,
            _ => not_started(&events),
        },
    };
    wrong.map_or(Answer::Fine, Answer::Wrong)
}

/// Returns when an event was last seen. Kubernetes components use three different fields for this.
fn time(event: &Event) -> Option<Timestamp> {
    let series = event.series.as_ref().map(|series| series.last_observed_time.0);
    let last = event.deprecated_last_timestamp.as_ref().map(|time| time.0);
    series.or(last).or(event.event_time.as_ref().map(|time| time.0))
}

fn is_warning(event: &Event) -> bool {
    event.type_.as_deref() == Some("Warning")
}

fn note(event: &Event) -> &str {
    event.note.as_deref().unwrap_or_default()
}

/// The cause from the newest event about a pod, if that is a failure. The controller writes `create Pod NAME in StatefulSet SET failed
/// error: CAUSE`, and most causes begin with `pods "NAME" is forbidden: `.
fn not_made(pod: &str, events: &[Event]) -> Option<String> {
    let names = |event: &&Event| note(event).split_whitespace().any(|word| word == pod);
    let last = events.iter().find(names).filter(|event| is_warning(event))?;
    let why = note(last).split_once("failed error: ").map_or(note(last), |(_, why)| why);
    let why = why.strip_prefix(&format!("pods \"{pod}\" is forbidden: ")).unwrap_or(why);
    Some(why.to_owned())
}

/// Returns the cause of a PVC's latest failure. Normal events are skipped because every retry emits some. The
/// exception is `FailedBinding`, which reports a missing default StorageClass.
fn not_bound(events: &[Event]) -> Option<String> {
    let failed = events.iter().find(|event| is_warning(event));
    let none = || events.iter().find(|event| event.reason.as_deref() == Some("FailedBinding"));
    failed.or_else(none).map(|event| note(event).to_owned())
}

/// Returns the latest failure since the kubelet last reached the image pull. Prefers an older event to the
/// summary that the kubelet emits every two minutes, which omits the cause.
fn not_started(events: &[Event]) -> Option<String> {
    const GOES_ON: [&str; 4] = ["Pulling", "Pulled", "Created", "Started"];
    let goes_on = |event: &&Event| !event.reason.as_deref().is_some_and(|reason| GOES_ON.contains(&reason));
    let failures = || {
        let since = events.iter().take_while(goes_on);
        since.filter(|event| is_warning(event) && event.reason.as_deref() != Some("FailedScheduling"))
    };
    let says_why = |event: &&Event| !note(event).starts_with("Unable to attach or mount volumes");
    failures().find(says_why).or_else(|| failures().next()).map(|event| note(event).to_owned())
}
