//! The commands that a proxy cannot simply pass to the master of their keys.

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
    /// The error that the client gets.
    Refuse(&'static str),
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
    /// The text of `INFO`.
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

const NO_CLUSTER: &str = "ERR This instance has cluster support disabled";
const ONE_NODE: &str =
    "ERR this command concerns one node, and the proxy stands for many: connect to the node itself";

impl Handling {
    /// The handling of a command, or of a subcommand such as `config|get`.
    pub fn of(name: &str) -> Self {
        use Combine::{And, AnySuccess, Concat, First, Info, Random, Sum, SumPairs};
        let (command, subcommand) = name.split_once('|').unwrap_or((name, ""));
        match (command, subcommand) {
            ("auth", _) => Self::Local(Local::Auth),
            ("hello", _) => Self::Local(Local::Hello),
            ("select", _) => Self::Local(Local::Select),
            ("reset", _) => Self::Local(Local::Reset),
            ("quit", _) => Self::Local(Local::Quit),
            ("ping", _) => Self::Local(Local::Ping),
            ("echo", _) => Self::Local(Local::Echo),
            ("readonly" | "readwrite", _) => Self::Local(Local::Preference),
            ("client", "help") => Self::Forward,
            ("client", "pause" | "unpause") => Self::Urgent(First),
            ("client", _) => Self::Local(Local::Client),
            ("proxy", _) => Self::Local(Local::Proxy),
            ("multi", _) => Self::Local(Local::Multi),
            ("exec", _) => Self::Local(Local::Exec),
            ("discard", _) => Self::Local(Local::Discard),
            ("watch", _) => Self::Local(Local::Watch),
            ("unwatch", _) => Self::Local(Local::Unwatch),
            ("subscribe" | "psubscribe" | "ssubscribe", _) => Self::Local(Local::Subscribe),
            ("unsubscribe" | "punsubscribe" | "sunsubscribe", _) => Self::Local(Local::Unsubscribe),
            ("monitor", _) => Self::Local(Local::Monitor),
            ("wait", _) => Self::Local(Local::Wait),

            ("eval" | "evalsha" | "fcall", _) => Self::Script,
            ("eval_ro" | "evalsha_ro" | "fcall_ro" | "sort_ro", _) => Self::AtMaster,
            ("hscan" | "sscan" | "zscan" | "object" | "memory", _) => Self::AtMaster,
            ("publish" | "spublish", _) => Self::Publish,

            ("mget", _) => Self::Split(Split::Values),
            ("del" | "unlink" | "exists" | "touch", _) => Self::Split(Split::Count),
            ("mset", _) => Self::Split(Split::Pairs),
            ("xread", _) => Self::Split(Split::Streams),
            ("sinter" | "sunion" | "sdiff" | "sintercard" | "pfcount" | "lcs", _)
            | ("zinter" | "zunion" | "zdiff" | "zintercard", _) => Self::Split(Split::Compute),

            ("scan", _) => Self::Scan,
            ("dbsize", _) | ("slowlog" | "commandlog", "len") | ("latency", "reset") => Self::Masters(Sum),
            ("keys", _) | ("slowlog" | "commandlog", "get") | ("pubsub", "shardchannels") => {
                Self::Masters(Concat)
            }
            ("pubsub", "shardnumsub") => Self::Masters(SumPairs),
            ("randomkey", _) => Self::Masters(Random),
            ("info", _) => Self::Masters(Info),
            ("script", "exists") => Self::Masters(And),
            ("flushall" | "flushdb" | "swapdb" | "save" | "bgsave" | "bgrewriteaof" | "debug", _)
            | ("script", "load" | "flush")
            | ("function", "load" | "delete" | "flush" | "restore")
            | ("slowlog" | "commandlog", "reset") => Self::Masters(First),
            ("script" | "function", "kill") => Self::Urgent(AnySuccess),
            ("config", "set" | "resetstat" | "rewrite")
            | ("acl", "setuser" | "deluser" | "load" | "save") => Self::Nodes,

            ("cluster" | "asking" | "clusterscan", _) => Self::Refuse(NO_CLUSTER),
            ("shutdown" | "replicaof" | "slaveof" | "failover" | "sync" | "psync" | "replconf", _)
            | ("kv" | "waitaof" | "waitoffset", _)
            | ("script", "debug")
            | ("module", "load" | "loadex" | "unload") => Self::Refuse(ONE_NODE),
            _ => Self::Forward,
        }
    }

    /// Whether the command may have an effect, whatever its flags say.
    pub fn may_write(self) -> bool {
        matches!(
            self,
            Self::Script | Self::Publish | Self::Masters(Combine::First) | Self::Urgent(_) | Self::Nodes
        )
    }
}
