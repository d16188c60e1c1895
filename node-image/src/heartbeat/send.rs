//! Sends heartbeats to the other nodes in the shard, using one thread per peer.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kv_protocol::heartbeat::{Busy, Heartbeat};
use kv_types::id::NodeId;

use super::{Heartbeats, Known, State, Thread};
use crate::outside::{Address, Connection, OutsideError, connect};
use crate::peers::{Target, clock_ms};
use crate::warning;

/// Reply timeout. It is generous because a busy node cannot accept a new connection.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Retry delay after a node rejects a heartbeat, as older releases do.
const AFTER_REFUSAL: Duration = Duration::from_secs(5);

/// Grace period for a replaced master to finish its current command. Scripts are aborted immediately.
const GRACE: Duration = Duration::from_secs(2);

impl Heartbeats {
    /// Replaces the set of nodes to send heartbeats and probes to. Fails if a thread cannot be spawned.
    pub fn send_to(self: &Arc<Self>, targets: &BTreeMap<NodeId, Target>) -> io::Result<()> {
        let mut known = self.known();
        known.state.retain(|id| targets.contains_key(id));
        known.targets.clone_from(targets);
        self.retargeted.notify_all();
        for (kind, id) in targets.keys().flat_map(|id| [(Thread::Heartbeat, *id), (Thread::Probe, *id)]) {
            if !known.threads.contains(&(kind, id)) {
                let heartbeats = Arc::clone(self);
                let (name, run): (_, fn(&Self, NodeId)) = match kind {
                    Thread::Heartbeat => ("kv-heartbeat", Self::send_loop),
                    Thread::Probe => ("kv-probe", Self::probe_loop),
                };
                let builder = thread::Builder::new().name(name.into()).stack_size(256 * 1024);
                builder.spawn(move || run(&heartbeats, id))?;
                known.threads.insert((kind, id));
            }
        }
        Ok(())
    }

    /// Returns the node's connection details, or `None` if it is no longer a target and the thread must exit.
    pub(super) fn target(&self, kind: Thread, id: NodeId) -> Option<Target> {
        let mut known = self.known();
        let target = known.targets.get(&id).cloned();
        if target.is_none() {
            known.threads.remove(&(kind, id));
        }
        target
    }

    fn send_loop(&self, id: NodeId) {
        let mut open = None;
        let mut replaced_since = None;
        let mut fastest_ms = u64::MAX;
        while let Some(target) = self.target(Thread::Heartbeat, id) {
            let (state, sent_ms) = (self.activity.state(), clock_ms());
            let mut pause = target.interval;
            let mut is_successor_alive = false;
            match self.send(&mut open, &target, state.is_alive()) {
                Ok(mut heartbeat) if heartbeat.id == id => {
                    heartbeat.strain.iter_mut().for_each(|strain| {
                        strain.check_link(clock_ms().saturating_sub(sent_ms), &mut fastest_ms)
                    });
                    self.on_reply(&heartbeat, target.epoch, sent_ms);
                    is_successor_alive = heartbeat.alive
                        && heartbeat
                            .config
                            .is_some_and(|(epoch, master)| epoch > target.epoch && master == id);
                }
                Err(OutsideError::Refused(_)) => pause = AFTER_REFUSAL,
                Ok(_) | Err(_) => open = None,
            }
            match state {
                // Unless its successor is alive, this node may have the last copy of some writes.
                State::Overdue(busy) if is_successor_alive && self.known().state.is_replaced() => {
                    if replaced_since.get_or_insert_with(Instant::now).elapsed() >= GRACE {
                        end_process(&busy);
                    }
                }
                State::Blocked => {}
                _ => replaced_since = None,
            }
            // Connect to a new address immediately: the node may soon be too busy to accept a connection.
            let is_same = |known: &mut Known| known.targets.get(&id) == Some(&target);
            drop(self.retargeted.wait_timeout_while(self.known(), pause, is_same));
        }
    }

    /// Sends one heartbeat, reusing the open connection if the target's address has not changed. `is_alive`
    /// refers to the local node.
    fn send(
        &self,
        open: &mut Option<Open>,
        target: &Target,
        is_alive: bool,
    ) -> Result<Heartbeat, OutsideError> {
        let open = match open.take().filter(|open| open.address == target.address) {
            Some(present) => open.insert(present),
            None => {
                let connection = connect(&target.address, target.timeout)?;
                connection.set_timeout(TIMEOUT).map_err(OutsideError::Unsent)?;
                open.insert(Open { address: target.address.clone(), connection, previous: None })
            }
        };
        let (me, epoch) = (target.me.to_string(), target.epoch.to_string());
        let offset = self.activity.data_offset().to_string();
        let mut words = vec!["KV", "HEARTBEAT"];
        words.extend([me.as_str(), epoch.as_str()].into_iter().filter(|_| is_alive));
        if let Some(previous) = open.previous.take().filter(|_| is_alive) {
            if self.with(|state| state.grant_on_request(&previous, target.epoch, clock_ms())) {
                words.push("GRANT");
            } else if previous.offset.is_some() {
                words.extend(["OFFSET", &offset]);
            }
        }
        Ok(open.previous.insert(open.connection.call_json(&words)?).clone())
    }
}

/// A heartbeat connection.
struct Open {
    address: Address,
    connection: Connection,
    /// The last reply.
    previous: Option<Heartbeat>,
}

/// Exits the process, which is the only way to interrupt a command. The new master has all acknowledged
/// writes.
fn end_process(busy: &Busy) -> ! {
    warning!(
        "This master was replaced while still busy with {busy}: exiting in order to restart as a replica"
    );
    crate::log::flush();
    std::process::exit(1)
}
