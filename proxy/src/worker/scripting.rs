//! Scripts on a multi-shard cluster: where keyless scripts run, and which scripts are rejected.
//!
//! A KV node checks a script's commands itself, and reports the slot that a keyless script needs. For other
//! servers, the proxy inspects the script's source.

use kv_data::command::Args;
use kv_types::slot::{SLOT_COUNT, Slot};

use super::job::Route;
use super::serve::Serve;
use crate::pipeline::Ticket;
use crate::plan::Calls;
use crate::scripts;
use crate::shared::lock;
use crate::table::Command;
use crate::view::View;
use crate::wire::Value;

impl Serve<'_> {
    /// The commands called by a request's script, if the proxy has its source.
    pub fn calls(&self, command: &Command, args: Args<'_>) -> Option<Calls> {
        match command.name.as_str() {
            "eval" | "eval_ro" => Some(Calls::of(args.at(1))),
            "evalsha" | "evalsha_ro" => lock(&self.hub.shared.scripts).calls(&scripts::sha(args.at(1))?),
            "function|load" => args.all().last().map(|text| Calls::of(text)),
            _ => None,
        }
    }

    /// Guesses the route for a keyless script from its first argument, which is often a key.
    pub fn route_script(&self, command: &Command, args: Args<'_>) -> Route {
        let first = keys_and_others(args).and_then(|(_, others)| others.first());
        // A script that publishes must run where its subscribers are counted.
        let may_guess = || match self.calls(command, args) {
            Some(calls) => !calls.publishes,
            None => !self.hub.view.kind.is_kv,
        };
        first
            .filter(|_| may_guess())
            .map_or(Route::Any, |first| Route::Slot(self.hub.view.kind.groups.slot(first)))
    }

    /// The error for a script or library that would mistake one Redis or Valkey shard for the whole cluster.
    pub fn objection_to_script(&self, view: &View, command: &Command, args: Args<'_>) -> Option<String> {
        if view.kind.is_kv || view.shards.len() < 2 {
            return None;
        }
        let (keys, others) = if command.runs_script { keys_and_others(args)? } else { Default::default() };
        let Some(calls) = self.calls(command, args) else {
            // Clients respond to NOSCRIPT by sending the source.
            let needs_text = command.name.starts_with("evalsha")
                && keys.is_empty()
                && !self.client.is_in_transaction()
                && lock(&self.hub.shared.scripts).has_room(self.hub.shared.budget.limit());
            return needs_text.then(|| "NOSCRIPT No matching script. Please use EVAL.".into());
        };
        let name = calls.on_all_keys(keys, others)?;
        Some(format!(
            "ERR {name} in a script would see only one of several shards. Send it outside the script. The \
             script made no changes"
        ))
    }

    /// Reroutes a job if `reply` is a blob error that redirects it to another slot. Returns whether it did.
    /// Scripts cannot forge a blob error.
    #[cold]
    pub fn moves_script(&mut self, ticket: Ticket, reply: &[u8]) -> bool {
        let slot = needed_slot(reply).filter(|_| self.hub.view.kind.is_kv);
        let (Some(slot), Some((job, _))) = (slot, self.busy.pipeline.get(ticket)) else { return false };
        let was_there = matches!(job.route, Route::Slot(tried) if tried == slot);
        job.route = Route::Slot(slot);
        let cause = format!("no master has run the script for slot {slot}");
        if was_there || job.more().returns > 0 {
            self.hub.prepare_retry(job, cause, None);
        } else {
            // The slot map is not stale, so there is no need to wake the watcher.
            let more = job.more();
            (more.returns, more.cause) = (1, cause);
        }
        self.busy.pipeline.returned(ticket);
        true
    }
}

type Words<'a> = &'a [&'a [u8]];

/// Splits a script request into its keys and other arguments.
fn keys_and_others(args: Args<'_>) -> Option<(Words<'_>, Words<'_>)> {
    args.from(3).split_at_checked(usize::try_from(args.integer(2).ok()?).ok()?)
}

fn needed_slot(reply: &[u8]) -> Option<Slot> {
    let Value::Error(text) = Value::parse(reply) else { return None };
    std::str::from_utf8(text.strip_prefix(b"MOVED ")?).ok()?.parse().ok().filter(|slot| *slot < SLOT_COUNT)
}
