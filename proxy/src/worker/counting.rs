//! Counts the errors that clients receive, and collects each worker's traffic statistics.

use super::hub::Hub;
use super::serve::Serve;
use crate::stats::Failure;
use crate::traffic::{Traffic, code};
use crate::wire::{self, Scanner};

/// Commands for connection setup and monitoring, which an idle proxy also receives.
const OVERHEAD: [&str; 6] = ["auth", "client", "hello", "info", "ping", "proxy"];

impl Hub {
    /// This worker's traffic since the proxy started.
    pub fn traffic(&self) -> Traffic {
        let is_counted = |id| {
            let name = self.view.table.get(id).and_then(|command| command.name.split('|').next());
            name.is_some_and(|name| !OVERHEAD.contains(&name))
        };
        let counted = (0..).zip(&self.stats.requests).filter(|(id, count)| **count > 0 && is_counted(*id));
        Traffic { requests: counted.map(|(_, count)| count).sum(), ..self.stats.traffic.clone() }
    }
}

impl Serve<'_> {
    /// Counts an error for the proxy and for this client.
    #[cold]
    pub fn count_error(&mut self, failure: Failure, code: &str) {
        self.client.errors += 1;
        // A dashboard whose user lacks permissions must not raise an alert about applications.
        if self.client.names.as_ref().is_none_or(|names| &*names.name != "kv-dashboard") {
            self.hub.stats.count_error(failure, code);
        }
    }

    /// Counts the commands that failed inside a transaction, given the reply to `EXEC`.
    #[inline(never)]
    pub fn count_errors_in_transaction(&mut self, reply: &[u8]) {
        if !reply.contains(&b'-') {
            return;
        }
        let mut rest =
            wire::array_header(reply).and_then(|(_, start)| reply.get(start..)).unwrap_or_default();
        let items = std::iter::from_fn(|| rest.split_off(..Scanner::default().scan(rest).ok()??));
        items
            .filter(|item| item.starts_with(b"-"))
            .for_each(|error| self.count_error(Failure::Node, code(error)));
    }

    /// Resets the errors and latency in `INFO`. Metrics and `PROXY INFO` are not affected.
    pub fn reset_traffic(&mut self) {
        let reset = |hub: &mut Hub| hub.history.at_reset = hub.traffic();
        // This worker resets immediately, so that the client's next pipelined request is counted.
        reset(self.hub);
        for other in (0..self.hub.crew.size()).filter(|index| *index != self.hub.index) {
            self.hub.crew.tell(other, move |worker| reset(&mut worker.hub));
        }
    }
}
