//! Reservations set memory aside for allocations that happen later, so that no other request is granted the same
//! bytes. Memory that is already in use needs no reservation, because the budget measures it.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use kv_value::resp::Shortfall;

/// What memory is reserved for.
#[derive(Clone, Copy, Debug)]
pub enum Account {
    /// The parts of large requests that have not arrived yet.
    Requests,
    /// The execution of queued commands.
    Transactions,
}

impl Account {
    /// All accounts, with their names in `INFO`.
    pub const ALL: [(Self, &str); 2] = [(Self::Requests, "requests"), (Self::Transactions, "transactions")];

    fn counter(self) -> &'static AtomicUsize {
        static REQUESTS: AtomicUsize = AtomicUsize::new(0);
        static TRANSACTIONS: AtomicUsize = AtomicUsize::new(0);
        match self {
            Self::Requests => &REQUESTS,
            Self::Transactions => &TRANSACTIONS,
        }
    }

    /// The bytes reserved in this account.
    pub fn reserved(self) -> usize {
        self.counter().load(Relaxed)
    }
}

/// The bytes reserved in all accounts.
pub(super) fn total() -> u64 {
    Account::ALL.iter().map(|(account, _)| account.reserved() as u64).sum()
}

/// Reserved memory, which returns to the budget on drop.
#[derive(Debug)]
pub struct Reservation {
    account: Account,
    bytes: usize,
}

impl Reservation {
    /// Creates an empty reservation.
    pub fn new(account: Account) -> Self {
        Self { account, bytes: 0 }
    }

    /// Whether no memory is reserved.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Replaces the reservation with one of `bytes`. If that much is not available, the reservation becomes empty.
    pub fn resize(&mut self, bytes: usize) -> Result<(), Shortfall> {
        self.release(self.bytes);
        super::budget::check_incoming(bytes, 0)?;
        self.account.counter().fetch_add(bytes, Relaxed);
        self.bytes = bytes;
        Ok(())
    }

    /// Returns up to `bytes` to the budget. Call this just before allocating them.
    pub fn release(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        if bytes > 0 {
            self.account.counter().fetch_sub(bytes, Relaxed);
            self.bytes -= bytes;
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}
