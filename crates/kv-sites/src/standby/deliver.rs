//! Applies the routed stream of a primary shard to the standby's masters.

use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

use futures::future::join_all;
use kv_protocol::sites::{Batch, PIECE};
use kv_types::slot::SlotSet;
use tokio::task::block_in_place;

use super::follow::Follower;
use super::large_unit::LargeUnit;
use super::route::{Content, Parcel, Router};
use super::slot_spool::parts;
use super::upload::{RETRY_TIMEOUT, Upload, flush_slots};
use crate::error::{Error, Result};

/// Each shard's part of a large unit, or `None` if the shard cannot hold it in memory.
type Uploads = BTreeMap<u16, Option<Upload>>;

/// Stops the slots that cannot replicate past a unit. Returns the slots of all its keys.
fn prepare(router: &mut Router, unit: &LargeUnit) -> io::Result<SlotSet> {
    loop {
        let (mut commands, mut slots, mut has_stopped) = (unit.commands()?, SlotSet::default(), false);
        while let Some(command) = commands.read()? {
            command.with_args(|args| {
                has_stopped |= router.stop_before(args);
                router.add_slots_of(args, &mut slots);
            });
        }
        if !has_stopped {
            return Ok(slots);
        }
    }
}

impl Follower {
    /// Applies the next bytes of the stream. `large` is the incomplete large unit, if there is one.
    pub(super) async fn apply(
        &mut self,
        router: &mut Router,
        large: &mut Option<LargeUnit>,
        mut bytes: &[u8],
    ) -> Result<()> {
        let scratch = self.link.scratch.clone();
        if let Some(unit) = large {
            if !block_in_place(|| unit.append(&mut bytes)).map_err(Error::file(&scratch))? {
                router.spooled = unit.length;
                return Ok(());
            }
            self.deliver_large(router, unit).await?;
            (*large, router.spooled) = (None, 0);
        }
        self.deliver(router.take(bytes)).await?;
        if let Some(beginning) = router.take_large_unit() {
            let unit = large.insert(LargeUnit::new(&scratch).map_err(Error::file(&scratch))?);
            unit.append(&mut beginning.as_slice()).map_err(Error::file(&scratch))?;
            router.spooled = unit.length;
        }
        Ok(())
    }

    async fn deliver(&mut self, parcels: Vec<Parcel>) -> Result<()> {
        let parcels = &parcels;
        let deliveries = self.targets.iter_mut().map(|(shard, master)| async move {
            for Parcel { batch, content, .. } in parcels.iter().filter(|parcel| parcel.shard == *shard) {
                match content {
                    Content::Commands(commands) => master.apply(batch, commands).await?,
                    Content::Flush(db) => flush_slots(master, batch, *db).await?,
                }
            }
            Ok::<(), Error>(())
        });
        let outcome: Result<()> = join_all(deliveries).await.into_iter().collect();
        if outcome.as_ref().is_err_and(Error::is_unsupported) {
            self.next_purge = Instant::now() + RETRY_TIMEOUT;
        }
        outcome
    }

    /// Applies a unit in one transaction per shard. If a shard has too little memory for that, the affected
    /// slots are copied instead.
    async fn deliver_large(&mut self, router: &mut Router, unit: &LargeUnit) -> Result<()> {
        let scratch = self.link.scratch.clone();
        let affected = block_in_place(|| prepare(router, unit)).map_err(Error::file(&scratch))?;
        self.deliver(router.parcels()).await?;
        let (mut commands, mut uploads) = (unit.commands().map_err(Error::file(&scratch))?, Uploads::new());
        while let Some(command) = commands.read().map_err(Error::file(&scratch))? {
            if let Some(shard) = command.with_args(|args| router.route(args)) {
                router.outbox(shard).extend_from_slice(&command.header);
                for part in parts(&unit.file, command.range) {
                    router.outbox(shard).append(&mut part.map_err(Error::file(&scratch))?);
                    self.stage(router.drain_outboxes(PIECE), &mut uploads).await?;
                }
            }
            self.stage(router.drain_outboxes(PIECE), &mut uploads).await?;
        }
        self.stage(router.drain_outboxes(0), &mut uploads).await?;
        router.advance(unit.length);
        for Parcel { shard, batch, .. } in router.parcels() {
            let Some(master) = self.targets.get_mut(&shard) else { continue };
            if let Some(upload) = uploads.entry(shard).or_insert_with(|| Some(Upload::default())) {
                let retries = |error: &Error| !error.is_too_large() && !error.is_out_of_memory();
                match upload.apply_with_retries(master, &batch, retries).await {
                    Ok(()) => continue,
                    Err(error) if error.is_too_large() => {}
                    Err(error) => return Err(error),
                }
            }
            router.end(&batch.slots.clone().intersection(&affected));
            let slots = batch.slots.without(&affected);
            master.apply(&Batch { from: batch.from.of(&slots), slots, ..batch }, &[]).await?;
        }
        Ok(())
    }

    async fn stage(&mut self, outboxes: Vec<(u16, Vec<u8>)>, uploads: &mut Uploads) -> Result<()> {
        for (shard, bytes) in outboxes {
            let entry = uploads.entry(shard).or_insert_with(|| Some(Upload::default()));
            let (Some(upload), Some(master)) = (&mut *entry, self.targets.get_mut(&shard)) else { continue };
            let staged = async {
                upload.write(master, &bytes).await?;
                upload.flush(master).await
            };
            match staged.await {
                Err(error) if error.is_too_large() => *entry = None,
                outcome => outcome?,
            }
        }
        Ok(())
    }
}
