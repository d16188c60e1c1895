//! Runs Kvrocks in a cgroup, with default settings except for its cache sizes.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use kv_testkit::free_port;

use super::load::Target;
use crate::cluster::Result;
use crate::peer::ALL_CORES;
use crate::peer::container::Container;
use crate::peer::servers::{Process, Server};

pub(super) struct Kvrocks {
    server: Server,
    _container: Container,
}

impl Kvrocks {
    /// Starts Kvrocks with half of `memory` for the block cache, and a sixteenth for each write buffer.
    pub(super) fn start(program: &Path, memory: usize) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("kv-peer-").tempdir()?;
        let (port, config) = (free_port(), folder.path().join("kvrocks.conf"));
        let (dir, cache, buffer) = (folder.path().display(), memory >> 21, (memory >> 24).max(1));
        let settings = format!(
            "bind 127.0.0.1\nport {port}\ndir {dir}\nworkers {}\nrocksdb.block_cache_size {cache}\nrocksdb.write_buffer_size {buffer}\n",
            ALL_CORES.len()
        );
        std::fs::write(&config, settings)?;
        let output = File::create(folder.path().join("log"))?;
        let errors = output.try_clone()?;
        let process = Process::on_cores(&ALL_CORES, program, |command| {
            command.arg("-c").arg(config).stdout(output).stderr(errors);
        })?;
        let container = Container::around(process.id(), memory + memory / 4)?;
        let server = Server::of(program, process, folder, SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
        Ok(Self { server, _container: container })
    }

    pub(super) fn target(&self) -> Target {
        Target { address: self.server.address, pid: self.server.pid() }
    }
}
