//! The master's part in `spec.sites`: it keeps the shard's [`Record`], and applies what the link brings from the primary.
//!
//! The record travels in the stream as the argument of a `PING`, which any Redis accepts, and in snapshots as an auxiliary field. So
//! replicas and files have it exactly as far as they have the data.

use kv_core::backup::stream::SnapshotStart;
use kv_core::control::digest;
use kv_core::directive::Settings;
use kv_core::sites::{
    Batch, DIRECTIVES, Local, Loss, Masters, Order, Position, Record, SiteRole, Status, Wish,
};
use kv_core::slot::SlotSet;

use super::reader::Purpose;
use crate::command::{Args, CommandError, CommandResult, Flags, change_libraries, table};
use crate::persist::rdb::{SITE_RECORD, Text};
use crate::resp::{Limits, Parsed, Request, RequestParser};
use crate::server::execution::propagate::select;
use crate::server::gate::admission::out_of_memory;
use crate::server::{Cause, Refusal, Server, Side};
use crate::{notice, warning};

/// A standby evicts nothing, and its primary may be full. So it takes this fraction more than `maxmemory`.
const PART_BEYOND: u64 = 8;

/// How many nodes besides the masters the other site is told of.
const OTHERS: usize = 16;

/// What a node knows of the sites.
#[derive(Debug, Default)]
pub(super) struct Site {
    wish: Option<Wish>,
    record: Option<Record>,
    /// All sites take writes.
    is_active: bool,
    /// Follows from these three. Each write asks for it.
    refuses_writes: bool,
    /// The operator has said that there are no sites any more, and the record is yet to be removed.
    is_detached: bool,
    /// See [`Status::staged`] and [`Status::applied`].
    staged: u64,
    applied: u64,
}

impl Site {
    fn take_wish(&mut self, settings: &Settings, is_active: bool) {
        let [site, primary, force] = DIRECTIVES;
        let (site, primary) = (settings.text(site).to_owned(), settings.text(primary).to_owned());
        let wish = Some(Wish { site, primary, force_epoch: settings.number(force) });
        self.wish = wish.filter(|wish| !wish.site.is_empty());
        (self.is_detached, self.is_active) = (self.wish.is_none(), is_active);
        let record = self.record.take();
        self.set(record);
    }

    fn set(&mut self, record: Option<Record>) {
        self.is_detached &= record.is_some();
        self.refuses_writes = !self.is_active && !Wish::takes_writes(self.wish.as_ref(), record.as_ref());
        self.record = record;
    }
}

fn error(why: impl std::fmt::Display) -> CommandError {
    CommandError::text(format!("ERR {why}"))
}

/// The words of a command, and its bytes.
type Command<'a> = (Vec<&'a [u8]>, &'a [u8]);

fn commands(bytes: &[u8]) -> Result<Vec<Command<'_>>, CommandError> {
    let (mut parser, mut request) = (RequestParser::default(), Request::default());
    let (limits, mut start, mut all) = (Limits::trusted(u32::MAX as usize), 0, Vec::new());
    while start < bytes.len() {
        let parsed = parser.parse(bytes, start, &limits, &mut request).map_err(error)?;
        if parsed != Parsed::Complete || request.args.is_empty() {
            return Err(error("the batch does not consist of whole commands"));
        }
        let words = request.args.iter().filter_map(|word| bytes.get(word.clone())).collect();
        all.push((words, bytes.get(start..request.end).unwrap_or_default()));
        start = request.end;
    }
    Ok(all)
}

/// What all nodes do.
impl Server {
    /// Whether the shard's data is not its own to change: clients cannot write, and no key expires or is evicted here.
    #[inline(always)]
    pub(crate) fn is_standby(&self) -> bool {
        self.replication.site.refuses_writes
    }

    /// The error for a write at a standby.
    #[cold]
    pub(in crate::server) fn standby_refusal(&self) -> CommandError {
        CommandError::text(match &self.replication.site.record {
            Some(record) if record.stage.role == SiteRole::Demoted => {
                "READONLY This site is switching over, and takes no more writes: write to the other site"
            }
            _ => "READONLY This site is a standby: write to the primary site",
        })
    }

    /// The record of the shard.
    pub(crate) fn site_record(&self) -> Option<&Record> {
        self.replication.site.record.as_ref()
    }

    /// Takes in the operator's directives. Only a word that is newer than the record ends it.
    pub(crate) fn take_site_wish(&mut self) {
        self.take_active_wish();
        self.replication.site.take_wish(&self.config.settings, self.replication.sites.is_wished);
    }

    /// The record as it stands in streams and snapshots; `None` if there is none.
    pub(in crate::server) fn site_text(&self) -> Option<Text> {
        self.site_record().map(|record| text_of(Some(record)).into())
    }

    /// The record in such a text, if it is one of this cluster. The inner `None` ends the record.
    fn read_site_text(&self, text: &[u8]) -> Option<Option<Record>> {
        let record = serde_json::from_slice::<Option<Record>>(text.strip_prefix(SITE_RECORD)?);
        let record =
            record.inspect_err(|why| warning!("The record of the sites is not understood: {why}")).ok()?;
        let own = &self.routing.identity()?.uid;
        record.as_ref().is_none_or(|record| record.uid == *own).then_some(record)
    }

    /// Takes the record from a `PING` of the parent's stream or of the append-only file, if it has one.
    pub(in crate::server) fn note_site_command(&mut self, args: Args<'_>) {
        if args.len() == 2
            && args.is(0, "ping")
            && let Some(record) = self.read_site_text(args.at(1))
        {
            self.replication.site.set(record);
        }
    }

    /// Replaces the record by that among the texts of a snapshot.
    pub(in crate::server) fn take_site_record(&mut self, texts: &[Text]) {
        let record = texts.iter().find_map(|text| self.read_site_text(text));
        self.replication.site.set(record.flatten());
    }

    /// `SITESYNC MASTERS`.
    pub(crate) fn site_masters(&self, side: Side) -> Result<Masters, CommandError> {
        self.site_wish()?;
        let uid = self.routing.identity().ok_or(Refusal::Unmanaged)?.uid.clone();
        let (address, shards) = (|id| self.routing.client_address(id, side), || self.routing.shards());
        let masters = shards().filter_map(|config| Some((config.shard, address(config.master)?))).collect();
        let replicas =
            shards().flat_map(|config| config.members.iter().filter(|one| one.id != config.master));
        Ok(Masters {
            uid,
            masters,
            others: replicas.filter_map(|one| address(one.id)).take(OTHERS).collect(),
        })
    }

    fn site_wish(&self) -> Result<&Wish, CommandError> {
        let wish = self.replication.site.wish.as_ref();
        wish.ok_or(CommandError::text("NOSITES this cluster has no spec.sites"))
    }
}

fn text_of(record: Option<&Record>) -> Vec<u8> {
    [SITE_RECORD, &serde_json::to_vec(&record).unwrap_or_default()].concat()
}

/// What a master does.
impl Server {
    /// Changes the record, here and in the stream.
    fn write_site_record(&mut self, record: Option<Record>) {
        self.append_beat(&[b"PING", &text_of(record.as_ref())]);
        self.replication.site.set(record);
    }

    /// Called when this node leads under a new config. A slot that has left loses its position: should it come back, its keys would be
    /// newer than that.
    pub(in crate::server) fn lead_site(&mut self) {
        self.lead_active_site();
        let slots = self.routing.config().map(|config| config.slots.clone()).unwrap_or_default();
        if let Some(record) = self.site_record().filter(|record| !slots.is_superset(&record.places.slots())) {
            self.write_site_record(Some(Record { places: record.places.of(&slots), ..record.clone() }));
        }
        if self.site_record().is_some_and(|record| record.stage.role != SiteRole::Standby) {
            // After a failover the standby needs a moment to find this node.
            self.keep_stream_for(Purpose::Site, self.log.history().backlog.start());
        }
        (self.replication.site.staged, self.replication.site.applied) =
            (self.log.offset(), self.log.offset());
    }

    /// Periodic work: removes the record of a cluster that has no `spec.sites` any more.
    pub(in crate::server) fn tend_site(&mut self) {
        if self.replication.site.is_detached && self.may_originate() {
            notice!("spec.sites is removed: this shard takes writes, and belongs to no site");
            self.write_site_record(None);
            self.replication.reader.forget(Purpose::Site);
            self.stats.dirty += 1;
        }
    }

    /// `STATUS`, for both links.
    pub(crate) fn site_status(&mut self) -> Result<Status, CommandError> {
        let (wish, head) = (self.site_wish()?.clone(), self.stream_head()?);
        self.check_groups_agreed()?;
        let config = self.routing.config().ok_or(Refusal::NotMaster)?;
        let mut libraries: Vec<_> = self.functions.texts().iter().map(|text| digest(text)).collect();
        libraries.sort_unstable();
        let Site { record, staged, applied, .. } = &self.replication.site;
        Ok(Status {
            uid: config.uid.clone(),
            shard: config.shard,
            wish,
            record: record.clone(),
            slots: config.slots.clone(),
            groups: self.routing.groups().groups.clone(),
            databases: self.keyspace.databases(),
            keys: self.keyspace.total() as u64,
            head,
            data_offset: self.log.data_offset(),
            has_replicas: self.has_replicas(config),
            staged: *staged,
            applied: *applied,
            now_ms: self.clock.unix_ms,
            libraries_digest: digest(libraries.concat().as_bytes()),
            users_digest: self.accounts.digest().to_owned(),
        })
    }

    /// `SITESYNC READ`.
    pub(crate) fn read_for_site(
        &mut self,
        replid: &str,
        offset: u64,
        kept: u64,
    ) -> Result<(Status, Vec<u8>), CommandError> {
        let status = self.site_status()?;
        let bytes = self.read_confirmed(Purpose::Site, &status.head, (replid, offset), kept);
        Ok((status, bytes))
    }

    /// `SITESYNC SNAPSHOT`.
    pub(crate) fn snapshot_for_site(&mut self, slots: SlotSet) -> Result<SnapshotStart, CommandError> {
        if !self.site_status()?.slots.is_superset(&slots) {
            return Err(CommandError::text("TRYAGAIN these slots have moved"));
        }
        let start = self.begin_snapshot_for(Purpose::Site, Some(slots))?;
        self.keep_stream_for(Purpose::Site, self.log.offset());
        Ok(start)
    }

    /// What the record's rules need to know. Fails unless this master may add to its stream now.
    fn site_local(&mut self) -> Result<Local, CommandError> {
        let status = self.site_status()?;
        if !self.may_originate() || self.may_be_replaced() {
            return Err(CommandError::text("TRYAGAIN writes are held"));
        }
        if let Some(why) = self.disk_error() {
            return Err(CommandError::text(format!("MISCONF {why}")));
        }
        let db = self.log.history().stream_db.unwrap_or(0);
        let end = Position { life: self.random.u32(1..), ..status.position(self.log.offset(), db) };
        let Status { uid, slots, keys, now_ms, .. } = status;
        Ok(Local { uid, slots, end, keys, data_offset: self.log.data_offset(), now_ms })
    }

    /// `KV SITE ENTER`.
    pub(crate) fn enter_stage(&mut self, order: Order) -> CommandResult {
        let local = self.site_local()?;
        let record = Record::enter(self.site_record(), order, &local).map_err(error)?;
        if self.site_record() == Some(&record) {
            return Ok(());
        }
        let (epoch, role) = record.stage.rank();
        notice!("Site epoch {epoch}: this site is {role:?}");
        if let Some(discarded) =
            record.discarded.filter(|one| one.epoch == epoch && role == SiteRole::Standby)
        {
            let bytes =
                discarded.bytes.map_or("an unknown number of".to_owned(), |bytes| format!("up to {bytes}"));
            warning!("The other site was promoted by force: {bytes} bytes of this stream are discarded");
        }
        match role {
            SiteRole::Primary => self.keep_stream_for(Purpose::Site, self.log.offset()),
            SiteRole::Standby => self.replication.reader.forget(Purpose::Site),
            SiteRole::Demoted => {}
        }
        // The target of a move has got the stage before, and must not get the slots with that.
        self.drop_exports("the role of the site has changed");
        self.write_site_record(Some(record));
        self.log.note_data();
        self.stats.dirty += 1;
        self.replication.site.staged = self.log.offset();
        self.review_waiting();
        // A shard that forgot this in a power cut could take writes beside the other site.
        if self.log.file().is_open() {
            self.flush_aof();
            self.log.file_mut().complete().map_err(error)?;
        }
        Ok(())
    }

    /// Fails if slots cannot begin to move now. The standby relies on a demoted shard to keep its slots, so that none takes writes again.
    /// And slots that came to it now would get the position for the way back, whatever keys they have.
    pub(in crate::server) fn check_site_moves(&self) -> CommandResult {
        match self.site_record().map(|record| record.stage.role) {
            Some(SiteRole::Demoted) => Err(CommandError::text("TRYAGAIN the sites are switching over")),
            _ => Ok(()),
        }
    }

    /// Takes in the record of a shard from which these slots come, if this text is one.
    pub(in crate::server) fn inherit_site(&mut self, text: &[u8], slots: &SlotSet) {
        let life = self.random.u32(1..);
        let Some((Some(theirs), config)) = self.read_site_text(text).zip(self.routing.config()) else {
            return;
        };
        let end = Position { life, offset: self.log.offset(), ..Position::default() };
        let local = Local { uid: config.uid.clone(), slots: config.slots.clone(), end, ..Local::default() };
        self.write_site_record(Some(Record::inherit(self.site_record(), &theirs, slots, &local)));
        self.replication.site.staged = self.log.offset();
    }

    /// The record, if this is a master of the standby of an epoch, and may add to its stream now.
    fn standby_record(&mut self, epoch: u64) -> Result<(Record, Local), CommandError> {
        let local = self.site_local()?;
        let record = self.site_record().ok_or_else(|| error("this shard is no standby yet"))?;
        record.check_standby(epoch).map_err(error)?;
        Ok((record.clone(), local))
    }

    /// `KV SITE SYNCED`.
    pub(crate) fn note_synced(&mut self, epoch: u64, time_ms: u64) -> CommandResult {
        let (record, _) = self.standby_record(epoch)?;
        self.stats.dirty += u64::from(record.synced_ms.is_none());
        self.write_site_record(Some(Record { synced_ms: Some(time_ms), ..record }));
        Ok(())
    }

    /// `KV SITE LOST`.
    pub(crate) fn note_loss(&mut self, epoch: u64, loss: &Loss) -> CommandResult {
        let (mut record, _) = self.standby_record(epoch)?;
        record.note_loss(loss);
        if self.site_record() != Some(&record) {
            warning!("Shard {} of the primary has lost data: its slots are no longer copied", loss.shard);
            // The target of a move has got the record before.
            self.drop_exports("the primary has lost data");
            self.write_site_record(Some(record));
            self.stats.dirty += 1;
        }
        Ok(())
    }

    /// `KV SITE LIBRARIES`.
    pub(crate) fn replace_libraries(&mut self, epoch: u64, payload: &[u8]) -> CommandResult {
        self.standby_record(epoch)?;
        let words: [&[u8]; 4] = [b"FUNCTION", b"RESTORE", payload, b"FLUSH"];
        change_libraries(&mut self.functions, Args::new(&words), None)?;
        self.stats.dirty += 1;
        self.replicate(Cause::Client, 0, &words);
        self.replication.site.applied = self.log.offset();
        Ok(())
    }

    /// `KV SITE APPLY`. If a command fails, the slots count as copied in part, and the link copies them anew.
    pub(crate) fn apply_batch(&mut self, batch: &Batch, bytes: &[u8]) -> CommandResult {
        let (mut record, local) = self.standby_record(batch.epoch)?;
        record.check_batch(batch, &local.slots).map_err(error)?;
        if batch.groups != self.routing.groups().groups {
            return Err(error("this shard has other key groups"));
        }
        if self.slots_held_until().is_some() && batch.slots.iter().any(|slot| self.holds_slot(slot)) {
            return Err(CommandError::text("TRYAGAIN these slots are moving"));
        }
        let commands = commands(bytes)?;
        self.check_batch_room(&commands)?;
        if self.is_exporting() && commands.iter().any(|(words, _)| self.spans_slots(Args::new(words))) {
            self.drop_exports("a command of the primary has keys of several slots");
        }
        let mut outcome = Ok(());
        self.atomically(|server| {
            batch.slots.iter().filter(|_| batch.replaces).for_each(|slot| server.flush_slot(slot, true));
            let mut db = 0;
            outcome = commands.iter().try_for_each(|(words, bytes)| {
                let args = Args::new(words);
                if args.is(0, "select") {
                    return select(args, server.keyspace.databases()).map(|chosen| db = chosen);
                }
                server.execute_silently(db, args)?;
                server.replicate_as_it_came(Cause::Client, db, words, bytes);
                Ok(())
            });
            let parts = if outcome.is_ok() { batch.to.parts } else { u32::MAX };
            record.places.set(&batch.slots, Position { parts, ..batch.to.clone() });
            server.write_site_record(Some(record));
        });
        if batch.replaces || !commands.is_empty() {
            self.log.note_data();
        }
        self.replication.site.applied = self.log.offset();
        outcome.map_err(|why| {
            warning!("A command of the primary cannot be applied, so its slots are copied anew: {why}");
            error("a command of the primary cannot be applied; the log of this node names it")
        })
    }

    /// Whether there is no room for the writes of another site.
    pub(super) fn is_full_for_sites(&mut self) -> bool {
        self.make_room();
        let most = self.memory_limit().map_or(u64::MAX, |limit| limit.saturating_add(limit / PART_BEYOND));
        self.out_of_memory() && (self.counted_memory() > most || self.is_memory_exhausted())
    }

    fn check_batch_room(&mut self, commands: &[Command<'_>]) -> CommandResult {
        let is_full = self.is_full_for_sites();
        let grows = |(words, _): &Command<'_>| {
            words
                .first()
                .and_then(|name| table::lookup(name))
                .is_some_and(|spec| spec.flags.contains(Flags::DENYOOM))
        };
        if is_full && commands.iter().any(grows) { Err(out_of_memory()) } else { Ok(()) }
    }

    fn spans_slots(&self, args: Args<'_>) -> bool {
        let keys = table::lookup(args.at(0)).into_iter().flat_map(|spec| spec.keys.indices(args));
        let mut slots = keys.map(|index| self.keyspace.groups().slot(args.at(index)));
        slots.next().is_some_and(|first| slots.any(|slot| slot != first))
    }
}
