//! What a replica may send once it has asked for the stream. From then on its connection carries only snapshot and
//! stream, so a reply would be taken for a part of them.

use crate::command::{Args, CommandSpec, as_asked};
use crate::replication::FeedState;
use crate::server::{ClientKey, Server};
use crate::{names, warning};

/// The commands that may have no reply: acknowledgements, and repeated requests for the stream.
const SILENT: [&str; 3] = ["replconf", "psync", "sync"];

impl Server {
    /// Runs a request of a replica, like [`Server::dispatch`]. After the handshake, a request that has a reply closes the
    /// connection instead.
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
        if self.is_busy() && spec.is_none() {
            // While a script runs long, requests come without their command, and those of replicas wait.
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
            // The first words are those of Valkey, which alerts on logs look for.
            warning!(
                "Replica generated a reply to command '{name}', disconnecting it: {} must use another connection for commands",
                client.peer
            );
        }
        self.clients.doom(key);
        true
    }
}
