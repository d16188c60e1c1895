//! Restricts what a replica may send once it has requested the stream. From then on, its connection carries
//! only the snapshot and the stream, so any reply would be mistaken for replication data.

use crate::command::{Args, CommandSpec, as_asked};
use crate::replication::FeedState;
use crate::server::{ClientKey, Server};
use crate::{names, warning};

/// Commands that can run without a reply: acknowledgements and repeated sync requests.
const SILENT: [&str; 3] = ["replconf", "psync", "sync"];

impl Server {
    /// Like [`Server::dispatch`], for a request from a replica. After the handshake, any request that
    /// produces a reply closes the connection instead.
    #[cold]
    pub(in crate::server) fn dispatch_of_replica(
        &mut self,
        key: ClientKey,
        spec: Option<&'static CommandSpec>,
        words: &[&[u8]],
    ) -> bool {
        let Some(client) = self.clients.get(key).filter(|_| !words.is_empty()) else { return true };
        let is_fed = client.feed().is_some_and(|feed| feed.state != FeedState::Handshake);
        let (before, words) = (client.output.len(), names::translate(spec, words));
        if !is_fed {
            return self.dispatch(key, spec, &words);
        }
        if self.execution.interlude.is_busy() && spec.is_none() {
            // During a long-running script, requests are dispatched without a `spec`, and requests from
            // replicas wait.
            if client.table().lookup(Args::new(&words).at(0)).is_some() {
                return self.dispatch(key, spec, &words);
            }
        } else if spec.is_some_and(|spec| SILENT.contains(&spec.name)) {
            let is_done = self.dispatch(key, spec, &words);
            if self.clients.get(key).is_none_or(|client| client.output.len() <= before) {
                return is_done;
            }
        }
        let name = spec.map_or("unknown", |spec| as_asked(spec, Args::new(&words)).full_name);
        if let Some(client) = self.clients.get_mut(key) {
            client.output.truncate(before);
            // The message starts with Valkey's wording, because log alerts look for it.
            warning!(
                "Replica generated a reply to command '{name}', disconnecting it: {} must use another connection for commands",
                client.peer
            );
        }
        self.clients.doom(key);
        true
    }
}
