//! Controls a ledger session in another process, using line-delimited JSON on standard input and output.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};

use super::outage::Outage;
use super::{Error, Options, Report, Session, Tally};

/// Reply timeout, longer than any request should take.
const SILENT: Duration = Duration::from_secs(180);

/// A request to a remote session.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Request {
    /// The time on the run's clock.
    Now,
    /// The write counts so far.
    Tally,
    /// The outages that ended after `since_us` and lasted at least `min_us`.
    Outages {
        /// Start of the queried period, in Unix microseconds.
        since_us: u64,
        /// Minimum outage duration, in microseconds.
        min_us: u64,
        /// Maximum number of outages per shard, longest first.
        max: usize,
    },
    /// Wait until every writer has an acknowledged write that started after `since_us`.
    Acknowledged {
        /// Only writes that started after this time count, in Unix microseconds.
        since_us: u64,
        /// Timeout in milliseconds.
        within_ms: u64,
    },
    /// Stop the writers.
    Stop,
    /// Stop the writers, then read back and verify all writes.
    Finish {
        /// Timeout for reading back, in milliseconds.
        within_ms: u64,
    },
}

/// A reply from a remote session.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Reply {
    /// Every writer has its first acknowledged write, or the requested wait has completed.
    Ready,
    /// The time on the run's clock, in microseconds of Unix time.
    Now(u64),
    /// The write counts so far.
    Tally(Tally),
    /// Outages.
    Outages(Vec<Outage>),
    /// The final report.
    Report(Box<Report>),
    /// The request failed.
    Failed(String),
}

/// Starts a ledger session, and serves requests until a `Finish` request or EOF.
///
/// # Errors
/// If a reply cannot be written.
pub async fn serve(
    options: Options,
    input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> std::io::Result<()> {
    let mut session = match Session::start(options).await {
        Ok(session) => session,
        Err(error) => return send(&mut output, &Reply::Failed(error.to_string())).await,
    };
    send(&mut output, &Reply::Ready).await?;
    let mut lines = BufReader::new(input).lines();
    while let Some(line) = lines.next_line().await? {
        let reply = match serde_json::from_str(&line) {
            Err(error) => Reply::Failed(format!("{line:?}: {error}")),
            Ok(Request::Finish { within_ms }) => {
                let reply = match session.finish(Duration::from_millis(within_ms)).await {
                    Ok(report) => Reply::Report(Box::new(report)),
                    Err(error) => Reply::Failed(error.to_string()),
                };
                return send(&mut output, &reply).await;
            }
            Ok(Request::Stop) => {
                session.stop().await;
                Reply::Ready
            }
            Ok(request) => answer(&session, request).await,
        };
        send(&mut output, &reply).await?;
    }
    Ok(())
}

async fn answer(session: &Session, request: Request) -> Reply {
    match request {
        Request::Now => Reply::Now(session.now_us()),
        Request::Tally => Reply::Tally(session.tally()),
        Request::Outages { since_us, min_us, max } => Reply::Outages(session.outages(since_us, min_us, max)),
        Request::Acknowledged { since_us, within_ms } => {
            match session.acknowledged_since(since_us, Duration::from_millis(within_ms)).await {
                Ok(()) => Reply::Ready,
                Err(error) => Reply::Failed(error.to_string()),
            }
        }
        Request::Stop | Request::Finish { .. } => Reply::Failed("the session has already finished".into()),
    }
}

async fn send(output: &mut (impl AsyncWrite + Unpin), reply: &Reply) -> std::io::Result<()> {
    let mut line = serde_json::to_vec(reply)?;
    line.push(b'\n');
    output.write_all(&line).await?;
    output.flush().await
}

/// A handle to a session in another process.
pub struct Remote {
    input: Box<dyn AsyncWrite + Send + Unpin>,
    output: Box<dyn AsyncBufRead + Send + Unpin>,
    _process: Box<dyn Send>,
}

impl Remote {
    /// Attaches to a process's standard input and output, and waits for its session to start. `process` is
    /// held to keep it alive.
    ///
    /// # Errors
    /// If the session fails to start.
    pub async fn start(
        input: impl AsyncWrite + Send + Unpin + 'static,
        output: impl AsyncRead + Send + Unpin + 'static,
        process: impl Send + 'static,
    ) -> Result<Self, Error> {
        let mut remote = Self {
            input: Box::new(input),
            output: Box::new(BufReader::new(output)),
            _process: Box::new(process),
        };
        match remote.reply().await? {
            Reply::Ready => Ok(remote),
            other => Err(Error::Wire(format!("{other:?}"))),
        }
    }

    /// Sends a request and returns the reply.
    ///
    /// # Errors
    /// If the process has exited or reports a failure.
    pub async fn query(&mut self, request: &Request) -> Result<Reply, Error> {
        let wire = |error: std::io::Error| Error::Wire(error.to_string());
        let mut line = serde_json::to_vec(request).map_err(|error| Error::Wire(error.to_string()))?;
        line.push(b'\n');
        self.input.write_all(&line).await.map_err(wire)?;
        self.input.flush().await.map_err(wire)?;
        self.reply().await
    }

    async fn reply(&mut self) -> Result<Reply, Error> {
        let mut line = String::new();
        let read = tokio::time::timeout(SILENT, self.output.read_line(&mut line)).await;
        let read = read.map_err(|_| Error::Wire(format!("no reply within {} s", SILENT.as_secs())))?;
        let read = read.map_err(|error| Error::Wire(error.to_string()))?;
        if read == 0 {
            return Err(Error::Wire("exited without replying".into()));
        }
        match serde_json::from_str(&line) {
            Ok(Reply::Failed(why)) => Err(Error::Wire(why)),
            Ok(reply) => Ok(reply),
            Err(error) => Err(Error::Wire(format!("{line:?}: {error}"))),
        }
    }
}
