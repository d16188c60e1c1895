//! The dashboard's HTTP server. Serves the static assets, the event stream, and the preview, apply and
//! key lookup endpoints.

use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use futures::{StreamExt, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::events::{self, Subscription};
use super::{App, Backend, change, files, guard, lookup};
use crate::Failure;

/// Maximum number of concurrent connections. Further connections wait to be accepted.
const MAX_CONNECTIONS: usize = 256;

/// Maximum size of a request body.
const MAX_BYTES: usize = 64 << 10;

/// Timeout for reading a request's headers, and separately for its body.
const READ_WITHIN: Duration = Duration::from_secs(10);

/// Delay after a failed `accept`.
const PAUSE: Duration = Duration::from_millis(100);

/// Headers sent with every response. Trusted Types prevents the browser from interpreting strings as markup.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

const NO_TOKEN: &str = "the token is missing or out of date: open the URL printed by the dashboard";

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Serves requests forever.
pub(super) async fn serve<B: Backend>(listener: TcpListener, app: Rc<App<B>>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        // If TCP_NODELAY cannot be set, events are only delayed slightly.
        _ = stream.set_nodelay(true);
        let app = Rc::clone(&app);
        let service = service_fn(move |request| respond(Rc::clone(&app), request));
        let mut server = http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(READ_WITHIN);
        connections.spawn_local(server.serve_connection(TokioIo::new(stream), service));
    }
}

async fn respond<B: Backend>(
    app: Rc<App<B>>,
    request: Request<Incoming>,
) -> Result<Response<Body>, Infallible> {
    let mut response = route(app, request).await;
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

async fn route<B: Backend>(app: Rc<App<B>>, request: Request<Incoming>) -> Response<Body> {
    if let Some(why) = guard::foreign(request.headers()) {
        return refusal(StatusCode::FORBIDDEN, why);
    }
    let (head, body) = request.into_parts();
    let query = head.uri.query().unwrap_or_default();
    let parameter = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    let path = head.uri.path().strip_prefix('/').filter(|path| !path.is_empty()).unwrap_or(files::PAGE);
    let (is_get, is_post) = (head.method == Method::GET, head.method == Method::POST);
    let has_token = app.guard.is_token(parameter("token"));
    if let Some((kind, text)) = files::get(path).filter(|_| is_get && (has_token || path != files::PAGE)) {
        return response(StatusCode::OK, kind, whole(text));
    }
    match path {
        "open" if is_get && app.guard.takes_ticket(parameter("ticket")) => {
            let mut response = refusal(StatusCode::SEE_OTHER, "");
            let page = HeaderValue::try_from(app.guard.page()).ok();
            response.headers_mut().extend(page.map(|page| (header::LOCATION, page)));
            response
        }
        _ if !has_token => refusal(StatusCode::FORBIDDEN, NO_TOKEN),
        "api/events" if is_get => {
            let wanted = Subscription::of(parameter("cluster"), parameter("topics"), parameter("shard"));
            let mut events = events::start(app, wanted);
            let frames =
                stream::poll_fn(move |context| events.poll_recv(context)).map(|event| Ok(Frame::data(event)));
            response(StatusCode::OK, "text/event-stream", StreamBody::new(frames).boxed_unsync())
        }
        "api/preview" if is_post => outcome(async { change::preview(&app, read(body).await?).await }.await),
        "api/key" if is_post => outcome(async { lookup::look_up(&app, read(body).await?).await }.await),
        "api/apply" if is_post => outcome(async { change::apply(&app, read(body).await?).await }.await),
        _ => refusal(StatusCode::NOT_FOUND, "path not found"),
    }
}

async fn read<T: DeserializeOwned>(body: Incoming) -> Result<T, Failure> {
    let body = timeout(READ_WITHIN, Limited::new(body, MAX_BYTES).collect()).await??;
    Ok(serde_json::from_slice(&body.to_bytes())?)
}

fn outcome(result: Result<Value, Failure>) -> Response<Body> {
    match result {
        Ok(value) => response(StatusCode::OK, "application/json", whole(value.to_string())),
        Err(why) => refusal(StatusCode::UNPROCESSABLE_ENTITY, &why.to_string()),
    }
}

fn refusal(status: StatusCode, why: &str) -> Response<Body> {
    response(status, "text/plain; charset=utf-8", whole(why.to_owned()))
}

fn whole(text: impl Into<Bytes>) -> Body {
    Full::new(text.into()).boxed_unsync()
}

fn response(status: StatusCode, kind: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
