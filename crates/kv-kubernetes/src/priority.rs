//! Lets witness votes go before other writes. When a host with many masters fails, each failover waits for its vote,
//! and the statuses, events and rolling updates of all clusters would otherwise take most of the API server's time.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

/// Number of votes that are stored concurrently, unless some are [`SLOW`]. Each needs its own connection, and a TLS
/// handshake costs more than a vote.
const VOTERS: usize = 8;

/// Other writes wait once this many votes are pending, until none is. A single failover thus delays nothing.
const BACKLOG: usize = 4;

/// The longest time that a request waits for votes.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// A vote that takes longer than this may be hanging, for example in a webhook. Nothing waits for it any longer.
const SLOW: Duration = Duration::from_millis(500);

/// The votes of all clusters.
pub(crate) static VOTES: LazyLock<Votes> = LazyLock::new(Votes::new);

pub(crate) struct Votes {
    pending: watch::Sender<Pending>,
    turns: Semaphore,
}

#[derive(Default)]
struct Pending {
    count: usize,
    is_backlog: bool,
}

impl Votes {
    fn new() -> Self {
        Self { pending: watch::Sender::default(), turns: Semaphore::new(VOTERS) }
    }

    /// Runs the requests that store a vote.
    pub(crate) async fn run<T>(&self, vote: impl Future<Output = T>) -> T {
        self.pending.send_modify(|pending| {
            pending.count += 1;
            pending.is_backlog |= pending.count >= BACKLOG;
        });
        let mut vote = std::pin::pin!(vote);
        {
            let _counted = Counted(self);
            let _turn = timeout(MAX_WAIT, self.turns.acquire()).await;
            if let Ok(outcome) = timeout(SLOW, &mut vote).await {
                return outcome;
            }
        }
        vote.await
    }

    /// Waits while there is a backlog of votes, for at most [`MAX_WAIT`].
    pub(crate) async fn give_way(&self) {
        let _ = timeout(MAX_WAIT, self.pending.subscribe().wait_for(|pending| !pending.is_backlog)).await;
    }

    /// Whether [`Self::give_way`] would wait.
    pub(crate) fn is_backlog(&self) -> bool {
        self.pending.borrow().is_backlog
    }
}

/// Counts a vote as finished, even if it is cancelled.
struct Counted<'a>(&'a Votes);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.pending.send_if_modified(|pending| {
            pending.count -= 1;
            pending.count == 0 && std::mem::take(&mut pending.is_backlog)
        });
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    const VOTE: Duration = Duration::from_millis(10);

    /// How long `work` takes while this many votes are being stored.
    async fn delay(count: usize, vote: Duration, work: impl AsyncFnOnce(&Votes)) -> Duration {
        let (votes, began) = (Votes::new(), Instant::now());
        let all = join_all((0..count).map(|_| votes.run(async { sleep(vote).await })));
        let work = async {
            work(&votes).await;
            began.elapsed()
        };
        tokio::join!(biased; all, work).1
    }

    #[tokio::test(start_paused = true)]
    async fn other_writes_wait_only_for_a_backlog_of_votes() {
        assert_eq!(delay(BACKLOG - 1, VOTE, Votes::give_way).await, Duration::ZERO);
        assert_eq!(delay(2 * VOTERS + 1, VOTE, Votes::give_way).await, 3 * VOTE);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_votes_do_not_block_other_requests() {
        assert_eq!(delay(VOTERS, 10 * MAX_WAIT, Votes::give_way).await, SLOW);
        assert_eq!(delay(VOTERS, 10 * MAX_WAIT, async |votes| votes.run(async {}).await).await, SLOW);
        assert_eq!(delay(100 * VOTERS, 10 * MAX_WAIT, Votes::give_way).await, MAX_WAIT);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_votes_are_not_waited_for() {
        let votes = Votes::new();
        let _ = timeout(VOTE, join_all((0..BACKLOG).map(|_| votes.run(pending::<()>())))).await;
        let began = Instant::now();
        votes.give_way().await;
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
