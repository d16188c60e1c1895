//! AOF rewrite: a new base file replaces the old one and all incr files while clients keep writing.
//!
//! Normally, a new incr file is added to the manifest immediately, and the old base plus all incr files
//! remain authoritative until the new base is complete. That does not work if the current data cannot be
//! derived from the old files, which happens after a full resync or if a file has gaps. In that case, the new
//! incr file is only added together with the new base, and a node that restarts before then loads the old
//! data.

use std::time::Duration;

use kv_data::keyspace::Keyspace;
use kv_data::rdb::AuxFields;
use kv_disk::{Pin, Store};

use crate::aof::{Aof, AofError, ListedFile, Log, older_bytes, publish, publish_base, remove_elsewhere};
use crate::save::{BackgroundSave, SaveError, save_in_background};

/// A rewrite in progress.
#[derive(Debug)]
pub(super) struct Rewrite {
    save: BackgroundSave,
    base: ListedFile,
    /// Pins the cold values that the base file references.
    pin: Option<Pin>,
}

impl Aof {
    /// Starts writing the current data to a new base file, cancelling any rewrite in progress. `aux` must
    /// contain the current replication offset. The next command in the stream should be preceded by a SELECT,
    /// for readers that start each file in database 0.
    ///
    /// # Errors
    /// Fails on an I/O error.
    #[doc(hidden)]
    pub fn rewrite_in_background(
        &mut self,
        keyspace: &mut Keyspace,
        aux: &AuxFields,
    ) -> Result<(), AofError> {
        self.cancel_rewrite(keyspace);
        let begun = if self.is_whole() { self.begin_listed() } else { self.begin_unlisted() };
        let begun = begun.and_then(|()| {
            self.begin_history(aux);
            self.begin_base(keyspace, aux)
        });
        self.note_begin(begun.is_err());
        begun
    }

    /// Starts over after a full resync, when the data is unrelated to the files on disk. The keyspace must
    /// already contain the new data. The old files stay in use until the new base is complete. After an I/O
    /// error, [`Aof::last_write_error`] returns the error and [`Aof::rewrite_wanted`] requests a retry.
    #[doc(hidden)]
    pub fn reset_history(&mut self, keyspace: &mut Keyspace, aux: &AuxFields) {
        self.cancel_rewrite(keyspace);
        // Errors from the old files no longer matter.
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

    /// Whether the rewrite is still scanning the keyspace. No other snapshot may start during the scan.
    #[must_use]
    pub fn walking(&self) -> bool {
        self.rewrite.as_ref().is_some_and(|rewrite| rewrite.save.walking())
    }

    /// Whether [`Aof::poll`] can serialise more data now, rather than just wait for the disk.
    #[must_use]
    pub fn can_step(&self) -> bool {
        self.rewrite.as_ref().is_some_and(|rewrite| rewrite.save.can_step())
    }

    /// See [`BackgroundSave::excess`].
    #[doc(hidden)]
    pub fn rewrite_excess(&self) -> usize {
        self.rewrite.as_ref().map_or(0, |rewrite| rewrite.save.excess())
    }

    /// Applies backpressure by blocking briefly if far too much of the new base is queued for writing. Must
    /// be called once per tick.
    pub fn hold_back(&self) {
        if let Some(rewrite) = &self.rewrite {
            rewrite.save.hold_back();
        }
    }

    /// Advances the rewrite by serialising about `budget` bytes, and returns the result once it finishes. On
    /// error, the old files remain in use. After [`SaveError::Aborted`], a new rewrite may start immediately.
    pub fn poll(&mut self, keyspace: &mut Keyspace, budget: usize) -> Option<Result<(), AofError>> {
        let outcome = self.rewrite.as_mut()?.save.poll(keyspace, budget)?;
        let rewrite = self.rewrite.take()?;
        let aborted = matches!(outcome, Err(SaveError::Aborted { .. }));
        let outcome =
            outcome.map_err(AofError::from).and_then(|_| self.switch(rewrite.base, rewrite.pin.as_ref()));
        self.note_rewrite(outcome.is_err() && !aborted);
        Some(outcome)
    }

    /// Called at shutdown. Completes the rewrite if only disk I/O remains, or if a restart would otherwise
    /// load data that has since been replaced. On failure, the old files are kept.
    pub fn finish_rewrite(&mut self, keyspace: &mut Keyspace) {
        const POLL_INTERVAL: Duration = Duration::from_millis(1);
        while self.is_rewriting() && !(self.walking() && self.is_listed()) {
            if self.poll(keyspace, usize::MAX).is_none() {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Cancels the rewrite.
    pub fn cancel_rewrite(&mut self, keyspace: &mut Keyspace) {
        if let Some(rewrite) = self.rewrite.take() {
            rewrite.save.cancel(keyspace);
        }
    }

    /// Cancels the rewrite and counts it as failed, so that the next attempt waits for the retry delay.
    #[doc(hidden)]
    pub fn fail_rewrite(&mut self, keyspace: &mut Keyspace) {
        self.cancel_rewrite(keyspace);
        self.note_rewrite(true);
    }

    /// Flushes and syncs the current incr file, then starts a new one and adds it to the manifest.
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

    /// Whether the on-disk manifest matches the one in memory.
    pub(super) fn manifest_stands(&self) -> bool {
        std::fs::read(self.location.manifest_path()).is_ok_and(|text| text == self.manifest.text().as_bytes())
    }

    /// Starts a new incr file without adding it to the manifest. An error from the old file stays in effect
    /// until the new base is complete.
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

    fn begin_base(&mut self, keyspace: &mut Keyspace, aux: &AuxFields) -> Result<(), AofError> {
        let base = self.location.base(self.manifest.next_base_seq());
        let aux = AuxFields { aof_base: true, ..aux.clone() };
        let save = save_in_background(keyspace, &self.location.path(&base), &aux, self.base_options)?;
        self.rewrite = Some(Rewrite { save, base, pin: keyspace.store().map(Store::pin) });
        Ok(())
    }

    /// Replaces everything before the current incr file with the new base.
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
