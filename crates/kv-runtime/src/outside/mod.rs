//! Outgoing connections. Every request to another server uses a [`Connection`] from this module.
//!
//! All calls block until the server replies or the timeout expires, so they must not run on the data thread.
//! Callers that talk to several servers use one thread per server, so that a hung server does not delay the
//! others.

mod connection;
mod error;

use std::net::IpAddr;
use std::time::Duration;

use kv_types::directive::Settings;
use kv_wire::blocking::{DialError, dial};

pub use connection::{Connection, request};
pub use error::OutsideError;

use crate::tls::{self, Identity};

/// A server's address and credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Address {
    /// Alternative host and port pairs for the server. The first that accepts a connection is used.
    pub hosts: Vec<(String, u16)>,
    /// The credentials. If `None`, no `AUTH` is sent.
    pub login: Option<Login>,
    /// This node's certificate and trust settings; `None` if the server does not use TLS.
    pub tls: Option<Identity>,
}

/// A username and password. Other servers' credentials need not be UTF-8.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    /// The user; `None` for the default user.
    pub user: Option<Vec<u8>>,
    /// The password.
    pub password: Vec<u8>,
}

impl Login {
    /// The credentials from `masteruser` and `masterauth`; `None` if no password is set.
    #[must_use]
    pub fn configured(settings: &Settings) -> Option<Self> {
        let text = |name| Some(settings.text(name).as_bytes().to_vec()).filter(|text| !text.is_empty());
        text("masterauth").map(|password| Self { user: text("masteruser"), password })
    }

    /// The `AUTH` command for these credentials.
    #[must_use]
    pub fn words(&self) -> Vec<&[u8]> {
        [Some(&b"AUTH"[..]), self.user.as_deref(), Some(&self.password)].into_iter().flatten().collect()
    }
}

/// Connects to a server and authenticates. The timeout applies to each step, and to each later read and
/// write.
///
/// # Errors
/// Fails if no host accepts the connection, or if the TLS handshake or authentication fails.
pub fn connect(address: &Address, timeout: Duration) -> Result<Connection, OutsideError> {
    let options = Options { from: None, accept_within: timeout, timeout, buffer: 8 * 1024 };
    let mut connection = open(address, options)?;
    if let Some(login) = &address.login {
        connection.call(&login.words())?;
    }
    Ok(connection)
}

/// Connection options.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Options {
    /// The source address (`bind-source-addr`); `None` lets the OS choose.
    pub from: Option<IpAddr>,
    /// Connect timeout for each address.
    pub accept_within: Duration,
    /// Timeout for the TLS handshake and for each read and write.
    pub timeout: Duration,
    /// Read buffer size, in bytes.
    pub buffer: usize,
}

/// Connects to a server, using TLS if configured, without authenticating.
#[doc(hidden)]
pub fn open(address: &Address, options: Options) -> Result<Connection, DialError> {
    let (mut stream, host) = dial(&address.hosts, options.from, options.accept_within)?;
    stream.set_nodelay(true)?;
    let local = stream.local_addr()?;
    if let Some(identity) = &address.tls {
        stream = tls::connect(stream, host, identity, options.timeout)?;
    }
    let connection = Connection::new(stream, local, options.buffer);
    connection.set_timeout(options.timeout)?;
    Ok(connection)
}
