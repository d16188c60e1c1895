//! Gives the hosts of a sandbox DNS names, as pods have, and makes DNS fail or return stale records.
//!
//! Two DNS servers run on the sandbox's loopback interface. One resolves every name to the address of the hosts, and
//! the other to a stale address. The packet filter decides which of them gets a query, if any.

use std::net::Ipv4Addr;
use std::path::Path;

use tokio::net::UdpSocket;

use super::{Host, Injected, Sandbox, run};
use crate::cluster::Result;

/// The name of each host, where `{port}` is its data port.
pub(crate) const HOST_NAME: &str = "host-{port}.kv.test";

const PORT: u16 = 53;
const STALE_PORT: u16 = 54;
const STALE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

impl Sandbox {
    /// Gives each server that starts from now on a DNS name. A lookup makes two attempts, each with this timeout,
    /// which may be up to 30 seconds.
    ///
    /// # Errors
    /// If the DNS servers cannot be started, or the resolver cannot be configured.
    pub async fn enable_dns(&self, timeout_seconds: u8) -> Result<()> {
        for (port, address) in [(PORT, Ipv4Addr::LOCALHOST), (STALE_PORT, STALE_ADDRESS)] {
            tokio::spawn(serve(UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).await?, address));
        }
        // Name service daemons would forward queries from outside the sandbox's network namespace.
        if Path::new("/var/run/nscd").exists() {
            run("mount -t tmpfs none /var/run/nscd", &[])?;
        }
        let resolver = format!("nameserver 127.0.0.1\nsearch .\noptions timeout:{timeout_seconds}\n");
        for (name, text) in [("nsswitch.conf", "hosts: files dns\n"), ("resolv.conf", &resolver)] {
            let file = self.directory.join(name);
            std::fs::write(&file, text)?;
            run("mount --bind", &[&file, &Path::new("/etc").join(name)])?;
        }
        Ok(())
    }

    pub(crate) fn has_dns(&self) -> bool {
        self.directory.join("resolv.conf").exists()
    }

    /// The name of the host with this data port, or its IP address without [`Sandbox::enable_dns`].
    pub(crate) fn host_name(&self, port: u16) -> String {
        if self.has_dns() { HOST_NAME.replace("{port}", &port.to_string()) } else { "127.0.0.1".to_owned() }
    }

    /// Drops all DNS queries, so that lookups time out.
    ///
    /// # Errors
    /// If iptables fails.
    pub fn drop_dns_queries(&self) -> Result<Injected<'_>> {
        let mut injected = Injected::default();
        injected.add_rule("filter", &format!("INPUT -p udp --dport {PORT} -j DROP"))?;
        Ok(injected)
    }

    /// Resolves the name of `host` to an address at which `other` answers, as if `other` had got the previous
    /// address of `host`.
    ///
    /// # Errors
    /// If iptables fails.
    pub fn make_dns_record_stale(&self, host: &Host, other: &Host) -> Result<Injected<'_>> {
        let (name, mut injected) = (self.host_name(host.port), Injected::default());
        let label = name.split('.').next().unwrap_or_default();
        let connections = format!("-p tcp -d {STALE_ADDRESS} --dport {}", host.port);
        injected
            .add_rule("nat", &format!("OUTPUT {connections} -j DNAT --to-destination {}", other.address()))?;
        let queries = format!("-p udp --dport {PORT} -m string --algo bm --string {label}");
        injected
            .add_rule("nat", &format!("OUTPUT {queries} -j DNAT --to-destination 127.0.0.1:{STALE_PORT}"))?;
        Ok(injected)
    }

    /// Whether a DNS fault that is in effect has affected a query.
    ///
    /// # Errors
    /// If iptables fails.
    pub fn has_disturbed_dns_query(&self) -> Result<bool> {
        let rules =
            run("iptables -w -v -S INPUT", &[])? + "\n" + &run("iptables -w -v -t nat -S OUTPUT", &[])?;
        Ok(rules.lines().any(|rule| rule.contains("-p udp") && !rule.contains("-c 0 0")))
    }
}

async fn serve(socket: UdpSocket, address: Ipv4Addr) {
    let mut buffer = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
        if let Some(response) = buffer.get(..length).and_then(|query| response(query, address)) {
            let _lost = socket.send_to(&response, client).await;
        }
    }
}

/// Answers a query for an `A` record with `address`, and any other with no records (RFC 1035, section 4.1).
fn response(query: &[u8], address: Ipv4Addr) -> Option<Vec<u8>> {
    const TYPE_AND_CLASS: [u8; 4] = [0, 1, 0, 1];
    let (id, question) = (query.get(..2)?, query.get(12..)?);
    let has_answer = question.ends_with(&TYPE_AND_CLASS);
    let header = [0x81, 0x80, 0, 1, 0, u8::from(has_answer), 0, 0, 0, 0];
    let (name_of_question, ttl_and_length) = ([0xc0, 12], [0, 0, 0, 0, 0, 4]);
    let answer = [&name_of_question[..], &TYPE_AND_CLASS, &ttl_and_length, &address.octets()].concat();
    Some([id, &header, question, if has_answer { &answer } else { &[] }].concat())
}
