//! Lets other threads run closures on the workers (the "crew").

use std::io;
use std::sync::{Arc, Mutex, mpsc};

use mio::{Poll, Token, Waker};

use super::Worker;
use crate::shared::lock;
use crate::stats::Stats;

/// The poll token that wakes a worker when another thread has sent it a closure.
pub(super) const WAKER: Token = Token(usize::MAX);

/// A closure that a worker runs between event loop iterations.
pub(super) type Mail = Box<dyn FnOnce(&mut Worker) + Send>;

/// A handle to all workers.
#[derive(Clone, Debug)]
pub struct Crew(Arc<[(mpsc::Sender<Mail>, Waker)]>);

impl Crew {
    pub(super) fn new(polls: &[Poll]) -> io::Result<(Self, Vec<mpsc::Receiver<Mail>>)> {
        let (mut members, mut mailboxes) = (Vec::new(), Vec::new());
        for poll in polls {
            let (sender, mailbox) = mpsc::channel();
            members.push((sender, Waker::new(poll.registry(), WAKER)?));
            mailboxes.push(mailbox);
        }
        Ok((Self(members.into()), mailboxes))
    }

    pub fn size(&self) -> usize {
        self.0.len()
    }

    /// Runs a closure on one worker.
    pub fn send(&self, index: usize, errand: impl FnOnce(&mut Worker) + Send + 'static) {
        if let Some((sender, waker)) = self.0.get(index) {
            // Workers only stop when the process exits.
            let _ = sender.send(Box::new(errand));
            let _ = waker.wake();
        }
    }

    /// Runs a closure on every worker.
    pub fn send_all(&self, errand: impl Fn(&mut Worker) + Clone + Send + 'static) {
        (0..self.size()).for_each(|index| self.send(index, errand.clone()));
    }

    /// Runs `question` on every worker. The last worker to finish calls `then` with all results.
    pub fn query_all<T: Send + 'static>(
        &self,
        question: impl Fn(&mut Worker) -> T + Clone + Send + 'static,
        then: impl FnOnce(Vec<T>) + Send + 'static,
    ) {
        let (size, gathered) = (self.size(), Arc::new(Mutex::new((Vec::new(), Some(then)))));
        self.send_all(move |worker| {
            let answer = question(worker);
            let (answers, then) = &mut *lock(&gathered);
            answers.push(answer);
            if let Some(then) = then.take_if(|_| answers.len() == size) {
                then(std::mem::take(answers));
            }
        });
    }

    /// The combined statistics of all workers.
    pub async fn stats(&self) -> Stats {
        let (sender, all) = tokio::sync::oneshot::channel();
        self.query_all(|worker| worker.stats(), |answers| drop(sender.send(answers)));
        Stats::total(all.await.unwrap_or_default())
    }
}
