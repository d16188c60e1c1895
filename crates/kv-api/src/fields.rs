//! Deserializes JSON and reports the paths of invalid and unknown fields.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_path_to_error::Error;

/// Deserializes `value`, failing at the first invalid field. Appends the paths of unknown fields to
/// `unknown`.
pub fn read<T: DeserializeOwned>(
    value: Value,
    unknown: &mut Vec<String>,
) -> Result<T, Error<serde_json::Error>> {
    // Use a trait object: a closure's type would depend on `T`, so every nested deserializer would be
    // monomorphized again.
    let mut note: &mut dyn FnMut(serde_ignored::Path<'_>) =
        &mut |path| unknown.push(path.to_string().replace(".?", ""));
    serde_path_to_error::deserialize(serde_ignored::Deserializer::new(value, &mut note))
}

/// Treats an explicit `null` like a missing field.
pub(super) fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}
