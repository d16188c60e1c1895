//! Counts the errors that clients receive, and collects each worker's traffic statistics.

use std::sync::atomic::Ordering::Relaxed;

use kv_data::command::Args;
use kv_data::command::overhead::is_overhead;
use kv_data::resp::{Limits, Parsed, Request, RequestParser};

use super::hub::Hub;
use super::serve::Serve;
use crate::stats::Failure;
use crate::traffic::{DISCONNECTED, EVICTED, MAXCLIENTS, PROBE, Traffic, code, is_probe};
use crate::wire::{self, Scanner};

impl Hub {
    /// This worker's traffic since the proxy started.
    pub fn traffic(&self) -> Traffic {
        let is_counted = |id| self.view.table.get(id).is_some_and(|command| !is_overhead(&command.name));
        let counted = (0..).zip(&self.stats.requests).filter(|(id, count)| **count > 0 && is_counted(*id));
        let mut traffic =
            Traffic { requests: counted.map(|(_, count)| count).sum(), ..self.stats.traffic.clone() };
        // Rejected connections never reach a worker, so the first worker reports all of them.
        let rejected = if self.index == 0 { self.shared.rejected_connections.load(Relaxed) } else { 0 };
        for (code, count) in [(MAXCLIENTS, rejected), (EVICTED, self.stats.evicted_clients)] {
            if count > 0 {
                *traffic.codes.entry(code.to_owned()).or_default() += count;
            }
        }
        traffic
    }
}

impl Serve<'_> {
    /// Counts the error reply to a command, either as an error or as a feature probe.
    #[cold]
    pub fn count_error_reply(&mut self, failure: Failure, command: Option<u16>, reply: &[u8]) {
        let command = command.and_then(|id| self.hub.view.table.get(id));
        self.audit_error(command.map_or("", |command| &command.name), reply);
        match command {
            Some(command) if is_probe(&command.name, code(reply)) => self.hub.stats.traffic.count_code(PROBE),
            _ => self.count_error(failure, code(reply)),
        }
    }

    /// Rejects a feature probe that the command table cannot identify. Libraries send no probes in transactions.
    #[cold]
    pub fn refuse_probe(&mut self, error: impl AsRef<[u8]>) {
        if self.client.is_in_transaction() {
            return self.refuse(error);
        }
        self.hub.stats.traffic.count_code(PROBE);
        self.answer(|reply| reply.raw(&wire::error(error)));
    }

    /// Counts the buffered requests of a client that is being closed because connection setup failed. The first
    /// `answered` requests have already received an error.
    #[cold]
    pub fn count_abandoned_requests(&mut self, answered: usize) {
        let (input, mut start, mut count) = (&self.busy.input, self.busy.taken, 0);
        let (limits, mut request) = (Limits::trusted(usize::MAX), Request::default());
        while let Ok(Parsed::Complete) = RequestParser::default().parse(input, start, &limits, &mut request) {
            let Request { args, inline, end, .. } = std::mem::take(&mut request);
            let words = args.into_iter().filter_map(|range| input.get(range));
            let words: Vec<_> = words.chain(inline.iter().map(Vec::as_slice)).take(2).collect();
            if let Some(command) = self.hub.view.table.find(Args::new(&words)) {
                self.hub.stats.count_request(command.id);
            }
            (start, count) = (end, count + usize::from(!words.is_empty()));
        }
        (answered..count).for_each(|_| self.count_error(Failure::Unavailable, DISCONNECTED));
    }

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
        for error in items.filter(|item| item.starts_with(b"-")) {
            self.audit_error("exec", error);
            self.count_error(Failure::Node, code(error));
        }
    }

    /// Resets the errors and latency in `INFO`. Metrics and `PROXY INFO` are not affected.
    pub fn reset_traffic(&mut self) {
        let reset = |hub: &mut Hub| hub.history.at_reset = hub.traffic();
        // This worker resets immediately, so that the client's next pipelined request is counted.
        reset(self.hub);
        for other in (0..self.hub.crew.size()).filter(|index| *index != self.hub.index) {
            self.hub.crew.send(other, move |worker| reset(&mut worker.hub));
        }
    }
}
