//! One pass over the RDB files, which routes their keys to the shards' files and collects everything that prevents a
//! complete import.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, Read};

use kv_archive::{KeyCounts, module_of};
use kv_data::command::glob::glob_match;
use kv_data::rdb::{AuxFields, RdbError, RdbErrorKind, module_name};
use kv_data::transfer::{RawChunk, read_raw_as_redis};
use kv_protocol::backup::catalog::Moment;
use kv_protocol::users::Table;
use kv_source::quoted;

use super::Import;
use super::duplicates::{Duplicate, KeyNames};
use crate::error::{Error, Result};
use crate::restore::Written;
use crate::restore::files::{Files, Layout};
use crate::restore::find::some;
use crate::restore::libraries::Libraries;
use crate::restore::scratch::Scratch;

/// The number of modules that are reported. No real server has that many.
const MAX_MODULES: usize = 32;

/// The number of unreadable keys that are reported.
const MAX_UNREADABLE: usize = 5;

/// The length of the hexadecimal delimiter of a diskless sync, which `redis-cli --rdb -` leaves in its output.
const DELIMITER: usize = 40;

/// The data of one module that cannot be imported.
#[derive(Default)]
struct ModuleData {
    keys: u64,
    first_key: Option<String>,
}

pub(super) struct Pass {
    import: Import,
    scratch: Scratch,
    files: Files,
    names: KeyNames,
    /// Whether the chunks of the current key are copied.
    is_copying: bool,
    skipped: KeyCounts,
    /// Unsupported data that the user has not excluded, by module.
    modules: BTreeMap<String, ModuleData>,
    /// Describes the first keys whose values cannot be decoded.
    unreadable_keys: Vec<String>,
    /// The function libraries whose code differs between the files.
    conflicting_libraries: BTreeSet<String>,
}

impl Pass {
    pub(super) fn new(import: Import, layout: Layout, scratch: Scratch) -> Result<Self> {
        let moment = Moment { time_ms: import.time_ms, has_expiring_fields: true, ..Moment::default() };
        Ok(Self {
            files: Files::create(layout, &moment)?,
            names: KeyNames::new(&scratch)?,
            import,
            scratch,
            is_copying: false,
            skipped: KeyCounts::default(),
            modules: BTreeMap::new(),
            unreadable_keys: Vec::new(),
            conflicting_libraries: BTreeSet::new(),
        })
    }

    /// Reads the RDB file with the index `file`.
    pub(super) fn add_file(&mut self, file: u32, mut input: impl BufRead) -> Result<()> {
        let mut outcome = Ok(());
        let aux = read_raw_as_redis(&mut input, |chunk| {
            outcome = self.add_chunk(file, &chunk);
            if outcome.is_ok() { Ok(()) } else { Err(RdbErrorKind::Corrupt("the key cannot be written")) }
        });
        let aux = outcome.and(aux.map_err(|error| self.unreadable(file, &error)))?;
        let mut rest = Vec::new();
        input
            .take(DELIMITER as u64 + 1)
            .read_to_end(&mut rest)
            .map_err(|error| self.scratch.failed(error))?;
        let is_delimiter = rest.len() == DELIMITER && rest.iter().all(u8::is_ascii_hexdigit);
        if !rest.is_empty() && !is_delimiter {
            return Err(self.invalid(file, "more data follows the end of the snapshot, as in an AOF"));
        }
        self.add_aux(aux);
        Ok(())
    }

    fn add_chunk(&mut self, file: u32, chunk: &RawChunk<'_>) -> Result<()> {
        self.scratch.check_cancelled()?;
        if chunk.is_first {
            self.is_copying = self.admit(chunk);
        }
        if !self.is_copying {
            return Ok(());
        }
        if chunk.is_first {
            self.names.add(file, chunk.db, chunk.key)?;
        }
        let memory = match chunk.plain_string() {
            Some(bytes) => bytes.len(),
            // Decoding validates the value, and gives its exact size in memory.
            None if chunk.is_first && chunk.is_last => match chunk.decode() {
                Ok(value) => value.memory(),
                // The file's checksum will show whether the file is damaged, which calls for different advice.
                Err(error) => {
                    let describe =
                        || format!("{} in {} ({})", quoted(chunk.key), self.import.name(file), error.kind);
                    self.unreadable_keys.extend((self.unreadable_keys.len() < MAX_UNREADABLE).then(describe));
                    return Ok(());
                }
            },
            None => chunk.memory(),
        };
        self.files.add_raw(chunk, memory)
    }

    /// Decides from its first chunk whether a key is copied, and accounts for the key otherwise.
    fn admit(&mut self, chunk: &RawChunk<'_>) -> bool {
        if self.files.admit(chunk.key, true).is_none() {
            return false;
        }
        let exclude = &self.import.exclude;
        let module = chunk.unsupported_module().map(|id| module_of(&module_name(id)).to_owned());
        if exclude.keys.iter().any(|pattern| glob_match(pattern.as_bytes(), chunk.key))
            || module.as_ref().is_some_and(|module| exclude.has_module(module))
        {
            self.skipped.filtered += 1;
            return false;
        }
        if (1..=self.import.time_ms).contains(&chunk.expire_at) {
            self.skipped.expired += 1;
            return false;
        }
        let Some(module) = module else { return true };
        self.note_module(module, Some(chunk.key));
        false
    }

    fn add_aux(&mut self, aux: AuxFields) {
        for type_name in &aux.modules {
            let module = module_of(type_name);
            if !self.import.exclude.has_module(module) {
                self.note_module(module.to_owned(), None);
            }
        }
        let mut libraries = Libraries::of(aux.functions);
        libraries.retain(|name| !self.import.exclude.has_library(&String::from_utf8_lossy(name)));
        self.conflicting_libraries.extend(self.files.libraries.conflicts(&libraries).map(quoted));
        self.files.libraries.extend(libraries);
    }

    fn note_module(&mut self, module: String, key: Option<&[u8]>) {
        if self.modules.len() < MAX_MODULES || self.modules.contains_key(&module) {
            let data = self.modules.entry(module).or_default();
            if let Some(key) = key {
                data.keys += 1;
                data.first_key.get_or_insert_with(|| quoted(key));
            }
        }
    }

    /// Completes the shards' files, or fails with one message that lists all obstacles.
    pub(super) fn finish(self) -> Result<Written> {
        let duplicates = self.names.duplicates(self.scratch.budget.batch())?;
        let mut obstacles = Vec::new();
        if !self.modules.is_empty() {
            obstacles.push(describe_modules(&self.modules));
        }
        if !self.unreadable_keys.is_empty() {
            obstacles.push(format!(
                "values that cannot be read, such as {}; delete the keys and export again, or add them to \
                 spec.restore.exclude.keys",
                self.unreadable_keys.join(", ")
            ));
        }
        if duplicates.count > 0 {
            let describe = |Duplicate { db, key, files }: &Duplicate| {
                let (first, second) = (self.import.name(files.0), self.import.name(files.1));
                format!("{} of database {db} is in {first} and {second}", quoted(key))
            };
            obstacles.push(format!(
                "duplicate keys ({} in total): {}; list only one file per master, delete the outdated copies and \
                 export again, or add the keys to spec.restore.exclude.keys",
                duplicates.count,
                Vec::from_iter(duplicates.examples.iter().map(describe)).join(", ")
            ));
        }
        if !self.conflicting_libraries.is_empty() {
            obstacles.push(format!(
                "different versions of the same function library: {}; load one version on all servers and export \
                 again, or add the names to spec.restore.exclude.functions",
                some(&Vec::from_iter(self.conflicting_libraries))
            ));
        }
        if !obstacles.is_empty() {
            return Err(Error::RdbFilesRejected(obstacles));
        }
        let (libraries, skipped) = (self.files.libraries.clone(), self.skipped);
        Ok(Written {
            shares: self.files.finish()?,
            users: Table::default(),
            warnings: Vec::new(),
            libraries,
            skipped,
        })
    }

    fn unreadable(&self, file: u32, RdbError { offset, kind }: &RdbError) -> Error {
        match kind {
            RdbErrorKind::UnsupportedType { .. } => Error::RdbFilesRejected(vec![format!(
                "a value that cannot be read or skipped: in {}, {kind}; delete the keys of that type and export again",
                self.import.name(file)
            )]),
            _ => self.invalid(file, format!("{kind} (at byte {offset})")),
        }
    }

    fn invalid(&self, file: u32, why: impl ToString) -> Error {
        Error::RdbFileInvalid { file: self.import.store.url(self.import.name(file)), why: why.to_string() }
    }
}

fn describe_modules(modules: &BTreeMap<String, ModuleData>) -> String {
    let describe = |(module, data): (&String, &ModuleData)| match (&data.first_key, data.keys) {
        (None, _) => format!("{module} (auxiliary data, such as indexes)"),
        (Some(key), 1) => format!("{module} (the key {key})"),
        (Some(key), count) => format!("{module} ({count} keys, such as {key})"),
    };
    format!(
        "unsupported module data: {}; to restore without that data, add [{}] to spec.restore.exclude.modules",
        Vec::from_iter(modules.iter().map(describe)).join(", "),
        Vec::from_iter(modules.keys().cloned()).join(", ")
    )
}
