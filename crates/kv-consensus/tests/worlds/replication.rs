//! Replication connections and the AOF. Stream entries and acknowledgments travel over the simulated network.

use std::collections::VecDeque;

use kv_consensus::{Ack, Freshness, Lineage, LinkAction, OwnData, Progress, PsyncReply, Source, may_feed};
use kv_protocol::control::{DataState, LinkState, NodeState};
use kv_types::id::{Epoch, NodeId};

use crate::data::Entry;
use crate::network::Channel;
use crate::node::Node;
use crate::world::World;

/// The number of entries that are available for a partial resync.
const BACKLOG: usize = 100;

/// A replica's end of a replication connection.
#[derive(Clone, Debug)]
pub struct Inbound {
    /// Identifies the connection.
    number: u64,
    pub heard: u64,
    /// Entries in transit, with their arrival times.
    arriving: VecDeque<(u64, Entry)>,
}

/// An upstream's end of a replication connection.
#[derive(Clone, Debug)]
pub struct Feed {
    number: u64,
    /// The index of the next entry to send.
    position: usize,
    pub ack: Ack,
    pub acked_at: u64,
    /// Acknowledgments in transit, with their arrival times.
    arriving: VecDeque<(u64, Ack)>,
}

impl Node {
    fn lineage(&self) -> Lineage<'_> {
        let (start, end) = (self.data.len().saturating_sub(BACKLOG) as u64, self.data.len() as u64);
        Lineage { replid: &self.replid, previous: self.previous.as_ref(), start, end }
    }

    /// Starts a replication history that is identical to the current one up to `switch`.
    pub fn branch(&mut self, replid: String, switch: u64) {
        self.previous = Some((std::mem::replace(&mut self.replid, replid), switch));
        self.feeds.clear();
    }

    /// Replicates from the upstream in the configuration. A restarted node returns to the history in its files.
    pub fn follow(&mut self) {
        if self.parent.is_none() && self.worth == DataState::Restored {
            let offset = self.data.len() as u64;
            self.previous
                .take_if(|(_, switch)| *switch == offset)
                .into_iter()
                .for_each(|(old, _)| self.replid = old);
        }
        let parent = self.consensus.upstream(self.standing());
        if std::mem::replace(&mut self.parent, parent) != parent {
            self.inbound = None;
        }
    }

    /// Handles the report that the node `id` has just sent.
    pub fn note_freshness(&mut self, id: NodeId) {
        let (Some(config), Some((report, sent))) = (&self.config, self.consensus.peers.report_of(id)) else {
            return;
        };
        let (offset, is_streaming) = (self.data.len() as u64, self.inbound.is_some());
        let own = OwnData { replid: &self.replid, offset, state: self.worth, is_streaming };
        self.worth = self.freshness.on_report(config, own, report, *sent);
    }

    pub fn link_state(&self) -> LinkState {
        if self.inbound.is_some() { LinkState::Streaming } else { LinkState::Connecting }
    }

    /// Compares this replica's progress with the report that the node `id` has just sent, and repairs the link.
    pub fn check_progress(&mut self, id: NodeId, now: u64) {
        let Some(upstream) = self.parent else { return };
        let offset = self.data.len() as u64;
        let own =
            Progress { upstream, link: self.link_state(), offset, lag_ms: self.freshness.lag_ms(offset) };
        match self.step(now, |consensus, cx| consensus.on_progress(cx, id, own)) {
            Some(LinkAction::Reconnect) => self.inbound = None,
            Some(LinkAction::Reattach) => self.follow(),
            None => {}
        }
    }

    /// Performs the replication handshake. The replica is connected afterwards unless the upstream has rejected it.
    fn attach(&mut self, parent: &mut Self, number: u64, now: u64) {
        let is_member = parent.config.as_ref().is_some_and(|config| config.member(self.id).is_some());
        let is_upstream = parent.is_parent_of(self.id) || (is_member && parent.state() == NodeState::Master);
        let is_assigned = parent.epoch() > self.epoch() || (parent.epoch() == self.epoch() && is_upstream);
        if !is_assigned || !may_feed(parent.state(), parent.worth) {
            return;
        }
        let source = match (parent.parent, &parent.inbound) {
            (None, _) => Source::Own,
            (_, Some(_)) => Source::Upstream,
            (_, None) => Source::Disconnected,
        };
        let offset = self.data.len();
        match parent.lineage().answer(&self.replid, offset as u64, source) {
            PsyncReply::Defer | PsyncReply::Retry => return,
            PsyncReply::Continue => {
                if self.replid != parent.replid {
                    let switch = self.lineage().branch_offset(parent.previous.as_ref());
                    self.branch(parent.replid.clone(), switch.unwrap_or(offset as u64));
                }
            }
            PsyncReply::Full => {
                (self.data, self.replid) = (parent.data.clone(), parent.replid.clone());
                (self.previous, self.worth, self.freshness) = (None, DataState::Live, Freshness::default());
                self.feeds.clear();
            }
        }
        self.worth = self.freshness.on_stream(self.worth, now);
        self.inbound = Some(Inbound { number, heard: now, arriving: VecDeque::new() });
        let ack = Ack { node: self.id, offset: 0, epoch: Epoch(0) };
        parent.feeds.retain(|feed| feed.ack.node != self.id);
        parent.feeds.push(Feed {
            number,
            position: self.data.len(),
            ack,
            acked_at: now,
            arriving: VecDeque::new(),
        });
    }

    pub fn is_parent_of(&self, child: NodeId) -> bool {
        let member = self.config.as_ref().and_then(|config| config.member(child));
        member.is_some_and(|member| member.parent == Some(self.id))
    }
}

impl World {
    pub fn replicate(&mut self) {
        for i in 0..self.nodes.len() {
            self.sync(i);
        }
        for i in 0..self.nodes.len() {
            let parent = self.nodes[i].parent.and_then(|id| self.index(id));
            match parent {
                _ if !self.nodes[i].running => {}
                Some(p) if self.nodes[i].inbound.is_some() => self.stream(i, p),
                Some(p)
                    if self.nodes[i].state() == NodeState::Replica
                        && self.handshake(i, p, Channel::Replication) =>
                {
                    let number = self.new_number();
                    let [child, parent] = self.nodes.get_disjoint_mut([i, p]).expect("two nodes");
                    child.attach(parent, number, self.now);
                    let has_diverged =
                        child.inbound.is_some() && !parent.data.log.starts_with(&child.data.log);
                    assert!(
                        !has_diverged,
                        "{} resumes a different history\n{}",
                        self.nodes[i].name,
                        self.history()
                    );
                }
                _ => self.nodes[i].inbound = None,
            }
        }
        for p in 0..self.nodes.len() {
            self.collect_acks(p);
        }
    }

    /// Syncs the AOF: after every write, or occasionally as with `appendfsync everysec`.
    fn sync(&mut self, i: usize) {
        let node = &self.nodes[i];
        if !node.running || node.synced == node.data.len() {
            return;
        }
        if self.climate.syncs {
            if node.disk_ms > 0 && self.one_in(4) {
                let node = &mut self.nodes[i];
                node.block(self.now, node.disk_ms);
            }
        } else if node.disk_ms > 0 || !self.one_in(40) {
            return;
        }
        self.nodes[i].synced = self.nodes[i].data.len();
    }

    /// Moves entries from the upstream `p` to the replica `i`, and an acknowledgment in the other direction.
    fn stream(&mut self, i: usize, p: usize) {
        let (now, route) = (self.now, self.route(i, p, Channel::Replication));
        let count = if self.faults { self.rng.usize(0..8) } else { usize::MAX };
        let (arrival, times_out) = (self.arrival(route, route.1), self.faults && self.one_in(60));
        let [child, parent] = self.nodes.get_disjoint_mut([i, p]).expect("two nodes");
        let (child_acts, parent_acts) = (child.acts(now), parent.acts(now));
        let inbound = child.inbound.as_mut().expect("the replica is connected");
        let number = inbound.number;
        let mut feed = parent.feeds.iter_mut().find(|feed| feed.number == number);
        if let (Some(feed), Some(at), true) = (&mut feed, arrival, parent_acts) {
            let entries = parent.data.log[feed.position..].iter().take(count);
            feed.position += entries.len();
            inbound.arriving.extend(entries.map(|entry| (at, *entry)));
        }
        if !child_acts {
            return;
        }
        while let Some((_, entry)) = inbound.arriving.pop_front_if(|(at, _)| *at <= now) {
            child.data.push(entry);
            inbound.heard = now;
        }
        let is_closed = feed.is_none() && inbound.arriving.is_empty() && arrival.is_some();
        if is_closed || (times_out && (arrival.is_none() || !parent_acts)) {
            child.inbound = None;
            return;
        }
        if parent.state() == NodeState::Master
            && parent.replid == child.replid
            && parent.data.len() == child.data.len()
        {
            child.forgot = 0;
        }
        self.sync(i);
        let (arrival, child) = (self.arrival(route, route.0), &self.nodes[i]);
        let ack = Ack { node: child.id, offset: child.data.len() as u64, epoch: child.epoch() };
        let arrival = arrival.filter(|_| child.acts(now));
        if let (Some(at), Some(feed)) =
            (arrival, self.nodes[p].feeds.iter_mut().find(|feed| feed.number == number))
        {
            feed.arriving.push_back((at, ack));
        }
    }

    /// Reads the acknowledgments that have arrived, and eventually notices connections that replicas have closed.
    fn collect_acks(&mut self, p: usize) {
        if !self.nodes[p].acts(self.now) {
            return;
        }
        let mut feeds = std::mem::take(&mut self.nodes[p].feeds);
        feeds.retain_mut(|feed| {
            while let Some((_, ack)) = feed.arriving.pop_front_if(|(at, _)| *at <= self.now) {
                (feed.ack, feed.acked_at) = (ack, self.now);
            }
            let inbound = self.index(feed.ack.node).and_then(|i| self.nodes[i].inbound.as_ref());
            inbound.is_some_and(|inbound| inbound.number == feed.number) || !self.one_in(10)
        });
        self.nodes[p].feeds = feeds;
    }
}
