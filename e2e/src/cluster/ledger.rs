//! A common interface to a ledger session, whether it runs in this process or in a pod.

use std::time::Duration;

use crate::ledger::outage::Outage;
use crate::ledger::wire::{Remote, Reply, Request};
use crate::ledger::{Error, Report, Session, Tally};

/// A running ledger session.
pub enum Ledger {
    /// A session that runs in this process.
    Here(Box<Session>),
    /// A session in another process, controlled through its standard input and output.
    There(Remote),
}

impl Ledger {
    /// The current Unix time in microseconds, on the session's clock.
    ///
    /// # Errors
    /// If the ledger process has exited.
    pub async fn now_us(&mut self) -> Result<u64, Error> {
        match self {
            Self::Here(session) => Ok(session.now_us()),
            Self::There(remote) => match remote.query(&Request::Now).await? {
                Reply::Now(now) => Ok(now),
                other => Err(unexpected(&other)),
            },
        }
    }

    /// The write counts so far.
    ///
    /// # Errors
    /// If the ledger process has exited.
    pub async fn tally(&mut self) -> Result<Tally, Error> {
        match self {
            Self::Here(session) => Ok(session.tally()),
            Self::There(remote) => match remote.query(&Request::Tally).await? {
                Reply::Tally(tally) => Ok(tally),
                other => Err(unexpected(&other)),
            },
        }
    }

    /// The outages that ended after `since_us` and lasted at least `min`, limited to the `max` longest per
    /// shard.
    ///
    /// # Errors
    /// If the ledger process has exited.
    pub async fn outages(&mut self, since_us: u64, min: Duration, max: usize) -> Result<Vec<Outage>, Error> {
        let min_us = u64::try_from(min.as_micros()).unwrap_or(u64::MAX);
        match self {
            Self::Here(session) => Ok(session.outages(since_us, min_us, max)),
            Self::There(remote) => match remote.query(&Request::Outages { since_us, min_us, max }).await? {
                Reply::Outages(outages) => Ok(outages),
                other => Err(unexpected(&other)),
            },
        }
    }

    /// A shard's longest outage that ended after `since_us`, in milliseconds.
    ///
    /// # Errors
    /// If the ledger process has exited.
    pub async fn longest_ms(&mut self, shard: usize, since_us: u64) -> Result<f64, Error> {
        let outages = self.outages(since_us, Duration::ZERO, 1).await?;
        Ok(outages.iter().find(|outage| outage.shard == Some(shard)).map_or(0.0, Outage::ms))
    }

    /// Waits until every writer has an acknowledged write that started after this call.
    ///
    /// # Errors If the wait takes longer than `within`.
    pub async fn acknowledged(&mut self, within: Duration) -> Result<(), Error> {
        let since_us = self.now_us().await?;
        match self {
            Self::Here(session) => session.acknowledged_since(since_us, within).await,
            Self::There(remote) => {
                let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
                match remote.query(&Request::Acknowledged { since_us, within_ms }).await? {
                    Reply::Ready => Ok(()),
                    other => Err(unexpected(&other)),
                }
            }
        }
    }

    /// Stops the writers. Their writes can still be verified later.
    ///
    /// # Errors
    /// If the ledger process has exited.
    pub async fn stop(&mut self) -> Result<(), Error> {
        match self {
            Self::Here(session) => {
                session.stop().await;
                Ok(())
            }
            Self::There(remote) => match remote.query(&Request::Stop).await? {
                Reply::Ready => Ok(()),
                other => Err(unexpected(&other)),
            },
        }
    }

    /// Stops the writers, then reads back and verifies all writes.
    ///
    /// # Errors
    /// If the data cannot be read back in time.
    pub async fn finish(self, within: Duration) -> Result<Report, Error> {
        match self {
            Self::Here(session) => session.finish(within).await,
            Self::There(mut remote) => {
                let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
                match remote.query(&Request::Finish { within_ms }).await? {
                    Reply::Report(report) => Ok(*report),
                    other => Err(unexpected(&other)),
                }
            }
        }
    }
}

fn unexpected(reply: &Reply) -> Error {
    Error::Wire(format!("unexpected reply: {reply:?}"))
}
