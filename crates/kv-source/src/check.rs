//! Examines a whole source before a migration.

use std::collections::BTreeMap;

use kv_archive::{Address, Exclude, Location, Method};

use crate::{
    Access, ChangeSource, Connection, Error, Extras, Kind, Obstacle, Result, Survey, Topology, subscribe,
};

/// The results of [`check`].
#[derive(Debug)]
pub struct Check {
    pub topology: Topology,
    /// One for each master.
    pub surveys: Vec<Survey>,
    pub method: Method,
    pub changes: ChangeSource,
    /// The number of examined keys of each type.
    pub types: BTreeMap<String, u64>,
    /// Whether all keys were examined.
    pub is_complete: bool,
    pub has_sentinels: bool,
    pub libraries: Vec<String>,
    pub obstacles: Vec<Obstacle>,
}

/// The number of keys with some property, and one of them.
type Tally = (u64, Vec<u8>);

#[derive(Default)]
struct Census {
    types: BTreeMap<String, Tally>,
    duplicates: BTreeMap<[Address; 2], Tally>,
}

impl Census {
    /// Counts about `limit` keys of a server, and looks for them on the `others`. Returns whether that was all keys.
    fn add(&mut self, server: &mut Connection, others: &mut [Connection], mut limit: u64) -> Result<bool> {
        for db in server.info("keyspace")?.databases() {
            server.select(db)?;
            let mut cursor = Vec::new();
            loop {
                if limit == 0 {
                    return Ok(false);
                }
                let keys = server.scan(&mut cursor, &[])?;
                limit = limit.saturating_sub(keys.len() as u64);
                for (key, name) in keys.iter().zip(server.existing_types(db, &keys)?) {
                    name.into_iter()
                        .for_each(|name| self.types.entry(name).or_insert_with(|| (0, key.clone())).0 += 1);
                }
                for other in &mut *others {
                    let pair = [server.address.clone(), other.address.clone()];
                    for (key, _) in
                        keys.iter().zip(other.existing_types(db, &keys)?).filter(|(_, name)| name.is_some())
                    {
                        self.duplicates.entry(pair.clone()).or_insert_with(|| (0, key.clone())).0 += 1;
                    }
                }
                if cursor.is_empty() {
                    break;
                }
            }
        }
        Ok(true)
    }

    fn obstacles(self, can_dump: bool) -> impl Iterator<Item = Obstacle> {
        let unsupported = self.types.into_iter().filter(move |(name, _)| Kind::of(name, can_dump).is_none());
        let duplicates = self.duplicates.into_iter();
        unsupported.map(|(name, (count, example))| Obstacle::Type { name, count, example }).chain(
            duplicates.map(|(servers, (count, example))| Obstacle::Duplicate { servers, count, example }),
        )
    }
}

/// Examines all masters, and about `max_keys` keys on each.
pub fn check(location: &Location, access: &Access, max_keys: u64) -> Result<Check> {
    let topology = Topology::discover(location, &[], access)?;
    let addresses = || topology.masters.iter().map(|master| &master.address);
    let surveys = addresses().map(|address| Survey::of(address, access)).collect::<Result<Vec<_>>>()?;
    let method = surveys
        .iter()
        .map(Survey::method)
        .find(|method| *method == Method::Scan)
        .unwrap_or(Method::Replicate);
    let (mut extras, mut census) = (Extras::default(), Census::default());
    let (mut changes, mut is_complete) = (ChangeSource::Tracking, true);
    for (index, address) in addresses().enumerate() {
        changes = changes.min(subscribe(address, access)?.1);
        let mut server = Connection::open(address, access)?;
        extras.add(&mut server, method, &Exclude::default())?;
        let others = addresses().skip(index + 1).filter(|_| topology.may_overlap());
        let mut others = others.map(|other| Connection::open(other, access)).collect::<Result<Vec<_>>>()?;
        is_complete &= match census.add(&mut server, &mut others, max_keys) {
            Err(error @ Error::Refused { .. }) => {
                extras.obstacles.insert(Obstacle::Unreadable(error.to_string()));
                false
            }
            outcome => outcome?,
        };
    }
    let types = census.types.iter().map(|(name, (count, _))| (name.clone(), *count)).collect();
    let mut obstacles: Vec<_> = census.obstacles(surveys.iter().all(|survey| survey.can_dump)).collect();
    obstacles.extend(extras.obstacles.iter().cloned());
    obstacles.extend((extras.unlisted_libraries > 0).then_some(Obstacle::UnlistedLibraries));
    obstacles.extend(extras.unsupported_commands());
    let (has_sentinels, libraries) = (extras.has_sentinels, extras.libraries.into_keys().collect());
    Ok(Check { topology, surveys, method, changes, types, is_complete, has_sentinels, libraries, obstacles })
}
