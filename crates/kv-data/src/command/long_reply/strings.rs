//! Streamed replies to `GET`, `GETRANGE` and `MGET`.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use kv_disk::{Locator, Pin};
use kv_value::page::entry::STRING_MAX;

use super::writer::Writer;
use super::{Interrupted, LongReply, Source};
use crate::command::{CommandResult, Ctx};
use crate::rdb::record;
use crate::resp::Budget;
use crate::value::{StringSnapshot, Unreadable};

/// Readahead distance, in values.
const AHEAD: usize = 16;

#[derive(Debug)]
enum Item {
    /// A short string, or `None` for a key without a string.
    Copy(Option<Box<[u8]>>),
    Shared(Arc<StringSnapshot>, Range<usize>),
    /// A key and the location of its value on disk.
    Cold(Box<[u8]>, Locator),
}

#[derive(Debug, Default)]
pub(super) struct Strings {
    items: VecDeque<Item>,
    /// The disk record of the first item, once it has been read.
    record: Option<Vec<u8>>,
    /// Keeps the records readable after their keys have changed.
    pub(super) pin: Option<Pin>,
    /// The bytes that `items` took at the start.
    pub(super) memory: usize,
}

impl Strings {
    /// Writes the next string or a part of it. Returns whether more follows.
    pub(super) fn write(&mut self, budget: Budget, out: &mut Writer<'_, '_>) -> Result<bool, Interrupted> {
        match (self.items.front(), self.pin.as_ref().map(Pin::store)) {
            (None, _) => return Ok(false),
            (Some(Item::Copy(bytes)), _) => out.short(|reply| reply.bulk_or_nil(bytes.as_deref())),
            (Some(Item::Shared(snapshot, range)), _) => {
                out.bulk(snapshot.bytes()?.get(range.clone()).unwrap_or_default())
            }
            (Some(Item::Cold(key, _)), None) => {
                return Err(Unreadable::new(key, "this keyspace has no disk tier").into());
            }
            (Some(Item::Cold(key, locator)), Some(store)) => {
                if self.record.is_none() {
                    if let Some(Item::Cold(_, later)) = self.items.get(AHEAD) {
                        store.will_read(*later);
                    }
                    super::check_read(budget, locator.size())?;
                    self.record = Some(store.read(*locator).map_err(|cause| Unreadable::new(key, cause))?);
                }
                let bytes = self.record.as_deref().unwrap_or_default();
                record::visit(*locator, bytes, |value| out.bulk(value.string().unwrap_or_default()))
                    .ok_or_else(|| Unreadable::new(key, store.invalid(*locator)))?;
            }
        }
        if out.end_element() {
            self.items.pop_front();
            self.record = None;
        }
        Ok(!self.items.is_empty())
    }

    pub(super) fn retained(&self) -> usize {
        let shared = self
            .items
            .iter()
            .map(|item| if let Item::Shared(snapshot, _) = item { snapshot.retained() } else { 0 });
        shared.sum::<usize>() + self.record.as_ref().map_or(0, Vec::len)
    }
}

impl Ctx<'_> {
    /// Replies with a long range of the string at `key`.
    #[cold]
    pub(in crate::command) fn reply_long_string(&mut self, key: &[u8], range: Range<usize>) {
        let budget = self.effects.streaming_budget(self.settings);
        let Some(snapshot) = budget.and_then(|budget| self.keyspace.snapshot_string(self.db, key, budget))
        else {
            let bytes =
                self.keyspace.peek_entry(self.at(), key).and_then(|entry| entry.value.resident_string());
            return self.reply.bulk(bytes.and_then(|bytes| bytes.get(range)).unwrap_or_default());
        };
        let len = range.len();
        let strings = Strings { items: [Item::Shared(snapshot, range)].into(), ..Strings::default() };
        let mut rest = LongReply::new(key, Source::Strings(strings), len + "\r\n".len(), budget);
        rest.written.begin_bulk(&mut self.reply, len);
        self.effects.defer(rest);
    }

    /// Spills a string if the reply already shares its part of a tiered node's memory, which is counted in `shared`. The
    /// reply would otherwise keep values in memory that the node has to spill.
    fn spill_if_crowded(&mut self, key: &[u8], shared: &mut usize) -> Option<()> {
        let memory = self.keyspace.tier()?.budget?;
        let len = self.keyspace.peek_entry(self.at(), key)?.value.resident_string()?.len();
        if !(STRING_MAX + 1..memory / 8).contains(&len) {
            return None;
        }
        *shared += len;
        if *shared <= memory / 8 || self.keyspace.used_memory() <= memory / 4 {
            return None;
        }
        let store = self.keyspace.store()?;
        let may_write =
            store.live_and_pending().1 < memory as u64 / 16 || store.wait(memory as u64 / 32).is_ok();
        self.keyspace.spill_key(self.db, key, may_write)
    }

    /// Completes an array reply with the strings at `keys`, which may be on disk. Does not record any key accesses.
    #[cold]
    pub(in crate::command) fn defer_strings(&mut self, keys: &[&[u8]], budget: Budget) -> CommandResult {
        let (mut strings, mut meter, mut size, mut largest) = (Strings::default(), self.reply.meter(), 0, 0);
        let mut shared = 0;
        for key in keys {
            self.spill_if_crowded(key, &mut shared);
            let entry =
                self.keyspace.peek_entry(self.at(), key).filter(|entry| entry.type_name() == "string");
            let (stub, bytes) =
                entry.map_or((None, None), |entry| (entry.stub(), entry.value.resident_string()));
            let len = stub.map_or(bytes.map_or(0, <[u8]>::len), |stub| stub.locator.size());
            let (item, copied) = if let Some(stub) = stub {
                largest = largest.max(len);
                (Item::Cold((*key).into(), stub.locator), key.len())
            } else if len <= STRING_MAX {
                (Item::Copy(bytes.map(Box::from)), len)
            } else {
                let snapshot = self.keyspace.snapshot_string(self.db, key, budget);
                (
                    snapshot.map_or(Item::Copy(None), |snapshot| Item::Shared(snapshot, 0..len)),
                    size_of::<StringSnapshot>(),
                )
            };
            meter.add(size_of::<Item>() + copied)?;
            strings.memory += size_of::<Item>() + copied;
            strings.items.push_back(item);
            size += len;
        }
        self.reply.ensure(largest)?;
        strings.pin = self.keyspace.store().filter(|_| largest > 0).map(|store| store.pin());
        self.effects.defer(LongReply::new(b"", Source::Strings(strings), size, Some(budget)));
        Ok(())
    }
}
