//! A [`NodeClient`]'s connection: authentication, reconnection and the classification of failures.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kv_protocol::control::{STALE_EPOCH, STICKY, USER, WRONG_CLUSTER};
use kv_protocol::health::{Outcome, PAYLOAD};
use kv_protocol::shard::NodeAddress;
use kv_types::id::{ClusterUid, Epoch, NodeId};
use kv_wire::client::{Client, Connector, Error, Options};
use kv_wire::{Command, Value};
use tokio::sync::Mutex;

use super::{ClientError, Request};
use crate::dialer::{Dialer, any_name};

/// Timeout for each step of connecting: TCP, the TLS handshake and AUTH.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum reply size, so that an unknown process at a node's address cannot exhaust the operator's memory.
const MAX_BYTES: usize = 16 << 20;

/// A client for one node. It connects on first use and reconnects after a connection failure.
pub struct NodeClient {
    pub(super) uid: ClusterUid,
    name: String,
    address: NodeAddress,
    user: &'static str,
    /// Passwords to try, most likely first. A node keeps the password that was valid when it started.
    passwords: Vec<String>,
    dialer: Dialer,
    line: Mutex<Line>,
}

/// A client's connection, if it has one, and the connector for the next one.
#[derive(Default)]
struct Line {
    open: Option<Arc<Client>>,
    connector: Connector,
}

impl NodeClient {
    /// A client that is not connected yet.
    #[must_use]
    pub fn new(uid: ClusterUid, name: String, address: NodeAddress, passwords: Vec<String>) -> Self {
        Self { uid, name, address, user: USER, passwords, dialer: Dialer::default(), line: Mutex::default() }
    }

    /// Authenticates as `user` instead of the control protocol user.
    #[must_use]
    pub fn logging_in_as(self, user: &'static str) -> Self {
        Self { user, ..self }
    }

    /// Uses the dialer's TLS configuration for new connections.
    #[must_use]
    pub fn dialing(self, dialer: Dialer) -> Self {
        Self { dialer, ..self }
    }

    /// The node's address.
    #[must_use]
    pub const fn address(&self) -> &NodeAddress {
        &self.address
    }

    pub(super) async fn exchange(
        &self,
        name: &'static str,
        command: Command,
        limit: Duration,
    ) -> Result<Vec<u8>, ClientError> {
        let command = command.finish();
        let (mut line, fresh) = self.line().await?;
        let mut answer = line.call(&command, limit).await;
        if !fresh && matches!(answer, Err(Error::Ended(_))) {
            self.disconnect().await;
            (line, _) = self.line().await?;
            answer = line.call(&command, limit).await;
        }
        let error = match answer {
            Ok(reply) => match reply.value() {
                Value::Text(text) => return Ok(text.to_vec()),
                _ => return Err(self.protocol(name, "unexpected reply".into())),
            },
            Err(Error::Refused(text)) => return Err(self.explain(name, &text)),
            Err(Error::ReplyTimeout(limit)) => {
                let why = format!("no response to {name} within {limit:?}");
                // A node that has just replied to AUTH is reachable.
                if fresh { self.stuck(why) } else { self.unreachable(why) }
            }
            Err(error) => self.unreachable(error.to_string()),
        };
        self.disconnect().await;
        Err(error)
    }

    /// Waits until the node closes the connection, which happens when its process exits. Never returns if
    /// there is no connection.
    pub async fn hung_up(&self) {
        match self.open_line().await {
            Some(line) => line.ended().await,
            None => std::future::pending().await,
        }
    }

    /// Returns the connection if there is one, without connecting.
    pub(super) async fn open_line(&self) -> Option<Arc<Client>> {
        self.line.lock().await.open.clone()
    }

    /// Returns the connection, and whether it is new.
    pub(super) async fn line(&self) -> Result<(Arc<Client>, bool), ClientError> {
        let Line { open, connector } = &mut *self.line.lock().await;
        if let Some(line) = open.as_ref().filter(|line| line.is_secured() || self.dialer.config().is_none()) {
            return Ok((Arc::clone(line), false));
        }
        let mut refusal = None;
        for password in &self.passwords {
            // Boxed, so that the tasks that probe nodes do not permanently reserve space for connecting.
            match Box::pin(self.connect(connector, self.user, password.as_bytes())).await {
                Ok(line) => return Ok((Arc::clone(open.insert(Arc::new(line))), true)),
                Err(Error::Refused(text)) => refusal = Some(self.explain(Request::REPORT.name(), &text)),
                Err(error) => return Err(self.no_connection(&error)),
            }
        }
        Err(refusal
            .unwrap_or_else(|| self.protocol(Request::REPORT.name(), "no password is available".into())))
    }

    /// Connects and authenticates.
    pub(super) async fn connect(
        &self,
        connector: &mut Connector,
        user: &str,
        password: &[u8],
    ) -> Result<Client, Error> {
        let line = self.dial(connector, CONNECT_TIMEOUT).await?;
        line.log_in(user, password, CONNECT_TIMEOUT).await?;
        Ok(line)
    }

    /// Sends `KV PROBE` to the node `id` on a new connection. The timeout applies to each step.
    pub(crate) async fn probe(&self, shard: u16, id: NodeId, timeout: Duration) -> Outcome {
        let mut command = Command::new("KV PROBE");
        command.arg(&self.uid.0).arg(shard).arg(id).bytes(PAYLOAD);
        let probe = async {
            let line = self.dial(&mut Connector::default(), timeout).await?;
            line.log_in(self.user, self.passwords.first().map_or(&[][..], String::as_bytes), timeout).await?;
            line.call(&command.finish(), timeout).await
        };
        match probe.await {
            Ok(_) => Outcome::Served,
            Err(Error::Refused(text)) => Outcome::of_error(&text),
            Err(Error::ConnectTimeout(_) | Error::TlsTimeout(_)) => Outcome::ConnectTimeout,
            Err(Error::ReplyTimeout(_)) => Outcome::ReplyTimeout,
            Err(_) => Outcome::Disconnected,
        }
    }

    async fn dial(&self, connector: &mut Connector, timeout: Duration) -> Result<Client, Error> {
        let tls = self.dialer.config().map(|config| (config, any_name()));
        let options = Options { tls, timeout, most_bytes: MAX_BYTES };
        connector.connect((self.address.ip.as_str(), self.address.port), options).await
    }

    pub(super) async fn disconnect(&self) {
        self.line.lock().await.open = None;
    }

    fn explain(&self, command: &'static str, error: &str) -> ClientError {
        let (code, detail) = error.split_once(' ').unwrap_or((error, ""));
        match code {
            STALE_EPOCH => ClientError::StaleEpoch {
                node: self.name.clone(),
                newer: newest_epoch(detail).unwrap_or_default(),
            },
            STICKY => ClientError::Sticky { node: self.name.clone() },
            WRONG_CLUSTER => ClientError::WrongCluster {
                node: self.name.clone(),
                address: self.place(),
                why: detail.to_owned(),
            },
            _ => self.protocol(command, error.to_owned()),
        }
    }

    /// Classifies a connection error. A dead host accepts no connections, whereas a hung process accepts them
    /// but does not reply.
    fn no_connection(&self, error: &Error) -> ClientError {
        match error {
            Error::Connect(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                ClientError::Refused { node: self.name.clone(), address: self.place() }
            }
            Error::TlsTimeout(_) => self.stuck(error.to_string()),
            Error::ReplyTimeout(limit) => self.stuck(format!("no response to AUTH within {limit:?}")),
            _ => self.unreachable(error.to_string()),
        }
    }

    fn stuck(&self, why: String) -> ClientError {
        ClientError::Stuck { node: self.name.clone(), address: self.place(), why }
    }

    pub(super) fn unreachable(&self, why: String) -> ClientError {
        ClientError::Unreachable { node: self.name.clone(), address: self.place(), why }
    }

    pub(super) fn protocol(&self, command: &'static str, why: String) -> ClientError {
        ClientError::Protocol { node: self.name.clone(), command, why }
    }

    fn place(&self) -> String {
        format!("{}:{}", self.address.ip, self.address.port)
    }
}

/// The highest epoch in a rejection message, which may also mention the rejected epoch.
fn newest_epoch(text: &str) -> Option<Epoch> {
    text.split(|c: char| !c.is_ascii_digit()).filter_map(|part| part.parse().ok()).max().map(Epoch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::tests::new_state;
    use kv_protocol::control::Consent;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[test]
    fn the_newer_epoch_is_read_from_a_refusal() {
        assert_eq!(newest_epoch("epoch 3 is older than epoch 17"), Some(Epoch(17)));
        assert_eq!(newest_epoch("none"), None);
    }

    /// A fake node that accepts one connection per script. It answers each request with the script's next
    /// reply, and closes the connection after the last one.
    async fn node(scripts: Vec<Vec<&'static str>>) -> NodeClient {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            for script in scripts {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut buffer = [0; 4096];
                for answer in script {
                    if stream.read(&mut buffer).await.unwrap() == 0 {
                        break;
                    }
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
            }
        });
        let address = NodeAddress { ip: "127.0.0.1".into(), port, ..NodeAddress::default() };
        NodeClient::new(ClusterUid("u".into()), "a-0-0".into(), address, vec!["secret".into()])
    }

    const PREPARE: Request = Request::Prepare { shard: 0, epoch: Epoch(3), consent: Consent::IfSilent };

    #[tokio::test]
    async fn refusals_are_told_apart() {
        let client = node(vec![vec![
            "+OK\r\n",
            "-STALEEPOCH 3 is older than the promised epoch 7\r\n",
            "-WRONGCLUSTER this is shard 2 of v\r\n",
            "-ERR unknown command\r\n",
            "$2\r\n{}\r\n",
            "$-1\r\n",
        ]])
        .await;
        let error = client.call(&PREPARE).await.unwrap_err();
        assert!(matches!(error, ClientError::StaleEpoch { newer: Epoch(7), .. }), "{error:?}");
        let error = client.call(&PREPARE).await.unwrap_err();
        assert!(matches!(error, ClientError::WrongCluster { .. }), "{error:?}");
        for _ in 0..3 {
            let error = client.call(&PREPARE).await.unwrap_err();
            assert!(matches!(error, ClientError::Protocol { command: "KV PREPARE", .. }), "{error:?}");
        }
    }

    #[tokio::test]
    async fn a_broken_connection_is_replaced_at_once() {
        let client = node(vec![vec!["+OK\r\n", "-ERR first\r\n"], vec!["+OK\r\n", "-ERR second\r\n"]]).await;
        for text in ["first", "second"] {
            let error = client.call(&PREPARE).await.unwrap_err().to_string();
            assert!(error.contains(text), "{error}");
        }
        // The listener is now closed.
        let error = client.call(&PREPARE).await.unwrap_err();
        assert!(matches!(error, ClientError::Refused { .. }), "{error:?}");
    }

    #[tokio::test]
    async fn a_node_that_started_with_the_password_of_before_lets_the_operator_in() {
        let wrong = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";
        let mut client = node(vec![vec![wrong], vec!["+OK\r\n", "-ERR in\r\n"]]).await;
        client.passwords.push("before".into());
        let error = client.call(&PREPARE).await.unwrap_err().to_string();
        assert!(error.contains("ERR in"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn requests_to_a_stuck_node_share_a_tls_handshake_for_five_seconds() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let port = listener.local_addr().unwrap().port();
        let address = NodeAddress { ip: "127.0.0.1".into(), port, ..NodeAddress::default() };
        let client = NodeClient::new(ClusterUid("u".into()), "a-0-0".into(), address, vec!["secret".into()])
            .dialing(Dialer::of(Some(&new_state())));
        let mut connections = Vec::new();
        for (pause_seconds, expected) in [(0, 1), (1, 1), (5, 2)] {
            tokio::time::sleep(Duration::from_secs(pause_seconds)).await;
            let error = client.call(&Request::REPORT).await.unwrap_err();
            assert!(matches!(error, ClientError::Stuck { .. }), "{error:?}");
            connections.extend(listener.incoming().map_while(Result::ok));
            assert_eq!(connections.len(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_takes_connections_and_says_nothing_is_stuck() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let address = NodeAddress { ip: "127.0.0.1".into(), port, ..NodeAddress::default() };
        let client = NodeClient::new(ClusterUid("u".into()), "a-0-0".into(), address, vec!["secret".into()]);
        let error = client.call(&Request::REPORT).await.unwrap_err();
        assert!(matches!(error, ClientError::Stuck { .. }), "{error:?}");
    }
}
