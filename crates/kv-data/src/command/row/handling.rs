//! What the proxy does with a command.

/// What the proxy does with a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handling {
    /// Sent to the node that owns its keys, or to the first master if it has no keys.
    Forward,
    /// Like `Forward`, but never sent to a replica, because the reply or effect is node-specific.
    AtMaster,
    /// Like `AtMaster`. The command may write, even to undeclared keys.
    Script,
    /// Like `AtMaster`. The command modifies no keys, but must not run twice.
    Publish,
    /// Split into several commands if its keys span slots.
    Split(Split),
    /// Sent to every master.
    Masters(Combine),
    /// Sent to every master, on a connection where it cannot be stuck behind other requests.
    Urgent(Combine),
    /// Sent to every node, so that its effect survives a failover.
    Nodes,
    /// Iterates over the masters one at a time.
    Scan,
    /// Handled by the proxy, because it applies to the client connection or to the proxy itself.
    Local(Local),
    /// The client gets an error.
    Refuse(Unavailable),
}

/// Why the proxy rejects a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unavailable {
    /// The proxy presents itself as a standalone server.
    NoCluster,
    /// The command is node-specific.
    OneNode,
}

impl Unavailable {
    /// The error for the client.
    #[must_use]
    pub fn error(self) -> &'static str {
        match self {
            Self::NoCluster => "ERR This instance has cluster support disabled",
            Self::OneNode => {
                "ERR this command applies to a single node and is not available through the proxy: \
                 connect to the node itself"
            }
        }
    }
}

/// How a command whose keys span slots is split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// Takes keys, and replies with one value per key. Any arguments after the keys apply to all of them.
    Values,
    /// Takes keys, and replies with a count.
    Count,
    /// Takes alternating keys and values.
    Pairs,
    /// Takes keys that are each followed by two arguments.
    Triples,
    /// Takes streams, followed by one ID per stream.
    Streams,
    /// The proxy fetches the values, and runs the command itself.
    Compute,
}

/// How replies from several nodes are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Combine {
    /// The first reply, if none is an error.
    First,
    /// The first non-error reply.
    AnySuccess,
    Sum,
    /// The concatenation of all arrays.
    Concat,
    /// The element-wise AND of arrays of 0s and 1s.
    And,
    /// Arrays of name/count pairs, summed by name.
    SumPairs,
    /// A random non-nil reply.
    Random,
    /// A server report, such as `INFO` or a log. The proxy has a merge rule for each.
    Info,
}

/// A command that the proxy answers itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Local {
    Auth,
    Hello,
    Select,
    Reset,
    Quit,
    Ping,
    Echo,
    /// `READONLY` and `READWRITE`. These commands do not affect read routing, which the proxy's configuration
    /// determines.
    Preference,
    Client,
    Proxy,
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    Subscribe,
    Unsubscribe,
    Monitor,
    Wait,
}

impl Handling {
    /// Whether the command may have side effects, regardless of its flags.
    #[must_use]
    pub fn may_write(self) -> bool {
        matches!(
            self,
            Self::Script | Self::Publish | Self::Masters(Combine::First) | Self::Urgent(_) | Self::Nodes
        )
    }
}
