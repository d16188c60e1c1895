//! A request on its way to one node. A client's request is one job, or several whose replies are joined.

use std::rc::Rc;
use std::sync::Arc;

use kv_core::slot::Slot;
use smallvec::SmallVec;

use super::blocking::{Blocking, Read};
use super::flush::Flushed;
use super::login::{Greeting, Profile};
use super::split_transaction::Part;
use crate::freshness::Micros;
use crate::plan::{Merge, Pops};
use crate::scripts::Sha;
use crate::stats::Failure;
use crate::view::Node;

/// Where a job goes.
#[derive(Clone, Debug)]
pub(super) enum Route {
    /// To the shard of this slot.
    Slot(Slot),
    /// To any master.
    Any,
    /// To any master, on a link that only checks logins.
    Login,
    /// To this node. A node that does not answer is left out.
    Node(Arc<Node>),
}

/// What the reply to a job is for.
#[derive(Debug)]
pub(super) enum Then {
    /// The client gets it.
    Reply,
    /// The client gets it, but has not asked: a message or an invalidation.
    Push,
    /// A later job needs it.
    Gather,
    /// It completes the gathered replies.
    Finish(Box<Finish>),
}

/// What the proxy does with the replies to the jobs of a request.
#[derive(Debug)]
pub(super) enum Finish {
    Merge {
        merge: Merge,
        writes: bool,
    },
    /// The reply is that to the last of `count` jobs that have replaced a part of a request. Joined, they are the part's reply.
    Rejoin {
        count: usize,
        merge: Merge,
        writes: bool,
        then: Then,
    },
    /// The reply tells whether the nodes let clients in without a password.
    Implicit,
    /// If the reply is no error, the client gets this profile.
    Become {
        profile: Rc<Profile>,
        greeting: Greeting,
    },
    /// The reply tells whether the nodes have databases other than 0.
    Databases,
    /// The reply completes those to a flush of these shards.
    Flush(Flushed),
    /// The reply is that to a part of a transaction.
    Part,
    /// The replies show where the streams of this read end.
    Read(Box<Read>),
    /// Unless the reply has an element, the next part of a blocking pop follows.
    Pops(Box<Pops>),
    Multi,
    Watch,
    /// If the reply is no error, the client may run this command at the proxy.
    Permit(Vec<Vec<u8>>),
    /// The reply tells whether the user has the right to this request.
    Right(&'static str),
}

/// The properties of a job that are either so or not.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traits {
    /// A replica may answer.
    pub for_replicas: bool,
    /// The job needs a link of the client's own.
    pub on_own_link: bool,
    /// The node may let the job wait for any time.
    pub blocks: bool,
    /// The job runs a script.
    pub runs_script: bool,
    /// The job has several keys, and can be taken apart if the node refuses them together.
    pub can_split: bool,
    /// The client wants no reply.
    pub is_muted: bool,
}

#[derive(Debug)]
pub(super) struct Job {
    pub request: SmallVec<[u8; 64]>,
    pub route: Route,
    pub then: Then,
    pub traits: Traits,
    /// The id of the client's command.
    pub command: u16,
    /// When the proxy took the request.
    pub since: Micros,
    /// Who is to blame if the reply is an error.
    pub failure: Failure,
    pub more: Option<Box<More>>,
}

/// What only few jobs have.
#[derive(Debug, Default)]
pub(super) struct More {
    /// For a transaction, the number of commands between `MULTI` and `EXEC`.
    pub queued: Option<u32>,
    /// For a part of a transaction that is split, which one.
    pub part: Option<Part>,
    /// For a transaction after `WATCH`, the serial number of the link that watches.
    pub watched_on: Option<u64>,
    /// For a blocking command, how it is sent again.
    pub blocking: Option<Blocking>,
    /// The scripts that the job names.
    pub scripts: Vec<Sha>,
    /// A request to send before, whose reply does not count.
    pub preface: Option<Vec<u8>>,
    /// A request to send afterwards, whose reply does not count.
    pub postscript: Option<Vec<u8>>,
    /// The error of a script, while the node is asked whether it is a refusal.
    pub unchecked: Option<Vec<u8>>,
    /// The id of the first node that has got this read and has given no answer.
    pub lost_at: Option<u64>,
    /// The profile of the link, if it is not the client's present one.
    pub profile: Option<Rc<Profile>>,
    /// How often the job has come back without running.
    pub returns: u32,
    /// When the job was last sent again.
    pub resent: Micros,
    /// The job is sent again at this time, or as soon as the map is another than this one.
    pub paused: (Micros, u64),
    /// The node that a redirection has named, and whether it needs `ASKING`.
    pub redirect: Option<(Arc<Node>, bool)>,
    /// Whether the node has refused keys of several slots.
    pub must_split: bool,
    /// Why the job last came back.
    pub cause: String,
}

impl Job {
    pub fn more(&mut self) -> &mut More {
        self.more.get_or_insert_default()
    }

    /// The bytes of the request that are not inside the job.
    #[inline]
    pub fn spilled(&self) -> usize {
        if self.request.spilled() { self.request.capacity() } else { 0 }
    }

    /// Whether the client's request goes on without the reply if no link is to be had.
    pub fn is_optional(&self) -> bool {
        matches!(&self.then, Then::Finish(finish) if matches!(**finish, Finish::Right(_)))
    }

    pub fn is_transaction(&self) -> bool {
        self.more.as_ref().is_some_and(|more| more.queued.is_some())
    }

    /// The words of the request, or of the first one of a transaction.
    pub fn words(&self) -> Vec<&[u8]> {
        let mut request = kv_data::resp::Request::default();
        let limits = kv_data::resp::Limits::trusted(usize::MAX);
        let _ = kv_data::resp::RequestParser::default().parse(&self.request, 0, &limits, &mut request);
        request.args.into_iter().filter_map(|range| self.request.get(range)).collect()
    }
}
