//! The jobs that the engine has under way: at most one for each kind and target. A job that failed is paused for a
//! moment.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::Future;
use std::time::Duration;

use kv_core::directive::SharedDirectives;
use kv_core::id::NodeId;
use kv_core::key_groups::protocol::Report;
use kv_core::plan::{Action, Reason};
use kv_core::source::Source;
use tokio::task::{Id, JoinSet};
use tokio::time::Instant;
use tracing::Instrument;

use super::client::ClientError;
use super::execute::ExecuteError;
use super::lifecycle::Saves;
use super::tls::Outcome;
use super::users::Exchanged;
use crate::provider::Login;

/// A task that runs beside the engine's passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    /// Create, change or delete workloads.
    Apply,
    /// The next step of a shard, or a round of hasty probes during its switchover.
    Shard(u16),
    /// Send the cluster map to a node.
    Map(NodeId),
    /// Send a node the directives that it can change while it runs, and exchange those that clients have set.
    Config(NodeId),
    /// Send a node an order about key groups.
    Groups(NodeId),
    /// Exchange the users with the nodes.
    Users,
    /// Take the next step of TLS, and look at the certificates of the nodes.
    Tls,
    /// Remove a wish that has ended, by shard.
    Wish(u16),
    /// Read the login for the source.
    Login,
    /// Store for which shards the permission to go on without a quorum was used.
    Force,
    /// Store which shards have data.
    Record,
    /// Store which restarts of shards have been checked for data loss.
    Restarts,
    /// Store how far a restore is.
    Restore,
    /// Remove a consent that is spent, by shard.
    Consent(u16),
    /// Give a node of this shard an empty volume, or refuse to.
    Rebuild(u16),
    /// Ask a node whether it has set damaged files aside.
    Damage(NodeId),
    /// Have masters hold writes and nodes save their data, before they stop.
    Hibernate,
}

impl Job {
    /// The shard that the job is about, if it is about one.
    pub const fn shard(self) -> Option<u16> {
        match self {
            Self::Shard(shard) | Self::Wish(shard) | Self::Consent(shard) | Self::Rebuild(shard) => {
                Some(shard)
            }
            Self::Apply
            | Self::Map(_)
            | Self::Config(_)
            | Self::Groups(_)
            | Self::Users
            | Self::Tls
            | Self::Login
            | Self::Record
            | Self::Restarts
            | Self::Restore
            | Self::Damage(_)
            | Self::Hibernate
            | Self::Force => None,
        }
    }

    /// The reason, in one word, of the event and problem that report a failure of the job.
    pub const fn failure_reason(self) -> &'static str {
        match self {
            Self::Apply => "ApplyFailed",
            Self::Shard(_) => "StepFailed",
            Self::Map(_) => "MapRefused",
            Self::Config(_) => "ConfigRefused",
            Self::Groups(_) => "KeyGroupsRefused",
            Self::Users => "UsersRefused",
            Self::Tls => "TlsRefused",
            Self::Wish(_) => "WishNotEnded",
            Self::Login => "NoLogin",
            Self::Force => "ForceNotKept",
            Self::Record => "ShardsNotRecorded",
            Self::Restarts => "RestartsNotRecorded",
            Self::Restore => "RestoreNotRecorded",
            Self::Consent(_) => "ConsentNotRemoved",
            Self::Rebuild(_) => "RebuildFailed",
            Self::Damage(_) => "DamageUnknown",
            Self::Hibernate => "CannotHibernate",
        }
    }

    /// How long the job is paused after a failure.
    const fn pause_after_failure(self) -> Duration {
        match self {
            Self::Shard(_) => Duration::from_millis(200),
            Self::Apply
            | Self::Map(_)
            | Self::Config(_)
            | Self::Groups(_)
            | Self::Users
            | Self::Tls
            | Self::Wish(_)
            | Self::Login
            | Self::Record
            | Self::Restarts
            | Self::Restore
            | Self::Consent(_)
            | Self::Rebuild(_)
            | Self::Damage(_)
            | Self::Hibernate
            | Self::Force => Duration::from_secs(1),
        }
    }

    /// How long the job is paused after a success. Without a pause, a node that accepts a request but does not report
    /// the change would keep the engine busy.
    const fn pause_after_success(self) -> Option<Duration> {
        match self {
            // It can take this long until the engine sees that the wish is gone, or that the permission is used.
            Self::Wish(_)
            | Self::Force
            | Self::Record
            | Self::Restarts
            | Self::Consent(_)
            | Self::Rebuild(_) => Some(Duration::from_secs(1)),
            Self::Map(_) | Self::Config(_) | Self::Groups(_) | Self::Users => Some(Duration::from_millis(50)),
            Self::Tls | Self::Hibernate | Self::Restore => Some(Duration::from_millis(200)),
            // Secrets are not watched, so the login is read again from time to time.
            Self::Login => Some(Duration::from_secs(10)),
            Self::Shard(_) | Self::Apply | Self::Damage(_) => None,
        }
    }
}

/// The result of a successful job.
#[derive(Debug)]
pub enum Done {
    /// Workloads were applied.
    Applied {
        /// A line for each change.
        changes: Vec<String>,
        /// Why some workloads could not be applied.
        failures: Vec<String>,
        /// When to try those again.
        retry: Option<Instant>,
        /// The generation of the spec that is rolled out, or whose failures are reported; `None` while more changes are
        /// to come.
        generation: Option<i64>,
    },
    /// A step was taken.
    Stepped(Box<Action>, Reason),
    /// The provider asks to take the step later.
    Postponed,
    /// A wish was removed, or the use of a permission was stored.
    Granted,
    /// Something has happened that users are told of by an event.
    Told {
        /// Whether something is wrong.
        warning: bool,
        /// The reason of the event.
        reason: &'static str,
        /// Its text.
        message: String,
    },
    /// The login for this source was read.
    Login(Box<(Source, Login)>),
    /// A node has answered an order about key groups; `None` if its release has none.
    Groups(NodeId, Option<Box<Report>>),
    /// A node has the directives of the spec, and these of clients; `None` if its release keeps none.
    Configured(NodeId, Option<SharedDirectives>),
    /// The users were exchanged with the nodes.
    Users(Box<Exchanged>),
    /// A round of TLS has ended.
    Tls(Box<Outcome>),
    /// Nodes have said how far their data is on their disks.
    Saved(Saves),
    /// Nodes have answered, and the prober has the answers.
    Notified,
}

/// Why a job failed.
#[derive(Debug, thiserror::Error)]
pub enum JobError<E: std::error::Error> {
    /// A step could not be taken.
    #[error("{reason}: {error}")]
    Step {
        /// Why the step was planned.
        reason: Reason,
        /// What went wrong.
        #[source]
        error: ExecuteError<E>,
    },
    /// A node did not do what a request asked for.
    #[error(transparent)]
    Node(#[from] ClientError),
    /// The provider refused.
    #[error("{0}")]
    Provider(#[source] E),
    /// The task panicked.
    #[error("internal error: {0}")]
    Broken(tokio::task::JoinError),
}

/// A job that has ended, with its result.
pub type Finished<E> = (Job, Result<Done, JobError<E>>);

/// The jobs under way.
pub struct Jobs<E: std::error::Error> {
    tasks: JoinSet<Result<Done, JobError<E>>>,
    running: HashMap<Id, Job>,
    /// The jobs in `running`, for looking them up by kind.
    under_way: BTreeSet<Job>,
    not_before: BTreeMap<Job, Instant>,
}

impl<E: std::error::Error + Send + Sync + 'static> Jobs<E> {
    /// No jobs.
    pub fn new() -> Self {
        Self {
            tasks: JoinSet::new(),
            running: HashMap::new(),
            under_way: BTreeSet::new(),
            not_before: BTreeMap::new(),
        }
    }

    fn may_start(&self, job: Job) -> bool {
        !self.is_running(job) && self.not_before.get(&job).is_none_or(|time| *time <= Instant::now())
    }

    /// Starts a job, unless it is under way or paused. Returns whether it was started.
    pub fn start(
        &mut self,
        job: Job,
        work: impl Future<Output = Result<Done, JobError<E>>> + Send + 'static,
    ) -> bool {
        let may = self.may_start(job);
        if may {
            self.running.insert(self.tasks.spawn(work.in_current_span()).id(), job);
            self.under_way.insert(job);
        }
        may
    }

    /// Waits until a job ends. Returns `None` if no job is under way.
    pub async fn next(&mut self) -> Option<Finished<E>> {
        let ended = self.tasks.join_next_with_id().await?;
        self.finish(ended)
    }

    /// Returns a job that has ended by now, if there is one, without waiting.
    pub fn try_next(&mut self) -> Option<Finished<E>> {
        let ended = self.tasks.try_join_next_with_id()?;
        self.finish(ended)
    }

    /// Pauses a job for a while.
    pub fn pause(&mut self, job: Job, pause: Duration) {
        self.not_before.insert(job, Instant::now() + pause);
    }

    /// Ends the pause of a job.
    pub fn resume(&mut self, job: Job) {
        self.not_before.remove(&job);
    }

    /// Whether the job is under way.
    pub fn is_running(&self, job: Job) -> bool {
        self.under_way.contains(&job)
    }

    /// The end of the pause that ends next.
    pub fn next_retry(&self) -> Option<Instant> {
        let now = Instant::now();
        self.not_before.values().filter(|time| **time > now).min().copied()
    }

    fn finish(
        &mut self,
        ended: Result<(Id, Result<Done, JobError<E>>), tokio::task::JoinError>,
    ) -> Option<Finished<E>> {
        let (id, outcome) = match ended {
            Ok(ended) => ended,
            Err(error) => (error.id(), Err(JobError::Broken(error))),
        };
        let job = self.running.remove(&id)?;
        self.under_way.remove(&job);
        let now = Instant::now();
        self.not_before.retain(|other, time| *other != job && *time > now);
        let pause =
            if outcome.is_err() { Some(job.pause_after_failure()) } else { job.pause_after_success() };
        if let Some(pause) = pause {
            self.pause(job, pause);
        }
        Some((job, outcome))
    }
}
