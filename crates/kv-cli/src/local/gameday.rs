//! `kv-operator local gameday`.

use std::io;
use std::process::ExitCode;

use kv_api::KvCluster;
use kv_engine::dialer::Dialer;
use kv_local::layout::{Layout, LayoutError};
use kv_local::ports::{DEFAULT_BASE, Ports};
use kv_local::{admit, tls};
use tokio::net::TcpStream;

use crate::Failure;
use crate::gameday::command::GameDay;
use crate::gameday::{Blind, ClusterAccess, Stream, secured};

/// Runs a game day against a local cluster.
///
/// # Errors
/// Fails if `up` is not running or the game day cannot be run.
pub async fn gameday(layout: Layout, day: GameDay) -> Result<ExitCode, Failure> {
    let (cluster, _) =
        admit::load_cluster(&layout)?.ok_or_else(|| LayoutError::NoCluster(layout.dir().to_owned()))?;
    super::needs_up(&layout)?;
    let settings = layout.load_settings()?.unwrap_or_default();
    let base_port = if settings.base_port == 0 { DEFAULT_BASE } else { settings.base_port };
    let password = match cluster.spec.password_secret() {
        None => None,
        Some(secret) => {
            let path = layout.secret(secret, cluster.spec.password_key());
            let password = std::fs::read(&path)
                .and_then(|file| kv_tls::password(&file))
                .map_err(|error| format!("cannot read the password in {}: {error}", path.display()))?;
            Some(password)
        }
    };
    let dialer =
        Dialer::of(tls::state(&layout, cluster.metadata.name.as_deref().unwrap_or_default())?.as_ref());
    day.run(Processes { layout, dialer, base_port, password }).await
}

/// The processes of a local cluster.
struct Processes {
    layout: Layout,
    dialer: Dialer,
    base_port: u16,
    password: Option<String>,
}

impl ClusterAccess for Processes {
    async fn cluster(&self) -> Result<KvCluster, Blind> {
        let (mut cluster, _) = admit::load_cluster(&self.layout)?
            .ok_or_else(|| LayoutError::NoCluster(self.layout.dir().to_owned()))?;
        cluster.status = self.layout.load_status()?.map(|file| file.status);
        Ok(cluster)
    }

    async fn dial(&self, node: &str) -> io::Result<Stream> {
        let ports = self.layout.index(node).and_then(|index| Ports::of(self.base_port, index).ok());
        let port = ports.ok_or(io::ErrorKind::NotFound)?.data;
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        secured(&self.dialer, stream).await
    }

    fn password(&self) -> Option<&str> {
        self.password.as_deref()
    }
}
