//! Checks that partial resyncs are safe. Each seeded simulation (a *world*) randomly disconnects, restarts,
//! promotes and re-parents nodes, using the node's real code ([`History`] and its backlog).
//!
//! The invariant is that a replica that is granted a partial resync has exactly the bytes that its upstream
//! had at that offset. The simulations are deliberately chaotic: several masters may accept writes at once,
//! as unmanaged nodes can, and nodes load snapshots of any age. At the end, all nodes replicate from one
//! master and must have the same data.
//!
//! `WORLD=7 cargo test -p kv-node --test node shard::histories::` replays one world, and `SEEDS=1000000` runs more
//! of them.

use std::ops::Range;

use kv_node::replication::{History, ResyncVerdict};

const STEPS: usize = 160;
const BACKLOG: usize = 1;

/// A snapshot that a node has saved.
#[derive(Clone)]
struct Saved {
    content: Vec<u8>,
    replid: String,
}

struct Node {
    history: History,
    /// The node's entire replication stream, whose length is its offset.
    content: Vec<u8>,
    /// The upstream, if the link is up.
    fed_by: Option<usize>,
    /// The configured upstream, whether or not the link is up. A node without one accepts writes.
    follows: Option<usize>,
    saved: Option<Saved>,
}

struct World {
    nodes: Vec<Node>,
    rng: fastrand::Rng,
    /// Event log, printed on failure.
    told: Vec<String>,
    partial: u64,
    /// Whether writes are large enough to overflow the backlog.
    large: bool,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let count = rng.usize(2..6);
        let nodes = (0..count).map(|_| Node {
            history: History::new(&mut rng, BACKLOG),
            content: Vec::new(),
            fed_by: None,
            follows: None,
            saved: None,
        });
        let nodes = nodes.collect();
        let large = rng.u8(0..50) == 0;
        Self { nodes, rng, told: Vec::new(), partial: 0, large }
    }

    fn tell(&mut self, what: String) {
        self.told.push(what);
    }

    fn any(&mut self) -> usize {
        self.rng.usize(0..self.nodes.len())
    }

    fn step(&mut self) {
        let node = self.any();
        match self.rng.u8(0..20) {
            0..=5 => self.write(node),
            6..=10 => self.feed(node),
            11..=13 => self.attach(node),
            14 => self.cut(node),
            15 => self.promote(node),
            16 | 17 => {
                let parent = self.any();
                self.follow(node, parent);
            }
            18 => self.save(node),
            _ => self.restart(node),
        }
        self.check();
    }

    /// Writes to the node if it is a master.
    fn write(&mut self, at: usize) {
        let len = if self.large && self.rng.u8(0..10) == 0 { 70_000 } else { self.rng.usize(1..200) };
        let bytes: Vec<u8> = (0..len).map(|_| self.rng.u8(..)).collect();
        let node = &mut self.nodes[at];
        if node.follows.is_none() {
            node.history.record();
            node.history.backlog.append(&bytes);
            node.content.extend_from_slice(&bytes);
            self.tell(format!("{at} takes {len} bytes"));
        }
    }

    /// Delivers some or all of the upstream's pending stream to a node.
    fn feed(&mut self, at: usize) {
        let Some(parent) = self.nodes[at].fed_by else { return };
        let mut left = if self.rng.bool() { usize::MAX } else { self.rng.usize(1..300) };
        loop {
            let position = self.nodes[at].history.offset();
            let bytes = self.nodes[parent].history.backlog.read(position).expect("what it needs is kept");
            let bytes = bytes[..bytes.len().min(left)].to_vec();
            if bytes.is_empty() {
                return self.trim(parent);
            }
            left -= bytes.len();
            let node = &mut self.nodes[at];
            node.history.backlog.append(&bytes);
            node.content.extend_from_slice(&bytes);
        }
    }

    /// Trims the backlog to its configured size, keeping what replicas still need.
    fn trim(&mut self, at: usize) {
        let fed = self.nodes.iter().filter(|node| node.fed_by == Some(at));
        let needed = fed.map(|node| node.history.offset()).min().unwrap_or(u64::MAX);
        self.nodes[at].history.backlog.trim(needed);
        if needed == u64::MAX && self.rng.u8(0..20) == 0 {
            // Simulate backlog expiry after a long time without replicas.
            let end = self.nodes[at].history.offset();
            self.nodes[at].history.backlog.reset(end);
        }
    }

    /// A disconnected node attaches to its upstream with a partial or full resync.
    fn attach(&mut self, at: usize) {
        let Some(parent) = self.nodes[at].follows.filter(|_| self.nodes[at].fed_by.is_none()) else { return };
        // As in the real node, an upstream whose own link is down serves no replicas, because its data may be
        // about to be replaced.
        if self.nodes[parent].follows.is_some() && self.nodes[parent].fed_by.is_none() {
            return;
        }
        self.nodes[parent].history.record();
        let asks = match &self.nodes[at].history {
            history if history.is_recorded() => (history.replid.clone(), history.offset()),
            _ => ("?".to_owned(), 0),
        };
        let verdict = self.nodes[parent].history.resync(&asks.0, asks.1);
        let (replid, previous) = {
            let history = &self.nodes[parent].history;
            // Shard nodes report their previous replication ID, but Redis does not.
            (history.replid.clone(), history.previous.clone().filter(|_| self.rng.bool()))
        };
        self.tell(format!("{at} asks {parent} for {asks:?}: {verdict:?}"));
        match verdict {
            ResyncVerdict::Ahead(_) if self.nodes[parent].follows.is_some() => return,
            ResyncVerdict::Continue(offset) => {
                let (had, has) = (&self.nodes[at].content, &self.nodes[parent].content);
                let same = has.get(..had.len()) == Some(had.as_slice()) && offset == had.len() as u64;
                assert!(same, "{at} goes on below {parent} and holds something else");
                self.partial += 1;
                let node = &mut self.nodes[at];
                if replid != node.history.replid {
                    let switch = previous
                        .filter(|(id, _)| *id == node.history.replid)
                        .map_or(node.history.offset(), |(_, switch)| switch);
                    node.history.rename(replid, switch);
                    self.drop_replicas(at);
                }
            }
            ResyncVerdict::Ahead(_) | ResyncVerdict::Full => {
                let content = self.nodes[parent].content.clone();
                self.drop_replicas(at);
                let node = &mut self.nodes[at];
                node.history.adopt(replid, content.len() as u64);
                node.content = content;
            }
        }
        self.nodes[at].fed_by = Some(parent);
    }

    fn drop_replicas(&mut self, at: usize) {
        self.nodes.iter_mut().filter(|node| node.fed_by == Some(at)).for_each(|node| node.fed_by = None);
    }

    fn cut(&mut self, at: usize) {
        self.nodes[at].fed_by = None;
    }

    fn promote(&mut self, at: usize) {
        if self.nodes[at].follows.is_none() {
            return;
        }
        self.tell(format!("{at} leads"));
        (self.nodes[at].follows, self.nodes[at].fed_by) = (None, None);
        self.nodes[at].history.fork(&mut self.rng);
        self.drop_replicas(at);
    }

    /// Sets a node's upstream, unless that would create a cycle.
    fn follow(&mut self, at: usize, parent: usize) {
        let mut above = Some(parent);
        while let Some(node) = above {
            if node == at {
                return;
            }
            above = self.nodes[node].follows;
        }
        self.tell(format!("{at} follows {parent}"));
        (self.nodes[at].follows, self.nodes[at].fed_by) = (Some(parent), None);
    }

    fn save(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if node.history.is_recorded() {
            node.saved = Some(Saved { content: node.content.clone(), replid: node.history.replid.clone() });
        }
    }

    /// Restarts a node from its last snapshot, which may be old. Without one, it starts empty.
    fn restart(&mut self, at: usize) {
        let follows = self.nodes[at].follows;
        self.drop_replicas(at);
        let mut history = History::new(&mut self.rng, BACKLOG);
        let saved = self.nodes[at].saved.clone();
        let content = match saved {
            Some(saved) if !saved.replid.is_empty() => {
                history.restore(Some(saved.replid), saved.content.len() as u64);
                saved.content
            }
            _ => Vec::new(),
        };
        if follows.is_some() {
            history.resume(0);
        }
        self.tell(format!("{at} starts again with {} bytes", content.len()));
        let node = &mut self.nodes[at];
        (node.history, node.content, node.fed_by) = (history, content, None);
    }

    /// Checks that each node's offset equals its data length, its backlog is a suffix of its data, and each
    /// connected replica's data is a prefix of its upstream's.
    fn check(&self) {
        for (at, node) in self.nodes.iter().enumerate() {
            assert_eq!(node.history.offset(), node.content.len() as u64, "{at}");
            let kept: Range<usize> = node.history.backlog.start() as usize..node.content.len();
            assert_eq!(read(node, kept.start), node.content[kept], "the backlog of {at}");
            if let Some(parent) = node.fed_by {
                let has = self.nodes[parent].content.get(..node.content.len());
                assert_eq!(has, Some(node.content.as_slice()), "{at} is fed by {parent}");
            }
        }
    }

    /// Arranges all nodes in a random tree under one master, and lets them converge without further failures.
    fn heal(&mut self) {
        let master = self.any();
        self.promote(master);
        let mut placed = vec![master];
        for at in 0..self.nodes.len() {
            if at != master {
                self.nodes[at].follows = None;
                let parent = placed[self.rng.usize(0..placed.len())];
                (self.nodes[at].follows, self.nodes[at].fed_by) = (Some(parent), None);
                placed.push(at);
            }
        }
        self.write(master);
        for _ in 0..self.nodes.len() * 3 {
            for at in placed.clone() {
                self.attach(at);
                while self.nodes[at].fed_by.is_some_and(|parent| {
                    self.nodes[parent].history.offset() > self.nodes[at].history.offset()
                }) {
                    self.feed(at);
                }
                self.check();
            }
        }
        for at in placed {
            assert!(self.nodes[at].content == self.nodes[master].content, "{at} differs from {master}");
        }
    }
}

fn read(node: &Node, from: usize) -> Vec<u8> {
    let (mut all, mut position) = (Vec::new(), from as u64);
    while position < node.history.backlog.end() {
        let bytes = node.history.backlog.read(position).expect("a kept position");
        all.extend_from_slice(bytes);
        position += bytes.len() as u64;
    }
    all
}

/// Runs a simulation and returns the number of partial resyncs.
fn run(seed: u64) -> u64 {
    let ran = std::panic::catch_unwind(|| {
        let mut world = World::new(seed);
        let told = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            (0..STEPS).for_each(|_| world.step());
            world.heal();
        }));
        if told.is_err() {
            eprintln!("WORLD={seed}\n{}", world.told.join("\n"));
        }
        assert!(told.is_ok());
        world.partial
    });
    ran.unwrap_or_else(|_| panic!("WORLD={seed}"))
}

#[test]
fn who_goes_on_has_what_the_other_one_had() {
    if let Ok(seed) = std::env::var("WORLD") {
        run(seed.parse().expect("WORLD is a number"));
        return;
    }
    let seeds = std::env::var("SEEDS").map_or(2000, |seeds| seeds.parse().expect("SEEDS is a number"));
    let began = std::env::var("FROM").map_or(0, |first| first.parse().expect("FROM is a number"));
    let partial: u64 = (began..began + seeds).map(run).sum();
    // Guard against a vacuous pass.
    assert!(partial > seeds, "{partial} partial resynchronisations in {seeds} worlds");
}
