//! Asks the API server for causes that the watched objects do not show: events of StatefulSets, volumes and pods, and whether a
//! Secret exists. Requests are sent only while a pod is in trouble, and each question is repeated after 10 to 60 seconds.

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
use tokio::time::timeout;

use super::super::lock;
use super::super::secrets::PASSWORD_KEY;

/// A pod that is missing for less than this time is being replaced.
const FIRST: Duration = Duration::from_secs(3);

/// The time until a question is asked again. It doubles each time, but for a Secret, whose fix should show soon.
const AGAIN: Duration = Duration::from_secs(10);

/// The longest time until a question is asked again.
const AGAIN_MOST: Duration = Duration::from_secs(60);

/// The time limit of a request.
const LIMIT: Duration = Duration::from_secs(2);

/// The most events that one request returns.
const EVENTS: u32 = 200;

/// The subject of a question.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum About {
    /// Whether a Secret holds a password.
    Secret,
    /// Why a StatefulSet has no pod of this name.
    Set,
    /// Why a volume is not there.
    Claim,
    /// Why a pod does not start on its machine.
    Pod,
}

/// A question to the API server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Question {
    about: About,
    /// UID of the object, or the name of a Secret.
    object: String,
    /// Generation of the object, so that a change of its spec makes a new question.
    generation: Option<i64>,
    /// The pod that waits for the object; empty for a Secret, which all pods use.
    pod: String,
}

impl Question {
    /// Asks why a pod still waits for an object.
    #[must_use]
    pub fn of(about: About, object: &ObjectMeta, pod: &str) -> Self {
        let uid = object.uid.clone().unwrap_or_default();
        Self { about, object: uid, generation: object.generation, pod: pod.to_owned() }
    }

    /// Asks whether a Secret with a password exists.
    #[must_use]
    pub fn secret(name: &str) -> Self {
        Self { about: About::Secret, object: name.to_owned(), generation: None, pod: String::new() }
    }
}

/// The answer to a question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// No fault is known.
    Fine,
    /// The pod's image is being pulled.
    Pulling,
    /// The fault, in the words of Kubernetes.
    Wrong(String),
    /// The operator lacks the right to read events.
    Hidden,
}

/// Answers by their question.
pub type Answers = BTreeMap<Question, Answer>;

/// The open questions of a cluster, with their last answers.
#[derive(Debug, Default)]
pub struct Inquiry(Mutex<BTreeMap<Question, Asked>>);

#[derive(Debug)]
struct Asked {
    /// When the next request is due, and the time from then to the one after it.
    next: Instant,
    again: Duration,
    answer: Option<Answer>,
}

impl Inquiry {
    /// The answers to all open questions that have one.
    #[must_use]
    pub fn answers(&self) -> Answers {
        let asked = lock(&self.0);
        asked.iter().filter_map(|(question, asked)| Some((question.clone(), asked.answer.clone()?))).collect()
    }

    /// Replaces the open questions. Those that were open before keep their answers and their times.
    pub fn want(&self, questions: Vec<Question>, now: Instant) {
        let mut asked = lock(&self.0);
        asked.retain(|question, _| questions.contains(question));
        for question in questions {
            let patience = if question.about == About::Set { FIRST } else { Duration::ZERO };
            let new = || Asked { next: now + patience, again: AGAIN, answer: None };
            asked.entry(question).or_insert_with(new);
        }
    }

    /// Sends the requests that are due.
    pub async fn ask(&self, client: &Client, namespace: &str, now: Instant) {
        let due: Vec<Question> = {
            let mut asked = lock(&self.0);
            let due = asked.iter_mut().filter(|(_, asked)| asked.next <= now);
            due.map(|(question, asked)| {
                asked.next = now + asked.again;
                asked.again =
                    if question.about == About::Secret { AGAIN } else { (asked.again * 2).min(AGAIN_MOST) };
                question.clone()
            })
            .collect()
        };
        let answers =
            join_all(due.iter().map(|question| timeout(LIMIT, answer(client, namespace, question)))).await;
        let mut asked = lock(&self.0);
        for (question, answer) in due.iter().zip(answers) {
            if let (Some(asked), Ok(Some(answer))) = (asked.get_mut(question), answer) {
                asked.answer = Some(answer);
            }
        }
    }
}

/// The API server's answer; `None` after an error that may pass.
async fn answer(client: &Client, namespace: &str, question: &Question) -> Option<Answer> {
    let answer = if question.about == About::Secret {
        let api: Api<Secret> = Api::namespaced(client.clone(), namespace);
        api.get_opt(&question.object).await.map(|secret| of_secret(secret.as_ref()))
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

fn of_secret(secret: Option<&Secret>) -> Answer {
    let Some(secret) = secret else {
        let text = format!("does not exist; create it with the key {PASSWORD_KEY}, or name another one");
        return Answer::Wrong(text);
    };
    let value = secret.data.as_ref().and_then(|data| data.get(PASSWORD_KEY));
    match value {
        Some(_) => Answer::Fine,
        None => Answer::Wrong(format!("has no key {PASSWORD_KEY}; add it")),
    }
}

/// Draws the answer to a question from events.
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

/// The time at which an event was last seen. Kubernetes' components write it into three different fields.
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

/// The cause from the newest failure of a volume. Events of type Normal are skipped, since each new attempt writes some; but a missing
/// default StorageClass is told by one of them, `FailedBinding`.
fn not_bound(events: &[Event]) -> Option<String> {
    let failed = events.iter().find(|event| is_warning(event));
    let none = || events.iter().find(|event| event.reason.as_deref() == Some("FailedBinding"));
    failed.or_else(none).map(|event| note(event).to_owned())
}

/// The newest failure since the kubelet last got as far as the image. The kubelet also writes a summary every two minutes, which lacks
/// the cause; an older event is better.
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
