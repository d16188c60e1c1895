//! The master's side of `spec.sites`: maintains the shard's site [`Record`].
//!
//! The record is stored in the stream as the argument of a `PING`, which any Redis accepts, and in snapshots
//! as an auxiliary field. It is therefore always consistent with the data in replicas and files.

use std::time::Instant;

use kv_data::transfer::effects;
use kv_protocol::backup::stream::Head;
use kv_protocol::sites::{
    DIRECTIVES, Local, Masters, Order, Position, Record, Restart, Restarts, SiteRole, Wish,
};
use kv_protocol::terms::TermHistory;
use kv_types::directive::Settings;
use kv_types::slot::SlotSet;

pub(in crate::server) use self::apply::{commands, has_lagging_replica};
use super::reader::{Purpose, Reader};
use super::site_batches::StagedBatches;
use crate::command::{Args, CommandError, CommandResult, CommandSpec, Flags};
use crate::config::Config;
use crate::keyspace::Keyspace;
use crate::persist::rdb::{SITE_RECORD, Text};
use crate::persist::site_role::KnownRole;
use crate::server::storage::Storage;
use crate::server::write_log::Log;
use crate::server::{Clock, Refusal, Routing, Side};
use crate::{notice, warning};

mod apply;
mod requests;

/// Maximum number of non-master addresses advertised to the other site.
const OTHERS: usize = 16;

/// A node's cross-site replication state.
#[derive(Debug, Default)]
pub(crate) struct Site {
    wish: Option<Wish>,
    record: Option<Record>,
    /// All sites accept writes (active-active).
    is_active: bool,
    known: KnownRole,
    /// The last value of `known` that was written to its file.
    saved: KnownRole,
    /// Whether the last attempt to write that file failed.
    is_unsaved: bool,
    /// Stored with the record, and empty at a standby.
    restarts: Restarts,
    /// Derived from the fields above, and cached because every write checks it.
    refuses_writes: bool,
    /// The operator has removed the site configuration, but the record has not been removed yet.
    is_detached: bool,
    /// See the fields of the same names in [`kv_protocol::sites::Status`].
    staged: u64,
    applied: u64,
    /// The slots that have been only partially copied, if any.
    partial: Option<Box<SlotSet>>,
    /// False if [`Site::refusal_of_read`] cannot refuse anything. Cached because every read checks it.
    may_lack_keys: bool,
    /// Whether the standby has asked for the [`effects`] of cross-slot commands.
    pub(crate) describes_effects: bool,
    pub(crate) batches: StagedBatches,
}

impl Site {
    pub(super) fn load_site_settings(&mut self, settings: &Settings, is_active: bool) {
        let [site, primary, force] = DIRECTIVES;
        let (site, primary) = (settings.text(site).to_owned(), settings.text(primary).to_owned());
        let wish = Some(Wish { site, primary, force_epoch: settings.number(force) });
        self.wish = wish.filter(|wish| !wish.site.is_empty());
        (self.is_detached, self.is_active) = (self.wish.is_none(), is_active);
        match &self.wish {
            Some(wish) if !is_active => self.known.wish = Some(wish.clone()),
            _ => self.known = KnownRole::default(),
        }
        self.refresh();
    }

    /// Recomputes the cached fields.
    fn refresh(&mut self) {
        let record = self.record.take();
        self.set(record);
    }

    /// Reads the role that the site had before this node restarted.
    pub(in crate::server) fn restore_role(&mut self, config: &Config) {
        match KnownRole::read(&config.dir()) {
            Ok(known) => (self.saved, self.known) = (known.clone(), known),
            Err(error) => warning!("Cannot read the site's role: {error}. The operator will send it again"),
        }
        self.refresh();
    }

    /// Stores the site's role for the next start, if it has changed.
    pub(super) fn save_role(&mut self, config: &Config, storage: &Storage) {
        if storage.loading().is_none() {
            self.known.observe(self.record.as_ref());
        }
        if self.known != self.saved || self.is_unsaved {
            self.saved = self.known.clone();
            self.refresh();
            let error = self.known.write(&config.dir()).err();
            if let Some(error) = error.as_ref().filter(|_| !self.is_unsaved) {
                warning!("Cannot store the site's role for the next start: {error}. Retrying");
            }
            self.is_unsaved = error.is_some();
        }
    }

    /// `SITESYNC RESTARTS`.
    pub(crate) fn restarts(&self) -> &Restarts {
        &self.restarts
    }

    /// Called when this node becomes the master with data from its files, which may lack writes that the standby has.
    pub(in crate::server) fn note_restart(
        &mut self,
        log: &mut Log,
        routing: &Routing,
        terms: &TermHistory,
        clock: Clock,
    ) {
        let record = self.record.clone().filter(|record| record.stage.role != SiteRole::Standby);
        let Some((record, config)) = record.zip(routing.config()) else { return };
        self.restarts.add(Restart {
            loaded: Some(head(log)),
            common_offset: terms.common_offset(),
            ..restart(config.shard, record.life, &config.slots, clock)
        });
        self.write_record(log, routing, Some(record));
    }

    /// Adds this master's stream and slots to the lineage. Returns whether the record must be written for that.
    fn note_stream(&mut self, log: &Log, routing: &Routing, clock: Clock) -> bool {
        let Some(config) = routing.config() else { return false };
        // The keys of a migrating slot stay here, and may be sent again, until the target has taken the slot.
        let slots = config.given.iter().fold(config.slots.clone(), |slots, given| slots.union(&given.slots));
        self.restarts.note_stream(&head(log), slots, clock.unix_ms)
    }

    /// Called before `record` is written. A shard that has slots but no record may have restarted empty. One that
    /// started from files may have lost a forced promotion along with the data that preceded it.
    fn note_missing_data(&mut self, record: &Record, is_restart: bool, routing: &Routing, clock: Clock) {
        // A shard that is still demoted has no sync time, even with all of its data.
        let is_comparable = |old: &Record| is_restart || old.stage.role != SiteRole::Demoted;
        let lacks_data =
            self.record().is_none_or(|old| is_comparable(old) && old.predates_promotion(&record.stage));
        if let Some(config) = routing.config().filter(|_| lacks_data) {
            self.restarts.add(restart(config.shard, record.life, &config.slots, clock));
        }
    }

    fn set(&mut self, record: Option<Record>) {
        self.is_detached &= record.is_some();
        let wish = self.known.wish.as_ref();
        let takes_writes =
            Wish::takes_writes(wish, record.as_ref()) && !self.known.overrides(record.as_ref());
        self.refuses_writes = !self.is_active && !takes_writes;
        if record.as_ref().is_none_or(|record| record.stage.role == SiteRole::Standby) {
            self.restarts = Restarts::default();
        }
        let partial = record.as_ref().map(|record| record.places.partial());
        self.partial = partial.filter(|slots| !slots.is_empty()).map(Box::new);
        self.may_lack_keys = self.partial.is_some() || self.known.awaits_initial_sync(record.as_ref(), false);
        self.may_lack_keys &= !self.is_active;
        self.describes_effects &= record.is_some() && !self.refuses_writes;
        self.record = record;
    }

    #[inline(always)]
    pub(in crate::server) fn may_lack_keys(&self) -> bool {
        self.may_lack_keys
    }

    /// Whether this shard has slots, and is waiting for a standby's initial sync.
    pub(crate) fn awaits_initial_sync(&self, keyspace: &Keyspace, routing: &Routing) -> bool {
        self.may_lack_keys
            && routing.config().is_some_and(|config| !config.slots.is_empty())
            && self.known.awaits_initial_sync(self.record(), !keyspace.is_empty())
    }

    /// The error for read commands that could miss a key because it has not been copied from the primary site yet.
    #[cold]
    pub(in crate::server) fn refusal_of_read<'a>(
        &self,
        keyspace: &Keyspace,
        routing: &Routing,
        mut commands: impl Iterator<Item = (&'a CommandSpec, Args<'a>)>,
    ) -> Option<CommandError> {
        let is_partial =
            |key| self.partial.as_ref().is_some_and(|slots| slots.contains(keyspace.groups().slot(key)));
        if self.awaits_initial_sync(keyspace, routing) {
            let reads_keyspace = |spec: &CommandSpec| {
                spec.flags.contains(Flags::READONLY) && !spec.flags.contains(Flags::PLAIN)
            };
            return commands.any(|(spec, _)| spec.has_keys() || reads_keyspace(spec)).then(|| {
                CommandError::text("LOADING This standby site has not completed its initial sync yet")
            });
        }
        commands
            .any(|(spec, args)| spec.has_keys() && spec.keys.indices(args).any(|at| is_partial(args.at(at))))
            .then(|| CommandError::text("LOADING This slot is being copied from the primary site"))
    }

    /// Appends the effects of a cross-slot command that is about to be appended. Returns whether this has opened
    /// an atomic group, which the caller must close after the command.
    #[cold]
    pub(in crate::server) fn describe_effects(
        &self,
        log: &mut Log,
        routing: &Routing,
        keyspace: &Keyspace,
        (db, args): (usize, &[&[u8]]),
    ) -> bool {
        let Some(text) = effects::describe(keyspace, db, Args::new(args)) else { return false };
        let opens = log.begin_group();
        log.append_signal(routing, &[b"PING", &text]);
        opens
    }

    /// Whether the shard is a read-only standby: clients cannot write, and keys are neither expired nor
    /// evicted locally.
    #[inline(always)]
    pub(crate) fn is_standby(&self) -> bool {
        self.refuses_writes
    }

    /// The error returned for a write on a standby.
    #[cold]
    pub(in crate::server) fn standby_refusal(&self) -> CommandError {
        CommandError::text(match &self.record {
            _ if self.known.overrides(self.record()) => {
                "READONLY This shard of a standby site restarted without its latest data: write to the primary \
                 site, or remove spec.sites if that site is lost"
            }
            Some(record) if record.stage.role == SiteRole::Demoted => {
                "READONLY This site is switching over and no longer accepts writes: write to the other site"
            }
            Some(record) if record.stage.role == SiteRole::Primary => {
                "READONLY spec.sites.forceEpoch promotes the other site: write to that site"
            }
            _ => "READONLY This site is a standby: write to the primary site",
        })
    }

    /// The shard's persistent cross-site replication state.
    pub(crate) fn record(&self) -> Option<&Record> {
        self.record.as_ref()
    }

    /// The record serialised for streams and snapshots, or `None` if there is no record.
    pub(in crate::server) fn serialized_record(&self) -> Option<Text> {
        self.record().map(|_| self.text().into())
    }

    /// Like [`Site::serialized_record`], but also tells the target of a slot migration if the record is missing.
    pub(in crate::server) fn record_for_export(&self) -> Option<Text> {
        (self.record.is_some() || self.known.wish.is_some()).then(|| self.text().into())
    }

    /// The restarts are an additional field of the record, which earlier releases ignore.
    fn text(&self) -> Vec<u8> {
        #[derive(serde::Serialize)]
        struct Stored<'a> {
            #[serde(flatten)]
            record: &'a Record,
            #[serde(flatten)]
            restarts: &'a Restarts,
        }
        let stored = self.record().map(|record| Stored { record, restarts: &self.restarts });
        [SITE_RECORD, &serde_json::to_vec(&stored).unwrap_or_default()].concat()
    }

    /// Applies the record, if any, carried by a `PING` in the replication stream or the AOF.
    pub(in crate::server) fn apply_command(&mut self, routing: &Routing, args: Args<'_>) {
        if args.len() == 2
            && args.is(0, "ping")
            && let Some(record) = parse_record(routing, args.at(1))
        {
            self.restarts = parse_restarts(record.as_ref(), args.at(1));
            self.set(record);
        }
    }

    /// Replaces the record with the one from a snapshot.
    pub(in crate::server) fn load_record(&mut self, routing: &Routing, text: Option<&[u8]>) {
        let record = text.and_then(|text| parse_record(routing, text)).flatten();
        self.restarts = parse_restarts(record.as_ref(), text.unwrap_or_default());
        self.set(record);
    }

    /// `SITESYNC MASTERS`.
    pub(crate) fn masters(&self, routing: &Routing, side: Side) -> Result<Masters, CommandError> {
        self.configured()?;
        let uid = routing.identity().ok_or(Refusal::Unmanaged)?.uid.clone();
        let (address, shards) = (|id| routing.client_address(id, side), || routing.shards());
        let masters = shards().filter_map(|config| Some((config.shard, address(config.master)?))).collect();
        let replicas =
            shards().flat_map(|config| config.members.iter().filter(|one| one.id != config.master));
        Ok(Masters {
            uid,
            masters,
            others: replicas.filter_map(|one| address(one.id)).take(OTHERS).collect(),
        })
    }

    fn configured(&self) -> Result<&Wish, CommandError> {
        let wish = self.wish.as_ref();
        wish.ok_or(CommandError::text("NOSITES this cluster has no spec.sites"))
    }

    /// Updates the record locally and appends it to the stream.
    fn write_record(&mut self, log: &mut Log, routing: &Routing, record: Option<Record>) {
        self.set(record);
        log.append_signal(routing, &[b"PING", &self.text()]);
    }

    /// Marks all slots as partially copied if any is, because a change of key groups may assign the incomplete keys to
    /// any of them. The change requires a new copy in any case.
    pub(in crate::server) fn widen_partial(&mut self, log: &mut Log, routing: &Routing) {
        let Some((before, config)) = self.record().zip(routing.config()) else { return };
        let record = Record { places: before.places.widen_partial(&config.slots), ..before.clone() };
        if record != *before {
            self.write_record(log, routing, Some(record));
        }
    }

    /// Called when this node is the master in a new configuration. Drops the positions of slots that have
    /// migrated away, because their keys would be newer than those positions if they came back. Slots in
    /// transit keep positions from which replication cannot resume.
    pub(in crate::server) fn on_promotion(
        &mut self,
        log: &mut Log,
        reader: &mut Reader,
        routing: &Routing,
        importing: SlotSet,
        clock: Clock,
    ) {
        let given = routing.config().into_iter().flat_map(|config| &config.given);
        let in_transit = given.map(|transfer| &transfer.slots).fold(importing, SlotSet::union);
        if let Some((record, config)) = self.record().zip(routing.config()) {
            let mut places = record.places.of(&config.slots);
            places.add_migrating(&record.places.of(&in_transit));
            if places != record.places {
                self.write_record(log, routing, Some(Record { places, ..record.clone() }));
            }
        }
        if self.record().is_some_and(|record| record.stage.role != SiteRole::Standby) {
            if self.note_stream(log, routing, clock) {
                self.write_record(log, routing, self.record.clone());
            }
            // After a failover the standby needs a moment to find this node.
            reader.keep(Purpose::Site, log.history().backlog.start(), clock.instant);
        }
        (self.staged, self.applied) = (log.offset(), log.offset());
    }

    /// Returns the record that results from `order`, or `None` if nothing changes. Starts or stops retaining
    /// the backlog for the other site accordingly.
    fn prepare_stage(
        &self,
        reader: &mut Reader,
        log: &Log,
        order: Order,
        local: &Local,
        now: Instant,
    ) -> Result<Option<Record>, CommandError> {
        let record = Record::enter(self.record(), order, local).map_err(error)?;
        if self.record() == Some(&record) {
            return Ok(None);
        }
        let (epoch, role) = record.stage.rank();
        notice!("Site epoch {epoch}: this site is {role:?}");
        if let Some(discarded) =
            record.discarded.filter(|one| one.epoch == epoch && role == SiteRole::Standby)
        {
            let bytes =
                discarded.bytes.map_or("an unknown number of".to_owned(), |bytes| format!("up to {bytes}"));
            warning!(
                "The other site was force-promoted: discarding {bytes} bytes of this replication stream"
            );
        }
        match role {
            SiteRole::Primary => reader.keep(Purpose::Site, log.offset(), now),
            SiteRole::Standby => reader.forget(Purpose::Site),
            SiteRole::Demoted => {}
        }
        Ok(Some(record))
    }

    /// Fails if a slot migration cannot start now. The standby relies on a demoted shard keeping its slots,
    /// so that none of them becomes writable again. Also, slots that migrated in now would be assigned the
    /// failback position regardless of their keys.
    pub(in crate::server) fn check_migration(&self, keyspace: &Keyspace) -> CommandResult {
        if kv_data::active::is_converting(keyspace) {
            return Err(CommandError::text(
                "TRYAGAIN the keys are being converted for active-active replication",
            ));
        }
        match self.record().map(|record| record.stage.role) {
            Some(SiteRole::Demoted) => Err(CommandError::text("TRYAGAIN the sites are switching over")),
            _ => Ok(()),
        }
    }

    /// If `text` is a site record, inherits it from the shard that `slots` are migrating from.
    pub(in crate::server) fn inherit(
        &mut self,
        log: &mut Log,
        random: &mut fastrand::Rng,
        routing: &Routing,
        text: &[u8],
        slots: &SlotSet,
        clock: Clock,
    ) {
        let life = random.u32(1..);
        let Some((theirs, config)) = parse_record(routing, text).zip(routing.config()) else { return };
        let Some(theirs) = theirs else {
            // The source may have restarted empty.
            if let Some(record) = self.record.clone().filter(|record| record.stage.role != SiteRole::Standby)
            {
                self.restarts.add(restart(config.shard, record.life, slots, clock));
                self.write_record(log, routing, Some(record));
            }
            return;
        };
        let end = Position { life, offset: log.offset(), ..Position::default() };
        let local = Local { uid: config.uid.clone(), slots: config.slots.clone(), end, ..Local::default() };
        let record = Record::inherit(self.record(), &theirs, slots, &local);
        self.note_missing_data(&record, false, routing, clock);
        self.note_stream(log, routing, clock);
        self.restarts.inherit(parse_restarts(Some(&theirs), text), slots, clock.unix_ms);
        self.write_record(log, routing, Some(record));
        self.staged = log.offset();
    }

    /// Returns the record if this shard is a standby in the given site epoch.
    fn standby_record(&self, epoch: u64) -> Result<Record, CommandError> {
        let record = self.record().ok_or_else(|| error("this shard is not a standby yet"))?;
        record.check_standby(epoch).map_err(error)?;
        Ok(record.clone())
    }
}

fn error(why: impl std::fmt::Display) -> CommandError {
    CommandError::text(format!("ERR {why}"))
}

/// Parses a serialised record. Returns `None` unless the text is a record for this cluster, and
/// `Some(None)` if it removes the record.
fn parse_record(routing: &Routing, text: &[u8]) -> Option<Option<Record>> {
    let record = serde_json::from_slice::<Option<Record>>(text.strip_prefix(SITE_RECORD)?);
    let record = record.inspect_err(|why| warning!("Cannot parse the site record: {why}")).ok()?;
    let own = &routing.identity()?.uid;
    record.as_ref().is_none_or(|record| record.uid == *own).then_some(record)
}

/// Parses the restarts in the text of `record`.
fn parse_restarts(record: Option<&Record>, text: &[u8]) -> Restarts {
    let json =
        record.filter(|record| record.stage.role != SiteRole::Standby).and(text.strip_prefix(SITE_RECORD));
    json.and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
}

/// The replication IDs and the length of the stream.
fn head(log: &Log) -> Head {
    let (replid, previous) = (log.history().replid.clone(), log.history().previous.clone());
    Head { replid, previous, end: log.offset(), ..Head::default() }
}

/// A restart without files at the current time.
fn restart(shard: u16, life: u32, slots: &SlotSet, clock: Clock) -> Restart {
    Restart { time_ms: clock.unix_ms, shard, life, slots: slots.clone(), ..Restart::default() }
}
