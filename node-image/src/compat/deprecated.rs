//! Deprecated names and functions.

use std::collections::BTreeMap;

use kv_types::id::NodeId;

use crate::outside::Address;
use crate::roster::{NodeRecord, Roster};
use crate::source::Watched;

/// The former name of [`Watched`].
#[deprecated(note = "use `Watched`")]
pub type SourcePlace = Watched;

/// The earlier name of [`NodeRecord`].
#[deprecated(note = "use `NodeRecord`")]
pub type Card = NodeRecord;

/// The former name of [`Address`].
#[deprecated(note = "use `Address`")]
pub type ExchangePlace = Address;

/// The former name of [`Address`].
#[deprecated(note = "use `Address`")]
pub type PeerPlace = Address;

/// A username (`None` for the default user) and a password.
#[deprecated(note = "use `outside::Login`")]
pub type Login = Option<(Option<Vec<u8>>, Vec<u8>)>;

impl Roster {
    /// The records of all known nodes.
    #[deprecated(note = "the roster is internal to the node: query a running node with `CLUSTER NODES`")]
    #[must_use]
    pub fn cards(&self) -> &BTreeMap<NodeId, NodeRecord> {
        self.records()
    }

    /// The source node of the slot migration with this name.
    #[deprecated(
        note = "the roster is internal to the node: query a running node with `CLUSTER GETSLOTMIGRATIONS`"
    )]
    #[must_use]
    pub fn giver_of(&self, name: &str) -> Option<NodeId> {
        self.source_of(name)
    }
}

/// The names of the ACL categories up to `bloom`, in the order of `ACL CAT`.
#[deprecated = "lacks newer categories; use the `ACL CAT` command"]
pub const CATEGORIES: [&str; 22] = *crate::acl::CATEGORY_NAMES.first_chunk().unwrap();
