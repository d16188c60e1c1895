//! Spec fields that were added after a release. Downstream code builds [`KvClusterSpec`] and its nested types
//! with struct literals, so adding a Rust field would be a breaking change. Instead, the value is stored as
//! JSON in `config`, keyed by the field's path. Serialization and deserialization convert between the two
//! forms.

use std::collections::BTreeMap;
use std::fmt;

use schemars::Schema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeOwned, DeserializeSeed, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;

use super::{KvClusterSpec, Scalar};

/// The value of an added field. Its type must be named in `added_fields!` below.
pub(crate) trait Added: Serialize + DeserializeOwned {
    /// The path of the field, such as `spec.failover.busyAfter`.
    const FIELD: &'static str;

    /// The OpenAPI schema of the field.
    fn schema() -> Value;

    /// Whether this value is equivalent to leaving the field unset. Such values are not stored.
    fn is_default(&self) -> bool {
        false
    }
}

macro_rules! added_fields {
    ($($field:ty,)+) => {
        /// The paths of all added fields.
        pub(crate) const FIELDS: &[&str] = &[$(<$field>::FIELD),+];

        /// Deserializes the next value of `map` as `field`. Returns it as JSON, or `None` if it is the
        /// default.
        fn take<'de, M: MapAccess<'de>>(field: &str, map: &mut M) -> Result<Option<String>, M::Error> {
            $(if field == <$field>::FIELD {
                let value = map.next_value::<Option<$field>>()?.filter(|value| !value.is_default());
                return value.map(|value| serde_json::to_string(&value).map_err(de::Error::custom)).transpose();
            })+
            Ok(None)
        }

        /// Whether this `config` entry holds an added field rather than a directive.
        pub(super) fn is_field(name: &str, value: &Scalar) -> bool {
            $((name == <$field>::FIELD && parse::<$field>(value).is_some()))||+
        }
    };
}

added_fields! {
    super::backup::Backup,
    super::backup::Restore,
    super::busy_after::BusyAfter,
    super::key_groups::Groups,
    super::private_key::PrivateKey,
    super::settle_time::SettleTime,
    super::sites::Sites,
    super::state::WantedState,
    super::tiering::Tiering,
    super::transactions::AcrossShards,
    super::updates::Updates,
}

fn parse<T: DeserializeOwned>(value: &Scalar) -> Option<T> {
    serde_json::from_str(&value.to_string()).ok()
}

/// Adds the field to its parent's schema. Use as `#[schemars(transform = added::in_schema::<T>)]`.
pub(super) fn in_schema<T: Added>(parent: &mut Schema) {
    if let (Some(Value::Object(properties)), Some((_, name))) =
        (parent.get_mut("properties"), T::FIELD.rsplit_once('.'))
    {
        properties.insert(name.to_owned(), T::schema());
    }
}

impl KvClusterSpec {
    /// The value of an added field; `None` if it is absent or has its default.
    pub(crate) fn added<T: Added>(&self) -> Option<T> {
        parse(self.config.get(T::FIELD)?)
    }
}

impl Serialize for KvClusterSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (added, config): (BTreeMap<_, _>, _) =
            self.config.clone().into_iter().partition(|(name, value)| is_field(name, value));
        if added.is_empty() {
            return Self::serialize(self, serializer);
        }
        let rest = Self { config, ..self.clone() };
        let mut spec = Self::serialize(&rest, serde_json::value::Serializer).map_err(ser::Error::custom)?;
        for (field, value) in &added {
            let (parent, name) = field.rsplit_once('.').unwrap_or_default();
            let parent = parent.split('.').skip(1).try_fold(&mut spec, |object, name| object.get_mut(name));
            if let Some((Value::Object(parent), value)) = parent.zip(parse(value)) {
                parent.insert(name.to_owned(), value);
            }
        }
        spec.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for KvClusterSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut taken = BTreeMap::new();
        let mut spec =
            Without { inner: Fields, path: "spec", taken: &mut taken }.deserialize(deserializer)?;
        spec.config.append(&mut taken);
        Ok(spec)
    }
}

/// Deserializes the regular struct fields.
struct Fields;

impl<'de> DeserializeSeed<'de> for Fields {
    type Value = KvClusterSpec;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<KvClusterSpec, D::Error> {
        KvClusterSpec::deserialize(deserializer)
    }
}

/// Deserializes the object at `path` with `inner`, diverting added fields into `taken`. Streaming the object
/// instead of copying it preserves the paths of errors and unknown fields.
struct Without<'a, S> {
    inner: S,
    path: &'a str,
    taken: &'a mut BTreeMap<String, Scalar>,
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Without<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, S: DeserializeSeed<'de>> Visitor<'de> for Without<'_, S> {
    type Value = S::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'de>>(self, map: M) -> Result<S::Value, M::Error> {
        let entries = Entries { map, path: self.path, taken: self.taken, next: String::new() };
        self.inner.deserialize(Present(MapAccessDeserializer::new(entries)))
    }

    fn visit_unit<E: de::Error>(self) -> Result<S::Value, E> {
        self.inner.deserialize(().into_deserializer())
    }
}

/// An object that may also be read as an `Option`.
struct Present<D>(D);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Present<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        visitor.visit_some(self.0)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

/// The entries of an object that [`Without`] reads.
struct Entries<'a, M> {
    map: M,
    path: &'a str,
    taken: &'a mut BTreeMap<String, Scalar>,
    /// The path of the next value.
    next: String,
}

impl<'de, M: MapAccess<'de>> MapAccess<'de> for Entries<'_, M> {
    type Error = M::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, M::Error> {
        while let Some(key) = self.map.next_key::<String>()? {
            self.next = format!("{}.{key}", self.path);
            if key.contains('.') || !FIELDS.contains(&self.next.as_str()) {
                return seed.deserialize(key.into_deserializer()).map(Some);
            }
            let value = take(&self.next, &mut self.map)?;
            self.taken.extend(value.map(|value| (self.next.clone(), Scalar::Text(value))));
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, M::Error> {
        let below = |field: &&str| field.strip_prefix(&self.next).is_some_and(|rest| rest.starts_with('.'));
        if FIELDS.iter().any(below) {
            self.map.next_value_seed(Without { inner: seed, path: &self.next, taken: self.taken })
        } else {
            self.map.next_value_seed(seed)
        }
    }
}
