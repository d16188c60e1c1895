//! Enforces ACL rules and records denials in `ACL LOG`.

use std::sync::Arc;

use crate::acl::{self, Context, Denial, Reason, Refusals, Refused, Request, Users};
use crate::command::{Args, CommandError, CommandSpec, Flags, Settings, help};
use crate::config::Config;
use crate::server::{Client, ClientKey, Clients, Clock, Scope, Server, Transaction, User};

/// Why a client's user may not run a command.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) enum Objection {
    /// The user lacks permission for the command or for one of its arguments.
    Lacks(Denial),
    /// The named SORT option could read arbitrary keys.
    Lookup(&'static str),
}

/// The point at which a command's permissions are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Moment {
    /// On arrival, or when the key that the command was blocked on becomes ready.
    Request,
    /// Just before EXEC runs the command.
    Exec,
    /// When a script calls the command.
    Script,
}

impl Client {
    /// The client's user, if it has any restrictions. ACL rules do not apply to the operator or to peer
    /// nodes.
    #[inline]
    pub(crate) fn limited_user(&self) -> Option<&acl::User> {
        self.account.as_deref().filter(|user| user.is_limited() && !self.user.is_peer())
    }

    fn open_transaction(&self) -> Option<&Transaction> {
        self.session.as_ref()?.transaction.as_ref()
    }

    /// The database in which the client's next command will run, after any `SELECT` that its transaction has queued.
    pub(in crate::server) fn next_db(&self) -> usize {
        self.open_transaction().and_then(Transaction::selected).unwrap_or(self.db)
    }

    /// Whether the client has a subscription that `user` is not allowed to have.
    fn hears_more_than(&self, user: &acl::User) -> bool {
        let Some(session) = &self.session else { return false };
        [Scope::Channel, Scope::Pattern, Scope::Shard].into_iter().any(|scope| {
            let mut names = session.subscriptions.of(scope).iter();
            names.any(|name| !user.may_use_channel(name, scope == Scope::Pattern))
        })
    }
}

impl Clients {
    /// Refreshes the permissions of all clients. Disconnects clients whose user was deleted or lost access to
    /// a subscribed channel. `asking` is the client that made the change, which receives its reply before
    /// being disconnected.
    pub(crate) fn refresh_permissions(&mut self, users: &Users, asking: Option<ClientKey>) {
        let is_present =
            |had: &Arc<acl::User>| users.get(had.name().as_bytes()).is_some_and(|now| Arc::ptr_eq(now, had));
        let is_behind =
            |client: &Client| !client.user.is_peer() && !client.account.as_ref().is_none_or(is_present);
        for key in self.keys_where(is_behind) {
            let Some(client) = self.get_mut(key) else { continue };
            let now = users.get(client.user_name().as_bytes()).cloned();
            let ends = now.as_ref().is_none_or(|now| client.hears_more_than(now));
            // If a transaction deletes its own user, its remaining commands have no permissions.
            client.account = now.or_else(|| Some(Arc::new(acl::User::new(client.user_name(), false))));
            if ends && asking == Some(key) {
                self.close_when_answered(key);
            } else if ends {
                self.doom(key);
            }
        }
        self.admit_if_open(users);
    }

    /// Admits unauthenticated clients if a password is no longer required.
    pub(in crate::server) fn admit_if_open(&mut self, users: &Users) {
        if users.are_open() {
            for key in self.keys_where(|client| client.user == User::Nobody) {
                if let Some(client) = self.get_mut(key) {
                    client.user = User::Default;
                }
            }
        }
    }
}

/// Returns the reason, if any, why the client's user may not run a command.
#[inline]
pub(in crate::server) fn objection(
    settings: &Settings,
    client: &Client,
    spec: &CommandSpec,
    args: Args<'_>,
) -> Option<Objection> {
    let user = client.limited_user()?;
    let request = request_of(settings, client, spec, args);
    match user.check(&request) {
        Err(denial) => Some(Objection::Lacks(denial)),
        // A queued SORT fails individually at EXEC, without aborting the rest of the transaction.
        Ok(()) if client.open_transaction().is_some() => None,
        Ok(()) => user.check_lookups(&request).err().map(Objection::Lookup),
    }
}

/// Describes a command for the ACL check. In a transaction, a queued SELECT determines the database.
pub(crate) fn request_of<'a>(
    settings: &Settings,
    client: &Client,
    spec: &'a CommandSpec,
    args: Args<'a>,
) -> Request<'a> {
    Request { spec, args, db: client.next_db(), databases: settings.databases }
}

/// Enforces permissions and records denials in `ACL LOG`.
pub(crate) struct Authorizer<'a> {
    clients: &'a mut Clients,
    refusals: &'a mut Refusals,
    config: &'a Config,
    settings: &'a Settings,
    clock: Clock,
}

impl Authorizer<'_> {
    /// Checks that the client's user may run a command. A denial is logged and returned as an error.
    pub(in crate::server) fn permit(
        &mut self,
        key: ClientKey,
        (spec, args): (&CommandSpec, Args<'_>),
        moment: Moment,
    ) -> Result<(), CommandError> {
        match self.clients.get(key).and_then(|client| objection(self.settings, client, spec, args)) {
            Some(objection) => Err(self.deny(key, (spec, args), objection, moment)),
            None => Ok(()),
        }
    }

    /// Logs a denied command and returns the error for the client.
    #[cold]
    pub(super) fn deny(
        &mut self,
        key: ClientKey,
        (spec, args): (&CommandSpec, Args<'_>),
        objection: Objection,
        moment: Moment,
    ) -> CommandError {
        let denial = match objection {
            // Client libraries try other servers' subcommands on every connection, which must not flood
            // `ACL LOG`. `CLUSTER` is excluded because it has unlisted node-to-node subcommands.
            Objection::Lacks(_)
                if spec.flags.contains(Flags::CONTAINER) && args.len() > 1 && spec.name != "cluster" =>
            {
                return help::unknown(args);
            }
            Objection::Lacks(denial) => denial,
            Objection::Lookup(option) => {
                if let Some(client) = self.clients.get(key) {
                    client.audit_denial(
                        (spec, args),
                        Denial { reason: Reason::Key, at: 0 },
                        client.context(),
                    );
                }
                let text = format!("ERR {option} option of SORT denied due to insufficient ACL permissions.");
                return CommandError::text(text);
            }
        };
        let Some(client) = self.clients.get_mut(key) else {
            return CommandError::text("ERR the client has disconnected");
        };
        let (context, command) = match moment {
            Moment::Request if client.open_transaction().is_some() => (Context::Transaction, spec.full_name),
            Moment::Request => (Context::TopLevel, spec.full_name),
            Moment::Exec => (Context::Transaction, "exec"),
            Moment::Script => (Context::Script, client.last_command),
        };
        client.last_command = command;
        client.audit_denial((spec, args), denial, context);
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
        let max = usize::try_from(self.config.settings.number("acllog-max-len")).unwrap_or(usize::MAX);
        self.refusals.note(refused, client.unwrap_or_default(), self.clock.unix_ms, max);
    }
}

impl Server {
    pub(crate) fn authorizer(&mut self) -> Authorizer<'_> {
        Authorizer {
            clients: &mut self.clients,
            refusals: &mut self.refusals,
            config: &self.config,
            settings: &self.settings,
            clock: self.clock,
        }
    }

    /// Authenticates a client, without a password, as the user named in its verified certificate. If that
    /// user does not exist or is disabled, returns false, leaves the client unchanged and adds an entry to
    /// `ACL LOG`. The operator and peer nodes are not ACL users, so a certificate cannot authenticate as
    /// them.
    pub fn log_in_by_certificate(&mut self, key: ClientKey, name: &[u8]) -> bool {
        let user = self.users.get(name).filter(|user| user.is_on());
        if let Some(client) = self.clients.get(key) {
            client.audit_certificate(name, user.is_some());
        }
        let Some(user) = user else {
            self.authorizer()
                .log_refusal(key, Refused::new(Reason::Certificate, Context::TopLevel, b"", name));
            return false;
        };
        let Some(client) = self.clients.get_mut(key) else { return false };
        (client.user, client.account) = (User::Default, Some(Arc::clone(user)));
        true
    }
}
