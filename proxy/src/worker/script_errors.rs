//! Tells a script's own error from the refusal of its node. A script can return any text, also after it has written.
//!
//! Our nodes mark the errors of scripts (`HELLO ... PROXY`). With other servers, an error that reads like a refusal counts only if
//! the node also refuses a *check*: a request for the same keys, on the same link, that runs nothing. The check follows the error. A
//! refusal may end between the two, so while a node refuses requests, a check goes ahead of each script as well.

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

/// The attribute that precedes the error of a script.
const MARK: &[u8] = b"|1\r\n+script\r\n#t\r\n";

/// For this long after a refusal, a check goes ahead of each script on the link.
const REFUSING: Micros = 1_000_000;

/// The error in a reply that a node has marked as a script's.
#[inline]
pub(super) fn marked(reply: &[u8]) -> Option<&[u8]> {
    reply.strip_prefix(MARK)
}

fn is_script(table: &Table, job: &Job) -> bool {
    table.get(job.command).is_some_and(|command| command.runs_script)
}

/// The job's command with its keys, but with an empty script, or the name of none.
fn without_script(job: &Job) -> Vec<u8> {
    let words = job.words();
    let args = Args::new(&words);
    let count = args.integer(2).ok().and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
    let keys = words.iter().copied().skip(2).take(count.saturating_add(1));
    wire::request(&[args.at(0), b""].into_iter().chain(keys).collect::<Vec<_>>())
}

/// Whether only a replica refuses with this error.
fn is_of_replica(error: &[u8]) -> bool {
    error.starts_with(b"READONLY ") || error.starts_with(b"MASTERDOWN ")
}

/// Whether the reply to a check confirms the refusal that a script's job has got.
fn confirms(reply: &[u8], error: &[u8]) -> bool {
    if is_of_replica(error) {
        return Value::parse(reply).get("role").text() == "replica";
    }
    // While a slot moves, one refusal follows another, but the address stays.
    match (Refusal::of(error), wire::error_text(reply).and_then(Refusal::of)) {
        (Some(said), Some(checked)) => said.address().is_none_or(|it| checked.address() == Some(it)),
        _ => false,
    }
}

/// Adds a request that goes where the job has gone.
fn send_like(link: &mut Link, job: &Job, request: &[u8], expect: Expect, now: Micros) {
    if job.more.as_ref().is_some_and(|more| matches!(more.redirect, Some((_, true)))) {
        link.send(&wire::request(&[b"ASKING"]), Expect::Ignored, now);
    }
    link.send(request, expect, now);
}

/// Sends a check ahead of a job, if that is a script which the node may well refuse.
#[inline]
pub(super) fn check_ahead(link: &mut Link, table: &Table, job: &Job, now: Micros) {
    let is_likely = link.refuses_until > now || job.more.as_ref().is_some_and(|more| more.returns > 0);
    if is_likely && !link.marks_scripts && is_script(table, job) {
        send_like(link, job, &without_script(job), Expect::Check, now);
    }
}

/// Whose word an error is.
pub(super) enum Author {
    Node,
    /// A client may have chosen the text.
    Client,
    /// A check is on its way. Its reply comes as that of the job.
    Unknown,
}

impl Hub {
    /// Records that the node of a link refuses requests.
    pub fn note_refusal(&mut self, link: usize) {
        if let Some(link) = self.links.all.get_mut(link) {
            link.refuses_until = self.now + REFUSING;
        }
    }
}

impl Serve<'_> {
    /// Whose word the error of a job is, which has come on this link.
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

    /// If this is the reply to the check that followed a script's error: that error, and whether it is the node's word.
    #[inline]
    pub fn take_checked(&mut self, ticket: Ticket, reply: &[u8]) -> Option<(Vec<u8>, bool)> {
        let error = self.busy.pipeline.get(ticket)?.0.more.as_mut()?.unchecked.take()?;
        let is_confirmed = confirms(reply, &error);
        Some((error, is_confirmed))
    }
}

/// Whether Redis and Valkey may put a line break of this script's first line into an error. A link would take the rest for the reply to
/// the next request.
pub(super) fn may_split_error(command: &Command, args: Args<'_>) -> bool {
    let text = match command.name.as_str() {
        "eval" | "eval_ro" => args.at(1),
        "script|load" => args.at(2),
        _ => return false,
    };
    text.starts_with(b"#!") && text.iter().take_while(|byte| **byte != b'\n').any(|byte| *byte == b'\\')
}

/// Whether any error of this command may have a client's line break, so that it must not run on a link that others share.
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
