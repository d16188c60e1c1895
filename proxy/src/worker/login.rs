//! Client identity: `AUTH`, `HELLO`, `SELECT` and `RESET`.
//!
//! The proxy has no user database. A node verifies all credentials, and each request runs on a link that is
//! authenticated as its client.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use foldhash::HashMap;
use kv_data::command::Args;
use kv_data::resp::Protocol;
use kv_maintenance::Notifications;

use super::client::{Client, Phase, Replies};
use super::job::{Finish, Job, Route, Then};
use super::link::{Expect, Lane};
use super::rights::Rights;
use super::serve::{ClientRequest, Later, Serve};
use crate::freshness::Micros;
use crate::pipeline::Access;
use crate::plan::{Handling, Local};
use crate::table::Command;
use crate::wire;

/// After a node has required a password, authenticating clients skip the protected mode check for this long.
const CLOSED: Micros = 10_000_000;

const PROTECTED: &str = "DENIED the nodes do not require a password, so the proxy accepts only loopback connections. Set a \
     password, or set protectedMode: false if only trusted clients can reach the proxy";

const HELLO_WITHOUT_LOGIN: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
    HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time";

const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";

pub(super) const BAD_NAME: &str = "ERR Client names cannot contain spaces, newlines or special characters.";

/// A client's authentication state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Login {
    /// It is not yet known whether the nodes require a password.
    Unknown,
    Needed,
    Done,
    /// Authenticated with the proxy's own credentials, as the operator is.
    Own,
}

/// Connection state that must match between a link and the clients that use it.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Identity {
    /// User and password.
    pub login: Option<(Vec<u8>, Vec<u8>)>,
    pub db: i64,
    pub resp3: bool,
    pub no_touch: bool,
}

impl Identity {
    #[inline]
    pub fn protocol(&self) -> Protocol {
        if self.resp3 { Protocol::Resp3 } else { Protocol::Resp2 }
    }

    pub fn user(&self) -> &[u8] {
        self.login.as_ref().map_or(b"default", |(user, _)| user)
    }
}

/// An interned identity. Clients with the same profile share links.
pub(super) struct Profile {
    pub id: u64,
    pub identity: Identity,
    /// Until this time, the user is assumed to have permission for `MULTI`.
    pub may_multi_until: Cell<Micros>,
    pub rights: RefCell<Rights>,
}

impl std::fmt::Debug for Profile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Profile").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The profiles of a worker.
#[derive(Default)]
pub(super) struct Profiles {
    all: HashMap<Identity, Rc<Profile>>,
    last_id: u64,
}

impl Profiles {
    pub fn get(&mut self, identity: Identity) -> Rc<Profile> {
        Rc::clone(self.all.entry(identity).or_insert_with_key(|identity| {
            self.last_id += 1;
            Rc::new(Profile {
                id: self.last_id,
                identity: identity.clone(),
                may_multi_until: Cell::new(0),
                rights: RefCell::default(),
            })
        }))
    }

    /// Drops the profiles that have neither a client nor a link.
    pub fn forget_unused(&mut self, has_link: impl Fn(u64) -> bool) {
        self.all.retain(|_, profile| Rc::strong_count(profile) > 1 || has_link(profile.id));
    }

    /// Invalidates all cached permission checks.
    pub fn expire_rights(&self) {
        for profile in self.all.values() {
            profile.may_multi_until.set(0);
            profile.rights.borrow_mut().expire();
        }
    }

    /// The ids of the profiles that have a client.
    pub fn in_use(&self) -> impl Iterator<Item = u64> {
        self.all.values().filter(|profile| Rc::strong_count(profile) > 1).map(|profile| profile.id)
    }
}

/// The reply that confirms a profile change.
#[derive(Debug)]
pub(super) enum Greeting {
    Ok,
    /// The `HELLO` reply, with the client name to set, if any.
    Hello(Option<Box<str>>),
}

/// The options of `HELLO`.
#[derive(Default)]
struct Hello<'a> {
    resp3: Option<bool>,
    login: Option<(&'a [u8], &'a [u8])>,
    name: Option<Box<str>>,
}

impl<'a> Hello<'a> {
    fn parse(args: Args<'a>) -> Result<Self, String> {
        let mut hello = Self::default();
        if args.len() > 1 {
            hello.resp3 = Some(match args.integer(1) {
                Ok(version @ (2 | 3)) => version == 3,
                Ok(_) => return Err("NOPROTO unsupported protocol version".into()),
                Err(_) => return Err("ERR Protocol version is not an integer or out of range".into()),
            });
        }
        let mut index = 2;
        while index < args.len() {
            if args.is(index, "auth") && index + 2 < args.len() {
                hello.login = Some((args.at(index + 1), args.at(index + 2)));
                index += 3;
            } else if args.is(index, "setname") && index + 1 < args.len() {
                hello.name = Some(name(args.at(index + 1)).ok_or(BAD_NAME)?);
                index += 2;
            } else {
                return Err(format!("ERR Syntax error in HELLO option '{}'", wire::shown(args.at(index))));
            }
        }
        Ok(hello)
    }
}

/// Maximum length of a client name, library name, user name or password.
const LONGEST_WORD: usize = 16 * 1024;

/// Validates a name for use in `CLIENT LIST`.
pub(super) fn name(word: &[u8]) -> Option<Box<str>> {
    let is_fit = word.len() <= LONGEST_WORD && word.iter().all(u8::is_ascii_graphic);
    is_fit.then(|| String::from_utf8_lossy(word).into())
}

/// Whether an error is an authentication failure.
pub(super) fn is_login_refused(error: &[u8]) -> bool {
    error.starts_with(b"-WRONGPASS") || error.starts_with(b"-NOAUTH")
}

/// Closes a client whose credentials are no longer valid, and returns its final reply. Its library then
/// reconnects with its current password.
pub(super) fn log_out(client: &mut Client) -> Vec<u8> {
    client.reach(Phase::Closing);
    wire::error("NOAUTH the nodes no longer accept this connection's credentials")
}

impl Serve<'_> {
    /// Whether the client may run a request. If not, the error has already been sent.
    #[inline]
    pub fn admits(&mut self, command: Option<&Command>, args: Args<'_>) -> Result<bool, Later> {
        match self.client.login {
            Login::Done | Login::Own => Ok(true),
            Login::Unknown | Login::Needed => self.admits_stranger(command, args),
        }
    }

    #[cold]
    fn admits_stranger(&mut self, command: Option<&Command>, args: Args<'_>) -> Result<bool, Later> {
        let local = command.and_then(|command| match command.handling {
            Handling::Local(local @ (Local::Auth | Local::Hello | Local::Quit | Local::Reset)) => Some(local),
            _ => None,
        });
        if self.client.login == Login::Unknown {
            let logs_in = local
                .is_some_and(|local| local != Local::Hello || (2..args.len()).any(|at| args.is(at, "auth")));
            let is_own =
                local == Some(Local::Auth) && args.len() == 3 && self.is_own_login(args.at(1), args.at(2));
            if !is_own && (!logs_in || (self.hub.closed_until < self.hub.now && self.is_kept_out_if_open())) {
                self.alone()?;
                self.check_openness();
                return Err(Later);
            }
        }
        if local.is_none() && command.is_some() {
            self.refuse("NOAUTH Authentication required.");
            return Ok(false);
        }
        Ok(true)
    }

    fn is_kept_out_if_open(&self) -> bool {
        let is_local =
            self.client.socket.tcp.peer_addr().is_ok_and(|peer| peer.ip().to_canonical().is_loopback());
        self.hub.shared.config.protected_mode && !is_local
    }

    /// Checks whether a node accepts clients without a password. An existing link does not prove that the node still
    /// allows this.
    pub fn check_openness(&mut self) {
        let mut job = self.job(&wire::request(&[b"HELLO", b"2"]), Route::Login);
        job.more().preface = Some(wire::request(&[b"RESET"]));
        self.submit_finishing(job, Finish::Implicit);
    }

    /// Submits a job without side effects as the current request's only job.
    pub fn submit_finishing(&mut self, job: Job, finish: Finish) {
        self.submit(Job { then: Then::Finish(Box::new(finish)), ..job }, Access::default());
        self.busy.awaits_empty = true;
    }

    pub fn learn_openness(&mut self, reply: &[u8]) {
        match wire::error_text(reply) {
            None if self.is_kept_out_if_open() => self.refuse_and_close(PROTECTED),
            None => self.client.login = Login::Done,
            Some(error) if error.starts_with(b"NOAUTH") => {
                self.client.login = Login::Needed;
                self.hub.closed_until = self.hub.now + CLOSED;
            }
            // Close, because the request may be a MULTI or SELECT that later requests depend on.
            Some(error) => {
                self.refuse_and_close(error);
                self.count_abandoned_requests(1);
            }
        }
    }

    fn is_own_login(&self, user: &[u8], password: &[u8]) -> bool {
        let login = &self.hub.shared.config.login;
        // Compare hashes so that timing does not reveal how much of the password matched.
        let is_password =
            |own: String| crate::scripts::sha_of(own.as_bytes()) == crate::scripts::sha_of(password);
        login.user.as_ref().is_some_and(|own| own != "default" && own.as_bytes() == user)
            && login.password().ok().flatten().is_some_and(is_password)
    }

    pub fn auth(&mut self, incoming: ClientRequest<'_>) -> Result<(), Later> {
        self.alone()?;
        let identity = self.client.profile.identity.clone();
        match *incoming.args.from(1) {
            [password] => self.log_in(incoming.bytes, (b"default", password), identity, Greeting::Ok),
            [user, password] => self.log_in(incoming.bytes, (user, password), identity, Greeting::Ok),
            _ => self.refuse("ERR syntax error"),
        }
        Ok(())
    }

    fn log_in(
        &mut self,
        request: &[u8],
        (user, password): (&[u8], &[u8]),
        identity: Identity,
        greeting: Greeting,
    ) {
        // A node closes an unauthenticated connection that sends longer arguments, and this link is shared
        // with other clients.
        if user.len().max(password.len()) > LONGEST_WORD {
            self.audit_password(user, &wire::error(WRONG_PASSWORD));
            return self.refuse(WRONG_PASSWORD);
        }
        let profile =
            self.hub.profiles.get(Identity { login: Some((user.to_vec(), password.to_vec())), ..identity });
        if self.is_own_login(user, password) {
            self.assume(profile, greeting);
            self.client.login = Login::Own;
        } else {
            self.submit_finishing(self.job(request, Route::Login), Finish::Become { profile, greeting });
        }
    }

    pub fn hello(&mut self, args: Args<'_>) -> Result<(), Later> {
        self.alone()?;
        let Hello { resp3, login, name } = match Hello::parse(args) {
            Ok(hello) => hello,
            Err(error) => {
                self.refuse(error);
                return Ok(());
            }
        };
        let mut identity = self.client.profile.identity.clone();
        identity.resp3 = resp3.unwrap_or(identity.resp3);
        match (login, self.client.login) {
            (Some(login), _) => {
                self.log_in(
                    &wire::request(&[b"AUTH", login.0, login.1]),
                    login,
                    identity,
                    Greeting::Hello(name),
                );
            }
            (None, Login::Unknown | Login::Needed) => self.refuse(HELLO_WITHOUT_LOGIN),
            (None, Login::Done | Login::Own) => {
                let profile = self.hub.profiles.get(identity);
                self.assume(profile, Greeting::Hello(name));
            }
        }
        Ok(())
    }

    pub fn select(&mut self, incoming: ClientRequest<'_>) -> Result<(), Later> {
        self.alone()?;
        match incoming.args.integer(1) {
            Err(error) => self.refuse(error.to_string()),
            Ok(db) => self.change(incoming.bytes, Identity { db, ..self.client.profile.identity.clone() }),
        }
        Ok(())
    }

    /// Called when a node rejects a client's SELECT. Some libraries ignore that error, and would continue in
    /// the wrong database. The client therefore stays connected only if the servers support multiple
    /// databases, as a standalone server does.
    pub fn check_databases(&mut self) {
        let identity = Identity { db: 1, ..self.client.profile.identity.clone() };
        let mut job = self.job(&wire::request(&[b"SELECT", b"1"]), Route::Any);
        job.more().profile = Some(self.hub.profiles.get(identity));
        self.submit_finishing(job, Finish::Databases);
    }

    /// Handles the reply to [`Self::check_databases`].
    pub fn learn_databases(&mut self, reply: &[u8]) {
        let kind = &self.hub.view.kind;
        let lacks_right = reply.starts_with(b"-NOPERM ") && (kind.is_kv || !kind.is_cluster);
        if wire::error_text(reply).is_some() && !lacks_right {
            self.client.reach(Phase::Closing);
        }
    }

    /// Switches the client to `identity` if `request` succeeds on a link with that identity.
    pub fn change(&mut self, request: &[u8], identity: Identity) {
        let profile = self.hub.profiles.get(identity);
        let mut job = self.job(request, Route::Any);
        job.more().profile = Some(Rc::clone(&profile));
        self.submit_finishing(job, Finish::Become { profile, greeting: Greeting::Ok });
    }

    /// Switches the client to a profile that a node has accepted, and sends the confirmation.
    pub fn assume(&mut self, profile: Rc<Profile>, greeting: Greeting) {
        let was_untouched = self.client.profile.identity.no_touch;
        let is_other_user = profile.identity.login != self.client.profile.identity.login;
        if self.client.login != Login::Own || is_other_user {
            self.client.login = Login::Done;
        }
        if is_other_user && self.close_links(Lane::Listener) {
            let extras = self.client.extras();
            extras.listening.forget_all();
            extras.needs_restoring = true;
        }
        let has_changed = std::mem::replace(&mut self.client.profile, Rc::clone(&profile)).id != profile.id;
        if has_changed && !is_other_user && profile.identity.no_touch == was_untouched {
            self.adapt_links();
        } else if has_changed && self.close_links(Lane::Own) {
            self.invalidate_all();
            self.client.extras().needs_restoring = true;
        }
        let Greeting::Hello(name) = greeting else { return self.answer(|reply| reply.ok()) };
        if let Some(name) = name {
            self.client.names.get_or_insert_default().name = name;
        }
        let (kind, id) = (self.hub.view.kind.clone(), self.client.me.id);
        let role = if self.client.is_readonly() { "replica" } else { "master" };
        let mode = if self.client.port.reports_cluster() { "cluster" } else { "standalone" };
        self.answer(|reply| {
            reply.map(7);
            let version = if reply.protocol() == Protocol::Resp3 { 3 } else { 2 };
            reply.field("server").bulk(kind.server.as_bytes());
            reply.field("version").bulk(kind.version.as_bytes());
            reply.field("proto").integer(version);
            reply.field("id").integer(id.cast_signed());
            reply.field("mode").bulk(mode.as_bytes());
            reply.field("role").bulk(role.as_bytes());
            reply.field("modules").array(0);
        });
    }

    /// Updates the database and protocol of the client's dedicated links, preserving their watched and
    /// tracked keys.
    fn adapt_links(&mut self) {
        let Identity { db, resp3, .. } = self.client.profile.identity;
        for key in
            self.client.extras.iter().flat_map(|extras| &extras.links).filter(|key| key.lane == Lane::Own)
        {
            let Some(link) = self.hub.links.find(key).and_then(|index| self.hub.links.writable(index)) else {
                continue;
            };
            link.is_ready = false;
            link.send(
                &wire::request(&[b"HELLO", if resp3 { b"3" } else { b"2" }]),
                Expect::Setup { is_optional: false },
                self.hub.now,
            );
            if std::mem::replace(&mut link.db, db) != db {
                link.send(
                    &wire::request(&[b"SELECT", db.to_string().as_bytes()]),
                    Expect::Setup { is_optional: false },
                    self.hub.now,
                );
            }
        }
    }

    /// Closes the client's dedicated links in `lane`. Returns whether there were any.
    pub fn close_links(&mut self, lane: Lane) -> bool {
        let Some(extras) = &mut self.client.extras else { return false };
        let closed =
            extras.links.extract_if(.., |key| key.lane == lane).filter_map(|key| self.hub.links.close(&key));
        closed.count() > 0
    }

    pub fn reset(&mut self) -> Result<(), Later> {
        self.alone()?;
        self.close_links(Lane::Own);
        self.close_links(Lane::Listener);
        self.client.profile = self.hub.profiles.get(Identity::default());
        (self.client.extras, self.client.login, self.client.replies) = (None, Login::Unknown, Replies::On);
        self.client.notifications = Notifications::default();
        if let Some(names) = &mut self.client.names {
            names.name = "".into();
        }
        self.busy.is_muted = false;
        self.answer(|reply| reply.simple("RESET"));
        Ok(())
    }
}
