//! The cluster without an operator: nodes exchange records of themselves, and users change the cluster by commands such
//! as `CLUSTER MEET` and `SETSLOT`.
//!
//! This mode is finished. It keeps all that it offers, and gets no new capabilities, such as backups, values on disk or
//! a second site.
//!
//! The rest of the node sees a map, as from an operator, and never the roster. It needs only these calls:
//!
//! | for | calls |
//! |---|---|
//! | the event loop | `begin_unmanaged`, `retune_unmanaged`, `tend_unmanaged`, `on_heard`, `login` |
//! | `CLUSTER` and `DEBUG` | [`run_command`], `answer_setslot`, `stall_moves`, `keep_slots` |
//! | admitting a command | `may_be_replaced`, `is_strict`, `is_cluster_down`, `refusal_while_down`, `route_open` |
//! | what clients see | `liveness`, `links`, `failure_reports`, `is_loading`, and the questions in `routing.rs` |
//! | switchovers | `offer_place`, `heed_offer`, `heed_replicas`, `may_take_over`, `claim_slots` |
//! | slot moves | `step_unmanaged_moves`, `forget_answers`, `note_broken_export`, `waiting_moves`, `state_of_offer` |

// Decisions, without I/O.
mod echoes;
mod liveness;
pub mod roster;

// Effects.
mod announce;
mod commands;
pub mod exchange;
mod moves;
mod neighbours;
mod routing;
mod switchover;
mod vigil;

pub(crate) use commands::run as run_command;
pub(crate) use routing::{Found, StoredRoster};

/// The state of this mode, apart from the roster.
#[derive(Debug, Default)]
pub(crate) struct Unmanaged {
    neighbours: neighbours::Neighbours,
    vigil: vigil::Vigil,
    switchover: switchover::Switchover,
    orders: moves::Orders,
}
