//! The form of the command table.

use super::DataHandler;

/// What runs a command.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// A function that runs a command on data.
    Data(DataHandler),
    /// For a command on the server: the place of its function in `registry::handlers`. Most of the node reads the table, and
    /// would depend on all these functions if they were in it.
    Server(usize),
}

/// A row of the command table.
pub type CommandSpec = kv_data::command::CommandSpec<Handler>;
