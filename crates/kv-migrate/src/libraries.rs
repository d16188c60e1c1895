//! Copies function libraries, and verifies that they have loaded.

use std::collections::BTreeMap;

use kv_data::resp::encode;
use kv_source::{Connection, Extras, Obstacle};

use crate::error::Result;
use crate::session::Session;

/// Replaces the libraries of all shards.
pub(crate) fn send(session: &Session, libraries: &BTreeMap<String, Vec<u8>>) -> Result<()> {
    let mut commands = Vec::new();
    encode(&mut commands, &[b"FUNCTION", b"FLUSH"]);
    libraries.values().for_each(|code| encode(&mut commands, &[b"FUNCTION", b"LOAD", code]));
    for feed in &session.feeds {
        // Unlike appending, this gives up if the shard is stalled.
        feed.catch_up(|position| position.applied)?;
        feed.append(commands.clone())?;
    }
    session.feeds.iter().try_for_each(|feed| feed.catch_up(|position| position.applied))
}

/// Returns an obstacle for each library that none of the `masters` has. Nodes skip libraries that fail to load.
pub(crate) fn missing(
    extras: &Extras,
    masters: impl Iterator<Item = Result<Connection>>,
) -> Result<Vec<Obstacle>> {
    if extras.libraries.is_empty() && extras.unlisted_libraries == 0 {
        return Ok(Vec::new());
    }
    let mut loaded = BTreeMap::new();
    for master in masters {
        loaded.extend(kv_source::libraries(&mut master?)?.unwrap_or_default());
    }
    let missing = extras.libraries.iter().filter(|(name, code)| loaded.get(*name) != Some(code));
    let unlisted = (extras.unlisted_libraries > loaded.len() as u64).then_some(Obstacle::UnlistedLibraries);
    Ok(missing.map(|(name, _)| Obstacle::Library(name.clone())).chain(unlisted).collect())
}
