//! A cross-site replicator between individual masters, which tests drive step by step.

use kv_crdt::Update;
use kv_crdt::protocol::State;
use kv_testkit::{Process, eventually};
use kv_types::slot::{Slot, SlotSet};
use redis::{FromRedisValue, RedisResult, Value};

/// Assigns a node to site `eu` or `us`. `eu` is the primary site.
pub fn join(node: &Process, site: &str) {
    let peer = if site == "eu" { "us" } else { "eu" };
    let directives = serde_json::json!({
        "kv-site": site, "kv-site-primary": "eu", "kv-site-mode": "active-active", "kv-site-peers": peer,
    });
    node.control(&["CONFIG", &directives.to_string()]).unwrap();
}

/// A master and its shard index.
#[derive(Clone, Copy)]
pub struct Master<'a>(pub &'a Process, pub u16);

impl Master<'_> {
    /// Sends a command followed by the cluster UID, the shard index and `args`.
    pub fn query<T: FromRedisValue>(self, command: &str, args: &[&[u8]]) -> RedisResult<T> {
        let login = if command.starts_with("KV") { "kv-operator:secret@" } else { "" };
        let client = redis::Client::open(format!("redis://{login}127.0.0.1:{}/", self.0.port))?;
        let mut request = redis::Cmd::new();
        request.arg(command.split(' ').collect::<Vec<_>>()).arg("uid").arg(self.1);
        args.iter().for_each(|arg| _ = request.arg(*arg));
        request.query(&mut client.get_connection()?)
    }

    pub fn state(self) -> State {
        let text: String = eventually("a master answers", || self.query("SITESYNC STATE", &[]).ok());
        serde_json::from_str(&text).unwrap()
    }

    /// Tells this master that it has received the other site's writes up to `time_ms`.
    pub fn hear(self, time_ms: u64) {
        let state = self.state();
        let heard = serde_json::json!({"sites": {state.peers[0].as_str(): time_ms}}).to_string();
        eventually("it is heard", || {
            self.query::<()>("KV SITE HEARD", &[state.term.as_bytes(), heard.as_bytes()]).ok()
        });
    }

    /// Tells this master whether the other site runs a current release.
    pub fn set_upgraded(self, are_upgraded: bool) {
        let (term, progress) =
            (self.state().term, serde_json::json!({"areUpgraded": are_upgraded}).to_string());
        eventually("it is told", || {
            self.query::<()>("KV SITE HEARD", &[term.as_bytes(), progress.as_bytes()]).ok()
        });
    }

    /// Applies the updates in a compressed command stream. Returns the slots that are behind.
    fn take(self, own: &State, compressed: &[u8]) -> SlotSet {
        let bytes = zstd::stream::decode_all(compressed).unwrap();
        let (mut parser, mut rest, mut words) = (redis::Parser::new(), bytes.as_slice(), Vec::new());
        while let Ok(Value::Array(command)) = parser.parse_value(&mut rest) {
            if let [Value::BulkString(name), Value::BulkString(key), Value::BulkString(update)] =
                command.as_slice()
                && name == b"CRDT"
                && Update::route(update).is_some_and(|route| own.status.slots.contains(route.slot))
            {
                words.extend([key.clone(), update.clone()]);
            }
        }
        let args: Vec<&[u8]> =
            [own.term.as_bytes()].into_iter().chain(words.iter().map(Vec::as_slice)).collect();
        serde_json::from_str(&self.query::<String>("KV SITE UPDATE", &args).unwrap()).unwrap()
    }

    /// Applies another site's stream from `offset`. The data must fit in one reply. Returns the slots that
    /// are behind.
    pub fn follow(self, from: Self, offset: u64) -> SlotSet {
        let (own, head) = (self.state(), from.state().status.head);
        let offset = offset.to_string();
        let args =
            [own.status.wish.site.as_bytes(), head.replid.as_bytes(), offset.as_bytes(), offset.as_bytes()];
        let bytes = eventually("the stream is confirmed", || {
            let (state, bytes): (String, Vec<u8>) = from.query("SITESYNC UPDATES", &args).unwrap();
            (serde_json::from_str::<State>(&state).unwrap().status.head.confirmed >= head.end)
                .then_some(bytes)
        });
        self.take(&own, &bytes)
    }

    /// Compares contexts with another site. Returns the slots that are behind, as one set per
    /// `SITESYNC CONTEXTS` reply.
    pub fn compare(self, from: Self) -> Vec<SlotSet> {
        let (own, mut next, mut behind) = (self.state(), Some(0), Vec::new());
        while let Some(first) = next {
            let (site, first) = (own.status.wish.site.as_bytes(), first.to_string());
            let (state, contexts): (String, Vec<u8>) =
                from.query("SITESYNC CONTEXTS", &[site, first.as_bytes()]).unwrap();
            next = serde_json::from_str::<(State, Option<Slot>)>(&state).unwrap().1;
            behind.push(self.take(&own, &contexts));
        }
        behind
    }

    /// Merges the first batch of these slots, and returns the slots that it covered.
    pub fn merge(self, from: Self, slots: &SlotSet) -> RedisResult<SlotSet> {
        let own = self.state();
        let (site, term) = (own.status.wish.site.as_bytes(), own.term.as_bytes());
        let wanted: Vec<u8> = self.query("KV SITE WANTED", &[term, &serde_json::to_vec(slots).unwrap()])?;
        let (covered, copies): (String, Vec<u8>) = from.query("SITESYNC COPY", &[site, &wanted])?;
        self.query::<()>("KV SITE MERGE", &[term, &zstd::stream::decode_all(copies.as_slice()).unwrap()])?;
        Ok(serde_json::from_str(&covered).unwrap())
    }

    /// Merges all slots that are behind another site, and returns their number.
    pub fn catch_up(self, from: Self) -> usize {
        let mut behind = self.compare(from).iter().fold(SlotSet::default(), SlotSet::union);
        let count = behind.len();
        while !behind.is_empty() {
            let covered = self.merge(from, &behind).unwrap();
            behind = behind.without(&covered);
        }
        count
    }
}
