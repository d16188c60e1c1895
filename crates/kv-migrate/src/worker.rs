//! The thread that reads one source server.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::Duration;

use kv_archive::Method;
use kv_source::{Info, Master};

use crate::error::{Error, Result};
use crate::lock;
use crate::replicate::Replica;
use crate::scan::Scanner;
use crate::session::{Server, Session};

const RETRY: Duration = Duration::from_millis(500);

/// A method of copying a server and following its changes. After a transient error, the next call reconnects.
pub(crate) trait Follower {
    /// Does a little work, or waits briefly if there is none. Connects first if necessary.
    fn step(&mut self) -> Result<()>;

    /// Sends everything that the server has now. If the server has no writers, the copy is then complete.
    fn finish(&mut self) -> Result<()>;
}

/// Fails if `connected`, which returned `info`, is no longer the master.
pub(crate) fn check_role(server: &Server, connected: &Master, info: &Info) -> Result<()> {
    match info.master() {
        Some(master) => Err(kv_source::Error::Replica { server: connected.address.clone(), master }.into()),
        None if server.master() == *connected && ["", &connected.run_id].contains(&info.run_id()) => Ok(()),
        None => Err(Error::NotReady(format!("the master at {} has been replaced", connected.address))),
    }
}

/// A request for [`Follower::finish`], in the form of the channel for its result.
type Request = Sender<Result<()>>;

/// Handles to the threads, which exit when this is dropped.
pub(crate) struct Workers(Vec<Sender<Request>>);

impl Workers {
    pub fn start(session: &Arc<Session>) -> Self {
        let start = |index: usize| {
            let (session, (sender, requests)) = (Arc::clone(session), channel());
            std::thread::spawn(move || {
                let Some(server) = session.servers.get(index) else { return };
                let work = || match session.method {
                    Method::Replicate => run(Replica::new(&session, server), &session, server, &requests),
                    Method::Scan => run(Scanner::new(&session, server), &session, server, &requests),
                };
                match catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(Error::Panicked)) {
                    Ok(()) | Err(Error::Stopped) => {}
                    Err(error) => session.fail(error),
                }
            });
            sender
        };
        Self((0..session.servers.len()).map(start).collect())
    }

    /// Runs [`Follower::finish`] on all threads. Stops waiting if `check` fails.
    pub fn finish(&self, check: impl Fn() -> Result<()>) -> Result<()> {
        let (sender, results) = channel();
        self.0.iter().try_for_each(|worker| worker.send(sender.clone())).map_err(|_| Error::Stopped)?;
        let mut pending = self.0.len();
        while pending > 0 {
            check()?;
            if let Ok(result) = results.recv_timeout(Duration::from_millis(100)) {
                result?;
                pending -= 1;
            }
        }
        Ok(())
    }
}

fn run(
    mut follower: impl Follower,
    session: &Session,
    server: &Server,
    requests: &Receiver<Request>,
) -> Result<()> {
    loop {
        session.check()?;
        let (outcome, request) = match requests.try_recv() {
            Ok(request) => (follower.finish(), Some(request)),
            // A key that is being copied again must not be incomplete when the feeds are sealed.
            Err(TryRecvError::Empty) if session.is_cutting_over.load(Ordering::SeqCst) => {
                session.sleep(Duration::from_millis(5))?;
                continue;
            }
            Err(TryRecvError::Empty) => (follower.step(), None),
            Err(TryRecvError::Disconnected) => return Ok(()),
        };
        let problem = match outcome {
            Ok(()) | Err(Error::Differs(_)) => None,
            Err(ref error) if error.is_transient() => Some(error.to_string()),
            Err(error) => return Err(error),
        };
        lock(&server.status).problem.clone_from(&problem);
        if let Some(request) = request {
            let _ = request.send(outcome); // the cutover may have been abandoned
        }
        if problem.is_some() {
            session.sleep(RETRY)?;
            // If the master has not been replaced yet, the next step fails again.
            let _ = session.rediscover();
        }
    }
}
