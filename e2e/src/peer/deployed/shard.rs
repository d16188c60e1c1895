//! A running shard of either our nodes or peer servers.

use std::net::SocketAddr;
use std::time::Duration;

use crate::cluster::{Error, Result, info_number};
use crate::peer::fill;
use crate::peer::link::Link;
use crate::peer::servers::until;
use crate::peer::throughput::{CONNECTIONS, Load, Target};
use crate::peer::tls::Tls;

pub(super) const PASSWORD: &str = "password-of-the-benchmark";
/// Maximum time for a server to notice that an AOF rewrite is due.
const TICK: Duration = Duration::from_millis(110);

#[derive(Clone)]
pub(super) struct Shard {
    pub master: Target,
    pub replicas: Vec<SocketAddr>,
    pub proxy: SocketAddr,
    pub tls: Option<Tls>,
}

impl Shard {
    /// Opens the client connections.
    pub(super) fn clients(&self, through_proxy: bool) -> Result<Vec<Link>> {
        let address = if through_proxy { self.proxy } else { self.master.address };
        (0..CONNECTIONS).map(|_| self.log_in(address)).collect()
    }

    pub(super) fn log_in(&self, address: SocketAddr) -> Result<Link> {
        let mut link = Link::connect(address, self.tls.as_ref())?;
        link.query::<()>(&format!("AUTH {PASSWORD}"))?;
        Ok(link)
    }

    /// Writes all keys that the load uses, and returns connections to the nodes.
    pub(super) fn fill(&self, load: &Load) -> Result<Nodes> {
        let replicas = self.replicas.iter().map(|address| self.log_in(*address)).collect::<Result<_>>()?;
        let mut nodes = Nodes { master: self.log_in(self.master.address)?, replicas };
        fill::texts(&mut nodes.master, load.keys, load.bytes)?;
        nodes.rest()?;
        Ok(nodes)
    }
}

pub(super) struct Nodes {
    master: Link,
    replicas: Vec<Link>,
}

impl Nodes {
    /// Waits until the replicas have caught up and no AOF rewrite is running.
    pub(super) fn rest(&mut self) -> Result<()> {
        let info: String = self.master.query("INFO replication")?;
        let written = info_number(&info, "master_repl_offset")
            .ok_or_else(|| Error::Unexpected(format!("no offset in {info}")))?;
        for replica in &mut self.replicas {
            until(replica, "INFO replication", |info| {
                info_number(info, "slave_repl_offset") >= Some(written)
            })?;
        }
        std::thread::sleep(TICK);
        // Poll the master last, because each request adds to its measured CPU time.
        for node in self.replicas.iter_mut().chain([&mut self.master]) {
            until(node, "INFO persistence", |info| info.contains("aof_rewrite_in_progress:0"))?;
        }
        Ok(())
    }
}
