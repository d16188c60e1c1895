//! Scripts in front of several shards: where one without keys runs, and which are refused.
//!
//! A KV node watches the commands of a script itself, and names the slot that a script without keys needs. For other servers the
//! proxy reads the script's text.

use kv_core::slot::{SLOT_COUNT, Slot};
use kv_data::command::Args;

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
    /// The calls of the script that a request brings or names, if the proxy has its text.
    pub fn calls(&self, command: &Command, args: Args<'_>) -> Option<Calls> {
        match command.name.as_str() {
            "eval" | "eval_ro" => Some(Calls::of(args.at(1))),
            "evalsha" | "evalsha_ro" => lock(&self.hub.shared.scripts).calls(&scripts::sha(args.at(1))?),
            "function|load" => args.all().last().map(|text| Calls::of(text)),
            _ => None,
        }
    }

    /// Where a script without keys is tried first: its first argument is often a key.
    pub fn route_script(&self, command: &Command, args: Args<'_>) -> Route {
        let first = keys_and_others(args).and_then(|(_, others)| others.first());
        // Messages are counted where the subscribers are.
        let may_guess = || match self.calls(command, args) {
            Some(calls) => !calls.publishes,
            None => !self.hub.view.kind.is_kv,
        };
        first
            .filter(|_| may_guess())
            .map_or(Route::Any, |first| Route::Slot(self.hub.view.kind.groups.slot(first)))
    }

    /// The error for a script or a library that would take one shard of Redis or Valkey for the whole cluster.
    pub fn objection_to_script(&self, view: &View, command: &Command, args: Args<'_>) -> Option<String> {
        if view.kind.is_kv || view.shards.len() < 2 {
            return None;
        }
        let (keys, others) = if command.runs_script { keys_and_others(args)? } else { Default::default() };
        let Some(calls) = self.calls(command, args) else {
            // Clients answer this error with the text.
            let needs_text = command.name.starts_with("evalsha")
                && keys.is_empty()
                && !self.client.is_in_transaction()
                && lock(&self.hub.shared.scripts).has_room();
            return needs_text.then(|| "NOSCRIPT No matching script. Please use EVAL.".into());
        };
        let name = calls.on_all_keys(keys, others)?;
        Some(format!(
            "ERR {name} in a script would see only one of several shards. Send it outside the script. The script has changed nothing"
        ))
    }

    /// Has a job sent to another slot, if this blob error asks for that. Returns whether it does. No script can return a blob error.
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
            // The map is not to blame, so the watcher is left alone.
            let more = job.more();
            (more.returns, more.cause) = (1, cause);
        }
        self.busy.pipeline.returned(ticket);
        true
    }
}

type Words<'a> = &'a [&'a [u8]];

/// The keys of a request that runs a script, and its other arguments.
fn keys_and_others(args: Args<'_>) -> Option<(Words<'_>, Words<'_>)> {
    args.from(3).split_at_checked(usize::try_from(args.integer(2).ok()?).ok()?)
}

fn needed_slot(reply: &[u8]) -> Option<Slot> {
    let Value::Error(text) = Value::parse(reply) else { return None };
    std::str::from_utf8(text.strip_prefix(b"MOVED ")?).ok()?.parse().ok().filter(|slot| *slot < SLOT_COUNT)
}
