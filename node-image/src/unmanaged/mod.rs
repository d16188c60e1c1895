//! Unmanaged mode: a cluster without an operator. Nodes gossip records that describe themselves, and users
//! change the cluster with commands such as `CLUSTER MEET` and `SETSLOT`.
//!
//! This mode is feature-frozen. Its existing functionality is maintained, but it will not gain features such
//! as backups, tiering or cross-site replication.
//!
//! The rest of the node never sees the roster, only a cluster map like the operator's. It needs only these
//! calls:
//!
//! | Used for | Calls |
//! |---|---|
//! | the event loop | `begin_unmanaged`, `retune_unmanaged`, `tick_unmanaged`, `on_heard`, `peer_login` |
//! | `CLUSTER` and `DEBUG` | [`run_command`], `answer_setslot`, `stall_moves`, `keep_slots` |
//! | command admission | `may_be_replaced`, `is_strict`, `is_cluster_down`, `refusal_while_down`, `route_open` |
//! | client-visible state | `liveness`, `links`, `failure_reports`, `is_loading`, and the accessors in `routing.rs` |
//! | switchovers | `offer_place`, `heed_offer`, `heed_replicas`, `may_take_over`, `claim_slots` |
//! | slot migrations | `step_unmanaged_moves`, `forget_answers`, `note_broken_export`, `waiting_moves`, `state_of_offer` |

// Pure decision logic, without I/O.
mod echoes;
mod liveness;
pub mod roster;

// Modules with side effects.
mod announce;
mod commands;
pub mod exchange;
mod moves;
mod neighbours;
mod peer_monitor;
mod routing;
mod switchover;

pub(crate) use commands::run as run_command;
pub(crate) use routing::{Found, StoredRoster};

/// State of unmanaged mode, apart from the roster.
#[derive(Debug, Default)]
pub(crate) struct Unmanaged {
    pub(crate) neighbours: neighbours::Neighbours,
    pub(crate) peer_monitor: peer_monitor::PeerMonitor,
    pub(crate) switchover: switchover::Switchover,
    pub(crate) orders: moves::Orders,
}
