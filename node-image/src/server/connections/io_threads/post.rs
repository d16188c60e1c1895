//! A cross-thread mailbox that wakes the receiver only if it is asleep.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mio::Waker;

/// A mailbox for a thread that blocks in the poll associated with `waker`. The lock is held only to push an
/// item or swap two vectors.
pub(super) struct Post<T> {
    state: Mutex<State<T>>,
    waker: Arc<Waker>,
}

struct State<T> {
    items: Vec<T>,
    asleep: bool,
}

impl<T> Post<T> {
    pub(super) fn new(waker: Arc<Waker>) -> Self {
        Self { state: Mutex::new(State { items: Vec::new(), asleep: false }), waker }
    }

    fn state(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn send(&self, item: T) {
        let mut state = self.state();
        state.items.push(item);
        let asleep = std::mem::take(&mut state.asleep);
        drop(state);
        if asleep {
            let _ = self.waker.wake();
        }
    }

    /// Whether the receiver may sleep because the mailbox is empty. If so, a new item will wake it.
    pub(super) fn may_sleep(&self) -> bool {
        let mut state = self.state();
        state.asleep = state.items.is_empty();
        state.asleep
    }

    /// Moves all items into `list`, which must be empty.
    pub(super) fn take(&self, list: &mut Vec<T>) {
        let mut state = self.state();
        state.asleep = false;
        std::mem::swap(&mut state.items, list);
    }
}
