//! Distinguishes a script's own error from a refusal by the node. A script can return any text, even after it
//! has written.
//!
//! KV nodes mark script errors (`HELLO ... PROXY`). With other servers, an error that looks like a refusal is
//! trusted only if the node also refuses a *check*: a no-op request for the same keys on the same link, sent
//! after the error. The condition may clear between the two, so while a node is refusing requests, a check is
//! also sent before each script.

use kv_data::command::Args;

use super::hub::Hub;
use super::job::Job;
use super::link::{Expect, Link};
use super::serve::Serve;
use crate::freshness::Micros;
use crate::pipeline::Ticket;
use crate::refusal::Refusal;
use crate::table::{Command, Table};
use crate::wire::{self, Value};

/// The RESP3 attribute that precedes a script error.
const MARK: &[u8] = b"|1\r\n+script\r\n#t\r\n";

/// For this long after a refusal, each script on the link is preceded by a check.
const REFUSING: Micros = 1_000_000;

/// Returns the error if the node marked it as coming from a script.
#[inline]
pub(super) fn marked(reply: &[u8]) -> Option<&[u8]> {
    reply.strip_prefix(MARK)
}

fn is_script(table: &Table, job: &Job) -> bool {
    table.get(job.command).is_some_and(|command| command.runs_script)
}

/// The job's request with the same keys, but with an empty script or script name.
fn without_script(job: &Job) -> Vec<u8> {
    let words = job.words();
    let args = Args::new(&words);
    let count = args.integer(2).ok().and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
    let keys = words.iter().copied().skip(2).take(count.saturating_add(1));
    wire::request(&[args.at(0), b""].into_iter().chain(keys).collect::<Vec<_>>())
}

/// Whether only a replica returns this error.
fn is_of_replica(error: &[u8]) -> bool {
    error.starts_with(b"READONLY ") || error.starts_with(b"MASTERDOWN ")
}

/// Whether the reply to a check confirms that `error` was a real refusal.
fn confirms(reply: &[u8], error: &[u8]) -> bool {
    if is_of_replica(error) {
        return Value::parse(reply).get("role").text() == "replica";
    }
    // During slot migration the kind of refusal can change, but the target address does not.
    match (Refusal::of(error), wire::error_text(reply).and_then(Refusal::of)) {
        (Some(said), Some(checked)) => said.address().is_none_or(|it| checked.address() == Some(it)),
        _ => false,
    }
}

/// Queues a request with the same `ASKING` state as the job.
fn send_like(link: &mut Link, job: &Job, request: &[u8], expect: Expect, now: Micros) {
    if job.more.as_ref().is_some_and(|more| matches!(more.redirect, Some((_, true)))) {
        link.send(&wire::request(&[b"ASKING"]), Expect::Ignored, now);
    }
    link.send(request, expect, now);
}

/// Sends a check before a script that the node is likely to refuse.
#[inline]
pub(super) fn check_ahead(link: &mut Link, table: &Table, job: &Job, now: Micros) {
    let is_likely = link.refuses_until > now || job.more.as_ref().is_some_and(|more| more.returns > 0);
    if is_likely && !link.marks_scripts && is_script(table, job) {
        send_like(link, job, &without_script(job), Expect::Check, now);
    }
}

/// The source of an error.
pub(super) enum Author {
    Node,
    /// A client may have chosen the text.
    Client,
    /// A check is in flight, and its reply will arrive as the job's reply.
    Unknown,
}

impl Hub {
    /// Records that a link's node is refusing requests.
    pub fn note_refusal(&mut self, link: usize) {
        if let Some(link) = self.links.all.get_mut(link) {
            link.refuses_until = self.now + REFUSING;
        }
    }
}

impl Serve<'_> {
    /// Determines the source of an error that a job received on the link `index`.
    #[cold]
    pub fn author(&mut self, ticket: Ticket, error: &[u8], index: usize) -> Author {
        let table = &self.hub.view.table;
        let (Some((job, _)), Some(link)) =
            (self.busy.pipeline.get(ticket), self.hub.links.all.get_mut(index))
        else {
            return Author::Client;
        };
        // `DEBUG ERROR` returns its argument.
        if table.get(job.command).is_some_and(|command| command.name == "debug") {
            return Author::Client;
        }
        if link.marks_scripts || !is_script(table, job) {
            return Author::Node;
        }
        if link.checked.take().is_some_and(|checked| checked == error) {
            return Author::Node;
        }
        if Refusal::of(error).is_none() {
            return Author::Client;
        }
        let check = match error {
            _ if is_of_replica(error) => {
                wire::request(&[b"HELLO", if self.client.profile.identity.resp3 { b"3" } else { b"2" }])
            }
            // A script with flags counts as a write.
            _ if error.starts_with(b"NOREPLICAS ") => wire::request(&[b"EVAL", b"#!lua\n", b"0"]),
            _ => without_script(job),
        };
        let expect = Expect::Job { client: self.client.me, ticket, blocks: false };
        send_like(link, job, &check, expect, self.hub.now);
        self.hub.links.writable(index);
        job.more().unchecked = Some(error.to_vec());
        Author::Unknown
    }

    /// If `reply` answers the check that followed a script error, returns that error and whether it was a
    /// real refusal.
    #[inline]
    pub fn take_checked(&mut self, ticket: Ticket, reply: &[u8]) -> Option<(Vec<u8>, bool)> {
        let error = self.busy.pipeline.get(ticket)?.0.more.as_mut()?.unchecked.take()?;
        let is_confirmed = confirms(reply, &error);
        Some((error, is_confirmed))
    }
}

/// Whether Redis or Valkey could echo an escaped newline from this script's shebang line in an error. The
/// link would mistake the rest of the error for the next reply.
pub(super) fn may_split_error(command: &Command, args: Args<'_>) -> bool {
    let text = match command.name.as_str() {
        "eval" | "eval_ro" => args.at(1),
        "script|load" => args.at(2),
        _ => return false,
    };
    text.starts_with(b"#!") && text.iter().take_while(|byte| **byte != b'\n').any(|byte| *byte == b'\\')
}

/// Whether this command's errors may contain client-supplied newlines, which makes it unsafe on a shared
/// link.
pub(super) fn needs_own_link(command: &Command) -> bool {
    ["function|load", "function|restore", "debug"].contains(&command.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_confirms_only_what_the_node_itself_says() {
        for (error, check, expected) in [
            ("MOVED 1 a:2", "-MOVED 1 a:2\r\n", true),
            ("ASK 1 a:2", "-MOVED 1 a:2\r\n", true),
            ("TRYAGAIN Multiple keys request", "-ASK 1 a:2\r\n", true),
            ("MOVED 1 b:2", "-MOVED 1 a:2\r\n", false),
            ("MOVED 1 a:2", "-NOSCRIPT No matching script.\r\n", false),
            ("CLUSTERDOWN The cluster is down", "$-1\r\n", false),
            ("READONLY You can't write against", "*2\r\n+role\r\n+replica\r\n", true),
            ("READONLY You can't write against", "%1\r\n+role\r\n+master\r\n", false),
        ] {
            assert_eq!(confirms(check.as_bytes(), error.as_bytes()), expected, "{error}, {check}");
        }
    }
}
