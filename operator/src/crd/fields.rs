//! Reads JSON as a type, and names the fields that do not fit it.

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::Error;

/// The value as a `T`, or the first field that is wrong. The paths of the fields that `T` lacks are added to `unknown`.
pub(crate) fn read<T: DeserializeOwned>(
    value: Value,
    unknown: &mut Vec<String>,
) -> Result<T, Error<serde_json::Error>> {
    // A closure's type would differ with `T`, and the reader of each nested type would be compiled again.
    let mut note: &mut dyn FnMut(serde_ignored::Path<'_>) =
        &mut |path| unknown.push(path.to_string().replace(".?", ""));
    serde_path_to_error::deserialize(serde_ignored::Deserializer::new(value, &mut note))
}
