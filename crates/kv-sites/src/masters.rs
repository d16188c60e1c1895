//! Requests to all masters of a site, and management of the tasks that replicate from a peer's masters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use kv_client::Nodes;
use kv_crdt::protocol::State;
use kv_protocol::sites::{Status, clock_skew_ms};
use kv_protocol::users::Table;
use kv_types::slot::SlotSet;
use serde::de::DeserializeOwned;
use tokio::task::{AbortHandle, JoinSet};

use crate::error::{Error, Result};
use crate::local::LocalMaster;
use crate::peer::PeerMaster;
use crate::problems::{Component, Problems};
use crate::{Link, unix_ms};

/// The state that a master reports. Each site mode has its own type.
pub(crate) trait MasterState: DeserializeOwned {
    /// The subcommand that returns this state.
    const SUBCOMMAND: &'static str;

    fn status(&self) -> &Status;
}

impl MasterState for Status {
    const SUBCOMMAND: &'static str = "STATUS";

    fn status(&self) -> &Status {
        self
    }
}

impl MasterState for State {
    const SUBCOMMAND: &'static str = "STATE";

    fn status(&self) -> &Status {
        &self.status
    }
}

/// Whether the masters together cover all slots.
pub(crate) fn is_whole(masters: &[impl MasterState]) -> bool {
    masters.iter().fold(SlotSet::default(), |all, one| all.union(&one.status().slots)) == SlotSet::all()
}

/// Collects the successful replies. Also returns the first error if they do not cover all slots.
fn gather<T: MasterState>(answers: Vec<Result<T>>, none: impl FnOnce() -> Error) -> (Vec<T>, Option<Error>) {
    let (mut all, mut failure) = (Vec::new(), None);
    for answer in answers {
        match answer {
            Ok(status) => all.push(status),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    let failure = (!is_whole(&all)).then(|| failure.unwrap_or_else(none));
    (all, failure)
}

/// The masters of this site.
pub(crate) struct LocalMasters {
    nodes: Arc<Nodes>,
    pub all: BTreeMap<u16, LocalMaster>,
}

impl LocalMasters {
    pub(crate) const fn new(nodes: Arc<Nodes>) -> Self {
        Self { nodes, all: BTreeMap::new() }
    }

    /// The connection to the master of a shard.
    pub(crate) fn of(&mut self, shard: u16) -> &mut LocalMaster {
        self.all.entry(shard).or_insert_with(|| LocalMaster::new(Arc::clone(&self.nodes), shard))
    }

    /// Returns the state of every master that replies.
    pub(crate) async fn query<T: MasterState>(&mut self, problems: &Problems) -> Vec<T> {
        let shards = self.nodes.shards();
        self.all.retain(|shard, _| shards.contains(shard));
        shards.into_iter().for_each(|shard| _ = self.of(shard));
        let answers = join_all(self.all.values_mut().map(LocalMaster::status)).await;
        let none = || Error::Node {
            node: "this site".to_owned(),
            why: "its masters do not serve all slots".to_owned(),
        };
        let (all, failure) = gather(answers, none);
        problems.note(Component::Local, failure.as_ref());
        all
    }
}

/// The masters of another site.
pub(crate) struct PeerMasters {
    link: Arc<Link>,
    pub all: BTreeMap<u16, PeerMaster>,
    /// Digests of the peer's user tables that have already been imported.
    users_digests: BTreeSet<String>,
}

impl PeerMasters {
    pub(crate) const fn new(link: Arc<Link>) -> Self {
        Self { link, all: BTreeMap::new(), users_digests: BTreeSet::new() }
    }

    /// Returns the state of every master that replies.
    pub(crate) async fn query<T: MasterState>(&mut self) -> Vec<T> {
        let (link, shards) = (&self.link, self.link.peer.shards());
        self.all.retain(|shard, _| shards.contains(shard));
        for shard in shards {
            self.all.entry(shard).or_insert_with(|| PeerMaster::new(Arc::clone(link), shard));
        }
        let requested_ms = unix_ms();
        let answers: Vec<Result<T>> = join_all(self.all.values_mut().map(PeerMaster::status)).await;
        let (all, failure) = gather(answers, || link.peer.unreachable("its masters do not serve all slots"));
        let clocks = all.iter().map(|master| master.status().now_ms);
        if let Some(skew) = clock_skew_ms(clocks, &(requested_ms..=unix_ms())) {
            link.clock_skew_ms.store(skew, Ordering::Relaxed);
        }
        // Do not report a failure until the initial master discovery has finished.
        let failure =
            failure.and_then(|failure| link.peer.failure().or((!self.all.is_empty()).then_some(failure)));
        link.problems.note(Component::Peer, failure.as_ref());
        all
    }

    /// Replicates ACL user changes made by clients from the `peer` masters to the `own` masters.
    pub(crate) async fn import_users<T: MasterState>(
        &mut self,
        masters: &mut LocalMasters,
        own: &[T],
        peer: &[T],
    ) -> Result<()> {
        self.users_digests.retain(|digest| peer.iter().any(|master| master.status().users_digest == *digest));
        for status in peer.iter().map(T::status) {
            let is_new = !self.users_digests.contains(&status.users_digest);
            let Some(source) = self.all.get_mut(&status.shard).filter(|_| is_new) else { continue };
            let users: Table = source.users().await?;
            for master in own {
                masters.of(master.status().shard).merge_users(&users).await?;
            }
            self.users_digests.insert(status.users_digest.clone());
        }
        Ok(())
    }
}

/// The tasks that replicate from the shards of another site.
#[derive(Default)]
pub(crate) struct Followers {
    tasks: JoinSet<()>,
    /// Keyed by site epoch and shard.
    running: BTreeMap<(u64, u16), AbortHandle>,
}

impl Followers {
    /// Ensures that exactly one follower runs per shard in the wanted site epoch, and stops all others.
    pub(crate) fn reconcile<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        link: &Link,
        wanted: Option<(u64, impl Fn(u16) -> F)>,
    ) {
        let (shards, epoch) = (link.peer.shards(), wanted.as_ref().map(|(epoch, _)| *epoch));
        let is_over = |key: &(u64, u16), _: &mut _| Some(key.0) != epoch || !shards.contains(&key.1);
        for ((_, shard), follower) in self.running.extract_if(.., is_over) {
            follower.abort();
            link.problems.forget(shard);
        }
        while self.tasks.try_join_next().is_some() {}
        self.running.retain(|_, follower| !follower.is_finished());
        let Some((epoch, follow)) = wanted else { return };
        for shard in shards {
            self.running.entry((epoch, shard)).or_insert_with(|| self.tasks.spawn(follow(shard)));
        }
    }
}
