//! Enforces the rules of ACL users, and logs denials (`ACL LOG`).

use std::sync::Arc;

use crate::acl::{self, Context, Denial, Reason, Refused, Request};
use crate::command::{Args, CommandError, CommandSpec, Flags, help};
use crate::server::{Client, ClientKey, Scope, Server, Transaction, User};

/// Why a client's user may not run a command.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) enum Objection {
    /// The user lacks the command, or something that the request names.
    Lacks(Denial),
    /// This option of SORT could read any key.
    Lookup(&'static str),
}

/// When a command is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Moment {
    /// When it arrives, or when the key arrives for which it has waited.
    Request,
    /// When EXEC is about to run it.
    Exec,
    /// When a script calls it.
    Script,
}

impl Client {
    /// The user of the client, if anything is forbidden to it. Rules do not apply to the operator and to nodes.
    #[inline]
    pub(crate) fn limited_user(&self) -> Option<&acl::User> {
        self.account.as_deref().filter(|user| user.is_limited() && !self.user.is_peer())
    }

    fn open_transaction(&self) -> Option<&Transaction> {
        self.session.as_ref()?.transaction.as_ref()
    }

    /// Whether the client has subscribed to anything that this user may not hear.
    fn hears_more_than(&self, user: &acl::User) -> bool {
        let Some(session) = &self.session else { return false };
        [Scope::Channel, Scope::Pattern, Scope::Shard].into_iter().any(|scope| {
            let mut names = session.subscriptions.of(scope).iter();
            names.any(|name| !user.may_use_channel(name, scope == Scope::Pattern))
        })
    }
}

impl Server {
    /// What keeps a client's user from running a command.
    #[inline]
    pub(in crate::server) fn objection(
        &self,
        client: &Client,
        spec: &CommandSpec,
        args: Args<'_>,
    ) -> Option<Objection> {
        let user = client.limited_user()?;
        let request = self.request_of(client, spec, args);
        match user.check(&request) {
            Err(denial) => Some(Objection::Lacks(denial)),
            // A queued SORT fails by itself at EXEC, and leaves the rest of the transaction alone.
            Ok(()) if client.open_transaction().is_some() => None,
            Ok(()) => user.check_lookups(&request).err().map(Objection::Lookup),
        }
    }

    /// A command as the rules see it. In a transaction, a queued SELECT decides its database.
    pub(crate) fn request_of<'a>(
        &self,
        client: &Client,
        spec: &'a CommandSpec,
        args: Args<'a>,
    ) -> Request<'a> {
        let db = client.open_transaction().and_then(Transaction::selected).unwrap_or(client.db);
        Request { spec, args, db, databases: self.settings.databases }
    }

    /// Refuses and logs a command that a client's user may not run.
    pub(in crate::server) fn permit(
        &mut self,
        key: ClientKey,
        (spec, args): (&CommandSpec, Args<'_>),
        moment: Moment,
    ) -> Result<(), CommandError> {
        match self.clients.get(key).and_then(|client| self.objection(client, spec, args)) {
            Some(objection) => Err(self.deny(key, (spec, args), objection, moment)),
            None => Ok(()),
        }
    }

    /// Logs that a command is refused. Returns the error for the client.
    #[cold]
    pub(super) fn deny(
        &mut self,
        key: ClientKey,
        (spec, args): (&CommandSpec, Args<'_>),
        objection: Objection,
        moment: Moment,
    ) -> CommandError {
        let denial = match objection {
            // Libraries try subcommands of other servers at each login, which must not fill `ACL LOG`. `CLUSTER` has
            // subcommands for other nodes that are not described.
            Objection::Lacks(_)
                if spec.flags.contains(Flags::CONTAINER) && args.len() > 1 && spec.name != "cluster" =>
            {
                return help::unknown(args);
            }
            Objection::Lacks(denial) => denial,
            Objection::Lookup(option) => {
                let text = format!("ERR {option} option of SORT denied due to insufficient ACL permissions.");
                return CommandError::text(text);
            }
        };
        let Some(client) = self.clients.get_mut(key) else {
            return CommandError::text("ERR the client is gone");
        };
        let (context, command) = match moment {
            Moment::Request if client.open_transaction().is_some() => (Context::Transaction, spec.full_name),
            Moment::Request => (Context::TopLevel, spec.full_name),
            Moment::Exec => (Context::Transaction, "exec"),
            Moment::Script => (Context::Script, client.last_command),
        };
        client.last_command = command;
        let request = Request { spec, args, db: client.db, databases: self.settings.databases };
        let user = client.user_name();
        let text = match moment {
            Moment::Request => format!("NOPERM {}", denial.text(user, &request)),
            Moment::Exec => format!("NOPERM {}", denial.text_at_exec()),
            Moment::Script => format!("ERR ACL failure in script: {}", denial.text(user, &request)),
        };
        let refused = Refused::new(denial.reason, context, denial.object(&request), user.as_bytes());
        self.log_refusal(key, refused);
        CommandError::text(text)
    }

    /// Adds an entry about a client to `ACL LOG`, and counts it for `INFO`.
    pub(crate) fn log_refusal(&mut self, key: ClientKey, refused: Refused) {
        let client = self.clients.get(key).map(|client| client.describe(self.clock.instant, false));
        let most = usize::try_from(self.config.settings.number("acllog-max-len")).unwrap_or(usize::MAX);
        self.refusals.note(refused, client.unwrap_or_default(), self.clock.unix_ms, most);
    }

    /// Logs a client in, without a password, as the user that its verified certificate names. Returns false if there is no
    /// such user, or if it is off: then the client stays what it was, and `ACL LOG` has an entry. The operator and nodes are no ACL
    /// users, so no certificate logs in as them.
    pub fn log_in_by_certificate(&mut self, key: ClientKey, name: &[u8]) -> bool {
        let Some(user) = self.users.get(name).filter(|user| user.is_on()) else {
            self.log_refusal(key, Refused::new(Reason::Certificate, Context::TopLevel, b"", name));
            return false;
        };
        let Some(client) = self.clients.get_mut(key) else { return false };
        (client.user, client.account) = (User::Default, Some(Arc::clone(user)));
        true
    }

    /// Gives all clients the present rights of their users. Closes those whose user was deleted, or has lost a channel to
    /// which they subscribe. `asking` is the client that made the change; it gets its reply first.
    pub(crate) fn renew_rights(&mut self, asking: Option<ClientKey>) {
        let is_present = |had: &Arc<acl::User>| {
            self.users.get(had.name().as_bytes()).is_some_and(|now| Arc::ptr_eq(now, had))
        };
        let is_behind =
            |client: &Client| !client.user.is_peer() && !client.account.as_ref().is_none_or(is_present);
        for key in self.clients.keys_where(is_behind) {
            let Some(client) = self.clients.get_mut(key) else { continue };
            let now = self.users.get(client.user_name().as_bytes()).cloned();
            let ends = now.as_ref().is_none_or(|now| client.hears_more_than(now));
            // The rest of a running transaction has no rights if it has deleted its own user.
            client.account = now.or_else(|| Some(Arc::new(acl::User::new(client.user_name(), false))));
            if ends && asking == Some(key) {
                self.close_when_answered(key);
            } else if ends {
                self.clients.doom(key);
            }
        }
        self.admit_if_open();
    }

    /// If no password is needed any more, clients that have not logged in may go on, too.
    pub(in crate::server) fn admit_if_open(&mut self) {
        if self.users.are_open() {
            for key in self.clients.keys_where(|client| client.user == User::Nobody) {
                if let Some(client) = self.clients.get_mut(key) {
                    client.user = User::Default;
                }
            }
        }
    }
}
