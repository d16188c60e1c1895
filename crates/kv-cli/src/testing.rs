//! A fake API server for unit tests.

use std::convert::Infallible;

use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};

/// A client whose requests are answered by `answer`, given the path without the namespace `market`. `None` means
/// that the object does not exist.
pub(crate) fn client(answer: impl Fn(&str) -> Option<(u16, Value)> + Send + 'static) -> Client {
    let serve = move |request: http::Request<Body>| {
        let path = request.uri().path().split("/namespaces/market/").last().unwrap();
        let (code, body) = answer(path).unwrap_or_else(|| refusal(404, "not found"));
        let response = http::Response::builder().status(code).body(Body::from(body.to_string().into_bytes()));
        std::future::ready(Ok::<_, Infallible>(response.unwrap()))
    };
    Client::new(tower::service_fn(serve), "market")
}

pub(crate) fn refusal(code: u16, message: &str) -> (u16, Value) {
    let reason = if code == 404 { "NotFound" } else { "Forbidden" };
    (
        code,
        json!({ "kind": "Status", "status": "Failure", "message": message, "reason": reason, "code": code }),
    )
}
