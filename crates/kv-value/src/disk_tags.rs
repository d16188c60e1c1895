//! The tags that identify a value's type in the records of the disk tier. A tag has four bits, and must never change.

use crate::value::BUILT_IN_TYPES;

/// The tags of the module types. Tag 15 is that of a type that exists only in tests.
const MODULES: [(u8, &str); 3] = [(6, crate::bloom::NAME), (7, "ReJSON-RL"), (15, "kvexample")];

fn all() -> impl Iterator<Item = (u8, &'static str)> {
    (0..).zip(BUILT_IN_TYPES).chain(MODULES)
}

/// The tag of the type with this name.
#[must_use]
pub fn of(name: &str) -> Option<u8> {
    all().find_map(|(tag, known)| (known == name).then_some(tag))
}

/// The name of the type with this tag, as `TYPE` returns it.
#[must_use]
pub fn name(tag: u8) -> Option<&'static str> {
    all().find_map(|(known, name)| (known == tag).then_some(name))
}
