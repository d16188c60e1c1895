//! A fleet of thousands of simulated, dataless nodes in one process, for measuring the operator's resource
//! use at scale. Each node listens on its own loopback address, and implements the control protocol with the
//! types and rules of `kv-protocol`.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Instant;

use kv_protocol::pulse;
use kv_types::id::{Epoch, NodeId};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub mod command;
pub mod kubelet;
pub mod node;

use node::{Identity, Node, Silence};

/// Maximum argument length.
const LONGEST: usize = 64 << 20;

/// A set of simulated nodes.
#[derive(Clone, Default)]
pub struct Fleet {
    by_name: Arc<RwLock<BTreeMap<String, Arc<Place>>>>,
    by_id: Arc<RwLock<HashMap<NodeId, Arc<Place>>>>,
    /// How many requests were answered.
    answers: Arc<AtomicU64>,
}

/// A simulated node and its network state.
struct Place {
    node: Mutex<Node>,
    silence: watch::Sender<Option<Silence>>,
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Fleet {
    /// Starts a node with an empty volume, replacing any node with the same name.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn start(&self, identity: Identity, address: SocketAddrV4) -> io::Result<()> {
        self.end(&identity.name);
        let listener = TcpListener::bind(address).await?;
        let name = identity.name.clone();
        let node = Node::new(identity, Instant::now());
        let id = node.id();
        let place = Arc::new(Place { node: Mutex::new(node), silence: watch::Sender::new(None) });
        self.by_id.write().unwrap_or_else(PoisonError::into_inner).insert(id, Arc::clone(&place));
        self.by_name.write().unwrap_or_else(PoisonError::into_inner).insert(name, Arc::clone(&place));
        tokio::spawn(self.clone().listen(listener, place));
        Ok(())
    }

    /// Simulates SIGKILL. The node's volume is lost.
    pub fn end(&self, name: &str) {
        self.place(name).iter().for_each(|place| place.fall_silent(true));
    }

    /// Simulates SIGSTOP: the node stops responding.
    pub fn freeze(&self, name: &str) {
        self.place(name).iter().for_each(|place| place.fall_silent(false));
    }

    /// Resumes a frozen node.
    pub fn thaw(&self, name: &str) {
        if let Some(place) = self.place(name) {
            place.silence.send_modify(|silence| *silence = silence.filter(|silence| silence.ended));
        }
    }

    /// The name and epoch of the responsive master with the highest epoch in this node's shard.
    #[must_use]
    pub fn leader(&self, name: &str) -> Option<(String, Epoch)> {
        let (shard, _) = name.rsplit_once('-')?;
        let nodes = self.by_name.read().unwrap_or_else(PoisonError::into_inner);
        let prefix = format!("{shard}-");
        let others = nodes.range(prefix.clone()..).take_while(|(other, _)| other.starts_with(&prefix));
        let leads = others.filter(|(_, place)| place.silence.borrow().is_none());
        leads
            .filter_map(|(name, place)| Some((name.clone(), lock(&place.node).leads()?)))
            .max_by_key(|found| found.1)
    }

    fn place(&self, name: &str) -> Option<Arc<Place>> {
        self.by_name.read().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    fn silence(&self, id: NodeId) -> Option<Silence> {
        let places = self.by_id.read().unwrap_or_else(PoisonError::into_inner);
        places.get(&id).and_then(|place| *place.silence.borrow())
    }

    /// Serves a node's connections, and closes them when the node is killed.
    async fn listen(self, listener: TcpListener, place: Arc<Place>) {
        let (mut silence, mut connections) = (place.silence.subscribe(), JoinSet::new());
        loop {
            let accepted = tokio::select! {
                _ = silence.wait_for(|silence| silence.is_some_and(|silence| silence.ended)) => break,
                accepted = listener.accept() => accepted,
            };
            while connections.try_join_next().is_some() {}
            match accepted {
                Ok((stream, _)) => _ = connections.spawn(self.clone().serve(Arc::clone(&place), stream)),
                Err(error) => eprintln!("cannot accept a connection: {error}"),
            }
        }
        // A client that sees its connection close must not be able to reconnect.
        drop(listener);
    }

    async fn serve(self, place: Arc<Place>, stream: TcpStream) -> io::Result<()> {
        let (mut stream, mut silence) =
            (BufReader::with_capacity(1 << 10, stream), place.silence.subscribe());
        while let Some(request) = request(&mut stream).await? {
            let _ = silence.wait_for(Option::is_none).await;
            let answer = match request.split_first() {
                Some((command, arguments)) if command.eq_ignore_ascii_case(b"KV") => {
                    self.answer(&place, arguments)
                }
                Some((command, _)) if command.eq_ignore_ascii_case(b"AUTH") => Ok(Vec::new()),
                _ => Err("ERR a node without data cannot do that".to_owned()),
            };
            self.answers.fetch_add(1, Ordering::Relaxed);
            let reply = match answer {
                Ok(text) if text.is_empty() => b"+OK\r\n".to_vec(),
                Ok(text) => [format!("${}\r\n", text.len()).as_bytes(), &text, b"\r\n"].concat(),
                Err(text) => format!("-{text}\r\n").into_bytes(),
            };
            stream.write_all(&reply).await?;
        }
        Ok(())
    }

    fn answer(&self, place: &Place, arguments: &[Vec<u8>]) -> Result<Vec<u8>, String> {
        let silent = |id| self.silence(id);
        let mut node = lock(&place.node);
        if let Some(reply) = node.query(arguments) {
            return Ok(reply);
        }
        node.obey(arguments, silent)?;
        let report = node.report(silent);
        drop(node);
        let since = match arguments {
            [.., word, digest] if word.eq_ignore_ascii_case(b"SINCE") => std::str::from_utf8(digest).ok(),
            _ => None,
        };
        pulse::answer(report, since).map_err(|error| format!("ERR {error}"))
    }
}

impl Place {
    fn fall_silent(&self, ended: bool) {
        self.silence.send_replace(Some(Silence { since: Instant::now(), ended }));
    }
}

/// Reads the next request, or returns `None` at EOF.
async fn request(input: &mut BufReader<TcpStream>) -> io::Result<Option<Vec<Vec<u8>>>> {
    let Some(count) = number(input, '*').await? else { return Ok(None) };
    let mut words = Vec::new();
    for _ in 0..count {
        let Some(length) = number(input, '$').await? else { return Ok(None) };
        let mut word = vec![0; length + 2];
        input.read_exact(&mut word).await?;
        word.truncate(length);
        words.push(word);
    }
    Ok(Some(words))
}

async fn number(input: &mut BufReader<TcpStream>, kind: char) -> io::Result<Option<usize>> {
    let mut line = String::new();
    if input.read_line(&mut line).await? == 0 {
        return Ok(None);
    }
    let number = line.trim_end().strip_prefix(kind).and_then(|digits| digits.parse().ok());
    number.filter(|number| *number <= LONGEST).map(Some).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// A unique address for the node with this number, starting at 127.1.0.1.
#[must_use]
pub fn address(number: u32, port: u16) -> SocketAddrV4 {
    let first = u32::from(Ipv4Addr::new(127, 1, 0, 0));
    // Addresses that end in 0 or 255 are left out.
    SocketAddrV4::new(Ipv4Addr::from(first + number / 250 * 256 + number % 250 + 1), port)
}

#[cfg(test)]
mod tests {
    use kv_protocol::shard::{Member, ShardConfig};
    use kv_types::id::ClusterUid;
    use kv_types::slot::SlotSet;

    use super::*;

    fn query(connection: &mut redis::Connection, arguments: &[&str]) -> redis::RedisResult<pulse::Answer> {
        let text: String = redis::cmd("KV").arg(arguments).query(connection)?;
        Ok(pulse::Answer::read(text.as_bytes()).expect("a report"))
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_node_leads_when_it_is_told_to_and_refuses_connections_when_it_has_ended() {
        let fleet = Fleet::default();
        let place = SocketAddrV4::new(Ipv4Addr::new(127, 1, 2, 3), 17379);
        let identity = Identity { name: "a-0-0".into(), uid: ClusterUid("u".into()), shard: 0 };
        fleet.start(identity.clone(), place).await.expect("a free port");
        let client = redis::Client::open(format!("redis://kv-operator:x@{place}")).expect("an address");
        let mut connection = client.get_connection().expect("a connection");
        let Ok(pulse::Answer::Report(report, _)) = query(&mut connection, &["REPORT"]) else {
            panic!("no report")
        };
        let member = Member { id: report.id, name: identity.name, parent: None };
        let config = ShardConfig::new(identity.uid, 0, Epoch(1), report.id, vec![member], SlotSet::all());
        let config = serde_json::to_string(&config).expect("JSON");
        query(&mut connection, &["PREPARE", "u", "0", "1"]).expect("a promise");
        query(&mut connection, &["ACCEPT", &config]).expect("a new master");
        assert_eq!(fleet.leader("a-0-0"), Some(("a-0-0".to_owned(), Epoch(1))));
        assert!(query(&mut connection, &["PREPARE", "u", "0", "0"]).is_err(), "an old epoch");
        fleet.end("a-0-0");
        assert!(query(&mut connection, &["REPORT"]).is_err());
        assert!(client.get_connection().is_err());
        assert_eq!(fleet.leader("a-0-0"), None);
    }
}
