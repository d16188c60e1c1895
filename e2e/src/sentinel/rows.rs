//! The partial failures that are compared.

use nix::sys::signal::Signal;

use super::Topology;
use crate::sandbox::Fault;

/// Where a fault is injected.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Master(Fault),
    /// The replica between the master and the other replica.
    MiddleOfChain(&'static [Fault]),
    /// All DNS lookups time out.
    DnsOutage,
    /// The master's name resolves to a replica.
    StaleDns,
}

/// What else a row needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extra {
    Nothing,
    /// Each server has its own file system.
    Volumes,
    /// Other clients send CPU-intensive reads. The row does not run in parallel with others.
    Load,
    /// The master gets SIGTERM a few seconds into the fault, and measurements start then.
    Stop,
    /// The master gets SIGKILL a few seconds into the fault, and measurements start then.
    Crash,
}

pub(super) struct Row {
    /// The name in `--rows`.
    pub(super) name: &'static str,
    pub(super) text: &'static str,
    pub(super) target: Target,
    pub(super) extra: Extra,
}

impl Row {
    const fn master(name: &'static str, text: &'static str, fault: Fault) -> Self {
        Self { name, text, target: Target::Master(fault), extra: Extra::Nothing }
    }

    const fn with(self, extra: Extra) -> Self {
        Self { extra, ..self }
    }

    /// Whether the servers have DNS names.
    pub(super) fn needs_dns(&self) -> bool {
        matches!(self.target, Target::DnsOutage | Target::StaleDns)
    }

    /// The signal that the master gets during the fault.
    pub(super) fn signal(&self) -> Option<Signal> {
        match self.extra {
            Extra::Stop => Some(Signal::SIGTERM),
            Extra::Crash => Some(Signal::SIGKILL),
            Extra::Nothing | Extra::Volumes | Extra::Load => None,
        }
    }

    pub(super) fn topology(&self) -> Topology {
        if matches!(self.target, Target::MiddleOfChain(_)) { Topology::Chain } else { Topology::Star }
    }
}

/// The clients write 240 kB/s, so the master's two streams need 480 kB/s.
pub(super) const ROWS: [Row; 16] = [
    Row::master("stream-dropped", "Replication streams dropped", Fault::DroppedStreams),
    Row::master(
        "stream-slow",
        "Replication streams limited to a fifth of the writes",
        Fault::SlowStreams(100),
    ),
    Row::master("no-inbound", "Master receives no packets on its ports", Fault::NoInbound),
    Row::master("no-new-connections", "Master accepts no new connections", Fault::NoNewConnections),
    Row::master("no-outbound", "Master has no outbound connections", Fault::NoOutbound),
    Row::master("large-packets", "Large packets dropped at the master", Fault::LargePacketsDropped),
    Row::master("cpu", "Master gets 2% of a core under load", Fault::CpuLimit(2)).with(Extra::Load),
    Row::master("eio", "Master's disk returns `EIO`", Fault::FailedDevice).with(Extra::Volumes),
    Row::master("read-only", "Master's volume becomes read-only", Fault::ReadOnlyVolume).with(Extra::Volumes),
    Row::master("descriptors", "Master is out of file descriptors", Fault::NoFileDescriptors),
    Row { name: "dns", text: "DNS lookups time out", target: Target::DnsOutage, extra: Extra::Nothing },
    Row {
        name: "dns-crash",
        text: "Master crashes while DNS lookups time out",
        target: Target::DnsOutage,
        extra: Extra::Crash,
    },
    Row {
        name: "dns-stale",
        text: "Master crashes while its name resolves to a replica",
        target: Target::StaleDns,
        extra: Extra::Crash,
    },
    Row {
        name: "chain",
        text: "Middle node of a chain is unresponsive",
        target: Target::MiddleOfChain(&[Fault::NoInbound, Fault::NoOutbound]),
        extra: Extra::Nothing,
    },
    Row::master("packet-loss", "25% packet loss at the master", Fault::PacketLoss(25)),
    Row::master("planned-stop", "Master is stopped while its replicas lag", Fault::SlowStreams(300))
        .with(Extra::Stop),
];
