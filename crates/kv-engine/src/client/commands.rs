//! The commands that a [`NodeClient`] sends, and the parsing of their replies.

use std::time::Duration;

use kv_archive::Orders;
use kv_protocol::addresses;
use kv_protocol::heartbeat::Heartbeat;
use kv_protocol::pulse::{Answer, ReportExtension};
use kv_protocol::stop::StopRecord;
use kv_protocol::users::DEFAULT;
use kv_types::directive::SharedDirectives;
use kv_types::id::Epoch;
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::advice::Constraints;
use kv_types::key_groups::protocol::{Count, Order, Report};
use kv_wire::client::{Connector, Error};
use kv_wire::{Command, Value};
use serde::de::DeserializeOwned;

use super::request::CHANGE_TIMEOUT;
use super::{ClientError, NodeClient, Request};
use crate::lifecycle::Save;
use crate::preview::NodeConnection;

/// Timeout for a heartbeat. It is generous because a busy node cannot accept a replacement connection.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a `kv-backup` report. The wait does not block other work.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the requests of a preview, which has no second chance to see a busy node.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(3);

impl NodeConnection for NodeClient {
    async fn query(&mut self, name: &'static str, arguments: &[&str]) -> Result<Vec<u8>, String> {
        let mut command = Command::new(name);
        arguments.iter().for_each(|argument| _ = command.arg(argument));
        self.exchange(name, command, PREVIEW_TIMEOUT).await.map_err(|error| match error {
            ClientError::Protocol { why, .. } => why,
            error => error.to_string(),
        })
    }
}

impl NodeClient {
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
    pub(crate) async fn call_extended(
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
    pub(crate) async fn share_directives(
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

    /// Asks a replica to stop renewing the lease of the master of `epoch`.
    pub(crate) async fn revoke(&self, shard: u16, epoch: Epoch) -> Result<(), ClientError> {
        const NAME: &str = "KV REVOKE";
        let mut command = Command::new(NAME);
        command.arg(&self.uid.0).arg(shard).arg(epoch);
        self.exchange(NAME, command, CHANGE_TIMEOUT).await.map(drop)
    }

    /// Sends a master's stop record. Older nodes reject it, and the next report shows whether it has arrived.
    pub(crate) async fn send_stop_record(&self, shard: u16, stop: &StopRecord) {
        let (Some(line), Ok(text)) = (self.open_line().await, serde_json::to_vec(stop)) else { return };
        let mut command = Command::new("KV STOPPED");
        command.arg(&self.uid.0).arg(shard).bytes(&text);
        let _ = line.call(&command.finish(), CHANGE_TIMEOUT).await;
    }

    /// Sends a command that older nodes may reject, and returns `None` if there is no valid reply. A failure does not
    /// close the connection, which is also used for reports.
    pub(crate) async fn try_query<T: DeserializeOwned>(&self, command: &'static str) -> Option<T> {
        let line = self.open_line().await?;
        let reply = line.call(&Command::new(command).finish(), HEARTBEAT_TIMEOUT).await.ok()?;
        serde_json::from_slice(reply.value().bytes()).ok()
    }

    /// Exchanges key group advice with a proxy or node. Returns `None` if the peer is not connected, or is too old.
    pub(crate) async fn exchange_advice<T: DeserializeOwned>(
        &self,
        command: &'static str,
        constraints: &Constraints,
    ) -> Option<T> {
        let line = self.open_line().await?;
        let mut command = Command::new(command);
        command.bytes(&serde_json::to_vec(constraints).ok()?);
        let reply = line.call(&command.finish(), HEARTBEAT_TIMEOUT).await.ok()?;
        serde_json::from_slice(reply.value().bytes()).ok()
    }

    /// Whether the node rejects this password for the `default` user.
    pub(crate) async fn refuses_password(&self, password: &[u8]) -> bool {
        let answer = self.connect(&mut Connector::default(), DEFAULT, password).await;
        matches!(answer, Err(Error::Refused(text)) if text.starts_with("WRONGPASS"))
    }

    /// Describes the corrupt files that the node quarantined at startup. Returns `None` if there were none, or
    /// if the node's release does not quarantine files.
    pub(crate) async fn damage(&self) -> Result<Option<String>, ClientError> {
        const NAME: &str = "KV DAMAGE";
        match self.exchange(NAME, Command::new(NAME), CHANGE_TIMEOUT).await {
            Ok(text) => Ok(Some(String::from_utf8_lossy(&text).into_owned()).filter(|text| !text.is_empty())),
            Err(ClientError::Protocol { .. } | ClientError::WrongCluster { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Requests a heartbeat. Returns `None` if the node does not support heartbeats. Afterwards, this client
    /// cannot be used for other requests.
    pub(crate) async fn heartbeat(&self) -> Result<Option<Heartbeat>, ClientError> {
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
    #[doc(hidden)]
    pub async fn send(&self, request: &Request) -> Result<Vec<u8>, ClientError> {
        match request {
            Request::Hold { .. } => self.start_handover(request).await,
            _ => self.send_as(request.name(), request).await,
        }
    }

    pub(super) async fn send_as(
        &self,
        name: &'static str,
        request: &Request,
    ) -> Result<Vec<u8>, ClientError> {
        let command =
            request.command(name, &self.uid).map_err(|error| self.protocol(name, error.to_string()))?;
        self.exchange(name, command, request.timeout()).await
    }

    /// Sends a key group command. Returns `None` if the node's release does not support key groups.
    pub(crate) async fn order_groups(&self, order: &Order) -> Result<Option<Report>, ClientError> {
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

    /// Asks what the node's Sentinel announces, after sending `order` if there is one. Returns `None` if the node's
    /// release cannot announce proxies.
    pub(crate) async fn order_addresses(
        &self,
        order: Option<&addresses::Order>,
    ) -> Result<Option<addresses::Report>, ClientError> {
        const NAME: &str = "KV ADDRESSES";
        let invalid = |error: serde_json::Error| self.protocol(NAME, error.to_string());
        let mut command = Command::new(NAME);
        command.arg(&self.uid.0);
        if let Some(order) = order {
            command.bytes(&serde_json::to_vec(order).map_err(invalid)?);
        }
        match self.exchange(NAME, command, CHANGE_TIMEOUT).await {
            Ok(text) => serde_json::from_slice(&text).map(Some).map_err(invalid),
            Err(ClientError::Protocol { why, .. }) if why.starts_with("ERR unknown") => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Has a proxy disconnect the clients that must leave before Sentinel announces the nodes. Does nothing if the proxy
    /// is unreachable or too old.
    pub(crate) async fn relocate_proxy_clients(&self) {
        const NAME: &str = "PROXY RELOCATE";
        let _ = self.exchange(NAME, Command::new(NAME), CHANGE_TIMEOUT).await;
    }

    /// Has a master measure proposed groups. Returns `None` while the master is still scanning its keys.
    pub(crate) async fn count_groups(&self, groups: &KeyGroups) -> Result<Option<Count>, ClientError> {
        const NAME: &str = "KV COUNTGROUPS";
        let mut command = Command::new(NAME);
        command.bytes(groups.to_string().as_bytes());
        let text = self.exchange(NAME, command, CHANGE_TIMEOUT).await?;
        let count = (!text.is_empty()).then(|| serde_json::from_slice(&text));
        count.transpose().map_err(|error| self.protocol(NAME, error.to_string()))
    }

    /// Sends a user's request to `kv-backup`.
    #[doc(hidden)]
    pub async fn request_of_backup(&self, request: &kv_archive::Request) -> Result<(), ClientError> {
        const NAME: &str = "KV REQUEST";
        let mut command = Command::new(NAME);
        command.bytes(&serde_json::to_vec(request).map_err(|error| self.protocol(NAME, error.to_string()))?);
        self.exchange(NAME, command, BACKUP_TIMEOUT).await.map(drop)
    }

    /// Sends any pending instructions to `kv-backup` and returns its report.
    #[doc(hidden)]
    pub async fn order_backups(&self, orders: Option<&Orders>) -> Result<kv_archive::Report, ClientError> {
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
    pub(crate) async fn persist(&self) -> Save {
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
    pub(crate) async fn query_site(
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
    pub(crate) async fn cancel_persist(&self) -> Result<(), ClientError> {
        const NAME: &str = "KV PERSIST";
        let mut command = Command::new(NAME);
        command.arg(&self.uid.0);
        command.arg("CANCEL");
        self.exchange(NAME, command, CHANGE_TIMEOUT).await.map(drop)
    }
}
