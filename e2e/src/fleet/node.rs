//! A simulated node without data. It takes part in elections and reports its state like a real node that is in sync
//! with its shard.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use kv_protocol::control::{
    Consent, DataState, FedReplica, Link, LinkState, NodeReport, NodeState, STALE_EPOCH, STICKY, Usage,
    WRONG_CLUSTER,
};
use kv_protocol::heartbeat::Heartbeat;
use kv_protocol::opinion::{Opinion, Trouble};
use kv_protocol::shard::{Role, ShardConfig};
use kv_protocol::standing::{Standing, Unaccepted};
use kv_protocol::users::Table;
use kv_types::digest::digest;
use kv_types::id::{ClusterUid, Epoch, NodeId};

/// A node's identity.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The node's name, `NAME-SHARD-ORDINAL`.
    pub name: String,
    /// The UID of the node's cluster.
    pub uid: ClusterUid,
    /// The index of the node's shard.
    pub shard: u16,
}

/// The state of an unresponsive node.
#[derive(Clone, Copy, Debug)]
pub struct Silence {
    /// When the node stopped responding.
    pub since: Instant,
    /// Whether the process has exited, so that connections are refused.
    pub ended: bool,
}

/// A node.
#[derive(Debug)]
pub struct Node {
    identity: Identity,
    id: NodeId,
    run_id: String,
    started: Instant,
    promised: Epoch,
    renewing: bool,
    config: Option<ShardConfig>,
    paused_until: Option<Instant>,
    map_digest: String,
    config_digest: String,
    users: Table,
    users_digest: String,
}

impl Node {
    /// A node with an empty volume.
    #[must_use]
    pub fn new(identity: Identity, now: Instant) -> Self {
        let text = format!("{}/{}/{now:?}", identity.uid, identity.name);
        let mut bytes = [0; 20];
        for (part, salt) in bytes.chunks_mut(8).zip(["a", "b", "c"]) {
            let digits = digest(format!("{salt}{text}").as_bytes());
            let number = u64::from_str_radix(&digits, 16).unwrap_or_default().to_be_bytes();
            part.iter_mut().zip(number).for_each(|(byte, new)| *byte = new);
        }
        Self {
            id: NodeId::from_bytes(bytes),
            run_id: digest(text.as_bytes()),
            identity,
            started: now,
            promised: Epoch(0),
            renewing: false,
            config: None,
            paused_until: None,
            map_digest: String::new(),
            config_digest: String::new(),
            users: Table::default(),
            users_digest: String::new(),
        }
    }

    /// The node's ID.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// The node's epoch, if it is the master.
    #[must_use]
    pub fn leads(&self) -> Option<Epoch> {
        (self.standing().state() == NodeState::Master).then(|| self.standing().epoch())
    }

    fn standing(&self) -> Standing<'_> {
        let (id, promised, renewing) = (self.id, self.promised, self.renewing);
        Standing { id, promised, renewing, config: self.config.as_ref(), confirmed: true }
    }

    /// Whether the master's lease prevents this node from voting for another master.
    fn bound(&self, silent: impl Fn(NodeId) -> Option<Silence>) -> bool {
        let Some(config) = &self.config else { return false };
        let lease = Duration::from_millis(config.failover.lease_ms);
        !self.standing().is_fenced()
            && (config.master == self.id
                || silent(config.master).is_none_or(|silence| silence.since.elapsed() < lease))
    }

    /// Answers a `KV` command whose reply is not a report. Returns `None` for other commands.
    #[must_use]
    pub fn query(&self, arguments: &[Vec<u8>]) -> Option<Vec<u8>> {
        match arguments {
            [command] if command == b"HEARTBEAT" => {
                let mut heartbeat = Heartbeat::default();
                (heartbeat.id, heartbeat.alive) = (self.id, true);
                serde_json::to_vec(&heartbeat).ok()
            }
            [command] if command == b"USERS" => serde_json::to_vec(&self.users).ok(),
            [command, word, _] if command == b"USERS" && word == b"CHECK" => Some(b"{}".to_vec()),
            _ => None,
        }
    }

    /// Executes a `KV` command, given the arguments after `KV`. `silent` reports which peers are
    /// unresponsive.
    ///
    /// # Errors
    /// Returns the error reply to send.
    pub fn obey(
        &mut self,
        arguments: &[Vec<u8>],
        silent: impl Fn(NodeId) -> Option<Silence>,
    ) -> Result<(), String> {
        let text =
            |n: usize| arguments.get(n).map_or("", |bytes| std::str::from_utf8(bytes).unwrap_or_default());
        let json = |n: usize| arguments.get(n).map(Vec::as_slice).unwrap_or_default();
        match text(0).to_ascii_uppercase().as_str() {
            "REPORT" => Ok(()),
            "PREPARE" => {
                let words: Vec<_> = (4..arguments.len()).map(text).collect();
                let consent = Consent::of_arguments(&words).ok_or("ERR syntax error")?;
                let epoch = Epoch(text(3).parse().map_err(|_| "ERR no epoch")?);
                if (text(1), text(2)) != (&self.identity.uid.0, &self.identity.shard.to_string()) {
                    return Err(format!("{WRONG_CLUSTER} this is {}", self.identity.name));
                }
                if consent == Consent::IfSilent && epoch > self.promised && self.bound(silent) {
                    return Err(format!("{STICKY} the master is heard"));
                }
                let renewal = self.config.as_ref().is_some_and(|config| consent.renews(config.epoch));
                let promise = self.standing().promise(epoch, renewal).map_err(stale)?;
                if let Some(promise) = promise {
                    (self.promised, self.renewing) = (promise.epoch, promise.renewing);
                }
                Ok(())
            }
            "ACCEPT" => {
                let config: ShardConfig =
                    serde_json::from_slice(json(1)).map_err(|error| format!("ERR {error}"))?;
                config.validate().map_err(|error| format!("ERR {error}"))?;
                let new = self.standing().accept(&config).map_err(|refusal| match refusal {
                    Unaccepted::Stale(epoch) | Unaccepted::Conflict(epoch) => stale(epoch),
                    Unaccepted::Unasked(promise) => stale(promise.epoch),
                })?;
                if new {
                    (self.promised, self.renewing, self.paused_until) = (config.epoch, false, None);
                    self.config = Some(config);
                }
                Ok(())
            }
            "PAUSE" => {
                let time = text(4).parse().map_err(|_| "ERR no time")?;
                self.paused_until = Some(Instant::now() + Duration::from_millis(time));
                Ok(())
            }
            "MAP" => {
                self.map_digest = digest(json(1));
                Ok(())
            }
            "USERS" => {
                self.users.merge(serde_json::from_slice(json(1)).map_err(|error| format!("ERR {error}"))?);
                self.users_digest = self.users.digest();
                Ok(())
            }
            "CONFIG" if text(1) != "SHARED" => {
                self.config_digest = digest(json(1));
                Ok(())
            }
            _ => Err("ERR unknown subcommand for a node without data".to_owned()),
        }
    }

    /// Builds the node's report.
    pub fn report(&self, silent: impl Fn(NodeId) -> Option<Silence>) -> NodeReport {
        let (standing, config) = (self.standing(), self.config.as_ref());
        let (state, now) = (standing.state(), Instant::now());
        let uptime_ms = millis(now - self.started);
        // Simulate the pings that an idle master adds to the stream.
        // All nodes have the same offset, so that a restarted replica can take over from its master.
        static FIRST_REPORT: LazyLock<Instant> = LazyLock::new(Instant::now);
        let offset = FIRST_REPORT.elapsed().as_secs() / 10 * 14;
        let members = || config.into_iter().flat_map(|config| &config.members);
        let parent = members().find(|member| member.id == self.id).and_then(|member| member.parent);
        let link = |parent: NodeId| Link {
            parent: Some(parent),
            state: if silent(parent).is_some() { LinkState::Connecting } else { LinkState::Streaming },
            silent_ms: uptime_ms % 1000,
        };
        let fed = members().filter(|member| member.parent == Some(self.id) && silent(member.id).is_none());
        let feeds = |id| FedReplica { id: Some(id), offset, ack_age_ms: uptime_ms % 1000, online: true };
        let opinion = |id: NodeId| {
            let silence = silent(id);
            let trouble = silence.map(|silence| if silence.ended { Trouble::Ended } else { Trouble::Stuck });
            let down = |silence: Silence| {
                millis(silence.since.elapsed()) > config.map_or(0, |c| c.failover.down_after_ms)
            };
            Opinion { id, down: silence.is_some_and(down), trouble }
        };
        NodeReport {
            run_id: self.run_id.clone(),
            version: kv_types::VERSION.to_owned(),
            promised: self.promised,
            renewing: self.renewing,
            config: self.config.clone(),
            state,
            link: parent.filter(|_| standing.role() == Some(Role::Replica)).map(link),
            replid: "0123456789abcdef0123456789abcdef01234567".to_owned(),
            offset,
            data: if config.is_some() { DataState::Live } else { DataState::Empty },
            write_epoch: standing.epoch(),
            replicas: fed.map(|member| feeds(member.id)).collect(),
            paused: self.paused_until.is_some_and(|until| now < until),
            map_digest: self.map_digest.clone(),
            config_digest: self.config_digest.clone(),
            users_digest: Some(self.users_digest.clone()),
            uptime_ms,
            sentinel_port: 26379,
            clock_ms: uptime_ms + 1_000_000,
            bound: self.bound(&silent),
            peers: members().filter(|member| member.id != self.id).map(|member| opinion(member.id)).collect(),
            usage: Usage { used_bytes: 1 << 20, ..Usage::default() },
            serving_since_ms: self.leads().map(|_| 1_700_000_000_000),
            ..NodeReport::blank(
                self.id,
                self.identity.name.clone(),
                self.identity.uid.clone(),
                self.identity.shard,
            )
        }
    }
}

fn stale(promised: Epoch) -> String {
    format!("{STALE_EPOCH} epoch {promised} was promised")
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
