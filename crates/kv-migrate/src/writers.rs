//! Stops and detects writes by the source's clients.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use kv_archive::{Address, WriteCounters, module_of_command};
use kv_data::command::{Flags, row};
use kv_source::{Connection, Info};

use crate::error::{Error, Result};
use crate::session::Session;

/// How long writers stay paused if this process dies before the cutover is confirmed.
const LEASE: Duration = Duration::from_secs(10);

/// The length of a pause that lasts until it is lifted.
pub(crate) const INDEFINITELY: Duration = Duration::from_secs(365 * 24 * 3600);

pub(crate) fn pause(connection: &mut Connection, duration: Duration) -> kv_source::Result<()> {
    connection.call(&[b"CLIENT", b"PAUSE", duration.as_millis().to_string().as_bytes(), b"WRITE"]).map(drop)
}

pub(crate) fn unpause(connection: &mut Connection) -> kv_source::Result<()> {
    connection.call(&[b"CLIENT", b"UNPAUSE"]).map(drop)
}

pub(crate) fn pause_all(session: &Session, duration: Duration) -> Result<()> {
    session.servers.iter().try_for_each(|server| {
        match session.query(server, |connection| pause(connection, duration)) {
            Err(Error::Request(kv_source::Error::Refused { server, .. })) => Err(Error::CannotPause(server)),
            outcome => outcome,
        }
    })
}

/// Keeps the writers of all servers paused until it is dropped.
pub(crate) struct Pause {
    session: Arc<Session>,
    renewal: Option<(Sender<()>, JoinHandle<()>)>,
    /// Connections to the paused processes, whose addresses may lead elsewhere after a failover.
    paused: Vec<Connection>,
    /// Whether to leave the writers paused when this is dropped.
    pub is_final: bool,
}

impl Pause {
    pub fn begin(session: &Arc<Session>) -> Result<Self> {
        let paused = session.servers.iter().map(|server| session.connect(server)).collect::<Result<_>>()?;
        let ((stop, stopped), shared) = (channel(), Arc::clone(session));
        let renewal = std::thread::spawn(move || {
            while stopped.recv_timeout(LEASE / 10) == Err(RecvTimeoutError::Timeout) {
                // If the pause expires, the write counters reveal any writes.
                let _ = pause_all(&shared, LEASE);
            }
        });
        let is_final = !session.placement.has_all_slots();
        let guard = Self { session: Arc::clone(session), renewal: Some((stop, renewal)), paused, is_final };
        pause_all(session, LEASE).map(|()| guard)
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        if let Some((stop, renewal)) = self.renewal.take() {
            drop(stop);
            let _ = renewal.join();
        }
        if !self.is_final {
            self.session.servers.iter().for_each(|server| _ = self.session.query(server, unpause));
            self.paused.iter_mut().for_each(|connection| _ = unpause(connection));
        }
    }
}

/// Extracts the write counters from [`Connection::statistics`].
pub(crate) fn counters(address: Address, info: &Info) -> WriteCounters {
    /// Write commands that clients also use just to read or to poll.
    const OFTEN_READS: [&str; 6] =
        ["sort", "georadius", "georadiusbymember", "getex", "bitfield", "xautoclaim"];
    let flags = |name: &str| {
        row::find(name.as_bytes()).map(|row| {
            row.subcommands.iter().fold(row.spec.flags, |all, subcommand| all | subcommand.spec.flags)
        })
    };
    let may_write = |name: &str| {
        flags(name).map_or(module_of_command(name).is_some(), |flags| flags.contains(Flags::WRITE))
    };
    let writes = |name: &str| {
        may_write(name)
            && !OFTEN_READS.contains(&name)
            && flags(name).is_some_and(|flags| !flags.contains(Flags::BLOCKING))
    };
    let sequence = || info.number("sequence");
    WriteCounters {
        address,
        run_id: info.run_id().to_owned(),
        writes: info.calls_of(writes),
        possible_writes: info.calls_of(|name| may_write(name) && !writes(name)).unwrap_or(0),
        changes: info.number("rdb_changes_since_last_save").or_else(sequence).unwrap_or(0),
        is_final: true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_timeouts_and_saves_are_not_writes() {
        let after = |command: &str, changes: u64| {
            let info = format!(
                "rdb_changes_since_last_save:{changes}\ncmdstat_set:calls=9\ncmdstat_{command}:calls=1"
            );
            counters(Address::default(), &Info::new(info.as_bytes()))
        };
        for (command, changes, is_write) in [
            ("get", 5, false),
            ("brpop", 5, false),
            ("brpop", 0, false),
            ("sort", 5, false),
            ("brpop", 6, true),
            ("incr", 0, true),
            ("xgroup|create", 6, true),
            ("ts.add", 6, true),
        ] {
            assert_eq!(
                after(command, changes).has_writes_since(&after("ping", 5)),
                is_write,
                "{command} {changes}"
            );
        }
    }
}
