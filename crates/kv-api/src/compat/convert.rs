//! Helpers for defining a backward-compatible struct as a subset of the current struct's fields.

/// Defines a released struct, with `From` in both directions.
///
/// - `=> function` converts a field whose type is a released struct too.
/// - `newer` initializes the fields that only the current struct has.
/// - `via` names functions that run on the current value before and after its time as a released value.
#[macro_export]
macro_rules! released_struct {
    (
        $(#[$attribute:meta])*
        pub struct $name:ident for $current:ty {
            $($(#[$doc:meta])* $visibility:vis $field:ident: $type:ty $(=> $convert:path)?,)+
        }
        $(newer { $($newer:tt)+ })?
        $(via { $pack:ident, $unpack:ident })?
    ) => {
        $(#[$attribute])*
        pub struct $name {
            $($(#[$doc])* $visibility $field: $type,)+
        }

        impl From<$current> for $name {
            fn from(value: $current) -> Self {
                $(let value = $pack(value);)?
                Self { $($field: $($convert)?(value.$field),)+ }
            }
        }

        impl From<$name> for $current {
            #[allow(clippy::needless_update, reason = "the current struct may gain fields")]
            fn from(value: $name) -> Self {
                $($unpack)?(Self { $($field: $($convert)?(value.$field),)+ $($($newer)+)? })
            }
        }
    };
}

/// Implements a trait for released structs by delegating to the `api` types with the same names.
macro_rules! delegate {
    (Default: $($name:ident),+) => {$(
        impl Default for $name {
            fn default() -> Self {
                crate::$name::default().into()
            }
        }
    )+};
    (serde: $($name:ident),+) => {$(
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serde::Serialize::serialize(&crate::$name::from(self.clone()), serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                <crate::$name as serde::Deserialize>::deserialize(deserializer).map(Self::from)
            }
        }
    )+};
    (JsonSchema: $($name:ident),+) => {$(
        impl schemars::JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                crate::$name::schema_name()
            }

            fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                crate::$name::json_schema(generator)
            }
        }
    )+};
}

pub(super) use delegate;

pub(crate) fn optional<A, B: From<A>>(value: Option<A>) -> Option<B> {
    value.map(B::from)
}

pub fn boxed<A, B: From<A>>(value: Option<Box<A>>) -> Option<Box<B>> {
    value.map(|value| Box::new(B::from(*value)))
}

/// Converts between two versions of a message. Fields that the target lacks are dropped.
pub fn same_json<T: serde::de::DeserializeOwned + Default>(message: &impl serde::Serialize) -> T {
    serde_json::to_value(message).and_then(serde_json::from_value).unwrap_or_default()
}
