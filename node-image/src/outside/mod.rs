//! The way out of the node: every question to another server goes over a [`Connection`] that this module makes.
//!
//! All calls block until the server answers or the timeout ends, so no call belongs on the data thread. Callers that talk to several
//! servers use a thread for each: a server that hangs then delays nobody else.

mod connection;
mod error;

use std::net::IpAddr;
use std::time::Duration;

use kv_core::directive::Settings;
use kv_wire::blocking::{DialError, dial};

pub use connection::{Connection, request};
pub use error::OutsideError;

use crate::tls::{self, Identity};

/// Where a server is, and how to log in there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Address {
    /// Hosts and ports of the same server. The first that accepts a connection is used.
    pub hosts: Vec<(String, u16)>,
    /// The login; without one, no `AUTH` is sent.
    pub login: Option<Login>,
    /// This node's certificate, and whom it trusts; `None` if the server does not speak TLS.
    pub tls: Option<Identity>,
}

/// A user and a password. Those of other servers need not be UTF-8.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    /// The user; `None` for the default user.
    pub user: Option<Vec<u8>>,
    /// The password.
    pub password: Vec<u8>,
}

impl Login {
    /// The login that the directives `masteruser` and `masterauth` name; `None` if they name no password.
    #[must_use]
    pub fn configured(settings: &Settings) -> Option<Self> {
        let text = |name| Some(settings.text(name).as_bytes().to_vec()).filter(|text| !text.is_empty());
        text("masterauth").map(|password| Self { user: text("masteruser"), password })
    }

    /// The words of the command `AUTH`.
    #[must_use]
    pub fn words(&self) -> Vec<&[u8]> {
        [Some(&b"AUTH"[..]), self.user.as_deref(), Some(&self.password)].into_iter().flatten().collect()
    }
}

/// Connects to a server and logs in. The timeout applies to each step, and to each later read and write.
///
/// # Errors
/// If no host accepts a connection, TLS fails, or the server refuses the login.
pub fn connect(address: &Address, timeout: Duration) -> Result<Connection, OutsideError> {
    let options = Options { from: None, accept_within: timeout, timeout, buffer: 8 * 1024 };
    let mut connection = open(address, options)?;
    if let Some(login) = &address.login {
        connection.call(&login.words())?;
    }
    Ok(connection)
}

/// How a connection is made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    /// The address to come from (`bind-source-addr`); `None` lets the system choose.
    pub from: Option<IpAddr>,
    /// The time in which each address must accept the connection.
    pub accept_within: Duration,
    /// The time for the TLS handshake, and for each read and write.
    pub timeout: Duration,
    /// How many bytes are read at once.
    pub buffer: usize,
}

/// Connects to a server, with TLS if the address says so, but does not log in.
pub(crate) fn open(address: &Address, options: Options) -> Result<Connection, DialError> {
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
