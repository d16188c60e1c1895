//! Polls the other nodes in the shard. Each peer has its own thread, so a hung peer does not delay the
//! others.
//!
//! A thread passes each reply to the data thread along with the time of the request, which is when the
//! master's lease starts ([`kv_protocol::lease`]). It does not poll again until the data thread has consumed the
//! reply. A node with a stuck data thread therefore stops polling, and its lease expires. A node that is
//! merely busy keeps its lease through heartbeats.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use kv_consensus::PollBackoff;
use kv_protocol::control::NodeReport;
use kv_protocol::opinion::Trouble;
use kv_protocol::pulse::ReportExtension;
use kv_types::id::{ClusterUid, Epoch, NodeId};

#[expect(deprecated)]
pub use crate::compat::deprecated::PeerPlace as Place;
use crate::outside::{Address, Connection, OutsideError, connect};

/// Interval for checking whether the data thread has consumed a reply.
const UNTAKEN: Duration = Duration::from_millis(20);

/// A monotonic clock in milliseconds that keeps running while the host is suspended.
#[must_use]
pub fn clock_ms() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let (seconds, nanos) = (u64::try_from(time.tv_sec), u64::try_from(time.tv_nsec));
    seconds.unwrap_or(0).saturating_mul(1000).saturating_add(nanos.unwrap_or(0) / 1_000_000)
}

/// A peer to poll, and the request parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The peer's address.
    pub address: Address,
    /// This node's cluster UID.
    pub uid: ClusterUid,
    /// This node's shard.
    pub shard: u16,
    /// This node's id.
    pub me: NodeId,
    /// The epoch of this node's configuration, or 0 once it has stepped down.
    pub epoch: Epoch,
    /// Polling interval.
    pub interval: Duration,
    /// Reply timeout.
    pub timeout: Duration,
}

/// The result of polling a peer.
#[derive(Debug)]
pub struct Answer {
    /// The peer's id.
    pub id: NodeId,
    /// When the request was sent, according to [`clock_ms`].
    pub asked_ms: u64,
    /// The epoch sent in the request. A peer at a different epoch does not grant the lease.
    pub epoch: Epoch,
    /// The peer's report, or the reason why there is none.
    pub report: Result<Box<NodeReport>, Trouble>,
    /// The newer fields of the peer's report.
    pub(crate) extension: Box<ReportExtension>,
    /// Dropped with the result, which signals that the data thread has consumed it.
    _untaken: Arc<()>,
}

/// The polling threads. When this is dropped, each exits after its current request.
#[derive(Debug, Default)]
pub struct Peers {
    threads: BTreeMap<NodeId, (Target, Sender<Target>)>,
}

impl Peers {
    /// Replaces the set of polled peers. New and changed targets are polled immediately. The threads call
    /// `notify` with each result.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn ask(
        &mut self,
        targets: BTreeMap<NodeId, Target>,
        notify: impl Fn(Answer) + Clone + Send + 'static,
    ) -> io::Result<()> {
        self.threads.retain(|id, _| targets.contains_key(id));
        for (id, target) in targets {
            if self.threads.get(&id).is_some_and(|(present, _)| *present == target) {
                continue;
            }
            let is_sent =
                self.threads.get(&id).is_some_and(|(_, thread)| thread.send(target.clone()).is_ok());
            if is_sent {
                self.threads.entry(id).and_modify(|(present, _)| *present = target);
                continue;
            }
            let (sender, receiver) = mpsc::channel();
            let (first, notify) = (target.clone(), notify.clone());
            thread::Builder::new().name("kv-peer".into()).stack_size(256 * 1024).spawn(move || {
                poll_loop(id, first, &receiver, &notify);
            })?;
            self.threads.insert(id, (target, sender));
        }
        Ok(())
    }
}

fn poll_loop(id: NodeId, mut target: Target, news: &mpsc::Receiver<Target>, notify: &dyn Fn(Answer)) {
    let mut connection = None;
    let untaken = Arc::new(());
    let mut backoff = PollBackoff::default();
    loop {
        let mut pause = UNTAKEN;
        if Arc::strong_count(&untaken) == 1 {
            let (asked_ms, outcome) = poll(&mut connection, &target);
            let (report, extension) = match outcome {
                Ok((report, extension)) => (Ok(report), extension),
                Err(trouble) => (Err(trouble), Box::default()),
            };
            // A stale address or name may lead to another node of the shard, and the peer may return at any time.
            connection.take_if(|_| report.as_ref().is_ok_and(|report| report.id != id));
            pause = backoff.delay(report.as_deref().ok(), target.epoch, target.interval);
            notify(Answer {
                id,
                asked_ms,
                epoch: target.epoch,
                report,
                extension,
                _untaken: Arc::clone(&untaken),
            });
        }
        match news.recv_timeout(pause) {
            Ok(new) => {
                if new.address != target.address {
                    connection = None;
                }
                target = new;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Polls the peer, retrying on a new connection if the existing one fails, because only a new connection
/// reveals why a node is not responding. Also returns the time of the last attempt.
fn poll(connection: &mut Option<Connection>, target: &Target) -> (u64, Result<Pong, Trouble>) {
    let asked_ms = clock_ms();
    if let Some(present) = connection {
        match ping(present, target) {
            Ok(report) => return (asked_ms, Ok(report)),
            Err(error) if is_answer(&error) => return (asked_ms, Err(Trouble::Refuses)),
            Err(_) => *connection = None,
        }
    }
    let asked_ms = clock_ms();
    let answer = connect(&target.address, target.timeout).and_then(|mut fresh| {
        let report = ping(&mut fresh, target)?;
        *connection = Some(fresh);
        Ok(report)
    });
    (asked_ms, answer.map_err(|error| trouble(&error)))
}

type Pong = (Box<NodeReport>, Box<ReportExtension>);

fn ping(connection: &mut Connection, target: &Target) -> Result<Pong, OutsideError> {
    let (shard, me, epoch) = (target.shard.to_string(), target.me.to_string(), target.epoch.to_string());
    let json = connection.call(&["KV", "PING", &target.uid.0, &shard, &me, &epoch])?;
    Ok((serde_json::from_slice(&json)?, Box::new(ReportExtension::read(&json))))
}

/// Whether the node replied, but with an error or something unexpected.
fn is_answer(error: &OutsideError) -> bool {
    matches!(error, OutsideError::Refused(_) | OutsideError::Unexpected(_))
}

/// Infers the peer's state from an error on a new connection.
fn trouble(error: &OutsideError) -> Trouble {
    match error {
        OutsideError::Unreachable(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            Trouble::Ended
        }
        OutsideError::Unreachable(_) => Trouble::Unreachable,
        _ if is_answer(error) => Trouble::Refuses,
        _ if error.is_late() => Trouble::Stuck,
        _ => Trouble::Unreachable,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    use super::*;
    use crate::outside::Login;

    /// Replies to one request with the given text, and returns the request's arguments.
    fn answer(connection: &mut BufReader<TcpStream>, text: &str) -> Vec<String> {
        let mut line = String::new();
        connection.read_line(&mut line).unwrap();
        let words: usize = line.trim_end().trim_start_matches('*').parse().unwrap();
        let mut request = Vec::new();
        for _ in 0..words {
            let mut word = String::new();
            connection.read_line(&mut word).unwrap();
            word.clear();
            connection.read_line(&mut word).unwrap();
            request.push(word.trim_end().to_owned());
        }
        connection.get_mut().write_all(format!("${}\r\n{text}\r\n", text.len()).as_bytes()).unwrap();
        request
    }

    /// Starts polling the node `id` at the listener.
    fn poll_at(listener: &TcpListener, id: NodeId) -> (Peers, mpsc::Receiver<Answer>) {
        let target = Target {
            address: Address {
                hosts: vec![("127.0.0.1".into(), listener.local_addr().unwrap().port())],
                login: Some(Login { user: None, password: "p".into() }),
                tls: None,
            },
            uid: ClusterUid("u".into()),
            shard: 0,
            me: NodeId::from_bytes([0; 20]),
            epoch: Epoch(2),
            interval: Duration::from_secs(3600),
            timeout: Duration::from_secs(30),
        };
        let (sender, answers) = mpsc::channel();
        let mut peers = Peers::default();
        peers.ask(BTreeMap::from([(id, target)]), move |answer| _ = sender.send(answer)).unwrap();
        (peers, answers)
    }

    fn accept(listener: &TcpListener) -> BufReader<TcpStream> {
        let mut connection = BufReader::new(listener.accept().unwrap().0);
        assert_eq!(answer(&mut connection, "OK")[0], "AUTH");
        connection
    }

    fn blank_report(id: NodeId) -> String {
        let blank = serde_json::json!({
            "id": id, "name": "a-0-1", "runId": "r", "version": "1", "uid": "u", "shard": 0, "promised": 2,
            "config": null, "state": "Blank", "link": null, "replid": "", "offset": 0, "data": "Empty", "writeEpoch": 0,
            "keys": 0, "replicas": [], "paused": false, "leaving": false, "mapDigest": "", "configDigest": "",
            "fullSyncs": 0, "partialSyncs": 0, "uptimeMs": 1,
        });
        blank.to_string()
    }

    #[test]
    fn who_lacks_the_config_is_asked_again_long_before_the_interval_is_over() {
        let (listener, id) =
            (TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(), NodeId::from_bytes([1; 20]));
        let (_peers, answers) = poll_at(&listener, id);
        let mut connection = accept(&listener);
        for _ in 0..2 {
            assert_eq!(answer(&mut connection, &blank_report(id))[..2], ["KV", "PING"]);
            assert!(answers.recv().unwrap().report.is_ok());
        }
    }

    #[test]
    fn a_connection_to_another_node_is_not_kept() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let (_peers, answers) = poll_at(&listener, NodeId::from_bytes([1; 20]));
        let mut connection = accept(&listener);
        answer(&mut connection, &blank_report(NodeId::from_bytes([2; 20])));
        drop(answers.recv().unwrap());
        assert_eq!(connection.fill_buf().unwrap(), b"");
    }
}
