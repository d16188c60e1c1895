//! One connection to a node. It may lead through the API server, and may carry messages that answer no request.

use std::io;
use std::time::Duration;

use futures::FutureExt;
use kv_wire::Scanner;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::login::Login;
use super::reply::Reply;
use super::scope::{Words, word};
use crate::cli::reach::{Node, Reach};
use crate::engine::dialer::handshake;
use crate::gameday::Stream;

/// How long a node may take to accept a connection and a login, or to describe the cluster.
pub(in crate::cli) const ANSWER_WITHIN: Duration = Duration::from_secs(8);

/// How much is read at a time.
const CHUNK: usize = 16 << 10;

/// Why a command has no reply.
#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum Error {
    #[error("{node} cannot be reached: {why}")]
    Unreachable { node: String, why: String },
    #[error("cannot connect to {node}: {why}")]
    Denied { node: String, why: String },
    #[error(
        "{node} refuses the login of the user {user}: {why} (--user names another one; a new password takes some seconds to arrive)"
    )]
    Login { node: String, user: String, why: String },
    #[error("{node} refuses {command}: {why}")]
    Setting { node: String, command: String, why: String },
    #[error("the connection to {node} has ended before its reply, and the command may have run: {why}")]
    Lost { node: String, why: io::Error },
    /// The cluster as a whole does not serve at present.
    #[error("{0}")]
    Down(String),
    /// The nodes or their slots cannot be listed.
    #[error("{0}")]
    Unknown(String),
}

impl Error {
    /// Whether nothing was sent, and a later attempt may succeed.
    pub(super) const fn may_pass(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Down(_))
    }
}

/// What is asked of a node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request<'a> {
    One(&'a Words),
    /// The commands between `MULTI` and `EXEC`.
    Transaction(&'a [Vec<Vec<u8>>]),
}

/// A connection that is logged in.
pub(in crate::cli) struct Link {
    stream: Stream,
    input: Vec<u8>,
    scanner: Scanner,
    /// Whether `WATCH` has succeeded on this connection.
    pub(super) watches: bool,
    /// Whether the connection is in a state that the next command does not expect.
    is_spent: bool,
}

impl Link {
    /// Connects, logs in, and repeats the commands that have changed earlier connections.
    pub(in crate::cli) async fn open(
        reach: &impl Reach,
        node: &Node,
        login: &Login,
        settings: &[Vec<Vec<u8>>],
    ) -> Result<Self, Error> {
        let greeted = timeout(ANSWER_WITHIN, Self::greet(reach, node, login, settings)).await;
        let node = node.name.clone();
        match greeted {
            Ok(Ok(greeted)) => greeted,
            Ok(Err(why))
                if matches!(why.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData) =>
            {
                Err(Error::Denied { node, why: why.to_string() })
            }
            Ok(Err(why)) => Err(Error::Unreachable { node, why: why.to_string() }),
            Err(_) => {
                Err(Error::Unreachable { node, why: format!("no answer in {} s", ANSWER_WITHIN.as_secs()) })
            }
        }
    }

    async fn greet(
        reach: &impl Reach,
        node: &Node,
        login: &Login,
        settings: &[Vec<Vec<u8>>],
    ) -> io::Result<Result<Self, Error>> {
        let mut stream = reach.open(node).await?;
        if let Some(config) = login.tls.clone() {
            stream = Box::new(handshake(config, stream).await?);
        }
        let mut link =
            Self { stream, input: Vec::new(), scanner: Scanner::default(), watches: false, is_spent: false };
        let node = node.name.clone();
        if let Some((user, password)) = &login.user
            && let Reply::Error(why) = link.ask(&["AUTH", user, password]).await?
        {
            return Ok(Err(Error::Login { node, user: user.clone(), why }));
        }
        // The node then keeps the connection when its role changes. If it refuses, the connection is made anew.
        link.ask(&["CLIENT", "CAPA", "redirect"]).await?;
        for setting in settings {
            // Without READONLY a replica redirects, which is no wrong answer.
            if let Reply::Error(why) = link.call(setting).await?
                && word(setting, 0) != "readonly"
            {
                return Ok(Err(Error::Setting { node, command: word(setting, 0).to_uppercase(), why }));
            }
        }
        Ok(Ok(link))
    }

    /// Sends a command of texts, and waits for its reply.
    pub(in crate::cli) async fn ask(&mut self, words: &[&str]) -> io::Result<Reply> {
        self.call(&words.iter().map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>()).await
    }

    /// Sends several commands at once, and waits for all replies.
    pub(in crate::cli) async fn ask_all(&mut self, commands: &[Vec<Vec<u8>>]) -> io::Result<Vec<Reply>> {
        self.send(&commands.iter().flat_map(|words| encode(words)).collect::<Vec<_>>()).await?;
        let mut replies = Vec::with_capacity(commands.len());
        for _ in commands {
            replies.push(self.receive().await?);
        }
        Ok(replies)
    }

    async fn call(&mut self, words: &Words) -> io::Result<Reply> {
        self.send(&encode(words)).await?;
        self.receive().await
    }

    /// The reply to a request. A transaction of which a command is refused does not run, and has that error for its reply.
    pub(super) async fn run(&mut self, request: Request<'_>) -> io::Result<Reply> {
        let commands = match request {
            Request::One(words) => return self.call(words).await,
            Request::Transaction(commands) => commands,
        };
        // Without MULTI the commands would run one by one.
        if let refused @ Reply::Error(_) = self.ask(&["MULTI"]).await? {
            return Ok(refused);
        }
        self.watches = false;
        self.send(&commands.iter().flat_map(|words| encode(words)).collect::<Vec<_>>()).await?;
        let mut refused = None;
        for _ in commands {
            refused = refused.or(Some(self.receive().await?).filter(Reply::has_error));
        }
        let Some(refused) = refused else { return self.ask(&["EXEC"]).await };
        self.is_spent = !self.ask(&["DISCARD"]).await.is_ok_and(|reply| !reply.has_error());
        Ok(refused)
    }

    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// The next reply or message. Nothing is lost if the future is dropped.
    pub(super) async fn receive(&mut self) -> io::Result<Reply> {
        loop {
            if let Some(length) = self.scanner.scan(&self.input)? {
                let reply = Reply::parse(&self.input);
                self.input.drain(..length);
                return Ok(reply?);
            }
            self.input.reserve(CHUNK);
            match self.stream.read_buf(&mut self.input).await {
                Ok(1..) => {}
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
                _ => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed")),
            }
        }
    }

    /// Whether the connection can take a request, as far as is known without one.
    pub(super) fn is_usable(&mut self) -> bool {
        !self.is_spent && self.receive().now_or_never().is_none()
    }
}

fn encode(words: &Words) -> Vec<u8> {
    kv_wire::request(&words.iter().map(Vec::as_slice).collect::<Vec<_>>())
}
