//! Reads a batch of values on a background thread, for callers that forward the values without loading them
//! into the keyspace.

use std::sync::{Arc, OnceLock};

use foldhash::HashMap;
use kv_disk::{Locator, Pin};

use crate::keyspace::{Entry, Keyspace, ResidentEntry};
use crate::rdb::record;
use crate::value::{Unreadable, Value};

/// The values of a batch of records. Records are immutable, so the values remain valid even if their keys
/// change.
#[derive(Debug, Default)]
pub struct ReadAhead(Option<Arc<Reading>>);

#[derive(Debug)]
struct Reading {
    pin: Pin,
    values: OnceLock<HashMap<Locator, Value>>,
}

impl ReadAhead {
    /// Starts reading `records` in the background.
    #[must_use]
    pub fn start(keyspace: &Keyspace, mut records: Vec<Locator>) -> Self {
        let Some(store) = keyspace.store().filter(|_| !records.is_empty()) else { return Self(None) };
        let reading = Arc::new(Reading { pin: store.pin(), values: OnceLock::new() });
        let own = Arc::clone(&reading);
        let work = move || {
            let (store, mut values) = (own.pin.store(), HashMap::default());
            records.sort_unstable();
            // Skip unreadable records. The read is retried later, when the key is known.
            let _ = store.read_sorted(
                &records,
                |locator| *locator,
                |locator, read| {
                    values.extend(
                        read.ok()
                            .and_then(|bytes| record::decode(*locator, bytes))
                            .map(|value| (*locator, value)),
                    );
                    Ok::<(), ()>(())
                },
            );
            own.values.get_or_init(|| values);
            store.notify();
        };
        Self(std::thread::Builder::new().name("kv-read-ahead".into()).spawn(work).ok().map(|_| reading))
    }

    /// Whether the background thread is still reading. The store sends a notification when it finishes.
    #[must_use]
    pub fn waits(&self) -> bool {
        self.0.as_ref().is_some_and(|reading| reading.values.get().is_none())
    }

    /// Like [`Keyspace::with_resident`], but does not block if the value has been read ahead.
    ///
    /// # Errors
    /// If the value cannot be read.
    #[doc(hidden)]
    pub fn with_resident<R>(
        &self,
        keyspace: &Keyspace,
        entry: &Entry<'_>,
        visit: impl FnOnce(&ResidentEntry<'_>) -> R,
    ) -> Result<R, Unreadable> {
        match self.0.as_ref().and_then(|reading| reading.values.get()?.get(&entry.stub()?.locator)) {
            Some(value) => Ok(visit(&entry.with_value(value.into()))),
            None => keyspace.with_resident(entry, visit),
        }
    }
}
