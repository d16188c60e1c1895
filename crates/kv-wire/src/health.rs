//! A hyper-based HTTP server for probes and Prometheus. It serves one GET, HEAD or OPTIONS (sent by HAProxy)
//! per connection. The number of connections is limited, as are the time and memory for each.

use std::collections::VecDeque;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, header};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{sleep, timeout};

/// The Prometheus text format, which probes treat as plain text.
const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Maximum concurrent connections. At the limit the oldest is closed, so idle connections cannot block a
/// probe.
const MAX_CONNECTIONS: usize = 16;

/// Maximum request size in bytes, including headers.
const MAX_REQUEST: usize = 8 * 1024;

/// Timeout for receiving a request.
const READ_WITHIN: Duration = Duration::from_secs(2);

/// Timeout for producing and sending a response.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Backoff after a failed accept.
const PAUSE: Duration = Duration::from_millis(20);

/// How long to drain a rejected request before closing, so that the peer receives the response.
const LINGER: Duration = Duration::from_millis(200);

/// The status code and body of a response.
pub type Page = (u16, String);

/// A probe response: 200, or 503 with a description of the problem.
#[must_use]
pub fn verdict(problem: Option<String>) -> Page {
    problem.map_or_else(|| (200, "ok\n".to_owned()), |problem| (503, problem + "\n"))
}

/// Serves requests on `listener` forever. `answer` receives the path without the query string. `warn`
/// receives a log message when accepting starts to fail.
pub async fn serve<F: Future<Output = Page> + Send + 'static>(
    listener: TcpListener,
    answer: impl Fn(String) -> F + Clone + Send + Sync + 'static,
    warn: fn(&str),
) {
    let mut open: VecDeque<JoinHandle<()>> = VecDeque::new();
    let mut failing = false;
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                failing = false;
                open.retain(|task| !task.is_finished());
                if open.len() >= MAX_CONNECTIONS
                    && let Some(oldest) = open.pop_front()
                {
                    oldest.abort();
                }
                open.push_back(tokio::spawn(converse(stream, answer.clone())));
                // Yield so that a pending request is answered before a connection flood can evict it.
                yield_now().await;
            }
            // When file descriptors run out, accept fails immediately until some are freed, so back off.
            Err(error) => {
                if !std::mem::replace(&mut failing, true) {
                    warn(&format!("Cannot accept a connection on the health port: {error}; retrying"));
                }
                sleep(PAUSE).await;
            }
        }
    }
}

/// Serves one request. Errors just close the connection, because hyper has already responded to a malformed
/// request.
async fn converse<F: Future<Output = Page>>(mut stream: TcpStream, answer: impl Fn(String) -> F) {
    let requested = Notify::new();
    let service = service_fn(|request: Request<Incoming>| {
        requested.notify_one();
        let is_get = matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
        let page = is_get.then(|| answer(request.uri().path().to_owned()));
        async move {
            let (code, text) = match page {
                Some(page) => page.await,
                None => (405, "only GET\n".to_owned()),
            };
            Response::builder().status(code).header(header::CONTENT_TYPE, CONTENT_TYPE).body(text)
        }
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .title_case_headers(true)
        .auto_date_header(false)
        .max_buf_size(MAX_REQUEST)
        .serve_connection(TokioIo::new(&mut stream), service);
    let late = async {
        if timeout(READ_WITHIN, requested.notified()).await.is_ok() {
            sleep(ANSWER_WITHIN).await;
        }
    };
    tokio::select! {
        biased;
        _ = connection => {}
        () = late => return,
    }
    let _ = stream.shutdown().await;
    let _ = timeout(LINGER, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{SocketAddr, TcpListener, TcpStream};
    use std::time::Instant;

    use super::*;

    fn server() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        listener.set_nonblocking(true).unwrap();
        let answer = |path: String| async move { (if path == "/a" { 200 } else { 404 }, path + "\n") };
        let serve =
            async move { serve(tokio::net::TcpListener::from_std(listener).unwrap(), answer, |_| ()).await };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        std::thread::spawn(move || runtime.block_on(serve));
        address
    }

    fn connect(address: SocketAddr) -> TcpStream {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream
    }

    fn query(address: SocketAddr, request: &str) -> String {
        let mut stream = connect(address);
        stream.write_all(request.as_bytes()).unwrap();
        let mut reply = String::new();
        stream.read_to_string(&mut reply).unwrap();
        reply
    }

    #[test]
    fn what_is_asked_is_answered_and_the_connection_closed() {
        let address = server();
        let reply = query(address, "GET /a?x=1 HTTP/1.1\r\nHost: x\r\n\r\n");
        assert!(reply.starts_with("HTTP/1.1 200 OK\r\n"), "{reply}");
        assert!(reply.contains("\r\nContent-Length: 3\r\n") && reply.ends_with("\r\n\r\n/a\n"), "{reply}");
        assert!(query(address, "GET /b HTTP/1.0\r\n\r\n").starts_with("HTTP/1.0 404 "));
        let head = query(address, "HEAD /a HTTP/1.1\r\n\r\n");
        assert!(head.starts_with("HTTP/1.1 200 ") && head.ends_with("\r\n\r\n"), "{head}");
        assert!(query(address, "OPTIONS /a HTTP/1.0\r\n\r\n").starts_with("HTTP/1.0 200 "));
        assert!(query(address, "POST /a HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 405 "));
    }

    #[test]
    fn many_that_say_nothing_hold_up_nobody_and_are_closed() {
        let address = server();
        let mut silent: Vec<_> = (0..3 * MAX_CONNECTIONS).map(|_| connect(address)).collect();
        assert!(query(address, "GET /a HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 200 "));
        for stream in &mut silent {
            assert!(matches!(stream.read(&mut [0]), Ok(0) | Err(_)), "it is answered");
        }
    }

    #[test]
    fn a_request_without_end_is_refused() {
        let address = server();
        let mut stream = connect(address);
        stream.write_all(b"GET /a HTTP/1.1\r\nX: ").unwrap();
        let piece = [b'x'; 1024];
        let until = Instant::now() + Duration::from_secs(60);
        while stream.write_all(&piece).is_ok() {
            assert!(Instant::now() < until, "it is read for ever");
        }
        assert!(query(address, "GET /a HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 200 "));
    }

    #[test]
    fn the_largest_request_gets_an_answer_that_says_so() {
        let reply = query(server(), &format!("GET /a HTTP/1.1\r\nX: {}", "x".repeat(MAX_REQUEST)));
        assert!(reply.starts_with("HTTP/1.1 431 "), "{reply}");
    }
}
