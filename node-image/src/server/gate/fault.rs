//! Fault injection for game days (`KVFAULT`), if `spec.failover.gameDays` allows it. Every fault clears
//! automatically, because the client that requested it may no longer be around.

use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use rustix::process::{Resource, Rlimit, Signal, getpid, getrlimit, kill_process, setrlimit};

use super::Gate;
use crate::replication::ParentLink;
use crate::server::Server;
use crate::server::clients::socket::Stream;
use crate::{notice, warning};

/// Maximum duration of a fault.
pub const LONGEST: Duration = Duration::from_secs(60);

/// How long [`Impairment::Slow`] delays the data thread at a time.
const DELAY: Duration = Duration::from_millis(200);

/// A partial failure: the node still runs, and reaches the other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Impairment {
    /// New connections stay in the kernel's queue, as when a process has no file descriptors left.
    NoAccept,
    /// The data thread sleeps between ticks, as on an overloaded host.
    Slow,
    /// All writes to files fail.
    Disk,
    /// The node does not read the replication stream, and cannot reconnect it.
    Stall,
}

impl fmt::Display for Impairment {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::NoAccept => "ignoring new connections",
            Self::Slow => "delaying the data thread",
            Self::Disk => "failing all writes to files",
            Self::Stall => "stalling the replication stream",
        })
    }
}

/// An impairment in effect.
#[derive(Debug)]
pub(super) struct Impaired {
    how: Impairment,
    until: Instant,
    /// The file size limit from before the fault.
    file_size: Rlimit,
}

impl Gate {
    #[inline]
    pub(in crate::server) fn is_impaired(&self, how: Impairment) -> bool {
        self.impaired.as_ref().is_some_and(|impaired| impaired.how == how)
    }
}

/// Terminates the process like `kill -9`.
pub(crate) fn crash() -> ! {
    warning!("Game day fault injection: killing this process");
    crate::log::flush();
    let _ = kill_process(getpid(), Signal::KILL);
    // In a container, PID 1 ignores signals that it sends to itself.
    std::process::abort();
}

/// Stops the data thread for some time, as if it were stuck.
pub(crate) fn freeze(time: Duration) {
    warning!("Game day fault injection: freezing the data thread for {} ms", time.as_millis());
    thread::sleep(time.min(LONGEST));
    notice!("The data thread has resumed");
}

impl Server {
    /// Partitions this node from the operator and the other nodes, in both directions. Clients can still
    /// reach it.
    pub(crate) fn isolate(&mut self, time: Duration) {
        warning!("Game day fault injection: isolating this node from its shard for {} ms", time.as_millis());
        self.gate.cut_off_until = Some(Instant::now() + time.min(LONGEST));
        self.share_membership();
        self.poll_peers();
        self.drop_link();
        self.feeder().drop_replicas();
    }

    /// Begins a partial failure, which replaces any earlier one.
    pub(crate) fn impair(&mut self, how: Impairment, time: Duration) -> io::Result<()> {
        self.end_impairment();
        let (time, file_size) = (time.min(LONGEST), getrlimit(Resource::Fsize));
        if how == Impairment::Stall {
            self.ignore_upstream()?;
        }
        warning!("Game day fault injection: {how} for {} ms", time.as_millis());
        if how == Impairment::Disk {
            crate::log::flush(); // the log may be a file too
            setrlimit(Resource::Fsize, Rlimit { current: Some(0), ..file_size })?;
        }
        self.gate.impaired = Some(Impaired { how, until: Instant::now() + time, file_size });
        Ok(())
    }

    /// Stops polling the connection to the upstream, which stays open.
    fn ignore_upstream(&mut self) -> io::Result<()> {
        let upstream = self.replication.link().and_then(ParentLink::client);
        match upstream.and_then(|key| self.clients.get_mut(key)).map(|client| &mut client.stream) {
            Some(Stream::Own(socket)) => self.poll.registry().deregister(&mut socket.tcp),
            _ => Err(io::Error::other("this node is not receiving a replication stream")),
        }
    }

    fn end_impairment(&mut self) {
        let Some(Impaired { how, file_size, .. }) = self.gate.impaired.take() else { return };
        match how {
            Impairment::NoAccept | Impairment::Slow => {}
            Impairment::Disk => {
                if let Err(error) = setrlimit(Resource::Fsize, file_size) {
                    warning!("Cannot restore the file size limit: {error}. Restart this node.");
                }
            }
            Impairment::Stall => self.drop_link(),
        }
        notice!("Game day fault injection: no longer {how}");
    }

    /// Ends the faults that have expired. Messages sent during an isolation arrive late, as they would after a
    /// network partition heals.
    pub(in crate::server) fn tick_fault(&mut self) {
        if self.gate.impaired.as_ref().is_some_and(|impaired| self.clock.instant >= impaired.until) {
            self.end_impairment();
        }
        if self.gate.is_impaired(Impairment::Slow) {
            thread::sleep(DELAY);
        }
        if self.gate.cut_off_until.is_some_and(|until| self.clock.instant >= until) {
            notice!("This node is no longer isolated");
            self.gate.cut_off_until = None;
            self.share_membership();
            self.poll_peers();
            self.attach_now();
            self.retry_held();
        }
    }
}
