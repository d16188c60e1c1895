//! The partial failures, and how each is injected and healed.

use std::marker::PhantomData;

use super::cpu::CpuLimit;
use super::{Host, Sandbox, network, run};
use crate::cluster::Result;

/// A partial failure of one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The replication streams that the host sends are dropped, even if they are reconnected.
    DroppedStreams,
    /// The replication streams that the host sends share this many kilobytes per second.
    SlowStreams(u32),
    /// All packets to the host's ports are dropped. The connections that it opens work.
    NoInbound,
    /// Attempts to connect to the host are dropped. Established connections work.
    NoNewConnections,
    /// The connections that the host opens are dropped, including established ones.
    NoOutbound,
    /// The connections that the host with this ID opens to the host are dropped.
    UnreachableFrom(u16),
    /// Packets of more than 1,200 bytes from and to the host are dropped, as with a wrong MTU.
    LargePacketsDropped,
    /// Packets of more than 1,200 bytes from the proxy to the host are dropped.
    LargePacketsFromProxyDropped,
    /// This percentage of the packets from and to the host is dropped.
    PacketLoss(u8),
    /// The host gets this percentage of a core.
    CpuLimit(u8),
    /// The host cannot open another file or socket.
    NoFileDescriptors,
    /// The host's block device fails, so syncing a file returns `EIO`. This fault cannot be healed.
    FailedDevice,
    /// The host's file system aborts, so writes return `EROFS`. This fault cannot be healed.
    ReadOnlyVolume,
}

/// A fault that is in effect until this is dropped.
#[must_use = "dropping this heals the fault"]
#[derive(Default)]
pub struct Injected<'a> {
    /// The commands that heal the fault, in reverse order.
    undo: Vec<String>,
    cpu_limit: Option<CpuLimit>,
    sandbox: PhantomData<&'a Sandbox>,
}

impl Sandbox {
    /// Injects a fault into a host.
    ///
    /// # Errors
    /// If a tool is missing or fails, or a volume fault is injected without [`Sandbox::enable_volumes`].
    pub fn inject(&self, host: &Host, fault: Fault) -> Result<Injected<'_>> {
        let mut injected = Injected::default();
        let inbound = network::inbound(host);
        match fault {
            Fault::DroppedStreams => injected.drop_packets([network::streams(host)])?,
            Fault::SlowStreams(kilobytes) => injected.slow_streams(host, kilobytes)?,
            Fault::NoInbound => injected.drop_packets([inbound])?,
            Fault::NoNewConnections => injected.drop_packets([format!("--syn {inbound}")])?,
            Fault::NoOutbound => injected.drop_packets([network::opened_by(host.port)])?,
            Fault::UnreachableFrom(id) => {
                injected.drop_packets([format!("{} {inbound}", network::opened_by(id))])?
            }
            Fault::LargePacketsDropped => {
                injected.drop_packets(network::all(host, "-m length --length 1201:"))?
            }
            Fault::LargePacketsFromProxyDropped => {
                injected.drop_packets([format!("{} -m length --length 1201:", network::from_proxy(host))])?
            }
            Fault::PacketLoss(percent) => {
                injected.drop_packets(network::all(host, &network::random(percent)))?
            }
            Fault::CpuLimit(percent) => injected.cpu_limit = Some(CpuLimit::new(host.pid, percent)?),
            Fault::NoFileDescriptors => injected.exhaust_descriptors(host)?,
            Fault::FailedDevice => {
                let volume = self.volume(host);
                let device = run("findmnt --noheadings --output SOURCE --mountpoint", &[&volume])?;
                run("truncate --size 0", &[&volume.with_added_extension("image")])?;
                run("losetup --set-capacity", &[device.as_ref()])?;
            }
            Fault::ReadOnlyVolume => drop(run("mount -o remount,abort", &[&self.volume(host)])?),
        }
        Ok(injected)
    }

    /// Drops this percentage of all packets in the sandbox.
    ///
    /// # Errors
    /// If iptables fails.
    pub fn lose_packets(&self, percent: u8) -> Result<Injected<'_>> {
        let mut injected = Injected::default();
        injected.drop_packets([network::random(percent)])?;
        Ok(injected)
    }

    /// Prevents all hosts from opening connections.
    /// Established connections and the test's own clients are not affected.
    ///
    /// # Errors
    /// If iptables fails.
    pub fn block_new_connections_between_hosts(&self) -> Result<Injected<'_>> {
        let mut injected = Injected::default();
        injected.drop_packets([network::NEW_FROM_HOSTS.to_owned()])?;
        Ok(injected)
    }
}

impl Injected<'_> {
    fn apply(&mut self, command: &str, undo: String) -> Result<()> {
        run(command, &[])?;
        self.undo.push(undo);
        Ok(())
    }

    pub(super) fn add_rule(&mut self, table: &str, rule: &str) -> Result<()> {
        self.apply(&format!("iptables -w -t {table} -A {rule}"), format!("iptables -w -t {table} -D {rule}"))
    }

    /// Packets are dropped on arrival, because the sender would notice if they were dropped on departure.
    fn drop_packets(&mut self, filters: impl IntoIterator<Item = String>) -> Result<()> {
        filters
            .into_iter()
            .try_for_each(|filter| self.add_rule("filter", &format!("INPUT -p tcp {filter} -j DROP")))
    }

    fn slow_streams(&mut self, host: &Host, kilobytes: u32) -> Result<()> {
        let class = format!("1:{:x}", host.port);
        let add =
            format!("tc class add dev lo parent 1: classid {class} htb rate {kilobytes}kbps quantum 1500");
        self.apply(&add, format!("tc class delete dev lo classid {class}"))?;
        let streams = network::streams(host);
        self.add_rule("mangle", &format!("POSTROUTING -p tcp {streams} -j CLASSIFY --set-class {class}"))
    }

    fn exhaust_descriptors(&mut self, host: &Host) -> Result<()> {
        /// Every server keeps more descriptors than this open for as long as it runs.
        const LIMIT: u8 = 6;
        // Root in a container can change only the limits of processes with its own user and group.
        let prlimit =
            format!("setpriv --regid {} --clear-groups prlimit --pid {} --nofile", host.port, host.pid);
        let previous = run(&format!("{prlimit} --noheadings --output SOFT"), &[])?;
        self.apply(&format!("{prlimit}={LIMIT}:"), format!("{prlimit}={previous}:"))
    }
}

impl Drop for Injected<'_> {
    fn drop(&mut self) {
        for command in self.undo.iter().rev() {
            // The host's process may have exited.
            if let Err(error) = run(command, &[]) {
                eprintln!("kv-e2e: cannot heal a fault: {error}");
            }
        }
    }
}
