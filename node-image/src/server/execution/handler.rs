//! Handler types for server and connection commands.

use crate::command::{Args, CommandResult};
use crate::server::{ClientKey, Server};

/// The handler of a server or connection command. It writes its reply with [`Server::reply`].
pub type ServerHandler = fn(&mut Server, ClientKey, Args<'_>) -> CommandResult;

/// The specification of a server command.
pub type ServerCommand = kv_data::command::CommandSpec<ServerHandler>;
