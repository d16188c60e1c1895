//! Sends a cached script to a node before the first `EVALSHA` that needs it there.
//!
//! The proxy normally uses `SCRIPT LOAD`. If the client's user lacks that permission, the proxy sends `EVAL` in place
//! of `EVALSHA`. It checks the permissions in advance, because a transaction cannot be retried after `NOSCRIPT`.

use std::sync::{Arc, Mutex};

use foldhash::HashSet;
use kv_data::command::Args;

use super::job::{Job, parse_words};
use super::link::{Expect, Link};
use super::rights::Rights;
use super::serve::{Later, Serve};
use crate::freshness::Micros;
use crate::pipeline::Ticket;
use crate::scripts::{self, MAX_SCRIPTS, Scripts, Sha};
use crate::shared::lock;
use crate::table::Command;
use crate::wire::{self, Scanner};

/// The name under which the permission to load scripts is cached.
const LOAD: &str = "SCRIPT LOAD";

/// Each command that takes a SHA, and its equivalent that takes the source.
const EQUIVALENTS: [[&str; 2]; 2] = [["EVALSHA", "EVAL"], ["EVALSHA_RO", "EVAL_RO"]];

/// How long an expired permission check is still used. A check stalls the client's pipeline, and the node enforces
/// the current permission for `EVAL`, which can run any script, in any case.
const GRACE: Micros = 60_000_000;

fn equivalents(name: &[u8]) -> Option<[&'static str; 2]> {
    EQUIVALENTS.into_iter().find(|[by_sha, _]| name.eq_ignore_ascii_case(by_sha.as_bytes()))
}

impl Serve<'_> {
    /// Delays an `EVALSHA` until the proxy knows how the client's user may load the script.
    pub fn check_script_rights(&mut self, command: &Command, args: Args<'_>) -> Result<(), Later> {
        if self.client.profile.rights.borrow().is_granted(LOAD, self.hub.now.saturating_sub(GRACE)) {
            return Ok(());
        }
        let Some(names) = equivalents(command.name.as_bytes()) else { return Ok(()) };
        if self.is_check_due(LOAD, GRACE)
            && let Some(text) =
                scripts::sha(args.at(1)).and_then(|sha| lock(&self.hub.shared.scripts).text(&sha))
        {
            return self.check_right(LOAD, &[b"SCRIPT", b"LOAD", &text]);
        }
        if self.client.profile.rights.borrow().is_denied(LOAD)
            && let Some(name) = names.into_iter().find(|name| self.is_check_due(name, GRACE))
        {
            // Nothing runs, because the number of keys is invalid.
            return self.check_right(name, &[name.as_bytes(), &[b'0'; 40], b"-1"]);
        }
        Ok(())
    }

    /// Handles an error reply. A rejected `EVAL` has not loaded its script, so the source must be sent again.
    pub fn note_script_error(&mut self, ticket: Ticket, link: usize) {
        if let Some(more) = self.busy.pipeline.get(ticket).and_then(|(job, _)| job.more.as_deref())
            && self.client.profile.rights.borrow().is_denied(LOAD)
            && let Some(link) = self.hub.links.all.get_mut(link)
        {
            more.scripts.iter().for_each(|sha| _ = link.scripts.remove(sha));
        }
    }
}

/// Loads the job's scripts that have not been sent on this link. Returns a replacement for the job's request if the
/// request itself must load them.
#[cold]
pub(super) fn load(
    link: &mut Link,
    job: &Job,
    cache: &Mutex<Scripts>,
    rights: &Rights,
    now: Micros,
) -> Option<Vec<u8>> {
    if link.scripts.len() >= MAX_SCRIPTS {
        link.scripts.clear();
    }
    let first_use = |sent: &mut HashSet<Sha>, sha: &Sha| lock(cache).text(sha).filter(|_| sent.insert(*sha));
    if rights.is_denied(LOAD) {
        // A transaction may be aborted, so later requests cannot rely on the scripts in it.
        let sent = if job.is_transaction() { &mut HashSet::default() } else { &mut link.scripts };
        return with_sources(&job.request, rights, |sha| first_use(sent, sha));
    }
    for sha in &job.more.as_ref()?.scripts {
        if let Some(text) = first_use(&mut link.scripts, sha) {
            link.send(&wire::request(&[b"SCRIPT", b"LOAD", &text]), Expect::Ignored, now);
        }
    }
    None
}

/// Replaces each `EVALSHA` for which `source` returns a script with `EVAL`, if the user may run both commands.
fn with_sources(
    mut requests: &[u8],
    rights: &Rights,
    mut source: impl FnMut(&Sha) -> Option<Arc<[u8]>>,
) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    while !requests.is_empty() {
        let (request, rest) = requests.split_at_checked(Scanner::default().scan(requests).ok()??)?;
        requests = rest;
        if let [name, sha, others @ ..] = parse_words(request).as_slice()
            && let Some([by_sha, by_source]) = equivalents(name)
            && !rights.is_denied(by_sha)
            && !rights.is_denied(by_source)
            && let Some(text) = scripts::sha(sha).and_then(|sha| source(&sha))
        {
            output.extend(wire::request(&[&[by_source.as_bytes(), &text[..]], others].concat()));
        } else {
            output.extend_from_slice(request);
        }
    }
    Some(output)
}
