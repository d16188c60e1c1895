//! Client for a node's control protocol ([`kv_core::control`]). It sends `KV` commands and parses the reports
//! in their replies. It also sends `PROXY` commands to proxies.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kv_archive::Orders;
use kv_core::control::{Consent, STALE_EPOCH, STICKY, USER, WRONG_CLUSTER};
use kv_core::directive::SharedDirectives;
use kv_core::heartbeat::Heartbeat;
use kv_core::id::{ClusterUid, Epoch};
use kv_core::key_groups::KeyGroups;
use kv_core::key_groups::advice::Constraints;
use kv_core::key_groups::protocol::{Count, Order, Report};
use kv_core::opinion::Trouble;
use kv_core::pulse::{Answer, ReportExtension};
use kv_core::shard::{NodeAddress, ShardConfig};
use kv_core::slot::SlotSet;
use kv_core::users::DEFAULT;
use kv_wire::client::{Client, Error, Options};
use kv_wire::{Command, Value};
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;

use super::dialer::{Dialer, any_name};
use super::lifecycle::Save;

/// Timeout for connecting, and for the subsequent AUTH.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for a report.
pub const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for state-changing commands, which the node persists before it replies.
const CHANGE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Timeout for a heartbeat. It is generous because a busy node cannot accept a replacement connection.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a `kv-backup` report. The wait does not block other work.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum reply size, so that an unknown process at a node's address cannot exhaust the operator's memory.
const MOST_BYTES: usize = 16 << 20;

/// Why a request to a node failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The address is unreachable.
    #[error("{node} is not responding at {address}: {why}")]
    Unreachable {
        /// The node's name.
        node: String,
        /// Host and port that were tried.
        address: String,
        /// The connection error.
        why: String,
    },
    /// A process accepts connections at the address but does not reply.
    #[error("{node} accepts connections at {address} but is not responding: {why}")]
    Stuck {
        /// The node's name.
        node: String,
        /// Host and port that were tried.
        address: String,
        /// Which reply timed out.
        why: String,
    },
    /// The connection was refused, so no process is listening.
    #[error("{node} is not listening at {address}: connection refused")]
    Refused {
        /// The node's name.
        node: String,
        /// Host and port that were tried.
        address: String,
    },
    /// The node promised a newer epoch, to another operator or in an earlier pass.
    #[error("{node} rejected a stale epoch; its latest is epoch {newer}")]
    StaleEpoch {
        /// The node's name.
        node: String,
        /// The newest epoch that the node knows.
        newer: Epoch,
    },
    /// The node recently heard from its master and will not vote to replace it.
    #[error("{node} is still in contact with the master and will not vote to replace it")]
    Sticky {
        /// The node's name.
        node: String,
    },
    /// Another node, or a node of another cluster or shard, listens at the address.
    #[error("{node} is not the node listening at {address}: {why}")]
    WrongCluster {
        /// The node's name.
        node: String,
        /// Host and port that were tried.
        address: String,
        /// The node's explanation.
        why: String,
    },
    /// The node replied with an error or an invalid report.
    #[error("{node} replied {why:?} to {command}")]
    Protocol {
        /// The node's name.
        node: String,
        /// The command.
        command: &'static str,
        /// The node's reply.
        why: String,
    },
}

impl ClientError {
    /// What the error implies about the node's health, or `None` if a healthy node rejected the request.
    #[must_use]
    pub const fn trouble(&self) -> Option<Trouble> {
        match self {
            Self::Unreachable { .. } => Some(Trouble::Unreachable),
            Self::Stuck { .. } => Some(Trouble::Stuck),
            Self::Refused { .. } => Some(Trouble::Ended),
            Self::WrongCluster { .. } | Self::Protocol { .. } => Some(Trouble::Refuses),
            Self::StaleEpoch { .. } | Self::Sticky { .. } => None,
        }
    }
}

/// A lease that the operator grants to a master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The run id that the master reported.
    pub run_id: String,
    /// The epoch of the master's config.
    pub epoch: Epoch,
    /// Start of the lease on the master's own clock, taken from one of its reports.
    pub clock_ms: u64,
}

/// A request to a node.
#[derive(Clone, Debug)]
pub enum Request {
    /// Send a report.
    Report {
        /// A lease to grant with this request, if the node is a master.
        grant: Option<Grant>,
        /// Digest of the node's last report. If only counters have changed since then, the node sends an
        /// abbreviated reply. Supported only by nodes that have sent a digest.
        since: Option<Arc<str>>,
    },
    /// Promise to reject proposals from older epochs. This is the first phase of an election.
    Prepare {
        /// The shard.
        shard: u16,
        /// The epoch.
        epoch: Epoch,
        /// The conditions under which the node may vote in this epoch.
        consent: Consent,
    },
    /// Accept this shard configuration.
    Accept(Box<ShardConfig>),
    /// Pause client writes for a switchover.
    Pause {
        /// The shard.
        shard: u16,
        /// The master's epoch.
        epoch: Epoch,
        /// The pause expires automatically after this time.
        milliseconds: u64,
    },
    /// Pause writes on the migration source until the node has replicated all of the source's data.
    CutOver {
        /// The shard.
        shard: u16,
        /// The master's epoch.
        epoch: Epoch,
    },
    /// Import slots from another shard. An empty slot set aborts the current import.
    Import {
        /// The shard.
        shard: u16,
        /// The master's epoch.
        epoch: Epoch,
        /// The source shard.
        from: u16,
        /// The slots to import.
        slots: SlotSet,
    },
    /// Pause writes to slots that are being exported.
    Hold {
        /// The shard.
        shard: u16,
        /// The master's epoch.
        epoch: Epoch,
        /// The target shard.
        to: u16,
        /// The slots whose writes are paused.
        slots: SlotSet,
        /// The pause expires automatically after this time.
        milliseconds: u64,
    },
    /// Install this JSON-encoded [`ClusterMap`](kv_core::shard::ClusterMap). All requests share one copy.
    Map(Arc<[u8]>),
    /// Apply the directives in this JSON object. The node then includes their digest in its reports.
    Config(String),
    /// Return the user table instead of a report. See [`NodeClient::ask`].
    Users,
    /// List the users in this table whose rules the node cannot apply, with reasons. The reply is not a
    /// report.
    CheckUsers(Arc<str>),
    /// Merge the newer entries of this JSON-encoded user [`Table`](kv_core::users::Table).
    MergeUsers(Arc<str>),
    /// Install this cluster map on a proxy.
    ProxyMap {
        /// The map, as in [`Request::Map`].
        map: Arc<[u8]>,
        /// The zones of the proxy and the nodes as JSON, if the proxy has a zone.
        zones: Option<String>,
    },
    /// Return a proxy's state in `INFO` format.
    ProxyInfo,
}

impl Request {
    /// Requests a full report without granting a lease.
    pub const REPORT: Self = Self::Report { grant: None, since: None };

    /// The name of the command, for messages.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Report { .. } => "KV REPORT",
            Self::Prepare { .. } => "KV PREPARE",
            Self::Accept(_) => "KV ACCEPT",
            Self::Pause { .. } => "KV PAUSE",
            Self::CutOver { .. } => "KV CUTOVER",
            Self::Import { .. } => "KV IMPORT",
            Self::Hold { .. } => "KV HOLD",
            Self::Map(_) => "KV MAP",
            Self::Config(_) => "KV CONFIG",
            Self::Users | Self::MergeUsers(_) => "KV USERS",
            Self::CheckUsers(_) => "KV USERS CHECK",
            Self::ProxyMap { .. } => "PROXY MAP",
            Self::ProxyInfo => "PROXY INFO",
        }
    }

    const fn timeout(&self) -> Duration {
        match self {
            Self::Report { .. } => REPORT_TIMEOUT,
            _ => CHANGE_TIMEOUT,
        }
    }

    fn command(&self, uid: &ClusterUid) -> Result<Command, serde_json::Error> {
        let mut command = Command::new(self.name());
        let mut of = |shard: &u16, epoch: &Epoch| _ = command.arg(&uid.0).arg(shard).arg(epoch);
        match self {
            Self::Report { grant, since } => {
                if let Some(Grant { run_id, epoch, clock_ms }) = grant {
                    command.arg(run_id).arg(epoch).arg(clock_ms);
                }
                if let Some(since) = since {
                    command.arg("SINCE").arg(since);
                }
            }
            Self::Prepare { shard, epoch, consent } => {
                of(shard, epoch);
                consent.arguments().iter().for_each(|word| _ = command.arg(word));
            }
            Self::Accept(config) => _ = command.bytes(&serde_json::to_vec(config)?),
            Self::Pause { shard, epoch, milliseconds } => {
                of(shard, epoch);
                command.arg(milliseconds);
            }
            Self::CutOver { shard, epoch } => of(shard, epoch),
            Self::Import { shard, epoch, from, slots } => {
                of(shard, epoch);
                command.arg(from).bytes(&serde_json::to_vec(slots)?);
            }
            Self::Hold { shard, epoch, to, slots, milliseconds } => {
                of(shard, epoch);
                command.arg(to).bytes(&serde_json::to_vec(slots)?).arg(milliseconds);
            }
            Self::Map(map) => _ = command.bytes(map),
            Self::Config(text) => _ = command.arg(text),
            Self::Users | Self::ProxyInfo => {}
            Self::ProxyMap { map, zones } => {
                command.bytes(map);
                zones.iter().for_each(|zones| _ = command.arg(zones));
            }
            Self::CheckUsers(table) | Self::MergeUsers(table) => _ = command.arg(table),
        }
        Ok(command)
    }
}

/// A client for one node. It connects on first use and reconnects after a connection failure.
pub struct NodeClient {
    uid: ClusterUid,
    name: String,
    address: NodeAddress,
    user: &'static str,
    /// Passwords to try, most likely first. A node keeps the password that was valid when it started.
    passwords: Vec<String>,
    dialer: Dialer,
    line: Mutex<Option<Arc<Client>>>,
}

impl NodeClient {
    /// A client that is not connected yet.
    #[must_use]
    pub fn new(uid: ClusterUid, name: String, address: NodeAddress, passwords: Vec<String>) -> Self {
        Self { uid, name, address, user: USER, passwords, dialer: Dialer::default(), line: Mutex::new(None) }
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

    /// Sends a request and returns the resulting report. If an existing connection turns out to be broken,
    /// retries once on a new connection, which is safe because all requests are idempotent.
    ///
    /// Does not verify the sender's identity. The planner detects from the report if a different node is at
    /// the address.
    ///
    /// # Errors
    /// If no report is received.
    pub async fn call(&self, request: &Request) -> Result<Answer, ClientError> {
        Ok(self.call_extended(request).await?.0)
    }

    /// Like [`NodeClient::call`], and also returns the newer fields if the answer is a full report.
    pub(super) async fn call_extended(
        &self,
        request: &Request,
    ) -> Result<(Answer, Option<ReportExtension>), ClientError> {
        let text = self.send(request).await?;
        let answer = Answer::read(&text)
            .map_err(|error| self.protocol(request.name(), format!("invalid report ({error})")))?;
        let extension = matches!(answer, Answer::Report(..)).then(|| ReportExtension::read(&text));
        Ok((answer, extension))
    }

    /// Like [`NodeClient::call`], for requests that return other JSON instead of a report.
    ///
    /// # Errors
    /// If no valid reply is received.
    pub async fn ask<T: DeserializeOwned>(&self, request: &Request) -> Result<T, ClientError> {
        let text = self.send(request).await?;
        // The reply may contain password hashes, so the error must not quote it.
        serde_json::from_slice(&text).map_err(|_| self.protocol(request.name(), "unexpected reply".into()))
    }

    /// Merges these client-set directives into those stored on the node, and returns the merged set. Returns
    /// `None` if the node's release does not support client-set directives.
    pub(super) async fn share_directives(
        &self,
        directives: &SharedDirectives,
    ) -> Result<Option<SharedDirectives>, ClientError> {
        const NAME: &str = "KV CONFIG SHARED";
        let text =
            serde_json::to_string(directives).map_err(|error| self.protocol(NAME, error.to_string()))?;
        let mut command = Command::new(NAME);
        command.arg(&text);
        match self.exchange(NAME, command, CHANGE_TIMEOUT).await {
            Ok(answer) => Ok(serde_json::from_slice(&answer).ok()),
            Err(ClientError::Protocol { why, .. }) if why.starts_with("ERR") => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Sends a command that older nodes may reject, and returns `None` if there is no valid reply. A failure does not
    /// close the connection, which is also used for reports.
    pub(super) async fn try_ask<T: DeserializeOwned>(&self, command: &'static str) -> Option<T> {
        let line = self.line.lock().await.clone()?;
        let reply = line.call(&Command::new(command).finish(), HEARTBEAT_TIMEOUT).await.ok()?;
        serde_json::from_slice(reply.value().bytes()).ok()
    }

    /// Exchanges key group advice with a proxy or node. Returns `None` if the peer is not connected, or is too old.
    pub(super) async fn exchange_advice<T: DeserializeOwned>(
        &self,
        command: &'static str,
        constraints: &Constraints,
    ) -> Option<T> {
        let line = self.line.lock().await.clone()?;
        let mut command = Command::new(command);
        command.bytes(&serde_json::to_vec(constraints).ok()?);
        let reply = line.call(&command.finish(), HEARTBEAT_TIMEOUT).await.ok()?;
        serde_json::from_slice(reply.value().bytes()).ok()
    }

    /// Whether the node rejects this password for the `default` user.
    pub(super) async fn refuses_password(&self, password: &[u8]) -> bool {
        let answer = self.connect(DEFAULT, password).await;
        matches!(answer, Err(Error::Refused(text)) if text.starts_with("WRONGPASS"))
    }

    /// Describes the corrupt files that the node quarantined at startup. Returns `None` if there were none, or
    /// if the node's release does not quarantine files.
    pub(super) async fn damage(&self) -> Result<Option<String>, ClientError> {
        const NAME: &str = "KV DAMAGE";
        match self.exchange(NAME, Command::new(NAME), CHANGE_TIMEOUT).await {
            Ok(text) => Ok(Some(String::from_utf8_lossy(&text).into_owned()).filter(|text| !text.is_empty())),
            Err(ClientError::Protocol { .. } | ClientError::WrongCluster { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Requests a heartbeat. Returns `None` if the node does not support heartbeats. Afterwards, this client
    /// cannot be used for other requests.
    pub(super) async fn heartbeat(&self) -> Result<Option<Heartbeat>, ClientError> {
        let (line, _) = self.line().await?;
        let why = match line.call(&Command::new("KV HEARTBEAT").finish(), HEARTBEAT_TIMEOUT).await {
            Ok(reply) => match reply.value() {
                Value::Text(text) => return Ok(serde_json::from_slice(text).ok()),
                _ => return Ok(None),
            },
            Err(Error::Refused(_)) => None,
            Err(error) => Some(error.to_string()),
        };
        self.disconnect().await;
        why.map_or(Ok(None), |why| Err(self.unreachable(why)))
    }

    /// Sends a request and returns the raw reply.
    pub(super) async fn send(&self, request: &Request) -> Result<Vec<u8>, ClientError> {
        let command =
            request.command(&self.uid).map_err(|error| self.protocol(request.name(), error.to_string()))?;
        self.exchange(request.name(), command, request.timeout()).await
    }

    /// Sends a key group command. Returns `None` if the node's release does not support key groups.
    pub(super) async fn order_groups(&self, order: &Order) -> Result<Option<Report>, ClientError> {
        const NAME: &str = "KV GROUPS";
        let text = serde_json::to_vec(order).map_err(|error| self.protocol(NAME, error.to_string()))?;
        let mut command = Command::new(NAME);
        command.arg(&self.uid.0).bytes(&text);
        match self.exchange(NAME, command, CHANGE_TIMEOUT).await {
            Ok(text) => serde_json::from_slice(&text)
                .map(Some)
                .map_err(|error| self.protocol(NAME, error.to_string())),
            Err(ClientError::Protocol { why, .. }) if why.starts_with("ERR unknown") => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Has a master measure proposed groups. Returns `None` while the master is still scanning its keys.
    pub(super) async fn count_groups(&self, groups: &KeyGroups) -> Result<Option<Count>, ClientError> {
        const NAME: &str = "KV COUNTGROUPS";
        let mut command = Command::new(NAME);
        command.bytes(groups.to_string().as_bytes());
        let text = self.exchange(NAME, command, CHANGE_TIMEOUT).await?;
        let count = (!text.is_empty()).then(|| serde_json::from_slice(&text));
        count.transpose().map_err(|error| self.protocol(NAME, error.to_string()))
    }

    /// Sends a user's request to `kv-backup`.
    pub(crate) async fn request_of_backup(&self, request: &kv_archive::Request) -> Result<(), ClientError> {
        const NAME: &str = "KV REQUEST";
        let mut command = Command::new(NAME);
        command.bytes(&serde_json::to_vec(request).map_err(|error| self.protocol(NAME, error.to_string()))?);
        self.exchange(NAME, command, BACKUP_TIMEOUT).await.map(drop)
    }

    /// Sends any pending instructions to `kv-backup` and returns its report.
    pub(crate) async fn order_backups(
        &self,
        orders: Option<&Orders>,
    ) -> Result<kv_archive::Report, ClientError> {
        const NAME: &str = "KV BACKUP";
        let mut command = Command::new(NAME);
        if let Some(orders) = orders {
            command
                .bytes(&serde_json::to_vec(orders).map_err(|error| self.protocol(NAME, error.to_string()))?);
        }
        let text = self.exchange(NAME, command, BACKUP_TIMEOUT).await?;
        serde_json::from_slice(&text).map_err(|error| self.protocol(NAME, error.to_string()))
    }

    /// Asks the node to persist all of its data.
    pub(super) async fn persist(&self) -> Save {
        const NAME: &str = "KV PERSIST";
        let mut command = Command::new(NAME);
        command.arg(&self.uid.0);
        match self.exchange(NAME, command, CHANGE_TIMEOUT).await {
            Ok(text) => serde_json::from_slice(&text).map_or(Save::Pending, Save::At),
            Err(ClientError::Protocol { why, .. }) if why.starts_with("ERR unknown") => Save::Unsupported,
            Err(ClientError::Protocol { why, .. }) => Save::Failed(why.trim_start_matches("ERR ").to_owned()),
            Err(_) => Save::Pending,
        }
    }

    /// Sends a `KV SITE` subcommand for the node's shard, and returns the reply.
    pub(super) async fn ask_site(
        &self,
        name: &'static str,
        shard: u16,
        argument: Option<&[u8]>,
    ) -> Result<Vec<u8>, ClientError> {
        let mut command = Command::new(name);
        command.arg(&self.uid.0).arg(shard);
        if let Some(argument) = argument {
            command.bytes(argument);
        }
        self.exchange(name, command, CHANGE_TIMEOUT).await
    }

    /// Tells the node that hibernation was cancelled.
    pub(super) async fn cancel_persist(&self) -> Result<(), ClientError> {
        const NAME: &str = "KV PERSIST";
        let mut command = Command::new(NAME);
        command.arg(&self.uid.0);
        command.arg("CANCEL");
        self.exchange(NAME, command, CHANGE_TIMEOUT).await.map(drop)
    }

    async fn exchange(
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
        let line = self.line.lock().await.clone();
        match line {
            Some(line) => line.ended().await,
            None => std::future::pending().await,
        }
    }

    /// Returns the connection, and whether it is new.
    async fn line(&self) -> Result<(Arc<Client>, bool), ClientError> {
        let mut slot = self.line.lock().await;
        if let Some(line) = slot.as_ref().filter(|line| line.is_secured() || self.dialer.config().is_none()) {
            return Ok((Arc::clone(line), false));
        }
        let mut refusal = None;
        for password in &self.passwords {
            match self.connect(self.user, password.as_bytes()).await {
                Ok(line) => {
                    let line = Arc::new(line);
                    *slot = Some(Arc::clone(&line));
                    return Ok((line, true));
                }
                Err(Error::Refused(text)) => refusal = Some(self.explain(Request::REPORT.name(), &text)),
                Err(error) => return Err(self.no_connection(&error)),
            }
        }
        Err(refusal
            .unwrap_or_else(|| self.protocol(Request::REPORT.name(), "no password is available".into())))
    }

    /// Connects and authenticates.
    async fn connect(&self, user: &str, password: &[u8]) -> Result<Client, Error> {
        let tls = self.dialer.config().map(|config| (config, any_name()));
        let options = Options { tls, timeout: CONNECT_TIMEOUT, most_bytes: MOST_BYTES };
        let line = Client::connect((self.address.ip.as_str(), self.address.port), options).await?;
        line.log_in(user, password, CONNECT_TIMEOUT).await?;
        Ok(line)
    }

    async fn disconnect(&self) {
        *self.line.lock().await = None;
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

    fn unreachable(&self, why: String) -> ClientError {
        ClientError::Unreachable { node: self.name.clone(), address: self.place(), why }
    }

    fn protocol(&self, command: &'static str, why: String) -> ClientError {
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
    async fn a_node_that_takes_connections_and_says_nothing_is_stuck() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let address = NodeAddress { ip: "127.0.0.1".into(), port, ..NodeAddress::default() };
        let client = NodeClient::new(ClusterUid("u".into()), "a-0-0".into(), address, vec!["secret".into()]);
        let error = client.call(&Request::REPORT).await.unwrap_err();
        assert!(matches!(error, ClientError::Stuck { .. }), "{error:?}");
    }
}
