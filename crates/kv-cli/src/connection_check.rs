//! `check-connection`, which connects as an application would. The cluster chart's `helm test` runs it.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use kv_archive::{Address, Credentials};
use kv_source::{Access, Connection, Error};
use tokio::time::{Instant, sleep};

use super::Failure;

/// The request is a read, so that the check changes no data. Unlike `PING`, it fails if no node serves the key's slot.
const REQUEST: [&[u8]; 2] = [b"EXISTS", b"kvcluster:check-connection"];

const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Parser)]
#[group(skip)]
pub(super) struct ConnectionCheck {
    /// A directory in which a connection Secret is mounted. A client certificate is read from its files tls.crt and tls.key.
    #[arg(value_name = "DIRECTORY")]
    secret: PathBuf,
    /// How long to keep trying.
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u16,
}

impl ConnectionCheck {
    pub(super) async fn run(&self) -> Result<ExitCode, Failure> {
        let deadline = Instant::now() + Duration::from_secs(self.timeout.into());
        loop {
            // The Secret changes while a new password or TLS setting is rolled out.
            let (address, credentials) = read_secret(&self.secret)?;
            let access = Access::new(&credentials)?;
            match tokio::task::spawn_blocking(move || check(&address, &access)).await? {
                Ok(result) => {
                    super::print(&result)?;
                    return Ok(ExitCode::SUCCESS);
                }
                Err(error) if Instant::now() >= deadline => return Err(error.into()),
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }
}

fn read_secret(directory: &Path) -> Result<(Address, Credentials), Failure> {
    let optional = |key: &str, decode: fn(&[u8]) -> io::Result<String>| {
        let file = directory.join(key);
        match std::fs::read(&file).and_then(|bytes| decode(&bytes)) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("cannot read {}: {error}", file.display())),
        }
    };
    let line = |key: &str| optional(key, kv_tls::password);
    let required = |key: &str| {
        line(key)?.ok_or_else(|| {
            format!("{} has no file named {key}: mount the Secret NAME-connection there", directory.display())
        })
    };
    let host = required("host")?;
    let port = required("port")?.parse().map_err(|_| "the Secret's port is not a port number")?;
    let credentials = Credentials {
        username: line("username")?,
        password: line("password")?,
        has_tls: required("uri")?.starts_with("rediss:"),
        ca: optional("ca.crt", kv_tls::text)?,
        certificate: optional("tls.crt", kv_tls::text)?.zip(optional("tls.key", kv_tls::text)?),
    };
    Ok((Address { host, port }, credentials))
}

/// Reads a key, and follows a redirection. Returns a description of what has been verified.
fn check(address: &Address, access: &Access) -> Result<String, Error> {
    let read = |address: &Address| Connection::open(address, access)?.call(&REQUEST);
    let mut reply = read(address);
    if let Err(Error::Refused { message, .. }) = &reply
        && let Some(owner) = redirection(message)
    {
        reply = read(&owner);
    }
    match reply {
        Ok(_) => Ok(format!("{address} serves requests")),
        Err(Error::Refused { message, .. }) if message.starts_with("NOPERM") => {
            Ok(format!("{address} accepts the credentials; the user's rules do not allow the test's read"))
        }
        // The Secret has no credentials if the default user is disabled.
        Err(Error::Authentication { .. }) if access.password.is_none() => {
            Ok(format!("{address} responds; the Secret has no credentials to test"))
        }
        Err(error) => Err(error),
    }
}

/// The address in an error such as `MOVED 3999 10.0.0.7:6379`.
fn redirection(error: &str) -> Option<Address> {
    let (_slot, address) = error.strip_prefix("MOVED ")?.split_once(' ')?;
    let (host, port) = address.rsplit_once(':')?;
    Some(Address { host: host.to_owned(), port: port.parse().ok()? })
}
