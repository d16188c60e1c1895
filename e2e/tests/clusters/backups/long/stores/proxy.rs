//! An HTTP proxy in front of an object store, which limits the bandwidth and injects failures.

use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// Failures of single requests, which are injected in turn.
const ERRORS: [Failure; 4] =
    [Failure::Unavailable, Failure::Reset, Failure::LostResponse, Failure::Throttled];

#[derive(Clone, Copy, PartialEq)]
enum Failure {
    Unavailable,
    Throttled,
    /// The connection is closed in the middle of the upload or download.
    Reset,
    /// The store executes the request, but the client gets an error.
    LostResponse,
    Hang,
}

/// The default injects nothing.
#[derive(Clone, Copy, Default)]
pub struct Faults {
    /// One in this many requests fails.
    pub error_every: Option<u64>,
    /// One in this many requests gets no response.
    pub hang_every: Option<u64>,
    /// Shared by all connections.
    pub bytes_per_second: Option<f64>,
    /// After this many bytes, all transfers break off, and requests get status 503 for this long.
    pub outage: Option<(usize, Duration)>,
}

/// What the proxy has seen.
#[derive(Debug, Default)]
pub struct Traffic {
    /// In both directions, including headers.
    pub bytes: usize,
    pub requests: u64,
    pub errors: usize,
    pub hangs: usize,
    pub outage_end: Option<Instant>,
    /// The first line of the last request.
    pub last: String,
}

#[derive(Default)]
struct State {
    faults: Faults,
    traffic: Traffic,
    link_free_at: Option<Instant>,
}

#[derive(Clone, Default)]
struct Link(Arc<Mutex<State>>);

pub struct Proxy {
    pub url: String,
    link: Link,
    server: JoinHandle<()>,
}

impl Proxy {
    /// Forwards to `endpoint`, whichever host a request names.
    pub fn start(endpoint: &str) -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        // A real link does not buffer megabytes.
        socket.set_recv_buffer_size(128 << 10)?;
        socket.bind(([127, 0, 0, 1], 0).into())?;
        let (listener, link) = (socket.listen(128)?, Link::default());
        let (url, upstream) = (format!("http://{}", listener.local_addr()?), endpoint.replace("http://", ""));
        let shared = link.clone();
        let server = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(shared.clone().serve(client, upstream.clone()));
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(Self { url, link, server })
    }

    /// Applies `faults` from now on, and returns the traffic since the previous call.
    pub fn reset(&self, faults: Faults) -> Traffic {
        std::mem::replace(&mut *self.link.state(), State { faults, ..State::default() }).traffic
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Link {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Counts a request, and decides how it fails.
    fn admit(&self, head: &str) -> Option<Failure> {
        let State { faults, traffic, .. } = &mut *self.state();
        traffic.last = head.lines().next().unwrap_or_default().to_owned();
        traffic.bytes += head.len();
        if traffic.outage_end.is_some_and(|end| Instant::now() < end) {
            return Some(Failure::Unavailable);
        }
        traffic.requests += 1;
        // The offsets make short transfers fail too.
        let is_due =
            |every: Option<u64>, offset| every.is_some_and(|every| traffic.requests % every == offset);
        if is_due(faults.hang_every, 11) {
            traffic.hangs += 1;
            Some(Failure::Hang)
        } else if is_due(faults.error_every, 2) {
            traffic.errors += 1;
            Some(ERRORS[traffic.errors % ERRORS.len()])
        } else {
            None
        }
    }

    /// Receives up to `limit` bytes at the speed of the link. Fails if an outage begins meanwhile.
    async fn carry(&self, from: &mut (impl AsyncRead + Unpin), limit: usize) -> io::Result<Vec<u8>> {
        let (mut all, outage_before) = (Vec::new(), self.state().traffic.outage_end);
        loop {
            let size =
                (&mut *from).take((limit - all.len()).min(16 << 10) as u64).read_to_end(&mut all).await?;
            if size == 0 {
                return Ok(all);
            }
            self.pace(size, outage_before).await?;
        }
    }

    /// Sends `bytes` at the speed of the link. Fails if an outage begins meanwhile.
    async fn deliver(&self, to: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
        let outage_before = self.state().traffic.outage_end;
        for piece in bytes.chunks(16 << 10) {
            self.pace(piece.len(), outage_before).await?;
            to.write_all(piece).await?;
        }
        Ok(())
    }

    async fn pace(&self, size: usize, outage_before: Option<Instant>) -> io::Result<()> {
        let due = {
            let (State { faults, traffic, link_free_at }, now) = (&mut *self.state(), Instant::now());
            traffic.bytes += size;
            if let Some((_, length)) = faults.outage.take_if(|(after, _)| traffic.bytes >= *after) {
                traffic.outage_end = Some(now + length);
            }
            if traffic.outage_end.is_some() && traffic.outage_end != outage_before {
                return Err(ErrorKind::ConnectionReset.into());
            }
            let Some(rate) = faults.bytes_per_second else { return Ok(()) };
            let start = link_free_at.unwrap_or(now).max(now - Duration::from_millis(100));
            *link_free_at.insert(start + Duration::from_secs_f64(size as f64 / rate))
        };
        sleep_until(due).await;
        Ok(())
    }

    /// Serves one request.
    async fn serve(self, client: TcpStream, upstream: String) -> io::Result<()> {
        let (mut client, mut head) = (BufReader::new(client), String::new());
        while client.read_line(&mut head).await? > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let (length, failure): (usize, _) = (length.unwrap_or(0), self.admit(&head));
        let is_reset = failure == Some(Failure::Reset);
        let body = self.carry(&mut client, if is_reset { length / 2 } else { length }).await?;
        if body.len() < length {
            return Ok(());
        }
        let forward = async {
            let (mut store, mut response) = (TcpStream::connect(upstream).await?, Vec::new());
            store.write_all(format!("{}\r\nconnection: close\r\n\r\n", head.trim_end()).as_bytes()).await?;
            store.write_all(&body).await?;
            store.read_to_end(&mut response).await.map(|_| response)
        };
        let error = |status: &str| {
            format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").into_bytes()
        };
        let response = match failure {
            Some(Failure::Hang) => return client.read_to_end(&mut Vec::new()).await.map(drop),
            Some(Failure::Unavailable) => error("503 Service Unavailable"),
            Some(Failure::Throttled) => error("429 Too Many Requests"),
            Some(Failure::LostResponse) => forward.await.map(|_| error("500 Internal Server Error"))?,
            Some(Failure::Reset) | None => forward.await?,
        };
        let sent = if is_reset { response.len() / 2 } else { response.len() };
        self.deliver(client.get_mut(), &response[..sent]).await
    }
}
