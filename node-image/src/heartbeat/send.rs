//! Sends heartbeats to the other nodes in the shard, using one thread per peer.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kv_protocol::heartbeat::{Addition, Busy, Heartbeat};
use kv_types::id::{Epoch, NodeId};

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
        self.changed.notify_all();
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
                    pause = heartbeat.next_after(pause);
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
            drop(self.changed.wait_timeout_while(self.known(), pause, is_same));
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
        let addition =
            open.previous.take().and_then(|previous| self.respond_to(&previous, target.epoch, is_alive));
        let mut words = vec!["KV".to_owned(), "HEARTBEAT".to_owned()];
        // A blocked master announces its release too. The receiver has revoked the lease, so it grants none.
        if is_alive || matches!(addition, Some(Addition::Release(_))) {
            words.extend([target.me.to_string(), target.epoch.to_string()]);
            words.extend(addition.into_iter().flat_map(Addition::to_args));
        }
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        Ok(open.previous.insert(open.connection.call_json(&words)?).clone())
    }

    /// Acts on the last reply on a connection, and returns what the next heartbeat says about it.
    fn respond_to(&self, previous: &Heartbeat, epoch: Epoch, is_alive: bool) -> Option<Addition> {
        if let Some(offset) = self.release_on_request(previous, epoch) {
            Some(Addition::Release(offset))
        } else if is_alive && self.with(|state| state.grant_on_request(previous, epoch, clock_ms())) {
            Some(Addition::Grant)
        } else {
            previous.offset.map(|_| Addition::Offset(self.activity.data_offset()))
        }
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
