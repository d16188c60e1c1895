//! Peer shards that are configured like ours, with our proxy in front.

use std::fs::File;
use std::net::SocketAddr;

use kv_testkit::free_port;
use serde_json::json;

use super::shard::{PASSWORD, Shard};
use crate::cluster::{Programs, Result};
use crate::peer::CLIENT_CORE;
use crate::peer::link::Link;
use crate::peer::servers::{Process, Program, Server, loopback, move_to, until};
use crate::peer::throughput::Target;
use crate::peer::tls::Tls;

/// Node and proxy processes, which are killed on drop.
#[derive(Default)]
pub(super) struct Alike(Vec<Server>);

struct Node {
    /// Where clients and replicas connect.
    address: SocketAddr,
    bus: u16,
    pid: u32,
    link: Link,
}

impl Alike {
    pub(super) fn start(&mut self, program: &Program, replicas: usize, tls: Option<&Tls>) -> Result<Shard> {
        let mut master = self.node(program, tls)?;
        master.link.query::<()>("CLUSTER ADDSLOTSRANGE 0 16383")?;
        let id: String = master.link.query("CLUSTER MYID")?;
        let mut replicas: Vec<Node> =
            (0..replicas).map(|_| self.node(program, tls)).collect::<Result<_>>()?;
        for Node { pid, link, .. } in &mut replicas {
            move_to(CLIENT_CORE, *pid)?;
            link.query::<()>(&format!(
                "CLUSTER MEET {} {} {}",
                master.address.ip(),
                master.address.port(),
                master.bus
            ))?;
            until(link, "CLUSTER NODES", |nodes| nodes.contains(&id))?;
            link.query::<()>(&format!("CLUSTER REPLICATE {id}"))?;
        }
        until(&mut master.link, "INFO replication", |info| {
            info.matches("state=online").count() == replicas.len()
        })?;
        until(&mut master.link, "CLUSTER INFO", |info| info.contains("cluster_state:ok"))?;
        let shard = Shard {
            master: Target::process(master.address, master.pid),
            replicas: replicas.iter().map(|node| node.address).collect(),
            proxy: loopback(free_port()),
            tls: tls.cloned(),
        };
        self.0.push(proxy(&shard)?);
        Ok(shard)
    }

    fn node(&mut self, program: &Program, tls: Option<&Tls>) -> Result<Node> {
        let (bus, tls_port) = (free_port(), free_port());
        let common = format!(
            "--cluster-enabled yes --cluster-port {bus} --appendonly yes --appendfsync everysec \
             --masterauth {PASSWORD} --repl-diskless-sync-delay 0"
        );
        let secure =
            format!("--tls-port {tls_port} --tls-cluster yes --tls-replication yes --tls-auth-clients no");
        let (mut settings, paths) = (Vec::from_iter(common.split(' ')), tls.map(Tls::paths));
        if let Some([ca, certificate, key]) = &paths {
            settings.extend(secure.split(' '));
            settings.extend([
                "--tls-ca-cert-file",
                ca,
                "--tls-cert-file",
                certificate,
                "--tls-key-file",
                key,
            ]);
        }
        let server = Server::start_with(program, &settings)?;
        let mut link = server.link()?;
        link.query::<()>(&format!("CONFIG SET requirepass {PASSWORD}"))?;
        link.query::<()>(&format!("AUTH {PASSWORD}"))?;
        let address = if tls.is_some() { loopback(tls_port) } else { server.address };
        let node = Node { address, bus, pid: server.pid(), link };
        self.0.push(server);
        Ok(node)
    }
}

fn proxy(shard: &Shard) -> Result<Server> {
    let paths = shard.tls.as_ref().map(Tls::paths);
    let settings = json!({
        "nodes": [shard.master.address],
        "listen": [shard.proxy],
        "login": {"user": "default", "password": PASSWORD},
        "tls": paths.as_ref().map(|[_, certificate, key]| json!({"certFile": certificate, "keyFile": key})),
        "nodeTls": paths.as_ref().map(|[ca, ..]| json!({"caFile": ca})),
    });
    let folder = tempfile::Builder::new().prefix("kv-peer-").tempdir()?;
    let (file, output) = (folder.path().join("proxy.json"), File::create(folder.path().join("log"))?);
    std::fs::write(&file, settings.to_string())?;
    let (program, errors) = (Programs::find()?.path("kv-proxy"), output.try_clone()?);
    let process = Process::on_cores(&[CLIENT_CORE], &program, |command| {
        command.arg("--config").arg(file).stdout(output).stderr(errors);
    })?;
    Server::once(&program, process, folder, shard.proxy, |proxy| {
        shard.log_in(proxy.address)?.query("GET key")
    })
}
