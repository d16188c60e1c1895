//! Rewriting: a new base replaces the old one and all incr files, while clients continue to write.
//!
//! There are two ways. Usually the manifest lists a new incr file at once. Until the new base is complete, the old base
//! and all incr files are the data. The second way is for files that the new data does not follow from: after a full
//! synchronisation with a parent, or if a file has gaps. Then the new incr file is listed only together with the new
//! base. After a restart before that, the node loads the old data.

use std::time::Duration;

use kv_disk::{Pin, Store};

use super::{Aof, AofError, ListedFile, Log, older_bytes, publish, publish_base, remove_elsewhere};
use crate::keyspace::Keyspace;
use crate::persist::rdb::Aux;
use crate::persist::save::{BackgroundSave, SaveError, start_bgsave};

/// A new base that is being written.
#[derive(Debug)]
pub(super) struct Rewrite {
    save: BackgroundSave,
    base: ListedFile,
    /// Holds the values on disk that the base names.
    pin: Option<Pin>,
}

impl Aof {
    /// Begins to write a new base with the present data. `aux` must contain the present offset of the stream. The next
    /// command of the stream should be preceded by a SELECT, for readers that begin each file with database 0. A
    /// rewrite that is running is cancelled.
    ///
    /// # Errors
    /// If the disk refuses an operation.
    pub fn start_rewrite(&mut self, keyspace: &mut Keyspace, aux: &Aux) -> Result<(), AofError> {
        self.cancel_rewrite(keyspace);
        let begun = if self.is_whole() { self.begin_listed() } else { self.begin_unlisted() };
        let begun = begun.and_then(|()| {
            self.begin_history(aux);
            self.begin_base(keyspace, aux)
        });
        self.note_begin(begun.is_err());
        begun
    }

    /// Begins again with data unrelated to the files on the disk, after a full synchronisation. The keyspace must
    /// contain the new data already. The old files stay in use until the new base is complete. If the disk refuses,
    /// [`Aof::last_write_error`] returns the error, and [`Aof::rewrite_wanted`] asks for another attempt.
    pub fn reset(&mut self, keyspace: &mut Keyspace, aux: &Aux) {
        self.cancel_rewrite(keyspace);
        // Errors of the old data no longer matter.
        (self.log, self.fault) = (None, None);
        let begun = self.begin_unlisted().and_then(|()| {
            self.begin_history(aux);
            self.begin_base(keyspace, aux)
        });
        self.note_begin(begun.is_err());
        if let Err(error) = begun {
            self.fault.get_or_insert(error);
        }
    }

    /// Whether a rewrite is running.
    #[must_use]
    pub fn is_rewriting(&self) -> bool {
        self.rewrite.is_some()
    }

    /// Whether the last rewrite failed (`aof_last_bgrewrite_status`).
    #[must_use]
    pub fn last_rewrite_failed(&self) -> bool {
        self.failures > 0
    }

    /// Whether the rewrite observes the keyspace. No other snapshot may begin then.
    #[must_use]
    pub fn walking(&self) -> bool {
        self.rewrite.as_ref().is_some_and(|rewrite| rewrite.save.walking())
    }

    /// Whether [`Aof::poll`] would serialise data now. Otherwise it would only wait for the disk.
    #[must_use]
    pub fn can_step(&self) -> bool {
        self.rewrite.as_ref().is_some_and(|rewrite| rewrite.save.can_step())
    }

    /// See [`BackgroundSave::excess`].
    pub(crate) fn rewrite_excess(&self) -> usize {
        self.rewrite.as_ref().map_or(0, |rewrite| rewrite.save.excess())
    }

    /// Blocks for a moment if far too much of the new base waits for the disk. Must be called once per tick.
    pub fn hold_back(&self) {
        if let Some(rewrite) = &self.rewrite {
            rewrite.save.hold_back();
        }
    }

    /// Continues the rewrite by serialising about `budget` bytes. Returns the outcome when the rewrite ends. After an
    /// error the old files are still in use. After [`SaveError::Aborted`] a new rewrite may begin at once.
    pub fn poll(&mut self, keyspace: &mut Keyspace, budget: usize) -> Option<Result<(), AofError>> {
        let outcome = self.rewrite.as_mut()?.save.poll(keyspace, budget)?;
        let rewrite = self.rewrite.take()?;
        let aborted = matches!(outcome, Err(SaveError::Aborted { .. }));
        let outcome =
            outcome.map_err(AofError::from).and_then(|_| self.switch(rewrite.base, rewrite.pin.as_ref()));
        self.note_rewrite(outcome.is_err() && !aborted);
        Some(outcome)
    }

    /// For the end of the process: completes the rewrite if only the disk is to be waited for, or if a restart would
    /// otherwise load data that was replaced. If this fails, the old files stay.
    pub fn finish_rewrite(&mut self, keyspace: &mut Keyspace) {
        const LOOK: Duration = Duration::from_millis(1);
        while self.is_rewriting() && !(self.walking() && self.is_listed()) {
            if self.poll(keyspace, usize::MAX).is_none() {
                std::thread::sleep(LOOK);
            }
        }
    }

    /// Cancels the rewrite.
    pub fn cancel_rewrite(&mut self, keyspace: &mut Keyspace) {
        if let Some(rewrite) = self.rewrite.take() {
            rewrite.save.cancel(keyspace);
        }
    }

    /// Begins a new incr file, and lists it in the manifest. Before that, the old file is completed and synced.
    fn begin_listed(&mut self) -> Result<(), AofError> {
        self.close()?;
        let incr = self.location.incr(self.manifest.next_incr_seq());
        let log = Log::create(&self.location.path(&incr), self.policy)?;
        let mut manifest = self.manifest.clone();
        if let (Some(complete), Some(log)) = (manifest.incr.last_mut(), &self.log) {
            complete.len = Some(log.len());
        }
        manifest.incr.push(incr.clone());
        if let Err(error) = publish(&self.location, &manifest) {
            if !self.manifest_stands() {
                // The manifest may list the old file as complete, so nothing may be added to it. The new file cannot be
                // used either.
                (self.log, self.fault) = (None, Some(error.copy()));
            }
            return Err(error);
        }
        self.older_bytes = self.size();
        (self.manifest, self.log, self.log_file) = (manifest, Some(log), incr);
        Ok(())
    }

    /// Whether the manifest on the disk is the one in use.
    pub(super) fn manifest_stands(&self) -> bool {
        std::fs::read(self.location.manifest_path()).is_ok_and(|text| text == self.manifest.text().as_bytes())
    }

    /// Begins a new incr file that the manifest does not list yet. Errors of the old file remain until the new base is
    /// complete.
    fn begin_unlisted(&mut self) -> Result<(), AofError> {
        let error = self.log.take().and_then(Log::into_error);
        self.fault = self.fault.take().or(error);
        let incr = self.location.incr(self.manifest.next_incr_seq());
        self.log_file = incr.clone();
        match Log::create(&self.location.path(&incr), self.policy) {
            Ok(log) => self.log = Some(log),
            Err(error) => {
                self.fault.get_or_insert(error.copy());
                return Err(error);
            }
        }
        self.older_bytes = older_bytes(&self.location, &self.manifest, &self.log_file);
        Ok(())
    }

    fn begin_base(&mut self, keyspace: &mut Keyspace, aux: &Aux) -> Result<(), AofError> {
        let base = self.location.base(self.manifest.next_base_seq());
        let aux = Aux { aof_base: true, ..aux.clone() };
        let save = start_bgsave(keyspace, &self.location.path(&base), &aux, self.base_options)?;
        self.rewrite = Some(Rewrite { save, base, pin: keyspace.store().map(Store::pin) });
        Ok(())
    }

    /// Replaces everything before the present incr file by the new base.
    fn switch(&mut self, base: ListedFile, pin: Option<&Pin>) -> Result<(), AofError> {
        if !self.is_listed() {
            self.close()?;
        }
        let mut manifest = self.manifest.clone();
        manifest.base = Some(base);
        manifest.incr = vec![self.log_file.clone()];
        manifest.history.clear();
        publish_base(&self.location, &manifest, pin)?;
        let old = self.manifest.base.iter().chain(&self.manifest.incr).chain(&self.manifest.history);
        let gone =
            old.filter(|file| !manifest.needs(&file.name)).map(|file| self.location.path(file)).collect();
        remove_elsewhere(gone);
        self.manifest = manifest;
        self.fault = None;
        self.older_bytes = older_bytes(&self.location, &self.manifest, &self.log_file);
        self.size_after_rewrite = self.size();
        Ok(())
    }
}
