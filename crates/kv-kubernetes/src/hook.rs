//! The notification webhook, which posts warnings, failovers and switchovers to a URL as JSON. A single task
//! with a bounded queue serves all clusters, so a hung receiver never blocks an engine. Notifications are
//! dropped when the queue is full.

use std::time::Duration;

use http::{Request, Uri, header};
use k8s_openapi::jiff::Timestamp;
use kube::client::Body;
use kube::{Client, Config};
use kv_api::Receipt;
use kv_engine::Event;
use serde::Serialize;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::{sleep, timeout};

/// The size of the queue.
const WAITING: usize = 256;

/// Timeout for each attempt.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Delays before the second, third and fourth attempts.
const PAUSES: [Duration; 3] = [Duration::from_millis(500), Duration::from_secs(2), Duration::from_secs(5)];

/// Why a webhook URL cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BadHook {
    /// The string is not an http or https URL with a host.
    #[error(
        "the notification URL must be an http or https URL with a host, such as https://alerts.example/kv"
    )]
    Url,
    /// The HTTP client could not be created.
    #[error("cannot create an HTTP client for the notification URL: {0}")]
    Client(#[from] Box<kube::Error>),
}

/// The JSON that is posted.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Notification {
    time: String,
    /// The cluster's namespace. Empty for a local cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    namespace: String,
    cluster: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<u16>,
    #[serde(rename = "type")]
    kind: &'static str,
    reason: String,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    receipt: Option<Box<Receipt>>,
}

/// Queues notifications for the receiver. The posting task ends after the last clone is dropped and the queue is empty.
#[derive(Clone, Debug)]
pub struct Hook(Sender<Notification>);

impl Hook {
    /// Starts the task that posts to `url`. The URL may contain a secret, so it is never logged.
    ///
    /// # Errors
    /// If the URL is invalid or the HTTP client cannot be created.
    pub fn start(url: &str) -> Result<Self, BadHook> {
        let url: Uri = url.trim().parse().map_err(|_| BadHook::Url)?;
        let is_http = matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some();
        let path = url.path_and_query().filter(|_| is_http).ok_or(BadHook::Url)?.to_string();
        let base = Uri::builder().scheme(url.scheme_str().unwrap_or("https"));
        let base = base.authority(url.authority().map_or("", |authority| authority.as_str()));
        let base = base.path_and_query("/").build().map_err(|_| BadHook::Url)?;
        // The Kubernetes client is already a dependency, and supports HTTP as well as TLS with the system's
        // CAs.
        let client = Client::try_from(Config::new(base)).map_err(Box::new)?;
        let (sender, receiver) = mpsc::channel(WAITING);
        tokio::spawn(post_all(client, path, receiver));
        Ok(Self(sender))
    }

    /// Queues an event if it is a warning or reports a new master. Never blocks.
    pub fn tell(&self, namespace: &str, cluster: &str, event: &Event) {
        if !event.warning && event.receipt.is_none() {
            return;
        }
        let notification = Notification {
            time: Timestamp::now().to_string(),
            namespace: namespace.to_owned(),
            cluster: cluster.to_owned(),
            shard: event.shard,
            kind: if event.warning { "Warning" } else { "Normal" },
            reason: event.reason.clone(),
            message: event.message.clone(),
            receipt: event.receipt.clone(),
        };
        if self.0.try_send(notification).is_err() {
            tracing::warn!(namespace, cluster, reason = %event.reason, "a notification was dropped: the queue is full");
        }
    }
}

async fn post_all(client: Client, path: String, mut waiting: Receiver<Notification>) {
    while let Some(notification) = waiting.recv().await {
        let Ok(body) = serde_json::to_vec(&notification) else { continue };
        let mut pauses = PAUSES.into_iter();
        while let Err(error) = post(&client, &path, &body).await {
            let Some(pause) = pauses.next() else {
                let Notification { namespace, cluster, reason, .. } = &notification;
                tracing::warn!(namespace, cluster, reason, %error, "a notification could not be posted");
                break;
            };
            sleep(pause).await;
        }
    }
}

/// Makes one delivery attempt. Only the response status is checked.
async fn post(client: &Client, path: &str, body: &[u8]) -> Result<(), String> {
    let request = Request::post(path)
        .header(header::CONTENT_TYPE, "application/json")
        .body(Body::from(body.to_vec()))
        .map_err(|error| error.to_string())?;
    match timeout(TIMEOUT, client.send(request)).await {
        Err(_) => Err(format!("no response within {TIMEOUT:?}")),
        Ok(Err(error)) => Err(error.to_string()),
        Ok(Ok(response)) if response.status().is_success() => Ok(()),
        Ok(Ok(response)) => Err(format!("the webhook responded with {}", response.status())),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use axum::body::Bytes;
    use axum::http::{StatusCode, Uri};
    use serde_json::Value;
    use tokio::net::TcpListener;

    use super::*;

    fn event(reason: &str, warning: bool) -> Event {
        Event { shard: Some(3), warning, reason: reason.into(), message: "words".into(), receipt: None }
    }

    #[tokio::test]
    async fn what_went_wrong_is_posted_until_it_is_taken_and_nothing_else() {
        let (received, mut heard) = mpsc::unbounded_channel();
        let tries = Arc::new(AtomicUsize::new(0));
        let router = Router::new().fallback(async move |uri: Uri, body: Bytes| {
            received.send((uri.to_string(), serde_json::from_slice::<Value>(&body).unwrap())).unwrap();
            // The first attempt fails.
            if tries.fetch_add(1, Ordering::SeqCst) == 0 {
                StatusCode::BAD_GATEWAY
            } else {
                StatusCode::NO_CONTENT
            }
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/hook/kv?key=secret", listener.local_addr().unwrap());
        tokio::spawn(async move { axum::serve(listener, router).await });
        let hook = Hook::start(&url).unwrap();
        hook.tell("market", "shop", &event("Ready", false));
        hook.tell("market", "shop", &event("MasterExited", true));
        hook.tell("", "local", &event("NoQuorum", true));
        let mut next = async || heard.recv().await.unwrap();
        let (path, first) = next().await;
        assert_eq!(path, "/hook/kv?key=secret");
        assert_eq!((&first["reason"], &first["namespace"]), (&"MasterExited".into(), &"market".into()));
        assert_eq!(
            (&first["type"], &first["shard"], &first["cluster"]),
            (&"Warning".into(), &3.into(), &"shop".into())
        );
        assert!(
            first["time"].as_str().unwrap().parse::<Timestamp>().is_ok() && first.get("receipt").is_none()
        );
        assert_eq!(next().await.1, first, "it is posted again");
        let (_, second) = next().await;
        assert_eq!((&second["reason"], second.get("namespace")), (&"NoQuorum".into(), None));
    }

    #[tokio::test]
    async fn a_receiver_that_hangs_delays_nobody() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hook = Hook::start(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        for _ in 0..2 * WAITING {
            hook.tell("", "shop", &event("NoQuorum", true));
        }
        assert!(hook.0.capacity() <= 1, "the rest is dropped");
    }

    #[tokio::test]
    async fn what_is_no_url_is_refused() {
        for url in ["", "alerts.example", "ftp://alerts.example/", "/kv", "https://"] {
            assert!(matches!(Hook::start(url), Err(BadHook::Url)), "{url}");
        }
        assert!(Hook::start("https://alerts.example").is_ok());
    }
}
