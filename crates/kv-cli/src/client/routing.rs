//! Routes a request to the right node or to all masters, and retries during failovers and slot migrations.

use kv_api::{KvClusterStatus, NodeHealth};
use kv_types::slot::key_slot;

use super::link::{Error, Request};
use super::pool::{Deadline, Master, Pool};
use super::reply::{Reply, number};
use super::scope::{Join, Words};
use crate::reach::Reach;

/// Replies from several nodes, each paired with the node's name.
pub(super) type Replies = Vec<(String, Reply)>;

/// Which error replies are retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    /// Retry all transient errors.
    Always,
    /// Do not retry a redirection back to a node that was already tried: it means that the request has keys
    /// on both nodes.
    Transaction,
    /// Only follow redirections to other nodes, because a script that has already run can return any error.
    Script,
}

/// Parses a `MOVED` error into slot, host and port.
pub(super) fn redirection(reply: &Reply) -> Option<(u16, &str, u16)> {
    let (slot, address) = reply.error()?.strip_prefix("MOVED ")?.split_once(' ')?;
    let (host, port) = address.rsplit_once(':')?;
    Some((slot.parse().ok()?, host, port.parse().ok()?))
}

/// Whether the reply is a transient error.
fn is_passing(reply: &Reply) -> bool {
    const REFUSALS: [&str; 4] = ["CLUSTERDOWN ", "TRYAGAIN ", "LOADING ", "READONLY You can't write"];
    reply.error().is_some_and(|error| REFUSALS.iter().any(|start| error.starts_with(start)))
}

impl<R: Reach> Pool<'_, R> {
    /// Retries `attempt` until it succeeds, fails permanently, or times out.
    pub async fn with_retries<T>(
        &mut self,
        mut attempt: impl AsyncFnMut(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let deadline = Deadline::start();
        loop {
            match attempt(self).await {
                Err(error) if error.may_pass() && self.wait(deadline).await? => {}
                outcome => return outcome,
            }
        }
    }

    /// Sends a request with redirections and retries. Returns the node that finally replied, and its reply.
    pub async fn follow(&mut self, request: Request<'_>, retry: Retry) -> Result<(String, Reply), Error> {
        let deadline = Deadline::start();
        loop {
            let outcome = self.redirect(request).await;
            let may_pass = match &outcome {
                Err(error) => error.may_pass(),
                Ok((_, reply)) if redirection(reply).is_some() => retry == Retry::Always,
                Ok((_, reply)) => is_passing(reply) && retry != Retry::Script,
            };
            if !may_pass || !self.wait(deadline).await? {
                return outcome;
            }
        }
    }

    /// Follows redirections, trying each node at most once.
    async fn redirect(&mut self, request: Request<'_>) -> Result<(String, Reply), Error> {
        let (mut node, mut tried) = (self.first()?, Vec::new());
        loop {
            let reply = self.call(&node, request).await?;
            let Some((slot, host, port)) = redirection(&reply) else {
                if !is_passing(&reply) {
                    self.prefer(&node);
                }
                return Ok((node, reply));
            };
            let next = self.locate(slot, host, port).await?;
            tried.push(node.clone());
            if tried.contains(&next) {
                return Ok((node, reply));
            }
            node = next;
        }
    }

    /// Runs a command on all masters. Nothing is sent until all of them are connected.
    pub async fn at_masters(&mut self, words: &Words, join: Join) -> Result<Replies, Error> {
        let is_repeatable = matches!(join, Join::Sum | Join::Concat | Join::Random | Join::Flush);
        let mut is_sent = false;
        let attempt = async |pool: &mut Self| {
            let masters = pool.masters().await?;
            let names: Vec<_> = masters.iter().map(|master| master.name.clone()).collect();
            pool.prepare(&names).await?;
            if is_repeatable {
                pool.check_roles(&names).await?;
            }
            is_sent = true;
            let replies = pool.at_prepared(names, words).await;
            if !is_repeatable {
                return Ok(replies);
            }
            if let Some((node, reply)) = replies.iter().find(|(_, reply)| is_passing(reply)) {
                return Err(Error::Down(format!("{node}: {}", reply.error().unwrap_or_default())));
            }
            // Keys that were migrated in the meantime would be missed or counted twice.
            if pool.masters().await? != masters {
                return Err(Error::Down("slot ownership keeps changing; try again".to_owned()));
            }
            Ok(replies)
        };
        let outcome = self.with_retries(attempt).await;
        match outcome {
            Err(error) if is_sent && join == Join::Flush => {
                Err(Error::Unknown(format!("some shards may not have been flushed: {error}")))
            }
            Err(error) if error.may_pass() => Err(Error::Down(format!(
                "{error}; this command needs all masters (use --node to send it to a single node)"
            ))),
            outcome => outcome,
        }
    }

    /// Runs a command on all running nodes. With [`Join::Any`], unreachable nodes are skipped.
    pub async fn at_nodes(&mut self, words: &Words, join: Join) -> Result<Replies, Error> {
        let names = self.running().await?;
        self.first()?;
        match self.prepare(&names).await {
            Err(error) if join != Join::Any || !error.may_pass() => Err(error),
            _ => Ok(self.at_prepared(names, words).await),
        }
    }

    /// Fails if any of these prepared nodes is still waiting for a role. The slot map may still list such a
    /// node as a master, but it would report no keys.
    async fn check_roles(&mut self, names: &[String]) -> Result<(), Error> {
        let info = [b"INFO".to_vec(), b"cluster".to_vec()];
        for (name, reply) in names.iter().zip(self.call_all(names, Request::One(&info)).await) {
            let reply = reply.map_err(|error| Error::Down(error.to_string()))?;
            let status = if reply.has_error() { self.status().await? } else { None };
            if waits_for_role(name, &reply, status.as_ref()) {
                return Err(Error::Down(format!("the shard of {name} has no master")));
            }
        }
        Ok(())
    }

    async fn at_prepared(&mut self, names: Vec<String>, words: &Words) -> Replies {
        let replies = self.call_all(&names, Request::One(words)).await;
        names.into_iter().zip(replies.into_iter().map(|reply| reply.unwrap_or_else(Reply::refusal))).collect()
    }

    /// One step of `SCAN` over all shards.
    pub async fn scan(&mut self, words: &Words) -> Result<Reply, Error> {
        let Some(cursor) = words.get(1).and_then(|word| number::<u128>(word)) else {
            return Ok(Reply::refusal("invalid cursor"));
        };
        let attempt = async |pool: &mut Self| {
            let masters = pool.masters().await?;
            let cursor = Cursor::read(cursor, &masters);
            let Some(master) = masters.get(usize::from(cursor.shard)) else {
                return Ok(Reply::refusal("invalid cursor"));
            };
            let names = std::slice::from_ref(&master.name);
            pool.prepare(names).await?;
            pool.check_roles(names).await?;
            let mut words = words.to_vec();
            words.splice(1..2, [cursor.inner.to_string().into_bytes()]);
            let reply = pool.call(&master.name, Request::One(&words)).await?;
            let Some(inner) = number(reply.at(0).bytes()) else { return Ok(reply) };
            let next = match cursor.after(inner, masters.len()) {
                // The last step may have missed slots that were migrated just before it ran.
                0 if pool.masters().await? != masters => u128::from(u16::MAX),
                next => next,
            };
            Ok(Reply::Array(vec![Reply::Bulk(next.to_string().into_bytes()), reply.at(1).clone()]))
        };
        self.with_retries(attempt).await
    }
}

/// Whether a node is waiting for a role, according to its `INFO` reply. Falls back to the cluster status if
/// the user may not run `INFO`.
fn waits_for_role(name: &str, info: &Reply, status: Option<&KvClusterStatus>) -> bool {
    use NodeHealth::{DiskFull, Leaving, Ready};
    let mut nodes = status.into_iter().flat_map(|status| &status.shards).flat_map(|shard| &shard.nodes);
    info.text()
        .lines()
        .any(|line| matches!(line.strip_prefix("kv_state:"), Some("Blank" | "Joining" | "Fenced")))
        || nodes.any(|node| node.name == name && !matches!(node.state, Ready | DiskFull | Leaving))
}

/// Merges the replies from several nodes into one. Returns `None` if they must be shown separately.
pub(super) fn joined(replies: &Replies, join: Join) -> Option<Reply> {
    let all = || replies.iter().map(|(_, reply)| reply);
    let first = all().next()?;
    let is_same = all().all(|reply| reply == first);
    let failed = replies.iter().find_map(|(node, reply)| Some(format!("{} (at {node})", reply.error()?)));
    match (join, failed) {
        _ if replies.len() == 1 => Some(first.clone()),
        (_, Some(_)) | (Join::Same | Join::Flush, _) if is_same => Some(first.clone()),
        (Join::Each | Join::Same | Join::Flush, _) => None,
        (Join::Any, _) => all().find(|reply| !reply.has_error()).cloned(),
        (_, Some(failed)) => Some(Reply::Error(failed)),
        (Join::Sum, None) => Some(Reply::Integer(all().filter_map(Reply::integer).sum())),
        (Join::Least, None) => all().filter_map(Reply::integer).min().map(Reply::Integer),
        (Join::Concat, None) => Some(Reply::Array(all().flat_map(Reply::items).cloned().collect())),
        (Join::Random, None) => {
            let keys: Vec<_> = all().filter(|reply| **reply != Reply::Nil).collect();
            let drawn = (getrandom::u32().unwrap_or_default() as usize).checked_rem(keys.len());
            Some(drawn.and_then(|index| keys.get(index)).map_or(Reply::Nil, |key| (*key).clone()))
        }
    }
}

/// A position in a cluster-wide scan. All state is encoded in the cursor number, so another process can
/// resume the scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cursor {
    shard: u16,
    /// The cursor of the shard's master.
    inner: u64,
    /// Checksum of the slot map at the start of the scan.
    map: u16,
}

impl Cursor {
    /// Decodes a cursor. If the slot map has changed, the scan restarts, so it may return a key twice but
    /// never misses one.
    fn read(number: u128, masters: &[Master]) -> Self {
        let described: Vec<_> =
            masters.iter().map(|master| format!("{} {:?}", master.name, master.slots)).collect();
        let map = key_slot(described.concat().as_bytes()) + 1;
        let cursor = Self { shard: number as u16, map: (number >> 16) as u16, inner: (number >> 32) as u64 };
        if cursor.map == map { cursor } else { Self { shard: 0, inner: 0, map } }
    }

    /// Encodes the next cursor for the user, given the cursor `inner` that the master returned.
    fn after(self, inner: u64, shards: usize) -> u128 {
        let shard = self.shard + u16::from(inner == 0);
        if usize::from(shard) >= shards {
            return 0;
        }
        u128::from(inner) << 32 | u128::from(self.map) << 16 | u128::from(shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_sum_leaves_out_a_shard() {
        let of = |replies: [Reply; 2], join| {
            joined(&["a-0-0".to_owned(), "a-1-0".to_owned()].into_iter().zip(replies).collect(), join)
        };
        let (ok, refused) = (Reply::status("OK"), Reply::refusal("no"));
        assert_eq!(of([Reply::Integer(2), Reply::Integer(2)], Join::Sum), Some(Reply::Integer(4)));
        assert_eq!(
            of([Reply::Integer(2), refused.clone()], Join::Sum),
            Some(Reply::refusal("no (at a-1-0)"))
        );
        assert_eq!(of([ok.clone(), ok.clone()], Join::Flush), Some(ok.clone()));
        assert_eq!(of([ok.clone(), refused.clone()], Join::Flush), None);
        assert_eq!(of([ok.clone(), ok.clone()], Join::Each), None);
        assert_eq!(of([refused, ok.clone()], Join::Any), Some(ok.clone()));
        assert_eq!(of([Reply::Nil, ok.clone()], Join::Random), Some(ok));
        assert_eq!(of([Reply::Nil, Reply::Nil], Join::Random), Some(Reply::Nil));
    }

    #[test]
    fn a_master_that_waits_for_its_role_counts_no_keys() {
        for (state, waits) in [("Master", false), ("Blank", true), ("Joining", true), ("Fenced", true)] {
            let info = Reply::Bulk(format!("# Cluster\r\nkv_state:{state}\r\n").into_bytes());
            assert_eq!(waits_for_role("a-0-0", &info, None), waits, "{state}");
        }
        let nodes = serde_json::json!([{ "name": "a-0-0", "state": "Ready" }, { "name": "a-0-1", "state": "Fenced" }]);
        let status: KvClusterStatus =
            serde_json::from_value(serde_json::json!({ "shards": [{ "index": 0, "nodes": nodes }] }))
                .unwrap();
        let refused = Reply::Error("NOPERM".to_owned());
        assert_eq!(
            ["a-0-0", "a-0-1"].map(|name| waits_for_role(name, &refused, Some(&status))),
            [false, true]
        );
    }

    #[test]
    fn a_scan_visits_each_shard_and_begins_again_when_slots_have_moved() {
        let master = |name: &str, slots| Master { name: name.into(), slots: vec![slots] };
        let masters = [master("a-0-0", 0..=99), master("a-1-0", 100..=16383)];
        let moved = [master("a-0-0", 0..=98), master("a-1-0", 99..=16383)];
        let (mut number, mut visited) = (0, Vec::new());
        for inner in [u64::MAX, 0, 5, 0] {
            let cursor = Cursor::read(number, &masters);
            visited.push((cursor.shard, cursor.inner));
            assert_eq!(Cursor::read(number, &moved), Cursor::read(0, &moved));
            number = cursor.after(inner, 2);
        }
        assert_eq!((number, visited), (0, vec![(0, 0), (0, u64::MAX), (1, 0), (1, 5)]));
    }
}
