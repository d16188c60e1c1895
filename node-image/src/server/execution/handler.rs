//! The form of commands on the server and on a connection.

use crate::command::{Args, CommandResult};
use crate::server::{ClientKey, Server};

/// Runs a command on the server or on a connection. The handler writes its reply by [`Server::reply`].
pub type ServerHandler = fn(&mut Server, ClientKey, Args<'_>) -> CommandResult;

/// A command on the server, as its module describes it.
pub type ServerCommand = kv_data::command::CommandSpec<ServerHandler>;
