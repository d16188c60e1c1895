//! What the proxy does with a command.

/// What the proxy does with a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handling {
    /// The node of its keys runs the command. Without keys the first master does.
    Forward,
    /// As `Forward`, but never at a replica: the reply or the effect depends on the node.
    AtMaster,
    /// As `AtMaster`. The command may write, also keys that it does not name.
    Script,
    /// As `AtMaster`. The command changes no key, but must not run twice.
    Publish,
    /// With keys of several slots, the command is taken apart.
    Split(Split),
    /// Each master runs the command.
    Masters(Combine),
    /// Each master runs the command, on a connection that no other request holds up.
    Urgent(Combine),
    /// Each node runs the command, so that its effect outlasts a failover.
    Nodes,
    /// The masters run the command one after the other.
    Scan,
    /// The command concerns the client's connection or the proxy.
    Local(Local),
    /// The client gets an error.
    Refuse(Unavailable),
}

/// Why the proxy refuses a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unavailable {
    /// The proxy appears as a server without a cluster.
    NoCluster,
    /// The command concerns one node.
    OneNode,
}

impl Unavailable {
    /// The error for the client.
    #[must_use]
    pub fn error(self) -> &'static str {
        match self {
            Self::NoCluster => "ERR This instance has cluster support disabled",
            Self::OneNode => {
                "ERR this command concerns one node, and the proxy stands for many: connect to the node itself"
            }
        }
    }
}

/// How a command with keys of several slots is taken apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// Keys, with a value for each in the reply.
    Values,
    /// Keys, with their number as the reply.
    Count,
    /// Keys and values in turn.
    Pairs,
    /// Streams, and an ID for each.
    Streams,
    /// The proxy fetches the values, and runs the command itself.
    Compute,
}

/// How the replies of several nodes become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Combine {
    /// The first reply, if none is an error.
    First,
    /// The first reply that is no error.
    AnySuccess,
    Sum,
    /// The items of all lists.
    Concat,
    /// Lists of 0 and 1: an item is 1 if it is in all of them.
    And,
    /// Lists of names and numbers: the numbers of each name are added.
    SumPairs,
    /// One of the replies that are no nil.
    Random,
    /// A report on the server, such as the text of `INFO` or a log. The proxy has a rule for each.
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
    /// `READONLY` and `READWRITE`. The settings of the proxy decide who answers reads.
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
    /// Whether the command may have an effect, whatever its flags say.
    #[must_use]
    pub fn may_write(self) -> bool {
        matches!(
            self,
            Self::Script | Self::Publish | Self::Masters(Combine::First) | Self::Urgent(_) | Self::Nodes
        )
    }
}
