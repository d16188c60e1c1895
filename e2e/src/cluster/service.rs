//! A local stand-in for the `NAME-master` Service: a port that forwards connections to the master.

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::Result;
use super::local::Local;

/// The forwarding listener. Dropping it also closes its connections.
pub struct MasterService {
    /// The listen address.
    pub address: String,
    task: JoinHandle<()>,
}

impl MasterService {
    /// Starts listening.
    ///
    /// # Errors
    /// If no port is available.
    pub async fn open(local: &Local) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        let address = listener.local_addr()?.to_string();
        let task = tokio::spawn(serve(listener, local.master_port()));
        Ok(Self { address, task })
    }
}

impl Drop for MasterService {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Forwards each new connection to the current master. Existing connections are not moved after a failover.
async fn serve(listener: TcpListener, master: watch::Receiver<Option<u16>>) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let Some(port) = *master.borrow() else { continue };
        connections.spawn(async move {
            if let Ok(mut node) = TcpStream::connect(("127.0.0.1", port)).await {
                // Both sides are closed regardless of the result.
                let _ended = copy_bidirectional(&mut client, &mut node).await;
            }
        });
    }
}
