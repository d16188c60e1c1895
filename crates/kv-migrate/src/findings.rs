//! Keys that prevent a cutover: those of unsupported types, and those that exist on several independent servers.
//!
//! A Bloom filter per server remembers which keys it has written to the copy. After writing a key that another server
//! may have written too, a worker asks all servers for that key. If only another server has it, that server copies it
//! again. The copy is therefore also correct after a duplicate is deleted, or a key moves between servers.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use foldhash::quality::RandomState;
use kv_archive::module_of;
use kv_source::{Obstacle, Topology};

use crate::error::{Error, Result};
use crate::lock;
use crate::session::{Server, Session};

/// The size of all filters together, in 64-bit words. Beyond about 20 million keys, more keys need a lookup.
const FILTER_WORDS: usize = 4 << 20;

const MAX_FINDINGS: usize = 1000;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Finding {
    Type(String),
    Duplicate([usize; 2]),
}

/// A database and a key name.
type Key = (u64, Vec<u8>);

#[derive(Default)]
pub(crate) struct Findings {
    /// Rows of one word per server.
    filters: Vec<AtomicU64>,
    servers: usize,
    hasher: RandomState,
    keys: Mutex<BTreeMap<Key, Finding>>,
    /// Modules that had auxiliary data in a snapshot.
    modules: Mutex<BTreeSet<String>>,
    has_overflowed: AtomicBool,
    repairs: AtomicU64,
    /// Whether the copy may lack keys because of their type.
    pub has_skipped: AtomicBool,
}

/// For each key, the servers that have it, and its type there.
fn holders<'a>(session: &'a Session, keys: &[Key]) -> Result<Vec<Vec<(&'a Server, String)>>> {
    let mut all = Vec::new();
    for batch in keys.chunk_by(|one, next| one.0 == next.0).flat_map(|same_db| same_db.chunks(1000)) {
        let (db, names): (_, Vec<_>) =
            (batch.first().map_or(0, |key| key.0), batch.iter().map(|key| key.1.clone()).collect());
        let mut found = vec![Vec::new(); names.len()];
        for server in &session.servers {
            let types = session.query(server, |connection| connection.existing_types(db, &names))?;
            found
                .iter_mut()
                .zip(types)
                .for_each(|(found, name)| found.extend(name.map(|name| (server, name))));
        }
        all.append(&mut found);
    }
    Ok(all)
}

impl Findings {
    pub fn new(topology: &Topology) -> Self {
        let words = if topology.may_overlap() { FILTER_WORDS } else { 0 };
        let filters = std::iter::repeat_with(AtomicU64::default).take(words).collect();
        Self { filters, servers: topology.masters.len(), ..Self::default() }
    }

    /// The key's word in each server's filter, and its bits in those words.
    fn row(&self, key: &[u8]) -> (&[AtomicU64], u64) {
        let hash = self.hasher.hash_one(key);
        let row = self
            .filters
            .chunks_exact(self.servers)
            .nth((hash >> 24) as usize % (FILTER_WORDS / self.servers));
        (row.unwrap_or_default(), (0..4).fold(0, |bits, part| bits | 1 << ((hash >> (6 * part)) % 64)))
    }

    /// Must be called before a command for the key reaches a feed.
    pub fn note_key(&self, server: &Server, key: &[u8]) {
        let (row, bits) = self.row(key);
        row.get(server.index).into_iter().for_each(|word| _ = word.fetch_or(bits, Ordering::SeqCst));
    }

    /// Must be called after commands for the keys have reached the feeds. Waits for servers that are down.
    pub fn check_written(&self, session: &Session, writer: &Server, mut keys: Vec<Key>) -> Result<()> {
        keys.retain(|(_, key)| {
            let (row, bits) = self.row(key);
            row.iter()
                .enumerate()
                .any(|(index, word)| index != writer.index && word.load(Ordering::SeqCst) & bits == bits)
        });
        keys.sort_unstable();
        keys.dedup();
        let found = loop {
            match holders(session, &keys) {
                Ok(found) => break found,
                Err(error) => lock(&writer.status).problem = Some(error.to_string()),
            }
            session.sleep(Duration::from_millis(500))?;
        };
        for (key, holders) in keys.into_iter().zip(found) {
            match holders.as_slice() {
                [(one, _), (other, _), ..] => self.add(key, Finding::Duplicate([one.index, other.index])),
                [(holder, _)] if holder.index != writer.index => {
                    holder.mark_changed(&key.1);
                    self.repairs.fetch_add(1, Ordering::SeqCst);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// How often one worker has asked another to copy a key again.
    pub fn repairs(&self) -> u64 {
        self.repairs.load(Ordering::SeqCst)
    }

    /// Notes that a key was not copied because of its type.
    pub fn note_unsupported(&self, session: &Session, db: u64, key: &[u8], name: &str) {
        self.has_skipped.store(true, Ordering::Relaxed);
        if session.placement.of(key).is_some()
            && !session.placement.settings.exclude.has_module(module_of(name))
        {
            self.add((db, key.to_vec()), Finding::Type(name.to_owned()));
        }
    }

    /// Notes that the auxiliary data of these module types was not copied.
    pub fn note_modules(&self, session: &Session, types: &[String]) {
        let modules = types.iter().map(|name| module_of(name).to_owned());
        lock(&self.modules)
            .extend(modules.filter(|module| !session.placement.settings.exclude.has_module(module)));
    }

    fn add(&self, key: Key, finding: Finding) {
        let mut keys = lock(&self.keys);
        // One example of each kind is always kept, so that the user learns of all kinds at once.
        if keys.len() < MAX_FINDINGS
            || keys.contains_key(&key)
            || !keys.values().any(|known| *known == finding)
        {
            keys.insert(key, finding);
        } else {
            self.has_overflowed.store(true, Ordering::Relaxed);
        }
    }

    /// Forgets the findings that no longer apply, and has their keys read again.
    pub fn recheck(&self, session: &Session) -> Result<()> {
        let (keys, findings): (Vec<_>, Vec<_>) = lock(&self.keys).clone().into_iter().unzip();
        for ((key, finding), holders) in keys.iter().zip(findings).zip(holders(session, &keys)?) {
            let applies = match finding {
                Finding::Type(name) => holders.iter().any(|(_, found)| *found == name),
                Finding::Duplicate(_) => holders.len() > 1,
            };
            if !applies {
                lock(&self.keys).remove(key);
                holders.iter().for_each(|(holder, _)| holder.mark_changed(&key.1));
            }
        }
        if lock(&self.keys).is_empty() && self.has_overflowed.load(Ordering::Relaxed) {
            session.fail(Error::ForgottenFindings);
        }
        session.check()
    }

    pub fn obstacles(&self, session: &Session) -> Vec<Obstacle> {
        let mut kinds = BTreeMap::new();
        for ((_, key), finding) in &*lock(&self.keys) {
            kinds.entry(finding.clone()).or_insert_with(|| (0, key.clone())).0 += 1;
        }
        let address = |index: usize| session.servers.get(index).map(Server::address).unwrap_or_default();
        let of_keys = kinds.into_iter().map(|(finding, (count, example))| match finding {
            Finding::Type(name) => Obstacle::Type { name, count, example },
            Finding::Duplicate(servers) => {
                Obstacle::Duplicate { servers: servers.map(address), count, example }
            }
        });
        of_keys.chain(lock(&self.modules).iter().cloned().map(Obstacle::ModuleData)).collect()
    }
}
