//! What the Service `NAME-master` is to a cluster on Kubernetes, for a local one: a port whose connections go to the master.

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::Result;
use super::local::Local;

/// The port; it goes with its value, and so do its connections.
pub struct MasterService {
    /// Where it listens.
    pub address: String,
    task: JoinHandle<()>,
}

impl MasterService {
    /// Opens it.
    ///
    /// # Errors
    /// If there is no port.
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

/// A connection stays with the node that it went to, whatever becomes of that.
async fn serve(listener: TcpListener, master: watch::Receiver<Option<u16>>) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let Some(port) = *master.borrow() else { continue };
        connections.spawn(async move {
            if let Ok(mut node) = TcpStream::connect(("127.0.0.1", port)).await {
                // However it ends, both sides are closed.
                let _ended = copy_bidirectional(&mut client, &mut node).await;
            }
        });
    }
}
