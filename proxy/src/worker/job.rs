//! A job is a request to a single node. A client request maps to one job, or to several whose replies are
//! merged.

use std::rc::Rc;
use std::sync::Arc;

use kv_types::slot::Slot;
use smallvec::SmallVec;

use super::blocking::{Blocking, Read};
use super::flush::Flushed;
use super::login::{Greeting, Profile};
use super::long_merges::Items;
use super::resending::Resend;
use super::split_transaction::Subtransaction;
use crate::freshness::Micros;
use crate::plan::{Merge, Pops};
use crate::scripts::Sha;
use crate::stats::Failure;
use crate::view::Node;

/// Where a job goes.
#[derive(Clone, Debug)]
pub(super) enum Route {
    /// To the shard that owns this slot.
    Slot(Slot),
    /// To any master.
    Any,
    /// To any master, on a link used only for checking credentials.
    Login,
    /// To a specific node, which is skipped if unresponsive.
    Node(Arc<Node>),
}

/// What to do with a job's reply.
#[derive(Debug)]
pub(super) enum Then {
    /// Send the reply to the client.
    Reply,
    /// Send the reply to the client without counting it: a message, an invalidation or part of a streamed array.
    Push,
    /// Store the reply until the last job of the request completes.
    Gather,
    /// Finish the request using this reply and the stored ones.
    Finish(Box<Finish>),
}

/// How to finish a request once all of its jobs have replied.
#[derive(Debug)]
pub(super) enum Finish {
    Merge {
        merge: Merge,
        writes: bool,
    },
    /// Merge the values of a cross-slot `MGET`. `request` is the client's request, as long as it may be restarted.
    Values {
        origins: Vec<usize>,
        request: Option<Box<[u8]>>,
    },
    /// Append the reply's items to an array that is being streamed.
    Items(Items),
    /// This is the last of `count` jobs that replaced one part of a request. Their merged replies become that
    /// part's reply.
    Rejoin {
        count: usize,
        merge: Merge,
        writes: bool,
        then: Then,
    },
    /// The reply shows whether the nodes accept clients without a password.
    Implicit,
    /// On success, switch the client to this profile.
    Become {
        profile: Rc<Profile>,
        greeting: Greeting,
    },
    /// The reply shows whether the nodes have databases other than 0.
    Databases,
    /// The last reply of a flush round.
    Flush(Flushed),
    /// The reply to one part of a split transaction.
    Subtransaction,
    /// The replies give the last IDs of this read's streams.
    Read(Box<Read>),
    /// If the reply is empty, continue with the next part of a blocking pop.
    Pops(Box<Pops>),
    Multi,
    Watch,
    /// On success, the client may run this command on the proxy.
    Permit(Vec<Vec<u8>>),
    /// The reply shows whether the user has permission for this request.
    Right(&'static str),
}

/// A job's boolean properties.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traits {
    /// A replica may answer.
    pub for_replicas: bool,
    /// The job needs a link dedicated to its client.
    pub on_own_link: bool,
    /// The job may block on the node indefinitely.
    pub blocks: bool,
    /// The job runs a script.
    pub runs_script: bool,
    /// The job has several keys, and can be split if the node rejects it as cross-slot.
    pub can_split: bool,
    /// The arguments do not limit the reply to a few elements.
    pub may_be_long: bool,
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
    /// When the proxy received the request.
    pub since: Micros,
    /// The failure category to count if the reply is an error.
    pub failure: Failure,
    pub more: Option<Box<More>>,
}

/// Rarely used job fields.
#[derive(Debug, Default)]
pub(super) struct More {
    /// For a transaction, the number of commands between `MULTI` and `EXEC`.
    pub queued: Option<u32>,
    /// Which part of a split transaction this job is.
    pub part: Option<Subtransaction>,
    /// For a transaction after `WATCH`, the serial number of the link that holds the watch.
    pub watched_on: Option<u64>,
    /// Retry state for a blocking command.
    pub blocking: Option<Blocking>,
    /// Extends the time limit of a job that a busy master has kept waiting, so that its successor can be tried.
    pub busy_timeout: Micros,
    /// The SHAs of the scripts that the job calls.
    pub scripts: Vec<Sha>,
    /// A request to send first. Its reply is ignored.
    pub preface: Option<Vec<u8>>,
    /// A request to send afterwards. Its reply is ignored.
    pub postscript: Option<Vec<u8>>,
    /// A script's error, held while the proxy checks whether it is really a refusal by the node.
    pub unchecked: Option<Vec<u8>>,
    /// The ID of the first node that received this read and failed to answer.
    pub lost_at: Option<u64>,
    /// Where this read may be retried after a node failed to answer it.
    pub resend: Resend,
    /// The link profile to use instead of the client's current one.
    pub profile: Option<Rc<Profile>>,
    /// Number of times that the job was returned without running.
    pub returns: u32,
    /// Number of times that this read was moved off a shared link because of a long reply.
    pub moves: u8,
    /// Whether the job is sent only after all earlier jobs have completed.
    pub awaits_earlier: bool,
    /// Whether the job must be replaced by the parts of a streamed `MGET`.
    pub restarts_mget: bool,
    /// When the job was last retried.
    pub resent: Micros,
    /// The retry time and a slot map ID. The job is retried earlier if the current slot map has a different ID.
    pub paused: (Micros, u64),
    /// The redirect target, and whether it requires `ASKING`.
    pub redirect: Option<(Arc<Node>, bool)>,
    /// Whether the node rejected the job as cross-slot.
    pub must_split: bool,
    /// Why the last attempt to run the job failed.
    pub cause: String,
}

impl Job {
    pub fn more(&mut self) -> &mut More {
        self.more.get_or_insert_default()
    }

    /// Heap memory used by the request, if it does not fit inline.
    #[inline]
    pub fn spilled(&self) -> usize {
        if self.request.spilled() { self.request.capacity() } else { 0 }
    }

    /// Whether the client's request can proceed without this job if no link is available.
    pub fn is_optional(&self) -> bool {
        matches!(&self.then, Then::Finish(finish) if matches!(**finish, Finish::Right(_)))
    }

    /// Whether the job only waits for data, or is a check by the proxy itself. Neither puts load on a node.
    pub fn is_probe_or_wait(&self) -> bool {
        self.traits.blocks
            || matches!(self.route, Route::Login)
            || self.more.as_ref().is_some_and(|more| more.profile.is_some())
    }

    pub fn is_transaction(&self) -> bool {
        self.more.as_ref().is_some_and(|more| more.queued.is_some())
    }

    /// Parses the request's arguments. For a transaction, parses only the first request.
    pub fn words(&self) -> Vec<&[u8]> {
        parse_words(&self.request)
    }
}

/// The arguments of the first request in `bytes`.
pub(super) fn parse_words(bytes: &[u8]) -> Vec<&[u8]> {
    let mut request = kv_data::resp::Request::default();
    let limits = kv_data::resp::Limits::trusted(usize::MAX);
    let _ = kv_data::resp::RequestParser::default().parse(bytes, 0, &limits, &mut request);
    request.args.into_iter().filter_map(|range| bytes.get(range)).collect()
}
