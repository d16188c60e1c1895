//! Loads the data files at startup. Clients receive a LOADING error in the meantime.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use kv_data::command::replicated::{Beside, beside_data};
use kv_script::{Functions, Policy, Text};
use kv_types::directive::Value;

use super::missed_tiering::MissedTiering;
use super::persistence::Persistence;
use super::{Storage, data_files};
use crate::command::Args;
use crate::config::{Config, Tunables};
use crate::keyspace::{At, ExpiryMode, Keyspace};
use crate::persist::aof::{self, Aof, AofError, LoadOptions, LoadStep};
use crate::persist::rdb::{self, RdbError};
use crate::persist::watched::Watched;
use crate::persist::{Blank, warn_of_modules};
use crate::server::write_log::Log;
use crate::server::{Clock, Ending, Event, Routing, Server, replicated};
use crate::{notice, verbose, warning};

/// Why the data cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A file exists, but cannot be opened.
    #[error("cannot open {}: {error}", path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        error: std::io::Error,
    },
    /// A snapshot is damaged.
    #[error("cannot load {}: {error}; restore it from a backup, or move it elsewhere to start without its data", path.display())]
    Snapshot {
        /// The file.
        path: PathBuf,
        /// The error in the snapshot.
        error: RdbError,
    },
    /// A snapshot conflicts with the existing data.
    #[error(
        "the snapshot conflicts with existing data: {0}; MERGE replaces keys and libraries of the same name"
    )]
    Conflict(String),
    /// Shutdown was requested before loading finished.
    #[error("stopped while loading data; the files are unchanged")]
    Stopped,
    /// The AOF is damaged.
    #[error(transparent)]
    Log(#[from] aof::LoadError),
    /// The AOF cannot be created or reopened.
    #[error(transparent)]
    Resume(#[from] AofError),
}

/// Progress of loading the data files.
#[derive(Clone, Copy, Debug)]
pub struct Loading {
    /// When loading began.
    pub began: Clock,
    /// The size of the files in bytes.
    pub total_bytes: u64,
    /// How many bytes were read.
    pub loaded_bytes: u64,
}

/// Renames a single-file AOF after its conversion, so that its stale data cannot be loaded later.
fn put_away(single: &Path) {
    let mut name = single.as_os_str().to_owned();
    name.push(".old");
    match std::fs::rename(single, &name) {
        Ok(()) => notice!("{} was converted, and renamed to {}", single.display(), name.display()),
        Err(error) => {
            warning!(
                "{} was converted but cannot be renamed, so remove it manually: {error}",
                single.display()
            )
        }
    }
}

impl Storage {
    pub(super) fn empty_keyspace(&self, keyspace: &Keyspace, tunables: &Tunables) -> Keyspace {
        self.blank(keyspace, tunables).keyspace(keyspace.databases(), tunables.tracking)
    }

    pub(in crate::server) fn blank(&self, keyspace: &Keyspace, tunables: &Tunables) -> Blank {
        // Cold keys must not be added to a keyspace that has no disk tier yet.
        Blank { groups: keyspace.groups().clone(), tier: keyspace.tier().and(self.tier(tunables)) }
    }

    /// Reads the RDB file.
    fn read_snapshot(
        &self,
        keyspace: &Keyspace,
        tunables: &Tunables,
    ) -> Result<rdb::LoadedSnapshot, LoadError> {
        let path = self.persistence.dump.clone();
        let opened = File::open(&path).map_err(|error| LoadError::Open { path: path.clone(), error })?;
        let empty = self.empty_keyspace(keyspace, tunables);
        let loaded = rdb::load_snapshot(BufReader::new(opened), empty)
            .map_err(|error| LoadError::Snapshot { path: path.clone(), error })?;
        warn_of_modules(&loaded.aux);
        Ok(loaded)
    }
}

impl Persistence {
    /// The size of the files that will be loaded.
    fn bytes_on_disk(&self, loads_aof: bool, log: &Log) -> u64 {
        let size = |path: &Path| std::fs::metadata(path).map_or(0, |found| found.len());
        let (dump, location) = (&self.dump, log.file().location());
        if !loads_aof {
            return size(dump);
        }
        match std::fs::read_dir(location.dir()) {
            Ok(entries) => entries.flatten().map(|entry| size(&entry.path())).sum(),
            Err(_) => match size(&location.single()) {
                0 => size(dump),
                single => single,
            },
        }
    }
}

/// Whether the directives alone make this node a master at startup. A cluster node learns its role later.
fn starts_as_master(config: &Config, routing: &Routing, tunables: &Tunables) -> bool {
    let follows = matches!(config.settings.get("replicaof"), Some(Value::HostPort(Some(_))));
    !tunables.cluster_enabled && !routing.is_managed() && !follows
}

impl Server {
    /// Loads the data files; see [`Server::load_files`]. Clients receive a LOADING error in the meantime.
    /// Fails if the files cannot be loaded, or if shutdown is requested first.
    pub(in crate::server) fn load(&mut self) -> Result<(), LoadError> {
        data_files::delete_discarded(&self.config);
        let loads_aof = self.storage.loads_aof(&self.config, &self.log);
        if let Some(ownership) = self.storage.value_ownership() {
            ownership.acquire(self.log.file().location(), loads_aof).map_err(aof::LoadError::from)?;
        }
        let began = Clock::now();
        self.storage.loading = Some(Loading {
            began,
            total_bytes: self.storage.persistence.bytes_on_disk(loads_aof, &self.log),
            loaded_bytes: 0,
        });
        // As in Valkey, expired keys in an AOF are left for active expiration to remove and count.
        let removes = starts_as_master(&self.config, &self.routing, &self.tunables)
            && !self.config.settings.bool("appendonly");
        let outcome = self.load_files().map(|()| if removes { self.remove_expired() } else { 0 });
        self.storage.loading = None;
        if self.ending != Ending::No {
            return Err(LoadError::Stopped);
        }
        let expired = outcome?;
        self.clock = Clock::now();
        self.storage
            .hibernation
            .on_loaded(&self.config, &self.storage.persistence, &self.tunables, loads_aof)
            .map_err(|error| LoadError::Open { path: self.config.dir(), error })?;
        self.apply_persistence_settings();
        self.storage.persistence.loaded(self.clock);
        self.storage.persistence.count_loaded(self.keyspace.total() as u64, expired);
        self.stats.dirty_at_save = self.stats.dirty;
        verbose!("Loading took {} ms", self.clock.millis_since(began.instant));
        Ok(())
    }

    /// Removes expired keys and fields from the loaded data, and replicates the deletions. Must only be
    /// called on a master. Returns the number of keys removed. These are not counted in `expired_keys`, since
    /// they did not expire in this process.
    fn remove_expired(&mut self) -> u64 {
        /// Number of keys to check before serving clients again.
        const STEP: usize = 10_000;
        if self.tunables.data.imports || self.keyspace.is_active() {
            return 0;
        }
        let (now, keys) = (Clock::now().unix_ms, self.keyspace.total());
        let counted = (self.stats.expired, self.stats.expired_fields);
        // A removal can move other keys to pages that were already visited, so repeat until a full scan finds
        // nothing.
        let mut at_last_round = None;
        loop {
            self.keyspace.set_expiry_mode(ExpiryMode::Delete);
            let is_round = self.keyspace.expire_cycle(now, STEP).round;
            self.keyspace.expire_fields(now, STEP);
            self.replicate_expired(None);
            if self.storage.loading.is_some() {
                // No replica is attached yet, so the removals need not pile up in memory.
                self.flush_aof();
                self.log.trim(u64::MAX);
            }
            let removed = (self.stats.expired, self.stats.expired_fields);
            let is_over = is_round && at_last_round.replace(removed) == Some(removed);
            if is_over || self.serve_while_loading(0).is_err() {
                break;
            }
        }
        (self.stats.expired, self.stats.expired_fields) = counted;
        keys.saturating_sub(self.keyspace.total()) as u64
    }

    /// Loads the AOF or the RDB snapshot, as [`data_files`] decides. With `appendonly`, the AOF is open afterwards.
    pub(in crate::server) fn load_files(&mut self) -> Result<(), LoadError> {
        let loads_aof = self.storage.loads_aof(&self.config, &self.log);
        let appendonly = self.config.settings.bool("appendonly");
        let (location, policy) = (self.log.file().location().clone(), self.log.file().policy());
        let options = LoadOptions {
            databases: self.keyspace.databases(),
            tracking: self.tunables.tracking,
            truncate: self.config.settings.bool("aof-load-truncated"),
        };
        let mut db = 0;
        let blank = self.storage.blank(&self.keyspace, &self.tunables);
        let loaded = if loads_aof {
            aof::load_files(&location, options, &blank, |step| self.load_step(step, &mut db))?
        } else {
            None
        };
        let Some(loaded) = loaded else {
            let single = if loads_aof { self.load_single_aof(options)? } else { None };
            if single.is_none() {
                self.load_dump()?;
            }
            if !loads_aof && (appendonly || self.config.is_managed()) {
                self.storage.discard_aof(&self.config, &self.log);
            }
            if !appendonly {
                return Ok(());
            }
            let aux = self.snapshot_aux();
            let aof = Aof::create_with_base(
                location,
                policy,
                &self.keyspace,
                &aux,
                self.config.aof_base_options(),
            )?;
            self.log.file_mut().open(aof);
            if let Some(single) = single {
                put_away(&single);
            }
            return Ok(());
        };
        if let Some(ownership) = self.storage.value_ownership() {
            ownership.confirm().map_err(aof::LoadError::from)?;
        }
        if let Some(cut) = &loaded.cut {
            warning!(
                "{}: truncated {} bytes of an incomplete write at the end of the file",
                cut.path.display(),
                cut.bytes
            );
        }
        notice!(
            "DB loaded from append only file: {} keys, {} commands",
            self.keyspace.total(),
            loaded.commands
        );
        self.storage.restored_db = db;
        self.log.restore(loaded.replid.clone(), loaded.offset);
        self.routing.restore_write_epoch(loaded.write_epoch);
        if appendonly {
            let aof = Aof::reopen(location, policy, loaded)?;
            self.log.file_mut().open(aof);
        }
        Ok(())
    }

    /// Loads a single-file AOF, as written before Redis 7.0. Returns its path if it exists.
    fn load_single_aof(&mut self, options: LoadOptions) -> Result<Option<PathBuf>, LoadError> {
        let (path, mut db) = (self.log.file().location().single(), 0);
        let loaded = aof::load_single_file(&path, options, |step| self.load_step(step, &mut db))?;
        let Some((commands, cut)) = loaded else { return Ok(None) };
        if let Some(cut) = cut {
            warning!(
                "{}: truncated {} bytes of an incomplete write at the end of the file",
                cut.path.display(),
                cut.bytes
            );
        }
        notice!("DB loaded from {}: {} keys, {commands} commands", path.display(), self.keyspace.total());
        Ok(Some(path))
    }

    fn load_step(&mut self, step: LoadStep<'_>, db: &mut usize) -> Result<(), String> {
        match step {
            LoadStep::Read(bytes) => self.serve_while_loading(bytes),
            LoadStep::Base(loaded) => {
                self.keyspace = loaded.keyspace.grouped_by(self.keyspace.groups());
                self.keyspace.set_dialect(self.tunables.dialect);
                self.keyspace.tune(self.tunables.data);
                self.keyspace.set_has_eviction_policy(self.tunables.eviction_policy.is_some());
                if self.storage.loading.is_some()
                    && let Some(ownership) = self.storage.value_ownership()
                {
                    ownership.base_loaded(self.log.file().location());
                }
                self.load_aux(&loaded.aux.functions, loaded.aux.site_record.as_deref());
                Ok(())
            }
            LoadStep::Command(args) => self.replay(Args::new(args), db),
        }
    }

    /// Replays a command from the AOF.
    fn replay(&mut self, args: Args<'_>, db: &mut usize) -> Result<(), String> {
        match beside_data(args) {
            None => self.execute_silently(*db, args),
            Some(Beside::Select) => {
                replicated::select(args, self.keyspace.databases()).map(|chosen| *db = chosen)
            }
            Some(Beside::Function) => {
                replicated::apply_function(&mut self.functions, &mut self.stats, args);
                Ok(())
            }
            Some(_) => {
                self.replication.site.apply_command(&self.routing, args);
                Ok(())
            }
        }
    }

    /// Replaces the data with the contents of the RDB file, blocking all clients. If the file cannot be read,
    /// this fails and leaves the data unchanged.
    pub(crate) fn reload(&mut self) -> Result<(), LoadError> {
        let rdb::LoadedSnapshot { keyspace, aux } =
            self.storage.read_snapshot(&self.keyspace, &self.tunables)?;
        self.keyspace.replace_all(keyspace);
        self.load_aux(&aux.functions, aux.site_record.as_deref());
        let expired = if self.may_remove_keys() { self.remove_expired() } else { 0 };
        self.storage.persistence.count_loaded(self.keyspace.total() as u64, expired);
        Ok(())
    }

    /// Merges the RDB file into the current data. Existing keys and libraries are overwritten if `replaces`
    /// is set, and are a conflict otherwise. On a conflict or read error, this fails and leaves the data
    /// unchanged.
    pub(crate) fn add_snapshot(&mut self, replaces: bool) -> Result<(), LoadError> {
        let rdb::LoadedSnapshot { keyspace: loaded, aux } =
            self.storage.read_snapshot(&self.keyspace, &self.tunables)?;
        if self.keyspace.is_active() {
            return Err(LoadError::Conflict("these keys would not be replicated to other sites".to_owned()));
        }
        let now = self.clock.unix_ms;
        let databases = (0..loaded.databases()).map(|db| At { db, now });
        let entries = || databases.clone().flat_map(|at| loaded.iter(at).map(move |entry| (at, entry)));
        let taken =
            entries().find(|(at, entry)| !replaces && self.keyspace.peek_entry(*at, entry.key).is_some());
        if let Some((_, entry)) = taken {
            return Err(LoadError::Conflict(format!(
                "the key \"{}\" already exists",
                entry.key.escape_ascii()
            )));
        }
        let policy = if replaces { Policy::Replace } else { Policy::Append };
        self.functions
            .restore(&aux.functions, policy, None)
            .map_err(|error| LoadError::Conflict(error.to_string()))?;
        for (at, entry) in entries() {
            let value = loaded.with_resident(&entry, |entry| entry.value.to_value());
            let path = || self.storage.persistence.dump.clone();
            let value = value
                .map_err(|error| LoadError::Open { path: path(), error: std::io::Error::other(error) })?;
            self.keyspace.import_value(at.db, entry.key, value, entry.expire_at);
            self.keyspace.settle_touched(true);
        }
        Ok(())
    }

    /// Replaces the data with the contents of the AOF, if there is one. If the AOF cannot be read, this fails
    /// and leaves the data unchanged.
    pub(crate) fn reload_aof(&mut self) -> Result<(), LoadError> {
        self.flush_aof();
        let location = self.log.file().location().clone();
        self.log.file_mut().complete().map_err(|error| {
            let (path, error) = (location.dir().to_path_buf(), std::io::Error::other(error.to_string()));
            LoadError::Open { path, error }
        })?;
        let (databases, tracking) = (self.keyspace.databases(), self.tunables.tracking);
        let options = LoadOptions { databases, tracking, truncate: false };
        let (empty, blank) = (
            self.storage.empty_keyspace(&self.keyspace, &self.tunables),
            self.storage.blank(&self.keyspace, &self.tunables),
        );
        let present = std::mem::replace(&mut self.keyspace, empty);
        let libraries = std::mem::take(&mut self.functions);
        let mut db = 0;
        let outcome = aof::load_files(&location, options, &blank, |step| match step {
            LoadStep::Read(_) => Ok(()),
            step => self.load_step(step, &mut db),
        });
        let loaded = std::mem::replace(&mut self.keyspace, present);
        let libraries = std::mem::replace(&mut self.functions, libraries);
        if outcome?.is_some() {
            self.keyspace.replace_all(loaded);
            self.functions = libraries;
        }
        Ok(())
    }

    fn load_dump(&mut self) -> Result<(), LoadError> {
        let path = self.storage.persistence.dump.clone();
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(LoadError::Open { path, error }),
        };
        let empty = self.storage.empty_keyspace(&self.keyspace, &self.tunables);
        let loaded =
            rdb::load_snapshot(Watched::buffered(file, |bytes| self.serve_while_loading(bytes)), empty)
                .map_err(|error| LoadError::Snapshot { path: path.clone(), error })?;
        warn_of_modules(&loaded.aux);
        notice!("DB loaded from {}: {} keys", path.display(), loaded.keyspace.total());
        self.keyspace = loaded.keyspace;
        self.keyspace.set_dialect(self.tunables.dialect);
        self.load_aux(&loaded.aux.functions, loaded.aux.site_record.as_deref());
        let aux = loaded.aux;
        let replid = aux.repl_id.filter(|id| id.len() == 40 && aux.repl_offset.is_some());
        self.storage.restored_db = aux.repl_stream_db.and_then(|db| usize::try_from(db).ok()).unwrap_or(0);
        self.log.restore(replid, aux.repl_offset.unwrap_or(0));
        self.routing.restore_write_epoch(aux.write_epoch.unwrap_or_default());
        Ok(())
    }

    /// Replaces the function libraries and the cross-site replication record with those of a snapshot.
    pub(in crate::server) fn load_aux(&mut self, functions: &[Text], site_record: Option<&[u8]>) {
        self.functions = Functions::default();
        self.replication.site.load_record(&self.routing, site_record);
        for text in functions {
            if let Err(error) = self.functions.load(Text::clone(text), false, None) {
                self.stats.note_left_out("A function library in a snapshot", &error.to_string());
            }
        }
    }

    /// Called periodically during loading. Serves the requests that need no data. Fails if shutdown is
    /// requested.
    fn serve_while_loading(&mut self, bytes: usize) -> Result<(), String> {
        self.shared.beat();
        let Some(loading) = &mut self.storage.loading else { return Ok(()) }; // not at startup: another operation is in progress
        loading.loaded_bytes += bytes as u64;
        self.storage.missed_tiering = MissedTiering::check(self);
        if self.storage.missed_tiering == MissedTiering::Yes {
            return Err("the data must be loaded with tiering".into());
        }
        self.clock = Clock::now();
        self.serve_nested(|server, event| {
            if let Event::Terminate { .. } = event {
                notice!("Received SIGTERM while loading data: exiting");
                server.set_ending(Ending::Now { save: Some(false) });
            }
        });
        self.evict_clients();
        self.io_threads.deliver();
        match self.ending {
            Ending::No => Ok(()),
            _ => Err("the process is shutting down".into()),
        }
    }
}
