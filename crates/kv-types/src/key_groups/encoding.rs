//! The JSON form of [`KeyGroups`], in files, archives and control messages.

use serde::{Deserialize, Serialize};

use super::migration::Migration;
use super::{InvalidGroups, KeyGroup, KeyGroups};

/// Release 0.2.0 reads only the list. It rejects the object, instead of looking for keys in the wrong slots.
#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a list of key groups, each with a prefix")]
pub(super) enum Encoded {
    List(Vec<KeyGroup>),
    #[serde(rename_all = "camelCase")]
    Object {
        groups: Vec<KeyGroup>,
        matches_tags: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        migration: Option<Migration>,
    },
}

impl From<KeyGroups> for Encoded {
    fn from(groups: KeyGroups) -> Self {
        match (groups.matches_tags(), groups.migration().cloned()) {
            (false, None) => Self::List(groups.into()),
            (matches_tags, migration) => Self::Object { groups: groups.into(), matches_tags, migration },
        }
    }
}

impl TryFrom<Encoded> for KeyGroups {
    type Error = InvalidGroups;

    fn try_from(encoded: Encoded) -> Result<Self, InvalidGroups> {
        match encoded {
            Encoded::List(groups) => groups.try_into(),
            Encoded::Object { groups, matches_tags, migration } => {
                Ok(Self::build(Self::try_from(groups)?.into(), matches_tags, migration))
            }
        }
    }
}
