//! The partial failures that are compared.

use super::Topology;
use crate::sandbox::Fault;

/// Where a fault is injected.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Master(Fault),
    /// The replica between the master and the other replica.
    MiddleOfChain(&'static [Fault]),
    /// No server, Sentinel or operator can open a connection.
    AllNewConnections,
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

    pub(super) fn topology(&self) -> Topology {
        if matches!(self.target, Target::MiddleOfChain(_)) { Topology::Chain } else { Topology::Star }
    }
}

/// The clients write 240 kB/s, so the master's two streams need 480 kB/s.
pub(super) const ROWS: [Row; 14] = [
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
    Row {
        name: "dns",
        text: "DNS outage, emulated: only clients can open connections",
        target: Target::AllNewConnections,
        extra: Extra::Nothing,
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
