//! The former list of Sentinel commands.

use kv_data::command::row;

use crate::sentinel::ROWS;
use crate::server::ServerCommand;

/// Commands available only on `sentinel-port`.
pub const COMMANDS: &[ServerCommand] = &row::specs::<_, { ROWS.len() }>(&[ROWS]);
