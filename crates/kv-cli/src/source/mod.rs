//! The `source` subcommands, for migrations from `spec.source`.

pub(super) mod decide;
mod report;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use kv_api::annotations::migration::{RELEASE, Record, Stage};
use kv_archive::{Address, Credentials, Location};
use kv_source::Access;
use tokio::time::{Instant, sleep};

use super::Failure;
use super::annotated::Annotated;

const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// The arguments of `source check`.
#[derive(Debug, Parser)]
#[group(skip)]
pub(super) struct Check {
    /// A server or any node of a Redis Cluster. Several addresses stand for independent servers, as behind Twemproxy or Codis.
    #[arg(value_name = "HOST:PORT", required = true)]
    addresses: Vec<String>,
    /// The ACL user.
    #[arg(long)]
    user: Option<String>,
    /// A file with the password. Default: the environment variable REDISCLI_AUTH.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Connect with TLS.
    #[arg(long)]
    tls: bool,
    /// Trust these CA certificates instead of the system's, and do not verify the host name. Implies --tls.
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// The client certificate. Implies --tls.
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// The private key of the client certificate.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// The number of keys to examine on each master.
    #[arg(long, default_value_t = 10_000_000)]
    max_keys: u64,
    /// The name of the printed KvCluster.
    #[arg(long, default_value = "migrated")]
    name: String,
}

/// Parses `HOST:PORT` or `HOST`. The error does not repeat the text, because a URL may contain a password.
fn address(text: &str) -> Result<Address, &'static str> {
    let (host, port) = text.rsplit_once(':').filter(|_| !text.ends_with(']')).unwrap_or((text, "6379"));
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let host = bracketed.or((!host.contains(':')).then_some(host)).filter(|host| kv_api::is_host(host));
    let address = host.zip(port.parse().ok().filter(|port| *port > 0));
    address.map(|(host, port)| Address { host: host.to_owned(), port }).ok_or(
        "an address must have the form HOST:PORT or [IPV6]:PORT; instead of a URL, use --user, --password-file and --tls",
    )
}

fn read(
    file: Option<&Path>,
    decode: fn(&[u8]) -> std::io::Result<String>,
) -> Result<Option<String>, Failure> {
    let Some(file) = file else { return Ok(None) };
    let text = std::fs::read(file).and_then(|bytes| decode(&bytes));
    Ok(Some(text.map_err(|error| format!("cannot read {}: {error}", file.display()))?))
}

impl Check {
    fn credentials(&self) -> Result<Credentials, Failure> {
        let [ca, certificate, key] =
            [&self.cacert, &self.cert, &self.key].map(|file| read(file.as_deref(), kv_tls::text));
        let of_environment = || std::env::var("REDISCLI_AUTH").ok().filter(|password| !password.is_empty());
        let password = read(self.password_file.as_deref(), kv_tls::password)?.or_else(of_environment);
        if self.user.is_some() && password.is_none() {
            return Err("--user needs a password: use --password-file, or set REDISCLI_AUTH".into());
        }
        let has_tls = self.tls || self.cacert.is_some() || self.cert.is_some();
        Ok(Credentials {
            username: self.user.clone(),
            password,
            has_tls,
            ca: ca?,
            certificate: certificate?.zip(key?),
        })
    }

    /// Prints the findings as YAML comments, followed by a KvCluster.
    pub(super) async fn run(&self) -> Result<ExitCode, Failure> {
        let addresses = self.addresses.iter().map(|text| address(text)).collect::<Result<Vec<_>, _>>()?;
        let location =
            <[_; 1]>::try_from(addresses).map_or_else(Location::Servers, |[one]| Location::Host(one));
        let credentials = self.credentials()?;
        let (access, source, max_keys) = (Access::new(&credentials)?, location.clone(), self.max_keys);
        let check =
            tokio::task::spawn_blocking(move || kv_source::check(&source, &access, max_keys)).await??;
        super::print(&report::findings(&check))?;
        super::print(&report::manifest(&check, &self.name, &location, &credentials))?;
        Ok(if check.obstacles.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Asks the operator to release the source, and waits until it has.
pub(super) async fn release(place: &impl Annotated) -> Result<ExitCode, Failure> {
    let (deadline, mut is_requested) = (Instant::now() + RELEASE_TIMEOUT, false);
    while Instant::now() < deadline {
        let cluster = place.read().await?;
        let record = Record::of(&cluster).ok_or("this cluster has no source to release")?;
        match record.stage {
            Stage::Copying => return Err("the cluster has not cut over yet: remove spec.source, and wait until the Adopting condition disappears".into()),
            Stage::Released => {
                place.annotate(RELEASE, None).await?;
                let warning = record.warning.map(|warning| format!(": {warning}")).unwrap_or_default();
                super::print(&format!("released {}{warning}", record.source.location()))?;
                return Ok(ExitCode::SUCCESS);
            }
            _ if cluster.spec.state == kv_api::WantedState::Hibernated => return Err(super::IS_HIBERNATED.into()),
            _ if !std::mem::replace(&mut is_requested, true) => place.annotate(RELEASE, Some(&record.uid)).await?,
            _ => sleep(Duration::from_millis(200)).await,
        }
    }
    Err("your request is recorded, but the source has not been released yet; see the Adopting and SourceFenced conditions".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_as_typed() {
        for (text, parsed) in
            [("old.example", "old.example:6379"), ("[::1]:7000", "[::1]:7000"), ("[::1]", "[::1]:6379")]
        {
            assert_eq!(address(text).unwrap().to_string(), parsed);
        }
        for text in ["", "::1", "old:0", "old:port", "redis://:secret@old:6379"] {
            assert!(address(text).is_err(), "{text}");
        }
    }
}
