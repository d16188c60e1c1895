//! Polls nodes and proxies on behalf of a page. Each gets its own task and connection, so an unresponsive
//! node does not delay the others.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use serde_json::json;
use tokio::sync::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::events::{Events, joined, present};
use super::proxy::HotKeys;
use super::questions::{NAME, Progress, Topic};
use super::{App, Backend, Process, Seen};
use crate::Failure;
use crate::annotated::shards;
use crate::client::{ANSWER_WITHIN, Link, Login};
use crate::reach::{Node, Reach};

/// Maximum number of nodes polled per topic. On Kubernetes, every connection goes through the API server.
const MAX_NODES: usize = 64;

/// Delay before retrying a node, and between checks that a finished scan still applies.
const AGAIN: Duration = Duration::from_secs(3);

/// How long a late scan step may still take. A new connection would restart the scan and reach the same slow keys.
const SLOW_STEP: Duration = Duration::from_secs(300);

/// How long credentials are cached for new connections. Passwords and certificates can be rotated.
const LOGIN_AGE: Duration = Duration::from_secs(15);

/// Polls the nodes of one cluster.
pub(super) struct Poller<B> {
    app: Rc<App<B>>,
    id: String,
    events: Events,
    hot_keys: HotKeys,
    login: Mutex<Option<(Instant, Result<Login, String>)>>,
}

impl<B: Backend> Poller<B> {
    pub fn new(app: Rc<App<B>>, id: &str, events: Events) -> Rc<Self> {
        Rc::new(Self {
            app,
            id: id.to_owned(),
            events,
            hot_keys: HotKeys::default(),
            login: Mutex::default(),
        })
    }

    /// Streams the results for a topic indefinitely, tracking nodes as they are added and removed.
    pub async fn follow(self: &Rc<Self>, topic: Topic, only: Option<u16>) {
        let (mut board, mut tasks) = (self.app.board.clone(), JoinSet::new());
        let (mut polled, mut reported) = (BTreeMap::<String, AbortHandle>::new(), None);
        while let Some(seen) = present(&self.app, &self.id).await {
            let (nodes, all) = chosen(&seen, topic, only, |name| polled.contains_key(name));
            let mut names: Vec<_> = nodes.iter().map(|node| node.name.clone()).collect();
            names.sort();
            polled.extract_if(.., |name, _| !names.contains(name)).for_each(|(_, task)| task.abort());
            while tasks.try_join_next().is_some() {}
            let event = json!({ "about": topic.name(), "nodes": names, "of": all });
            if reported.as_ref() != Some(&event) {
                reported = Some(event.clone());
                self.events.send("asked", event).await;
            }
            for name in names {
                let task = Rc::clone(self).keep_polling(topic, name.clone());
                polled.entry(name).or_insert_with(|| tasks.spawn_local(task));
            }
            if board.changed().await.is_err() {
                return;
            }
        }
    }

    async fn keep_polling(self: Rc<Self>, topic: Topic, name: String) {
        loop {
            let Err(why) = self.converse(topic, &name).await;
            self.report(topic, &name, why.to_string()).await;
            sleep(AGAIN).await;
        }
    }

    async fn report(&self, topic: Topic, name: &str, error: String) {
        self.events.send(topic.name(), json!({ "node": name, "error": error })).await;
    }

    async fn converse(&self, topic: Topic, name: &str) -> Result<Infallible, Failure> {
        let now = || self.app.board.borrow().get(&self.id).ok_or("the cluster no longer exists");
        let seen = now()?;
        let process = seen.processes.iter().find(|process| process.node.name == name);
        let Process { node, is_proxy, .. } = process.ok_or_else(|| format!("{name} is not running"))?;
        let reach = self.app.backend.reach(&seen)?;
        let login = self.login(&reach, &seen).await?;
        // These topics use only `PROXY` commands, which the proxy's own user can run while no master responds.
        let own = match topic {
            Topic::Proxies | Topic::Slow if *is_proxy => self.app.who.as_proxy_user(&reach, &login).await,
            _ => None,
        };
        let needs_master = *is_proxy && own.is_none();
        let late =
            || timeout_message(name, needs_master && now().is_ok_and(|seen| proxy_responds(&seen, name)));
        let began = Instant::now();
        let mut link = match Link::open(&reach, node, own.as_ref().unwrap_or(&login), &[]).await {
            Err(_) if began.elapsed() >= ANSWER_WITHIN => return Err(late().into()),
            opened => opened?,
        };
        // An error reply is harmless: without permission to name the connection, the dashboard just appears
        // as an ordinary client.
        timeout(ANSWER_WITHIN, link.query(&["CLIENT", "SETNAME", NAME])).await.map_err(|_| late())??;
        let mut progress = Progress::default();
        loop {
            let latest = now()?;
            let answer = {
                let mut polling =
                    pin!(topic.query(&mut link, *is_proxy, &mut progress, &latest, &self.hot_keys));
                let mut answer = timeout(ANSWER_WITHIN, &mut polling).await;
                if answer.is_err() && matches!(topic, Topic::SomeKeys | Topic::AllKeys) {
                    self.report(topic, name, late()).await;
                    answer = timeout(SLOW_STEP, polling).await;
                }
                answer.map_err(|_| late())?
            };
            let answer = answer.map_err(|why| format!("{name}: {why}"))?;
            let when = json!({ "time": jiff::Timestamp::now().as_millisecond() });
            self.events.send(topic.name(), json!({ "node": name, "answer": joined(when, answer) })).await;
            while progress.scan.is_done() {
                sleep(AGAIN).await;
                let latest = now()?;
                let checked = timeout(SLOW_STEP, progress.scan.restart_if_migrated(&mut link, &latest)).await;
                checked.map_err(|_| late())?.map_err(|why| format!("{name}: {why}"))?;
            }
            sleep(topic.period()).await;
        }
    }

    async fn login(&self, reach: &impl Reach, seen: &Seen) -> Result<Login, String> {
        let mut kept = self.login.lock().await;
        if let Some((_, login)) = kept.as_ref().filter(|(since, _)| since.elapsed() < LOGIN_AGE) {
            return login.clone();
        }
        let login = self.app.who.login_silently(reach, &seen.cluster).await.map_err(|why| why.to_string());
        *kept = Some((Instant::now(), login.clone()));
        login
    }
}

/// Whether the operator gets replies from a proxy.
fn proxy_responds(seen: &Seen, name: &str) -> bool {
    let proxy = seen.cluster.status.as_ref().and_then(|status| status.proxy.as_ref());
    proxy.is_some_and(|proxy| proxy.instances.iter().any(|one| one.name == name && one.clients.is_some()))
}

fn timeout_message(name: &str, waits_for_master: bool) -> String {
    let seconds = ANSWER_WITHIN.as_secs();
    if waits_for_master {
        format!(
            "{name} is running, but needs a master to check your permissions, and no reply arrived within \
             {seconds} s; check the shards in the Overview"
        )
    } else {
        format!("{name} did not reply within {seconds} s")
    }
}

/// Returns the nodes to poll and the total number of candidates. If there are too many, selects whole shards:
/// first those already being polled, then the busiest.
fn chosen(
    seen: &Seen,
    topic: Topic,
    only: Option<u16>,
    is_polled: impl Fn(&str) -> bool,
) -> (Vec<&Node>, usize) {
    let includes_proxies =
        topic == Topic::Proxies || (matches!(topic, Topic::Clients | Topic::Slow) && only.is_none());
    let proxies = seen.processes.iter().filter(|one| one.is_proxy && includes_proxies).map(|one| &one.node);
    let proxy_count = proxies.clone().count();
    if topic == Topic::Proxies {
        return (proxies.take(MAX_NODES).collect(), proxy_count);
    }
    // The status of a large cluster does not list all nodes.
    let mut by_shard = BTreeMap::<u16, Vec<&Node>>::new();
    for process in seen.processes.iter().filter(|one| !one.is_proxy) {
        if let Some(Ok(shard)) = process.node.name.rsplit('-').nth(1).map(str::parse) {
            by_shard.entry(shard).or_default().push(&process.node);
        }
    }
    let mut groups = Vec::new();
    for shard in shards(&seen.cluster).filter(|shard| only.is_none_or(|only| shard.index == only)) {
        let mut nodes = by_shard.remove(&shard.index).unwrap_or_default();
        nodes.retain(|node| !topic.is_for_masters() || shard.master.as_ref() == Some(&node.name));
        let load = shard.usage.as_ref().map_or(0, |usage| usage.commands_per_second);
        groups.push((Reverse((nodes.iter().any(|node| is_polled(&node.name)), load)), nodes));
    }
    groups.sort_by_key(|(rank, _)| *rank);
    let all = proxy_count + groups.iter().map(|(_, nodes)| nodes.len()).sum::<usize>();
    let mut nodes: Vec<_> = proxies.take(MAX_NODES / 2).collect();
    for (_, group) in groups {
        if nodes.len() + group.len() <= MAX_NODES {
            nodes.extend(group);
        }
    }
    (nodes, all)
}

#[cfg(test)]
mod tests {
    use super::super::board::tests::seen;
    use super::*;

    #[test]
    fn of_a_large_cluster_the_busiest_shards_are_asked_and_stay_asked() {
        let seen = seen(100);
        let names = |topic, only| {
            let (nodes, all) = chosen(&seen, topic, only, |name| name == "a-3-1");
            (nodes.iter().map(|node| node.name.clone()).collect::<Vec<_>>(), all)
        };
        let (nodes, all) = names(Topic::Load, None);
        assert_eq!((nodes.len(), all), (MAX_NODES, 200));
        assert_eq!(nodes[..3], ["a-3-0", "a-3-1", "a-99-0"]);
        assert_eq!(names(Topic::Slots, Some(7)), (vec!["a-7-0".to_owned()], 1));
    }
}
