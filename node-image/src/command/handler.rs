//! The types that make up the command table.

use super::DataHandler;

/// The function that implements a command.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// The handler of a data command.
    Data(DataHandler),
    /// For a server command, the index of its handler in `registry::handlers`. Most modules read the table,
    /// so storing the functions in it would make those modules depend on every handler.
    Server(usize),
}

/// A command table entry.
pub type CommandSpec = kv_data::command::CommandSpec<Handler>;
