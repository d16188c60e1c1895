//! An authenticated connection to one node.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use kv_archive::Settings;
use kv_protocol::control::USER;
use kv_tls::{Bundle, Mode};
use kv_wire::client::{self, Client, Options};
use kv_wire::{Command, Reply};
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// Timeout for connecting and for short replies.
pub const TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum reply size. Even the map of a thousand shards is far smaller.
const MAX_REPLY_BYTES: usize = 64 << 20;

/// Reads the cluster's certificates. Returns `None` if TLS is disabled.
pub fn bundle(settings: &Settings) -> Result<Option<Bundle>> {
    let Some(path) = &settings.tls_file else { return Ok(None) };
    match std::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Ok(json) if json.trim_ascii().is_empty() => Ok(None),
        json => json.and_then(|json| Ok(serde_json::from_slice(&json)?)).map_err(Error::file(path)),
    }
}

pub fn control_password(settings: &Settings) -> Result<Vec<u8>> {
    let file = std::fs::read(&settings.password_file).map_err(Error::file(&settings.password_file))?;
    Ok(kv_tls::binary_password(&file))
}

/// A connection to a node.
pub struct Connection {
    name: String,
    client: Client,
}

impl Connection {
    /// Connects and authenticates. `name` is used in error messages.
    pub(crate) async fn open(settings: &Settings, name: String, address: (&str, u16)) -> Result<Self> {
        let failed = |why: &dyn std::fmt::Display| Error::Node { node: name.clone(), why: why.to_string() };
        let config =
            bundle(settings)?.filter(|bundle| bundle.mode >= Mode::Prefer).map(|bundle| bundle.client());
        // Nodes are recognised by their certificate, so the name does not matter.
        let any = IpAddr::from(Ipv4Addr::UNSPECIFIED).into();
        let tls = config.transpose().map_err(|error| failed(&error))?.map(|config| (config, any));
        let client =
            Client::connect(address, Options { tls, timeout: TIMEOUT, most_bytes: MAX_REPLY_BYTES }).await;
        let client = client.map_err(|error| failed(&error))?;
        client.log_in(USER, &control_password(settings)?, TIMEOUT).await.map_err(|error| failed(&error))?;
        Ok(Self { name, client })
    }

    pub fn failed(&self, why: impl ToString) -> Error {
        Error::Node { node: self.name.clone(), why: why.to_string() }
    }

    pub async fn call(&self, command: &Command, limit: Duration) -> Result<Reply> {
        self.client.call(&command.finish(), limit).await.map_err(|error| match error {
            client::Error::Refused(why) if why.starts_with("ERR unknown subcommand") => {
                self.failed("the node's version is too old for this feature; update spec.image")
            }
            error => self.failed(error),
        })
    }

    pub fn parse<T: DeserializeOwned>(&self, json: &[u8]) -> Result<T> {
        serde_json::from_slice(json).map_err(|error| self.failed(format!("cannot parse its reply: {error}")))
    }

    /// Sends a command and parses its JSON reply.
    pub async fn query<T: DeserializeOwned>(&self, command: &Command) -> Result<T> {
        self.parse(self.call(command, TIMEOUT).await?.value().bytes())
    }
}
