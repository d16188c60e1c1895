//! The connections to the nodes of a cluster, and which node has which slots.
//!
//! Only nodes of the cluster are connected to, whatever address a reply names. A connection is out of the pool while it is used, so a
//! command that is given up takes its connection along.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::join_all;
use kv_core::slot::SLOT_COUNT;
use tokio::time::{Instant, sleep, timeout};

use super::link::{ANSWER_WITHIN, Error, Link, Request};
use super::login::Login;
use super::reply::Reply;
use super::scope::{Words, word};
use crate::cli::reach::{Node, Reach};
use crate::crd::KvClusterStatus;

/// For how long a command waits for a master, as during a failover.
const PATIENCE: Duration = Duration::from_secs(15);

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(250);

/// A master, and its slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Master {
    pub name: String,
    pub slots: Vec<RangeInclusive<i64>>,
}

/// Until when a command is tried again.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline(Instant);

impl Deadline {
    pub fn start() -> Self {
        Self(Instant::now() + PATIENCE)
    }
}

/// The connections of one session.
pub(super) struct Pool<'a, R> {
    reach: &'a R,
    login: Login,
    /// The nodes that ran at the last look. The first one is asked first.
    nodes: Vec<Node>,
    links: BTreeMap<String, Link>,
    /// The connection for `CLUSTER SLOTS`. After that command a cluster of one shard would refuse keys of several slots.
    scout: Option<Link>,
    /// The commands that each new connection repeats.
    pub settings: Vec<Vec<Vec<u8>>>,
}

impl<'a, R: Reach> Pool<'a, R> {
    pub fn new(reach: &'a R, login: Login, nodes: Vec<Node>, settings: Vec<Vec<Vec<u8>>>) -> Self {
        Self { reach, login, nodes, links: BTreeMap::new(), scout: None, settings }
    }

    /// The names of the nodes that run now.
    pub async fn running(&mut self) -> Result<Vec<String>, Error> {
        self.refresh().await?;
        let mut names: Vec<_> = self.nodes.iter().map(|node| node.name.clone()).collect();
        names.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
        Ok(names)
    }

    async fn refresh(&mut self) -> Result<(), Error> {
        let unknown = |why| Error::Unknown(format!("the nodes cannot be listed: {why}"));
        let mut nodes = self.reach.nodes().await.map_err(unknown)?;
        nodes.sort_by_key(|node| {
            self.nodes.iter().position(|known| known.name == node.name).unwrap_or(usize::MAX)
        });
        self.nodes = nodes;
        Ok(())
    }

    /// The last status of the cluster.
    pub async fn status(&self) -> Result<Option<KvClusterStatus>, Error> {
        Ok(self.reach.cluster().await.map_err(|error| Error::Unknown(error.to_string()))?.status)
    }

    /// Waits a moment, and has another node asked first. Returns false if the time is over.
    pub async fn wait(&mut self, deadline: Deadline) -> Result<bool, Error> {
        if Instant::now() >= deadline.0 {
            return Ok(false);
        }
        sleep(PAUSE).await;
        self.scout = None;
        self.turn();
        self.refresh().await.map(|()| true)
    }

    fn turn(&mut self) {
        let first = self.nodes.len().min(1);
        self.nodes.rotate_left(first);
    }

    /// Has this node asked first from now on.
    pub fn prefer(&mut self, name: &str) {
        self.nodes.sort_by_key(|node| node.name != name);
    }

    /// The node that is asked first.
    pub fn first(&self) -> Result<String, Error> {
        let none = || Error::Down(format!("no node of {} runs", self.reach.name()));
        self.nodes.first().map(|node| node.name.clone()).ok_or_else(none)
    }

    async fn connect(&self, name: &str) -> Result<Link, Error> {
        let gone = || Error::Unreachable { node: name.to_owned(), why: "it does not run".to_owned() };
        let node = self.nodes.iter().find(|node| node.name == name).ok_or_else(gone)?;
        Link::open(self.reach, node, &self.login, &self.settings).await
    }

    /// Takes the connection to a node out of the pool, if there is one.
    pub fn remove(&mut self, name: &str) -> Option<Link> {
        self.links.remove(name)
    }

    /// The connection to a node, if it is still open.
    pub fn link(&mut self, name: &str) -> Option<&mut Link> {
        if !self.links.get_mut(name)?.is_usable() {
            self.links.remove(name);
        }
        self.links.get_mut(name)
    }

    /// Connects to all of these nodes that have no open connection.
    pub async fn prepare(&mut self, names: &[String]) -> Result<(), Error> {
        let missing: Vec<_> = names.iter().filter(|name| self.link(name).is_none()).collect();
        let opened = join_all(missing.iter().map(|name| self.connect(name))).await;
        let mut outcome = Ok(());
        for (name, link) in missing.into_iter().zip(opened) {
            outcome = outcome.and(link.map(|link| drop(self.links.insert(name.clone(), link))));
        }
        outcome
    }

    /// Sends a request to one node.
    pub async fn call(&mut self, name: &str, request: Request<'_>) -> Result<Reply, Error> {
        let names = [name.to_owned()];
        self.prepare(&names).await?;
        self.call_all(&names, request).await.pop().unwrap_or(Ok(Reply::Nil))
    }

    /// Sends a request to nodes that are [prepared](Self::prepare), at the same time.
    pub async fn call_all(&mut self, names: &[String], request: Request<'_>) -> Vec<Result<Reply, Error>> {
        let links: Vec<_> = names.iter().map(|name| (name.clone(), self.links.remove(name))).collect();
        let calls = links.into_iter().map(|(node, link)| async move {
            let Some(mut link) = link else {
                return Err(Error::Unreachable { node, why: "no connection".into() });
            };
            match link.run(request).await {
                Ok(reply) => Ok((node, link, reply)),
                Err(why) => Err(Error::Lost { node, why }),
            }
        });
        let called = join_all(calls).await;
        let mut keep = |(node, link, reply): (String, Link, Reply)| {
            self.links.insert(node, link);
            reply
        };
        called.into_iter().map(|called| called.map(&mut keep)).collect()
    }

    /// Takes in a command that has changed the connection to one node. The other connections are made anew, with it.
    pub fn set(&mut self, changed: &str, words: &Words) {
        let kind = |words: &Words| match word(words, 0).as_str() {
            "client" => format!(
                "client {} {}",
                word(words, 1),
                words.get(3).map_or(String::new(), |_| word(words, 2))
            ),
            "hello" => format!("hello {}", words.len()),
            "readwrite" => "readonly".to_owned(),
            name => name.to_owned(),
        };
        self.settings.retain(|known| kind(known) != kind(words));
        self.settings.push(words.to_vec());
        self.links.retain(|name, _| name == changed);
        self.scout = self.scout.take().filter(|_| word(words, 0) == "select");
    }

    /// Closes all connections.
    pub fn close(&mut self) {
        (self.links, self.scout) = (BTreeMap::new(), None);
    }

    /// The node that a redirection means.
    pub async fn locate(&mut self, slot: u16, host: &str, port: u16) -> Result<String, Error> {
        match self.nodes.iter().find(|node| node.is_at(host, port)) {
            Some(node) => Ok(node.name.clone()),
            None => self.owner(slot).await,
        }
    }

    /// The master of a slot.
    pub async fn owner(&mut self, slot: u16) -> Result<String, Error> {
        let has_it = |master: &Master| master.slots.iter().any(|range| range.contains(&i64::from(slot)));
        let owner = self.masters().await?.into_iter().find(has_it).map(|master| master.name);
        owner.ok_or_else(|| Error::Unknown(format!("there is no slot {slot}")))
    }

    /// The masters, as a node knows them now. Together they have all slots.
    pub async fn masters(&mut self) -> Result<Vec<Master>, Error> {
        let node = self.first()?;
        let mut scout = match self.scout.take() {
            Some(scout) => scout,
            None => self.connect(&node).await?,
        };
        let Ok(Ok(slots)) = timeout(ANSWER_WITHIN, scout.ask(&["CLUSTER", "SLOTS"])).await else {
            return Err(Error::Unreachable { node, why: "it does not describe the cluster".to_owned() });
        };
        self.scout = Some(scout);
        match slots.error() {
            Some(why) if why.starts_with("NOPERM") => return self.only_shard(why).await,
            Some(why) => return Err(Error::Down(format!("{node} does not describe the cluster: {why}"))),
            None => {}
        }
        if let Ok(masters) = masters(&slots, &self.nodes) {
            return Ok(masters);
        }
        self.refresh().await?;
        masters(&slots, &self.nodes)
    }

    /// For a user who may not ask for the slots: the master of a cluster that has the nodes of one shard only.
    async fn only_shard(&mut self, why: &str) -> Result<Vec<Master>, Error> {
        let shard = |name: &str| name.rsplit_once('-').map(|(shard, _)| shard.to_owned());
        let cluster = self.reach.cluster().await.map_err(|error| Error::Unknown(error.to_string()))?;
        self.refresh().await?;
        let name = self.first()?;
        if cluster.spec.shards > 1 || self.nodes.iter().any(|node| shard(&node.name) != shard(&name)) {
            let text = format!(
                "to find all shards, the user needs the rule +cluster|slots, or choose one with --node: {why}"
            );
            return Err(Error::Unknown(text));
        }
        Ok(vec![Master { name, slots: vec![0..=i64::from(SLOT_COUNT) - 1] }])
    }
}

/// The masters in a reply to `CLUSTER SLOTS`, in order of their names.
fn masters(slots: &Reply, nodes: &[Node]) -> Result<Vec<Master>, Error> {
    let mut masters: BTreeMap<(usize, &str), Vec<_>> = BTreeMap::new();
    let mut served = 0;
    for entry in slots.items() {
        let (first, last) = (entry.at(0).integer().unwrap_or(0), entry.at(1).integer().unwrap_or(-1));
        let master = entry.at(2);
        let port = master.at(1).integer().and_then(|port| u16::try_from(port).ok()).unwrap_or_default();
        let others = master.at(3).items().iter().skip(1).step_by(2);
        let hosts: Vec<_> = std::iter::once(master.at(0)).chain(others).map(Reply::text).collect();
        let node = nodes.iter().find(|node| hosts.iter().any(|host| node.is_at(host, port)));
        let node =
            node.ok_or_else(|| Error::Down(format!("the master of the slots {first}-{last} does not run")))?;
        masters.entry((node.name.len(), node.name.as_str())).or_default().push(first..=last);
        served += last - first + 1;
    }
    if served != i64::from(SLOT_COUNT) {
        return Err(Error::Down(format!("only {served} of {SLOT_COUNT} slots have a master")));
    }
    Ok(masters.into_iter().map(|((_, name), slots)| Master { name: name.to_owned(), slots }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masters_are_nodes_of_the_cluster_and_have_all_slots() {
        let node = |name: &str, ip: &str| Node { name: name.into(), ips: vec![ip.into()], port: 6379 };
        let nodes = [node("a-0-0", "10.0.0.1"), node("a-1-1", "10.0.0.2")];
        let text = |text: &str| Reply::Bulk(text.into());
        let entry = |first, last, host: Reply, others| {
            let master = Reply::Array(vec![host, Reply::Integer(6379), text("id"), Reply::Array(others)]);
            Reply::Array(vec![Reply::Integer(first), Reply::Integer(last), master])
        };
        let found = |entries: &[Reply]| {
            let found =
                masters(&Reply::Array(entries.to_vec()), &nodes).map_err(|error| error.to_string())?;
            Ok::<_, String>(found.into_iter().map(|master| master.name).collect::<Vec<_>>().join(" "))
        };
        let by_name = entry(0, 99, text("a-1-1.a-nodes.market.svc"), Vec::new());
        let without_endpoint = entry(100, 16383, Reply::Nil, vec![text("ip"), text("10.0.0.1")]);
        let stranger = entry(100, 16383, text("10.0.0.9"), Vec::new());
        assert_eq!(found(&[by_name.clone(), without_endpoint]).unwrap(), "a-0-0 a-1-1");
        assert_eq!(
            found(&[by_name.clone(), stranger]).unwrap_err(),
            "the master of the slots 100-16383 does not run"
        );
        assert_eq!(found(&[by_name]).unwrap_err(), "only 100 of 16384 slots have a master");
    }
}
