//! What the audit log records.

/// The type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// An authentication attempt.
    Auth,
    /// A command that the client is not permitted to run.
    Denied,
    /// An administrative command.
    Admin,
    /// The audit log was enabled or disabled.
    Logging,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Auth => "auth",
            Self::Denied => "denied",
            Self::Admin => "admin",
            Self::Logging => "logging",
        }
    }
}

/// The result of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// The client was authenticated, or the command ran.
    Success,
    /// The client got an error.
    Failure,
    /// A proxy received the command. It does not wait for the result, because the client may disconnect first.
    Requested,
    /// The audit log was enabled.
    Started,
    /// The audit log was disabled.
    Stopped,
}

impl Outcome {
    /// [`Outcome::Success`] or [`Outcome::Failure`].
    #[must_use]
    pub fn of(has_succeeded: bool) -> Self {
        if has_succeeded { Self::Success } else { Self::Failure }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Success => "success",
            Self::Failure => "failure",
            Self::Requested => "requested",
            Self::Started => "started",
            Self::Stopped => "stopped",
        }
    }
}

/// The connection that caused an event.
#[derive(Clone, Copy, Debug)]
pub struct Client<'a> {
    /// The ID in `CLIENT LIST`.
    pub id: u64,
    /// The remote address, as `HOST:PORT`.
    pub address: &'a str,
    /// The name from `CLIENT SETNAME`, or an empty string.
    pub name: &'a str,
    /// The selected database.
    pub db: u64,
}

/// The contents of an audit line. Empty fields are omitted.
#[derive(Clone, Copy, Debug)]
pub struct Event<'a> {
    /// The type of the event.
    pub kind: Kind,
    /// The result of the event.
    pub outcome: Outcome,
    /// The user. After a failed authentication, this must be empty unless the user is known to exist, because the client
    /// may have sent its password in place of the name.
    pub user: &'a [u8],
    /// The connection.
    pub client: Option<Client<'a>>,
    /// How the client authenticates: `password` or `certificate`.
    pub method: &'static str,
    /// The name from the command table, such as `config|set`.
    pub command: &'a str,
    /// Where the command was issued: `toplevel`, `multi` or `lua`, as in `ACL LOG`.
    pub context: &'static str,
    /// The kind of permission that is missing.
    pub reason: &'static str,
    /// The key, channel or database that was denied, or the result of [`objects`](crate::objects).
    pub objects: &'a [&'a [u8]],
}

impl Event<'_> {
    /// An event without details.
    #[must_use]
    pub fn new(kind: Kind, outcome: Outcome) -> Self {
        Self {
            kind,
            outcome,
            user: b"",
            client: None,
            method: "",
            command: "",
            context: "",
            reason: "",
            objects: &[],
        }
    }
}
