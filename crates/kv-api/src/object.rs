//! Types shared by all Kubernetes objects. Local clusters use the same objects.
//!
//! The real Kubernetes types take minutes to compile, so builds without the `kubernetes` feature use these
//! minimal equivalents.

#[cfg(feature = "kubernetes")]
pub use k8s_openapi::{
    ByteString,
    apimachinery::pkg::api::resource::Quantity,
    apimachinery::pkg::apis::meta::v1::{Condition, MicroTime, ObjectMeta, Time},
};
#[cfg(not(feature = "kubernetes"))]
pub use small::{ByteString, Condition, MicroTime, ObjectMeta, Quantity, Time};

#[cfg(not(feature = "kubernetes"))]
mod small {
    use std::collections::BTreeMap;

    use jiff::Timestamp;
    use jiff::fmt::strtime;
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use serde_json::Value;

    /// Name and other metadata of an object.
    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(rename_all = "camelCase")]
    pub struct ObjectMeta {
        /// Arbitrary metadata for tools.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub annotations: Option<BTreeMap<String, String>>,
        /// When the object was created.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub creation_timestamp: Option<Time>,
        /// When the object was deleted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub deletion_timestamp: Option<Time>,
        /// Incremented on every spec change.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub generation: Option<i64>,
        /// Labels, by which objects are selected.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub labels: Option<BTreeMap<String, String>>,
        /// Name of the object.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub name: Option<String>,
        /// Namespace of the object.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub namespace: Option<String>,
        /// Unique ID, which distinguishes objects even if they have the same name.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub uid: Option<String>,
        /// Only API servers use this field.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub resource_version: Option<Value>,
        /// Only API servers use this field.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub managed_fields: Option<Value>,
        /// Only API servers use this field.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub owner_references: Option<Value>,
        /// Only API servers use this field.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub finalizers: Option<Value>,
        /// Only API servers use this field.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub generate_name: Option<Value>,
        /// Only API servers use this field.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub self_link: Option<Value>,
        /// Only API servers use this field.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub deletion_grace_period_seconds: Option<Value>,
    }

    /// A point in time, in whole seconds.
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct Time(pub Timestamp);

    /// A point in time, in microseconds.
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct MicroTime(pub Timestamp);

    fn write<S: Serializer>(time: Timestamp, form: &str, serializer: S) -> Result<S::Ok, S::Error> {
        let text = strtime::format(form, time).map_err(serde::ser::Error::custom)?;
        serializer.serialize_str(&text)
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }

    impl Serialize for Time {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            write(self.0, "%Y-%m-%dT%H:%M:%SZ", serializer)
        }
    }

    impl<'de> Deserialize<'de> for Time {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            read(deserializer).map(Self)
        }
    }

    impl Serialize for MicroTime {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            write(self.0, "%Y-%m-%dT%H:%M:%S%.6fZ", serializer)
        }
    }

    impl<'de> Deserialize<'de> for MicroTime {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            read(deserializer).map(Self)
        }
    }

    /// A condition of an object.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "camelCase")]
    pub struct Condition {
        /// When the status of the condition last changed.
        pub last_transition_time: Time,
        /// Human-readable message.
        pub message: String,
        /// The spec generation that the condition is based on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub observed_generation: Option<i64>,
        /// Machine-readable reason.
        pub reason: String,
        /// True, False or Unknown.
        pub status: String,
        /// The name of the condition.
        #[serde(rename = "type")]
        pub type_: String,
    }

    /// An unparsed quantity, such as `1Gi`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
    #[serde(transparent)]
    pub struct Quantity(pub String);

    impl<'de> Deserialize<'de> for Quantity {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            match Value::deserialize(deserializer)? {
                Value::String(text) => Ok(Self(text)),
                Value::Number(number) => Ok(Self(number.to_string())),
                _ => Err(D::Error::custom("expected a quantity, such as 1Gi")),
            }
        }
    }

    /// Bytes, written in base64.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct ByteString(pub Vec<u8>);

    impl<'de> Deserialize<'de> for ByteString {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            use base64::Engine;
            let text = String::deserialize(deserializer)?;
            base64::prelude::BASE64_STANDARD.decode(text).map(Self).map_err(D::Error::custom)
        }
    }
}
