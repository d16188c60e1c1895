//! Dispatches commands and holds the session state, such as the selected database and the open transaction.

use futures::StreamExt;
use futures::stream::{self, BoxStream};

use super::link::{Error, Link, Request};
use super::pool::Pool;
use super::reply::Reply;
use super::routing::{Replies, Retry, joined, redirection};
use super::scope::{Join, Listen, NOTIFICATIONS, Scope, Words, names_all_keys, scope, word};
use crate::note;
use crate::reach::Reach;

/// A stream of messages, tagged with the node name if several nodes are sending. An error ends the stream.
pub(super) type Messages = BoxStream<'static, Result<(Option<String>, Reply), Error>>;

/// The result of a command.
pub(super) enum Outcome {
    Reply(Reply),
    /// Per-node replies, each of which describes only its own node.
    Each(Replies),
    Messages(Messages),
}

/// Commands queued since `MULTI`. They are not sent until `EXEC`, when the node that owns their keys is
/// known.
#[derive(Default)]
struct Transaction {
    commands: Vec<Vec<Vec<u8>>>,
    /// Whether a command was rejected, which aborts the whole transaction.
    has_failed: bool,
}

/// Runs commands against a cluster as if it were a single server, or against one of its nodes.
pub(super) struct Session<'a, R> {
    pool: Pool<'a, R>,
    /// The node selected with `--node`, which receives all commands.
    node: Option<String>,
    /// The initial settings, restored by `RESET`.
    first_settings: Vec<Vec<Vec<u8>>>,
    transaction: Option<Transaction>,
    /// The node on which keys are being watched.
    watched: Option<String>,
}

impl<'a, R: Reach> Session<'a, R> {
    pub fn new(pool: Pool<'a, R>, node: Option<String>) -> Self {
        Self { first_settings: pool.settings.clone(), pool, node, transaction: None, watched: None }
    }

    /// Connects to a node to verify the credentials.
    pub async fn check(&mut self) -> Result<(), Error> {
        match self.node.clone() {
            Some(node) => self.pool.prepare(&[node]).await,
            None => self.pool.with_retries(async |pool| pool.prepare(&[pool.first()?]).await).await,
        }
    }

    /// Whether a transaction is open.
    pub const fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Marks the open transaction as failed, for example because one of its lines could not be parsed.
    pub fn spoil(&mut self) {
        self.transaction.iter_mut().for_each(|transaction| transaction.has_failed = true);
    }

    /// The prompt, such as `shop[2](TX)> `.
    pub fn prompt(&self, cluster: &str) -> String {
        let selected = self.pool.settings.iter().find(|words| word(words, 0) == "select");
        let database = selected.map(|words| word(words, 1)).filter(|database| database != "0");
        let database = database.map_or_else(String::new, |database| format!("[{database}]"));
        let transaction = if self.is_in_transaction() { "(TX)" } else { "" };
        format!("{}{database}{transaction}> ", self.node.as_deref().unwrap_or(cluster))
    }

    pub async fn run(&mut self, words: &Words) -> Result<Outcome, Error> {
        let (scope, name) = (scope(words), word(words, 0).to_uppercase());
        let reply = match scope {
            Scope::Reset => {
                self.pool.close();
                self.pool.settings.clone_from(&self.first_settings);
                (self.transaction, self.watched) = (None, None);
                Reply::status("RESET")
            }
            Scope::Exec | Scope::Discard if !self.is_in_transaction() => {
                Reply::refusal(format!("{name} without MULTI"))
            }
            Scope::Exec => self.exec().await?,
            Scope::Discard => {
                self.transaction = None;
                self.unwatch()
            }
            _ if self.is_in_transaction() => self.queue(words, scope).await?,
            Scope::Multi => {
                self.transaction = Some(Transaction::default());
                Reply::status("OK")
            }
            Scope::Watch => self.watch(words).await?,
            Scope::Unwatch => self.unwatch(),
            Scope::Unsupported => Reply::refusal(format!(
                "this form of {name} is not supported by this client; press Ctrl-C to end a subscription"
            )),
            Scope::Setting => {
                let (node, reply) = self.send(Request::One(words), Retry::Always).await?;
                if !reply.has_error() {
                    self.pool.set(&node, words);
                }
                reply
            }
            Scope::Listen(listen) => return self.listen(words, listen).await,
            _ if self.node.is_some() => self.send(Request::One(words), Retry::Always).await?.1,
            Scope::Keys => self.pool.follow(Request::One(words), Retry::Always).await?.1,
            Scope::Script => self.pool.follow(Request::One(words), Retry::Script).await?.1,
            Scope::SplitRead(split) => self.pool.split(words, split, false).await?,
            Scope::SplitWrite(split) => self.pool.split(words, split, true).await?,
            Scope::Computed => self.pool.compute(words).await?,
            Scope::Scan => self.pool.scan(words).await?,
            Scope::Masters(join) => return Ok(shown(self.pool.at_masters(words, join).await?, join)),
            Scope::Nodes(join) => {
                let replies = self.pool.at_nodes(words, join).await?;
                if word(words, 1) == "set" && replies.iter().any(|(_, reply)| !reply.has_error()) {
                    note(
                        "note: new and restarted nodes will not have this change; use spec.config to make \
                         it permanent",
                    );
                }
                return Ok(shown(replies, join));
            }
            Scope::Slot(slot) => {
                let at_owner = async |pool: &mut Pool<'a, R>| {
                    let owner = pool.owner(slot).await?;
                    pool.call(&owner, Request::One(words)).await
                };
                self.pool.with_retries(at_owner).await?
            }
            Scope::OneNode => Reply::refusal(format!(
                "this form of {name} applies to a single node: select one with --node"
            )),
            Scope::OneShard | Scope::KeylessScript => match self.refusal_of_one_shard(words, scope).await? {
                Some(refusal) => refusal,
                None => self.pool.follow(Request::One(words), Retry::Script).await?.1,
            },
        };
        Ok(Outcome::Reply(reply))
    }

    async fn send(&mut self, request: Request<'_>, retry: Retry) -> Result<(String, Reply), Error> {
        match self.node.clone() {
            Some(node) => self.pool.call(&node, request).await.map(|reply| (node, reply)),
            None => self.pool.follow(request, retry).await,
        }
    }

    /// Rejects a command that would misleadingly see only one of several shards. Also makes a master the
    /// first node to try.
    async fn refusal_of_one_shard(&mut self, words: &Words, scope: Scope) -> Result<Option<Reply>, Error> {
        let masters = self.pool.with_retries(async |pool| pool.masters().await).await?;
        masters.iter().take(1).for_each(|master| self.pool.prefer(&master.name));
        if masters.len() == 1 {
            return Ok(None);
        }
        let shards = masters.len();
        if scope == Scope::KeylessScript && !words.get(1).is_some_and(|script| names_all_keys(script)) {
            note(&format!("note: a script without keys sees only one of the {shards} shards"));
            return Ok(None);
        }
        let how = if self.is_in_transaction() { "send it outside of MULTI, or choose" } else { "choose" };
        let name = word(words, 0).to_uppercase();
        Ok(Some(Reply::refusal(format!(
            "{name} would reach only one of {shards} shards: {how} one with --node"
        ))))
    }

    async fn queue(&mut self, words: &Words, scope: Scope) -> Result<Reply, Error> {
        let refusal = match scope {
            Scope::Multi => return Ok(Reply::refusal("MULTI calls can not be nested")),
            Scope::Watch => return Ok(Reply::refusal("WATCH inside MULTI is not allowed")),
            Scope::Setting | Scope::Listen(_) | Scope::Unsupported | Scope::OneNode => {
                Some(Reply::refusal(format!("send {} outside of MULTI", word(words, 0).to_uppercase())))
            }
            Scope::Keys
            | Scope::SplitRead(_)
            | Scope::SplitWrite(_)
            | Scope::Computed
            | Scope::Script
            | Scope::Unwatch => None,
            _ if self.node.is_some() => None,
            // SCAN cursors are generated by this client, so a node would not understand them.
            Scope::Scan => Some(Reply::refusal("send SCAN outside of MULTI")),
            _ => {
                // Mark the transaction as failed during the check, in case the check fails or is cancelled.
                let had_failed = self.transaction.as_ref().is_some_and(|transaction| transaction.has_failed);
                self.spoil();
                let refusal = self.refusal_of_one_shard(words, scope).await?;
                self.transaction.iter_mut().for_each(|transaction| transaction.has_failed = had_failed);
                refusal
            }
        };
        let transaction = self.transaction.get_or_insert_default();
        transaction.has_failed |= refusal.is_some();
        transaction.commands.push(words.to_vec());
        Ok(refusal.unwrap_or_else(|| Reply::status("QUEUED")))
    }

    async fn exec(&mut self) -> Result<Reply, Error> {
        let Transaction { commands, has_failed } = self.transaction.take().unwrap_or_default();
        if has_failed {
            self.unwatch();
            return Ok(Reply::Error(
                "EXECABORT Transaction discarded because of previous errors.".to_owned(),
            ));
        }
        let request = Request::Transaction(&commands);
        let reply = match self.watched.take() {
            None => self.send(request, Retry::Transaction).await?.1,
            // Only the connection that ran WATCH can detect whether the keys have changed.
            Some(node) => match self.pool.link(&node).is_some_and(|link| link.watches) {
                true => self.pool.call_all(&[node], request).await.pop().unwrap_or(Ok(Reply::Nil))?,
                false => Reply::Nil,
            },
        };
        let why = match reply.error() {
            Some(_) if self.node.is_none() && redirection(&reply).is_some() => {
                "CROSSSLOT its keys are on several shards"
            }
            Some(why) if !why.starts_with("EXECABORT") && !why.starts_with("UNCERTAIN") => why,
            _ => return Ok(reply),
        };
        Ok(Reply::Error(format!("EXECABORT Transaction discarded because of: {why}")))
    }

    async fn watch(&mut self, words: &Words) -> Result<Reply, Error> {
        let (node, reply) = self.send(Request::One(words), Retry::Always).await?;
        match &self.watched {
            _ if reply.has_error() => {}
            None => {
                self.pool.link(&node).into_iter().for_each(|link| link.watches = true);
                self.watched = Some(node);
            }
            Some(watched) if *watched == node => {}
            Some(watched) => {
                // The transaction must not run with only some of its keys watched.
                self.pool.remove(watched);
                self.pool.remove(&node);
                return Ok(Reply::Error("CROSSSLOT the watched keys are on several shards".to_owned()));
            }
        }
        Ok(reply)
    }

    fn unwatch(&mut self) -> Reply {
        if let Some(node) = self.watched.take() {
            self.pool.remove(&node);
        }
        Reply::status("OK")
    }

    /// Sends a subscription or `MONITOR` command. Its connections are taken out of the pool and closed when
    /// the message stream is dropped.
    async fn listen(&mut self, words: &Words, listen: Listen) -> Result<Outcome, Error> {
        let replies = match listen {
            Listen::Keyspace | Listen::Monitor if self.node.is_none() => {
                self.pool.at_masters(words, Join::Each).await?
            }
            _ => vec![self.send(Request::One(words), Retry::Always).await?],
        };
        let links: Vec<_> =
            replies.iter().filter_map(|(node, _)| Some((node.clone(), self.pool.remove(node)?))).collect();
        let first = match replies.iter().find(|(_, reply)| reply.has_error()).or(replies.first()) {
            Some((_, reply)) if !reply.has_error() => reply.clone(),
            refused => return Ok(Outcome::Reply(refused.map_or(Reply::Nil, |(_, reply)| reply.clone()))),
        };
        let is_named = listen == Listen::Monitor && links.len() > 1;
        let feeds = links.into_iter().enumerate().map(|(index, (node, link))| {
            messages(node, link, is_named, listen == Listen::Keyspace && index > 0)
        });
        Ok(Outcome::Messages(stream::iter([Ok((None, first))]).chain(stream::select_all(feeds)).boxed()))
    }
}

fn shown(replies: Replies, join: Join) -> Outcome {
    joined(&replies, join).map_or(Outcome::Each(replies), Outcome::Reply)
}

/// Streams the messages from one node. `only_notifications` skips messages that another node also delivers.
fn messages(node: String, link: Link, is_named: bool, only_notifications: bool) -> Messages {
    let is_notification = |message: &Reply| {
        let channel = match message.at(0).bytes() {
            b"message" => message.at(1),
            b"pmessage" => message.at(2),
            _ => &Reply::Nil,
        };
        NOTIFICATIONS.iter().any(|start| channel.bytes().starts_with(start))
    };
    let next = move |(node, mut link): (String, Link)| async move {
        let message = loop {
            match link.receive().await {
                Ok(message) if only_notifications && !is_notification(&message) => {}
                Ok(message) => break Ok((is_named.then(|| node.clone()), message)),
                Err(why) => break Err(Error::Down(format!("{node} stopped sending messages: {why}"))),
            }
        };
        Some((message, (node, link)))
    };
    stream::unfold((node, link), next).boxed()
}
