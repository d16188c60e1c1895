//! Passes items from one thread to another. The receiver is woken only if it sleeps.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mio::Waker;

/// A mailbox for a thread that sleeps in the poll of `waker`. The lock is only held for as long as it takes to add an
/// item or to swap two lists.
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

    /// Whether the receiver may sleep, because there are no items. From now on, new items wake it.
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
