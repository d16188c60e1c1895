//! The complete proxy settings. New settings go here, because adding a field to [`Config`] would break
//! callers that use struct literals.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use kv_types::key_groups::advice::SplitScope;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::{Config, ConfigError, read_file};

/// All settings. In the configuration file they share the top level.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Settings {
    /// Addresses, credentials and limits.
    pub config: Config,
    /// How to handle a transaction whose keys span slots.
    pub transactions_across_shards: TransactionsAcrossShards,
    split_transactions_for: Option<SplitClients>,
}

/// The value of `splitTransactionsFor`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "an object such as {users: [jobs], databases: [1]}")]
struct SplitClients {
    users: BTreeSet<String>,
    databases: BTreeSet<u64>,
}

/// How to handle a transaction whose keys span slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub enum TransactionsAcrossShards {
    /// Reject the transaction with `CROSSSLOT` without running anything.
    #[default]
    Refuse,
    /// Each shard runs its part as one transaction.
    Split,
}

impl Settings {
    /// Reads a file in YAML or JSON.
    ///
    /// # Errors
    /// If the file cannot be read, or has an unknown setting.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        read_file(path)
    }

    pub(crate) fn split_scope(&self) -> SplitScope {
        let SplitClients { users, databases } = self.split_transactions_for.clone().unwrap_or_default();
        SplitScope {
            everyone: self.transactions_across_shards == TransactionsAcrossShards::Split,
            users,
            databases,
        }
    }
}

impl From<Config> for Settings {
    fn from(config: Config) -> Self {
        Self { config, ..Self::default() }
    }
}

// With `serde(flatten)`, errors would lose their line numbers, and a password such as `0123` would become a
// number.
impl<'de> Deserialize<'de> for Settings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Settings {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of proxy settings")
    }

    fn visit_map<M: MapAccess<'de>>(mut self, map: M) -> Result<Self, M::Error> {
        self.config = Config::deserialize(MapAccessDeserializer::new(OfConfig { map, others: &mut self }))?;
        if self.split_transactions_for.is_some() && self.split_scope().everyone {
            return Err(serde::de::Error::custom(
                "transactionsAcrossShards: Split applies to all clients; remove it to use splitTransactionsFor",
            ));
        }
        Ok(self)
    }
}

/// Yields the map entries that belong to [`Config`], and stores the rest in `others`.
struct OfConfig<'a, M> {
    map: M,
    others: &'a mut Settings,
}

impl<'de, M: MapAccess<'de>> MapAccess<'de> for OfConfig<'_, M> {
    type Error = M::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, M::Error> {
        while let Some(key) = self.map.next_key::<String>()? {
            match key.as_str() {
                "transactionsAcrossShards" => {
                    self.others.transactions_across_shards = self.map.next_value()?
                }
                "splitTransactionsFor" => self.others.split_transactions_for = self.map.next_value()?,
                _ => return seed.deserialize(key.into_deserializer()).map(Some),
            }
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, M::Error> {
        self.map.next_value_seed(seed)
    }
}
