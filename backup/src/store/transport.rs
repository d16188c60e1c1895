//! The HTTP client that `object_store` uses. Unlike the library's own client, it has no deadline for a whole request and
//! reports progress to the [`Watchdog`] instead. It turns every temporary failure into an error that
//! [`is_temporary`] recognizes, because the library hides the status of a response.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::Certificate;

use super::guard::Guard;
use super::watchdog::Watchdog;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An upload reports its progress in steps of this many bytes.
const STEP: usize = 64 << 10;

/// The body of an error response is discarded if it is longer.
const MAX_ERROR_BODY: usize = 64 << 10;

/// The codes of temporary S3 errors that have the status 400.
const TEMPORARY_CODES: [&str; 5] =
    ["RequestTimeout<", "IncompleteBody<", "BadDigest<", "ThrottlingException<", "Throttling<"];

/// Creates the clients for a store and its identity service. They honor `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
#[derive(Debug)]
pub(super) struct Connector {
    pub guard: Guard,
    /// Trusted in addition to the system's CAs.
    pub authorities: Vec<Certificate>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allows_http =
            options.get_config_value(&ClientConfigKey::AllowHttp).is_some_and(|value| value == "true");
        let client = reqwest::Client::builder()
            .user_agent(concat!("kv-backup/", env!("CARGO_PKG_VERSION")))
            .tls_certs_merge(self.authorities.iter().cloned())
            .https_only(!allows_http)
            .http1_only()
            .connect_timeout(CONNECT_TIMEOUT)
            .build()
            .map_err(|error| object_store::Error::Generic { store: "HTTP", source: error.into() })?;
        Ok(HttpClient::new(Transport { guard: self.guard.clone(), client }))
    }
}

#[derive(Debug)]
struct Transport {
    guard: Guard,
    client: reqwest::Client,
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let host = head.uri.host().unwrap_or_default();
        if !self.guard.admits(host) {
            let why = io::Error::other(format!("{host} is not the endpoint of the store"));
            return Err(HttpError::new(HttpErrorKind::Unknown, why));
        }
        let watchdog = Watchdog::current();
        watchdog.note_request();
        let body = observed(body, Arc::clone(&watchdog)).await?;
        let is_read = head.method.is_safe();
        let request = self.client.request(head.method, head.uri.to_string()).headers(head.headers).body(body);
        let response: http::Response<reqwest::Body> = request.send().await.map_err(failed)?.into();
        watchdog.note_response();
        let (head, body) = response.into_parts();
        if head.status.is_success() {
            let body = body.map_err(failed).map_frame(move |frame| {
                watchdog.note_received();
                frame
            });
            return Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body)));
        }
        let body =
            Limited::new(body, MAX_ERROR_BODY).collect().await.map(|all| all.to_bytes()).unwrap_or_default();
        let text = String::from_utf8_lossy(&body).into_owned();
        if is_temporary_status(head.status, is_read, &text) {
            let why = io::Error::other(format!("the server returned {}: {text}", head.status));
            return Err(HttpError::new(HttpErrorKind::Request, why));
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

/// Returns a body that tells `watchdog` whenever the connection accepts more of it.
async fn observed(mut body: HttpRequestBody, watchdog: Arc<Watchdog>) -> Result<reqwest::Body, HttpError> {
    // Only uploads have a Content-Length header. Other bodies are small, and must keep their known length.
    if let Some(bytes) = body.as_bytes() {
        return Ok(bytes.clone().into());
    }
    let mut steps = Vec::new();
    while let Some(frame) = body.frame().await {
        let mut bytes = frame?.into_data().unwrap_or_default();
        while !bytes.is_empty() {
            steps.push(bytes.split_to(bytes.len().min(STEP)));
        }
    }
    let steps = steps.into_iter().inspect(move |step| watchdog.note_sent(step.len()));
    Ok(reqwest::Body::wrap_stream(futures::stream::iter(steps.map(Ok::<_, Infallible>))))
}

/// Omits the URL, which may contain a token.
fn failed(error: reqwest::Error) -> HttpError {
    let kind = if error.is_builder() || error.is_redirect() {
        HttpErrorKind::Unknown
    } else {
        HttpErrorKind::Request
    };
    HttpError::new(kind, error.without_url())
}

fn is_temporary_status(status: StatusCode, is_read: bool, body: &str) -> bool {
    match status {
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => true,
        StatusCode::BAD_REQUEST => TEMPORARY_CODES.iter().any(|code| body.contains(code)),
        // For other requests, this status can also mean that the object exists or is locked.
        StatusCode::CONFLICT => is_read && !body.contains("BlobArchived"),
        StatusCode::NOT_IMPLEMENTED => false,
        _ => status.is_server_error(),
    }
}

/// Whether this is an error of the transport after which a retry may succeed.
pub(super) fn is_temporary(error: &(dyn std::error::Error + 'static)) -> bool {
    error.downcast_ref::<HttpError>().is_some_and(|error| error.kind() == HttpErrorKind::Request)
}
