//! Monitors the external Redis or Valkey server that this node replicates from (`spec.source`). Tracks the
//! source's replication offset, and pauses its writes at cutover. Runs on a dedicated thread, with a
//! connection separate from the replication link.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use kv_types::slot::SlotSet;
use kv_types::source::Writers;

#[expect(deprecated)]
pub use crate::compat::deprecated::SourcePlace as Place;
use crate::outside::{Address, Connection, OutsideError, connect};

/// Interval for polling the source's offset.
const INTERVAL: Duration = Duration::from_millis(500);

/// Reply timeout.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How long writes are paused while the rest of the replication stream arrives.
pub const HELD: Duration = Duration::from_secs(10);

/// How long writes stay paused after this node starts accepting them. This keeps clients that have not
/// switched over yet from making writes to the source that would be lost.
const KEPT: Duration = Duration::from_secs(60);

/// With `writers: Stopped`, how long the source must go without writes.
const QUIET: Duration = Duration::from_secs(1);

/// The monitored server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Watched {
    /// The server's address.
    pub address: Address,
    /// The slots that the server must own if it is a Redis Cluster node. Data in other slots would not be
    /// migrated.
    pub slots: SlotSet,
}

/// The source's replication position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The replication ID.
    pub replid: String,
    /// The replication offset, in bytes.
    pub offset: u64,
}

/// The result of polling the source.
#[derive(Debug)]
pub struct News {
    /// Whether this is the result of [`Watch::cut_over`]: writes have stopped, and the stream will not
    /// advance beyond `seen`.
    pub final_look: bool,
    /// The source's position, or an error message.
    pub seen: Result<Seen, String>,
}

enum Request {
    Move(Box<Watched>),
    CutOver(Writers),
    GoOn,
    End,
}

/// Handle to the monitoring thread. When it is dropped, the thread unpauses the source and exits.
#[derive(Debug)]
pub struct Watch {
    sender: Sender<Request>,
}

impl Watch {
    /// Starts monitoring. The thread calls `notify` with each result.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(watched: Watched, notify: impl Fn(News) + Send + 'static) -> io::Result<Self> {
        let (sender, requests) = mpsc::channel();
        let thread = Thread { watched, connection: None, held: false };
        thread::Builder::new().name("kv-source".into()).stack_size(256 * 1024).spawn(move || {
            thread.run(&requests, &notify);
        })?;
        Ok(Self { sender })
    }

    /// Updates the source's address or credentials.
    pub fn go(&self, watched: Watched) {
        let _ = self.sender.send(Request::Move(Box::new(watched)));
    }

    /// Determines the source's final offset. `writers` says how its writes are stopped.
    pub fn cut_over(&self, writers: Writers) {
        let _ = self.sender.send(Request::CutOver(writers));
    }

    /// Aborts the cutover and unpauses the source.
    pub fn go_on(&self) {
        let _ = self.sender.send(Request::GoOn);
    }

    /// Signals that the cutover has completed.
    pub fn end(self) {
        let _ = self.sender.send(Request::End);
    }
}

struct Thread {
    watched: Watched,
    connection: Option<Connection>,
    /// Whether writes on the source are paused.
    held: bool,
}

impl Thread {
    fn run(mut self, requests: &Receiver<Request>, notify: &dyn Fn(News)) {
        loop {
            notify(News { final_look: false, seen: self.observe() });
            match requests.recv_timeout(INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                Ok(Request::Move(watched)) => {
                    self.let_go();
                    (self.watched, self.connection) = (*watched, None);
                }
                Ok(Request::CutOver(writers)) => {
                    notify(News { final_look: true, seen: self.cut_over(writers) })
                }
                Ok(Request::GoOn) => self.let_go(),
                Ok(Request::End) => {
                    if self.held {
                        let _ = self.hold(KEPT);
                    }
                    return;
                }
                Err(RecvTimeoutError::Disconnected) => return self.let_go(),
            }
        }
    }

    fn cut_over(&mut self, writers: Writers) -> Result<Seen, String> {
        match writers {
            Writers::Pause => {
                // Check first, to avoid pausing clients for a cutover that would fail anyway.
                self.observe()?;
                self.hold(HELD).map_err(|error| {
                    format!(
                        "writes to the source cannot be paused (CLIENT PAUSE ... WRITE, Redis 6.2 and \
                         later): {error}; allow the user to run CLIENT, or stop the writers and restore \
                         spec.source with writers: Stopped"
                    )
                })?;
                self.held = true;
                self.observe()
            }
            Writers::Stopped => {
                let (changes, before) = (self.changes(), self.observe()?);
                thread::sleep(QUIET);
                let seen = self.observe()?;
                match seen.offset.abs_diff(before.offset) {
                    0 => Ok(seen),
                    // Pings, expirations and published messages, such as those of Sentinels, also advance the offset.
                    _ if changes.is_some() && self.changes() == changes => Ok(seen),
                    bytes => Err(format!(
                        "the source is still receiving writes ({bytes} bytes in one second): stop its \
                         writers"
                    )),
                }
            }
        }
    }

    /// The number of changes that clients have made to the data, and the time of the save that last reset that number.
    /// `None` if the source does not report them.
    fn changes(&mut self) -> Option<(u64, u64)> {
        let info = String::from_utf8(self.query(&["INFO", "persistence"]).ok()?).ok()?;
        let number = |name| kv_wire::info_field(&info, name)?.parse().ok();
        number("rdb_changes_since_last_save").zip(number("rdb_last_save_time"))
    }

    fn let_go(&mut self) {
        if std::mem::take(&mut self.held) {
            let _ = self.query(&["CLIENT", "UNPAUSE"]);
        }
    }

    fn hold(&mut self, time: Duration) -> Result<(), OutsideError> {
        self.query(&["CLIENT", "PAUSE", &time.as_millis().to_string(), "WRITE"]).map(drop)
    }

    fn observe(&mut self) -> Result<Seen, String> {
        let answer = self.query(&["INFO", "replication"]).map_err(|error| match error {
            OutsideError::Refused(answer) => {
                format!("the source did not report its replication offset (INFO): {answer}")
            }
            _ => error.to_string(),
        })?;
        let seen = seen(&String::from_utf8_lossy(&answer))?;
        self.check_slots()?;
        Ok(seen)
    }

    /// Fails if the source is a cluster node whose slots differ from this shard's.
    fn check_slots(&mut self) -> Result<(), String> {
        let info = self.query(&["INFO", "cluster"]).map_err(|error| error.to_string())?;
        if !String::from_utf8_lossy(&info).contains("cluster_enabled:1") {
            return Ok(());
        }
        let nodes = self.query(&["CLUSTER", "NODES"]);
        let nodes = nodes.map_err(|error| {
            format!("the source did not report which slots it serves (CLUSTER NODES): {error}")
        })?;
        let serves = slots(&String::from_utf8_lossy(&nodes))?;
        if serves == self.watched.slots {
            return Ok(());
        }
        Err(format!(
            "the source is a cluster node and serves the slots {serves}, not {}: recreate this KvCluster \
             with all masters of that cluster, and their slots, in spec.source.masters",
            self.watched.slots
        ))
    }

    fn query(&mut self, words: &[&str]) -> Result<Vec<u8>, OutsideError> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(connect(&self.watched.address, TIMEOUT)?),
        };
        let answer = connection.call(words);
        if !matches!(answer, Ok(_) | Err(OutsideError::Refused(_))) {
            self.connection = None;
        }
        answer
    }
}

/// Parses the position from `INFO replication`.
fn seen(info: &str) -> Result<Seen, String> {
    let field = |name| kv_wire::info_field(info, name);
    if field("role") == Some("slave") {
        let master =
            format!("{}:{}", field("master_host").unwrap_or("?"), field("master_port").unwrap_or("?"));
        return Err(format!(
            "the source is a replica of {master} and receives its writes from there: point spec.source at \
             its master"
        ));
    }
    let offset = field("master_repl_offset").and_then(|offset| offset.parse().ok());
    match (field("master_replid"), offset) {
        (Some(replid), Some(offset)) => Ok(Seen { replid: replid.to_owned(), offset }),
        _ => {
            Err("the source's INFO replication reply is missing master_replid or master_repl_offset"
                .to_owned())
        }
    }
}

/// Parses the replying node's own slots from `CLUSTER NODES`.
fn slots(nodes: &str) -> Result<SlotSet, String> {
    let own = nodes.lines().find(|line| line.split(' ').nth(2).is_some_and(|flags| flags.contains("myself")));
    let words: Vec<_> = own.unwrap_or_default().split_ascii_whitespace().skip(8).collect();
    if let Some(moving) = words.iter().find(|word| word.starts_with('[')) {
        return Err(format!("the source is migrating slots ({moving}): wait for the migration to finish"));
    }
    let ranges: Vec<_> = words.into_iter().map(str::to_owned).collect();
    SlotSet::try_from(ranges)
        .map_err(|error| format!("the source's CLUSTER NODES reply cannot be parsed: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_of_a_cluster_says_what_it_serves() {
        let nodes = |slots: &str| {
            format!(
                "aa 10.0.0.2:6379@16379 master - 0 1 2 connected 100-16383\n\
                 bb 10.0.0.1:6379@16379,old myself,master - 0 0 1 connected{slots}\n"
            )
        };
        assert_eq!(slots(&nodes(" 0-98 99")).unwrap(), (0..100).collect());
        assert_eq!(slots(&nodes("")).unwrap(), SlotSet::default());
        assert!(slots(&nodes(" 0-99 [7->-aa]")).unwrap_err().contains("[7->-aa]"));
        assert!(slots(&nodes(" x")).is_err());
    }

    #[test]
    fn a_master_says_how_far_it_is_and_a_replica_whom_to_ask() {
        let info = "# Replication\r\nrole:master\r\nmaster_replid:abc\r\nmaster_replid2:000\r\nmaster_repl_offset:14\r\n";
        assert_eq!(seen(info), Ok(Seen { replid: "abc".into(), offset: 14 }));
        let error = seen("role:slave\r\nmaster_host:old\r\nmaster_port:6379\r\n").unwrap_err();
        assert!(error.contains("replica of old:6379"), "{error}");
        assert!(seen("").is_err());
    }
}
