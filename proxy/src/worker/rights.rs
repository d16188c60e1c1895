//! ACL checks for commands that the proxy answers itself, such as `PING`.
//!
//! The proxy has no ACL rules. It sends a node a harmless form of the command, and caches the result for one
//! second. While no node responds, the last result stays in effect, because these commands reveal no data and
//! clients use them as health checks.

use std::sync::atomic::Ordering::Relaxed;

use foldhash::HashMap;
use kv_data::command::Args;

use super::job::{Finish, Route};
use super::login::Login;
use super::serve::{Later, Serve};
use crate::freshness::Micros;
use crate::plan::Local;
use crate::wire;

/// How long a permission check is cached.
const REMEMBERED: Micros = 1_000_000;

/// A harmless form of each command and `CLIENT` subcommand, safe to run on the shared check link.
const COMMANDS: [&str; 7] = ["PING", "ECHO x", "WAIT 0 1", "UNWATCH", "DISCARD", "READONLY", "READWRITE"];
const OF_CLIENT: [&str; 12] = [
    "CLIENT SETINFO LIB-NAME kv-proxy",
    "CLIENT SETNAME kv-proxy",
    "CLIENT GETNAME",
    "CLIENT ID",
    "CLIENT INFO",
    "CLIENT REPLY ON",
    "CLIENT CAPA none",
    "CLIENT NO-EVICT OFF",
    "CLIENT TRACKING OFF",
    "CLIENT CACHING YES",
    "CLIENT TRACKINGINFO",
    "CLIENT GETREDIR",
];

/// One user's cached permission checks, keyed by the harmless form.
#[derive(Default)]
pub(super) struct Rights(HashMap<&'static str, Answer>);

#[derive(Default)]
struct Answer {
    until: Micros,
    denial: Option<Vec<u8>>,
}

impl Rights {
    /// Whether the last check of this permission succeeded, and was still valid at `time`.
    #[inline]
    pub fn is_granted(&self, name: &str, time: Micros) -> bool {
        self.0.get(name).is_some_and(|answer| answer.denial.is_none() && answer.until > time)
    }

    /// Whether the last check of this permission failed.
    pub fn is_denied(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|answer| answer.denial.is_some())
    }

    /// Invalidates all cached results.
    pub fn expire(&mut self) {
        self.0.values_mut().for_each(|answer| answer.until = 0);
    }
}

fn harmless_form(local: Local, args: Args<'_>) -> Option<&'static str> {
    let (forms, at) = if local == Local::Client { (&OF_CLIENT[..], 1) } else { (&COMMANDS[..], 0) };
    let name = args.get(at)?;
    let is_named = |word: &str| word.as_bytes().eq_ignore_ascii_case(name);
    forms.iter().copied().find(|form| form.split(' ').nth(at).is_some_and(is_named))
}

impl Serve<'_> {
    /// Whether the client's user may run a locally answered command. If not, the error has already been sent.
    pub fn has_right(&mut self, local: Local, args: Args<'_>) -> Result<bool, Later> {
        let Some(form) = harmless_form(local, args).filter(|_| self.client.login == Login::Done) else {
            return Ok(true);
        };
        if self.is_check_due(form, 0) {
            self.check_right(form, &form.split(' ').map(str::as_bytes).collect::<Vec<_>>())?;
        }
        let denial = self.client.profile.rights.borrow().0.get(form).and_then(|answer| answer.denial.clone());
        let Some(denial) = denial else { return Ok(true) };
        self.refuse(denial);
        Ok(false)
    }

    /// Whether a permission should be checked now. A result is still used for `grace` after it has expired, unless it
    /// was invalidated.
    pub fn is_check_due(&self, name: &str, grace: Micros) -> bool {
        let until = self.client.profile.rights.borrow().0.get(name).map_or(0, |answer| answer.until);
        (until == 0 || until + grace <= self.hub.now)
            && self.hub.view.any_master().is_some_and(|node| node.answers.load(Relaxed))
    }

    /// Checks a permission with a harmless request, and caches the result under `name`. Always returns [`Later`].
    pub fn check_right(&mut self, name: &'static str, request: &[&[u8]]) -> Result<(), Later> {
        self.alone()?;
        let mut job = self.job(&wire::request(request), Route::Any);
        job.more().profile = Some(self.client.profile.clone());
        self.submit_finishing(job, Finish::Right(name));
        Err(Later)
    }

    /// Records the result of a permission check. An ordinary command error means that the user has
    /// permission.
    pub fn learn_right(&mut self, form: &'static str, reply: &[u8]) {
        let mut rights = self.client.profile.rights.borrow_mut();
        let answer = rights.0.entry(form).or_default();
        answer.until = self.hub.now + REMEMBERED;
        match wire::error_text(reply) {
            Some(error) if error.starts_with(b"NOPERM ") => answer.denial = Some(error.to_vec()),
            Some(error) if !error.starts_with(b"ERR ") => {}
            _ => answer.denial = None,
        }
    }

    /// Invalidates the permission caches of all workers after an ACL change.
    pub fn expire_rights(&mut self) {
        self.hub.profiles.expire_rights();
        self.hub.crew.send_all(|worker| worker.hub.profiles.expire_rights());
    }
}
